//! etcd's options for certificates.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use raft::datadir;

use super::list::is_given_empty;
use super::{EtcdArgs, wrong};
use crate::config::units;
use crate::config::{ConfigError, Overrides, Tls, listen_addresses};
use crate::tls::{TlsFiles, Versions};

#[derive(Clone, Debug, Default, Args)]
pub(super) struct TlsArgs {
    /// Encrypt connections of clients with a certificate that this member makes itself
    #[arg(long, value_parser = units::boolean, num_args = 0..=1, default_missing_value = "true", value_name = "BOOL")]
    auto_tls: Option<bool>,
    /// Likewise between members. They do not check who the others are
    #[arg(long, value_parser = units::boolean, num_args = 0..=1, default_missing_value = "true", value_name = "BOOL")]
    peer_auto_tls: Option<bool>,
    /// How long these certificates are valid, at most 100 years [default: 1]
    #[arg(long, value_parser = units::count::<u32>, value_name = "YEARS")]
    self_signed_cert_validity: Option<u32>,
    /// The certificate for clients
    #[arg(long, value_name = "FILE")]
    cert_file: Option<PathBuf>,
    /// The key of that certificate
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Clients need a certificate of this authority
    #[arg(long, value_name = "FILE")]
    trusted_ca_file: Option<PathBuf>,
    /// The common name in a client's certificate is its user; needs --trusted-ca-file
    #[arg(long, hide = true, value_parser = units::boolean, num_args = 0..=1, default_missing_value = "true")]
    client_cert_auth: Option<bool>,
    /// The certificate for other members
    #[arg(long, value_name = "FILE")]
    peer_cert_file: Option<PathBuf>,
    /// The key of that certificate
    #[arg(long, value_name = "FILE")]
    peer_key_file: Option<PathBuf>,
    /// Other members need a certificate of this authority
    #[arg(long, value_name = "FILE")]
    peer_trusted_ca_file: Option<PathBuf>,
    /// Needs --peer-trusted-ca-file, which by itself makes members show their certificates
    #[arg(long, hide = true, value_parser = units::boolean, num_args = 0..=1, default_missing_value = "true")]
    peer_client_cert_auth: Option<bool>,
    /// The oldest version of TLS that is offered
    #[arg(long, value_enum, ignore_case = true, hide_possible_values = true, value_name = "TLS1.2|TLS1.3")]
    tls_min_version: Option<TlsVersion>,
    /// The newest version of TLS that is offered
    #[arg(long, value_enum, ignore_case = true, hide_possible_values = true, value_name = "TLS1.2|TLS1.3")]
    tls_max_version: Option<TlsVersion>,
    /// The cipher suites that are offered [default: all]
    #[arg(long, num_args = 0..=1, value_name = "NAME,..")]
    cipher_suites: Option<String>,
    /// The revoked certificates of clients
    #[arg(long, value_name = "FILE")]
    client_crl_file: Option<PathBuf>,
    /// The revoked certificates of members
    #[arg(long, value_name = "FILE")]
    peer_crl_file: Option<PathBuf>,
    /// A client's certificate must have one of these common names
    #[arg(long, value_name = "NAME,..")]
    client_cert_allowed_cn: Option<String>,
    /// A client's certificate must be valid for one of these hosts
    #[arg(long, value_name = "HOST,..")]
    client_cert_allowed_hostname: Option<String>,
    /// A member's certificate must have one of these common names
    #[arg(long, value_name = "NAME,..")]
    peer_cert_allowed_cn: Option<String>,
    /// A member's certificate must be valid for one of these hosts
    #[arg(long, value_name = "HOST,..")]
    peer_cert_allowed_hostname: Option<String>,
    /// The certificate with which this member connects to others [default: that of --peer-cert-file]
    #[arg(long, value_name = "FILE")]
    peer_client_cert_file: Option<PathBuf>,
    /// The key of that certificate
    #[arg(long, value_name = "FILE")]
    peer_client_key_file: Option<PathBuf>,
}

/// A version of TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum TlsVersion {
    #[value(name = "TLS1.2")]
    Tls12,
    #[value(name = "TLS1.3")]
    Tls13,
}

fn list(text: &Option<String>) -> Vec<String> {
    text.iter().flat_map(|text| units::items(text)).map(str::to_owned).collect()
}

impl TlsArgs {
    /// The certificates. As in etcd, they are only for URLs that begin with https.
    pub(super) fn files(&self, others: &Overrides, names_members: bool) -> Result<Tls, ConfigError> {
        let is_encrypted = |urls: &[&Option<String>]| {
            // A mistake in the URLs is reported later.
            let has_tls = |urls: &String| {
                listen_addresses(urls).map_or(true, |urls| urls.iter().any(|url| !url.is_plain))
            };
            !names_members || urls.iter().copied().flatten().any(has_tls)
        };
        let made =
            |wanted: Option<bool>, given: Option<TlsFiles>, whom: &str| match (&given, &others.data_dir) {
                (None, Some(data_dir)) if wanted == Some(true) => {
                    let path = |name: &str| Some(data_dir.join(datadir::FIXTURES).join(whom).join(name));
                    let self_signed_years = Some(self.self_signed_cert_validity.unwrap_or(1).clamp(1, 100));
                    Ok(Some(TlsFiles {
                        cert: path("cert.pem"),
                        key: path("key.pem"),
                        self_signed_years,
                        ..TlsFiles::default()
                    }))
                }
                (None, None) if wanted == Some(true) => wrong(
                    "--data-dir is missing: the certificates of --auto-tls and --peer-auto-tls are there"
                        .into(),
                ),
                _ => Ok(given),
            };
        let clients =
            given("", (&self.cert_file, &self.key_file, &self.trusted_ca_file), self.client_cert_auth)?;
        // In etcd, only this flag turns the name in a certificate into a user.
        let clients =
            clients.map(|files| TlsFiles { ignore_names: self.client_cert_auth != Some(true), ..files });
        let peers = (&self.peer_cert_file, &self.peer_key_file, &self.peer_trusted_ca_file);
        let peers = given("peer-", peers, self.peer_client_cert_auth)?;
        let client_urls = [&others.client_listen, &others.http_listen, &others.metrics_listen];
        Ok(Tls {
            clients: made(self.auto_tls, clients, "client")?.filter(|_| is_encrypted(&client_urls)),
            // A member that listens without TLS needs them to reach those that have moved to it.
            peers: made(self.peer_auto_tls, peers, "peer")?.filter(|files| {
                let can_dial = files.ca.is_some() || files.self_signed_years.is_some();
                is_encrypted(&[&others.peer_listen]) || (can_dial && others.peer_listen.is_some())
            }),
        })
    }

    /// Adds the flags that restrict TLS, whether the certificates come from flags or from a configuration file.
    pub(super) fn restrict(&self, tls: &mut Tls) -> Result<(), ConfigError> {
        let (versions, cipher_suites) = (self.versions()?, list(&self.cipher_suites));
        for files in [&mut tls.clients, &mut tls.peers].into_iter().flatten() {
            if versions != Versions::All {
                files.versions = versions;
            }
            if !cipher_suites.is_empty() {
                files.cipher_suites.clone_from(&cipher_suites);
            }
        }
        // This also overrides a configuration file.
        if let (Some(false), Some(files)) = (self.client_cert_auth, &mut tls.clients) {
            files.ignore_names = true;
        }
        match (&self.peer_client_cert_file, &self.peer_client_key_file, &mut tls.peers) {
            (None, None, _) => {}
            (Some(cert), Some(key), Some(files)) => {
                (files.client_cert, files.client_key) = (Some(cert.clone()), Some(key.clone()));
            }
            (Some(_), Some(_), None) => {
                return wrong("--peer-client-cert-file needs --peer-cert-file, and a URL with https".into());
            }
            _ => {
                return wrong(
                    "--peer-client-cert-file and --peer-client-key-file are needed together".into(),
                );
            }
        }
        let of_clients =
            (&self.client_crl_file, &self.client_cert_allowed_cn, &self.client_cert_allowed_hostname);
        restrict_certificates(("client", "--trusted-ca-file"), of_clients, &mut tls.clients)?;
        let of_peers = (&self.peer_crl_file, &self.peer_cert_allowed_cn, &self.peer_cert_allowed_hostname);
        restrict_certificates(("peer", "--peer-trusted-ca-file"), of_peers, &mut tls.peers)
    }

    fn versions(&self) -> Result<Versions, ConfigError> {
        match (self.tls_min_version, self.tls_max_version) {
            (Some(TlsVersion::Tls13), Some(TlsVersion::Tls12)) => {
                wrong("--tls-min-version is newer than --tls-max-version".to_owned())
            }
            (Some(TlsVersion::Tls13), _) => Ok(Versions::Only13),
            (_, Some(TlsVersion::Tls12)) => Ok(Versions::Only12),
            _ => Ok(Versions::All),
        }
    }

    /// Warns of settings that are not used.
    pub(super) fn warn(&self, tls: &Tls) {
        if self.cipher_suites.is_some() && *tls == Tls::default() {
            tracing::warn!("--cipher-suites has no effect: no connection uses TLS");
        }
        for (wanted, files, whom) in [
            (self.cert_file.is_some() || self.auto_tls == Some(true), &tls.clients, "clients"),
            (self.peer_cert_file.is_some() || self.peer_auto_tls == Some(true), &tls.peers, "members"),
        ] {
            if wanted && files.is_none() {
                tracing::warn!(
                    "connections of {whom} are not encrypted: none of the URLs for them begins with https"
                );
            }
        }
    }
}

impl EtcdArgs {
    /// etcd has no `--client-cert-allowed-cn`. So that flag of the `command_line` still counts beside etcd's configuration file.
    pub(crate) fn take_allowed_clients_of(&mut self, command_line: &Self) {
        if let Some(names) = &command_line.tls.client_cert_allowed_cn {
            self.tls.client_cert_allowed_cn = Some(names.clone());
        }
    }

    /// Fails if a flag for allowed names is empty, as from a variable of a script that is not set, so that every certificate of the
    /// authority would be allowed. `given` is the command line as it was typed.
    pub(crate) fn check_allowed_names(&self, given: &[OsString], tls: &Tls) -> Result<(), ConfigError> {
        for (flag, files) in [
            ("client-cert-allowed-cn", &tls.clients),
            ("client-cert-allowed-hostname", &tls.clients),
            ("peer-cert-allowed-cn", &tls.peers),
            ("peer-cert-allowed-hostname", &tls.peers),
        ] {
            let is_ignored = self.config_file.is_some() && flag != "client-cert-allowed-cn";
            let allows_all = files.as_ref().is_some_and(|it| {
                it.ca.is_some() && it.allowed_names.is_empty() && it.allowed_hosts.is_empty()
            });
            if allows_all && !is_ignored && is_given_empty(flag, given) {
                return wrong(format!(
                    "--{flag} is empty, so it restricts nothing; give a name, or leave the flag out"
                ));
            }
        }
        Ok(())
    }
}

/// Adds a revocation list and the allowed names. They mean nothing unless an authority vouches for the other side.
fn restrict_certificates(
    (whom, ca_flag): (&str, &str),
    (crl, names, hosts): (&Option<PathBuf>, &Option<String>, &Option<String>),
    files: &mut Option<TlsFiles>,
) -> Result<(), ConfigError> {
    // Without a name, every certificate of the authority would be allowed.
    for (flag, given) in [("cert-allowed-cn", names), ("cert-allowed-hostname", hosts)] {
        if given.as_ref().is_some_and(|text| !text.is_empty()) && list(given).is_empty() {
            return wrong(format!("--{whom}-{flag} has no name; give one, or leave the flag out"));
        }
    }
    let (names, hosts) = (list(names), list(hosts));
    let flags = [
        ("crl-file", crl.is_some()),
        ("cert-allowed-cn", !names.is_empty()),
        ("cert-allowed-hostname", !hosts.is_empty()),
    ];
    let Some((flag, _)) = flags.iter().find(|(_, is_given)| *is_given) else { return Ok(()) };
    let Some(files) = files.as_mut().filter(|files| files.ca.is_some()) else {
        return wrong(format!("--{whom}-{flag} needs {ca_flag}, and a URL with https"));
    };
    files.crl = crl.clone().or(files.crl.take());
    for (given, list) in [(names, &mut files.allowed_names), (hosts, &mut files.allowed_hosts)] {
        if !given.is_empty() {
            *list = given;
        }
    }
    Ok(())
}

type Files<'a> = (&'a Option<PathBuf>, &'a Option<PathBuf>, &'a Option<PathBuf>);

fn given(
    prefix: &str,
    (cert, key, ca): Files<'_>,
    auth: Option<bool>,
) -> Result<Option<TlsFiles>, ConfigError> {
    if auth == Some(true) && ca.is_none() {
        return wrong(format!(
            "--{prefix}client-cert-auth needs --{prefix}trusted-ca-file, the authority of those certificates"
        ));
    }
    match (cert, key) {
        (None, None) if ca.is_none() => Ok(None),
        (Some(_), Some(_)) => {
            let (cert, key, ca) = (cert.clone(), key.clone(), ca.clone());
            Ok(Some(TlsFiles { cert, key, ca, ..TlsFiles::default() }))
        }
        _ => wrong(format!("--{prefix}cert-file and --{prefix}key-file are needed together")),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::config;

    const FILES: &str = "--peer-cert-file c --peer-key-file k --peer-trusted-ca-file a";

    fn peers(listen: &str, cluster: &str) -> (Vec<String>, String, bool) {
        let config =
            config(&format!("{FILES} --name a --listen-peer-urls {listen} --initial-cluster {cluster}"))
                .unwrap();
        (
            config.members.values().map(|it| it.peer.clone()).collect(),
            config.seeds.clone(),
            config.peers_use_tls(),
        )
    }

    #[test]
    fn a_member_that_needs_tls_does_not_search_without_it() {
        let cluster = "a=https://a:1,b=http://b:1,b=HTTPS://b:2/";
        let (members, seeds, uses_tls) = peers("https://a:1", cluster);
        assert_eq!(members, ["https://a:1", "http://b:1,https://b:2"]);
        assert_eq!((seeds.as_str(), uses_tls), ("https://a:1,https://b:2", true));
        assert_eq!(peers("https://a:1,http://a:1", cluster).1, "https://a:1,http://b:1,https://b:2");
    }

    #[test]
    fn advertised_schemes_that_contradict_the_listener_are_ignored() {
        let plain = || (vec!["a:1".to_owned(), "b:1".to_owned()], "a:1,b:1".to_owned());
        for (listen, cluster, uses_tls) in [
            ("https://a:1", "a=http://a:1,b=http://b:1", true),
            ("http://a:1", "a=https://a:1,b=https://b:1", false),
        ] {
            assert_eq!(peers(listen, cluster), (plain().0, plain().1, uses_tls));
        }
    }

    #[test]
    fn addresses_that_cannot_work_are_refused() {
        let clients = "--advertise-client-urls http://h:1 --cert-file c --key-file k --listen-client-urls";
        for (line, expected) in [
            ("--listen-peer-urls unix:///s", "which only clients can use"),
            ("--initial-advertise-peer-urls unix:///s", "is not a URL such as"),
            ("--initial-advertise-peer-urls http://h:1,http://h", "it must be HOST:PORT"),
            ("--advertise-client-urls http://h:1 --listen-client-urls unixs:///s", "there is no certificate"),
            (&format!("{clients} unix://"), "is neither HOST:PORT nor a URL"),
            (
                &format!("{clients} https://h:1 --listen-client-http-urls http://h:1"),
                "listed with two schemes",
            ),
            ("--name a --initial-cluster a=http://h:1,b=https://h:1", "h:1 is listed twice"),
        ] {
            let error = config(line).unwrap_err();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}
