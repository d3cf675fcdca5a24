//! etcd's options for certificates.

use std::path::PathBuf;

use super::{EtcdArgs, TlsVersion, wrong};
use crate::config::{ConfigError, Overrides, Tls};
use crate::tls::{TlsFiles, Versions};

impl EtcdArgs {
    /// The certificates. As in etcd, they are only for URLs that begin with https.
    pub(super) fn tls(&self, others: &Overrides, names_members: bool) -> Result<Tls, ConfigError> {
        let is_encrypted = |urls: &[&Option<String>]| {
            let mut urls = urls.iter().copied().flatten().flat_map(|urls| urls.split(','));
            !names_members || urls.any(|url| !url.trim().starts_with("http://"))
        };
        let clients = [&others.client_listen, &self.http.listen_client_http_urls, &self.listen_metrics_urls];
        let made =
            |wanted: Option<bool>, given: Option<TlsFiles>, whom: &str| match (&given, &others.data_dir) {
                (None, Some(data_dir)) if wanted == Some(true) => {
                    let path = |name: &str| Some(data_dir.join("fixtures").join(whom).join(name));
                    let self_signed_years = Some(self.self_signed_cert_validity.unwrap_or(1));
                    Ok(Some(TlsFiles {
                        cert: path("cert.pem"),
                        key: path("key.pem"),
                        versions: self.tls_versions()?,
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
        let (for_clients, for_peers) = (self.client_tls()?, self.peer_tls()?);
        Ok(Tls {
            clients: made(self.auto_tls, for_clients, "client")?.filter(|_| is_encrypted(&clients)),
            peers: made(self.peer_auto_tls, for_peers, "peer")?
                .filter(|_| is_encrypted(&[&others.peer_listen])),
        })
    }

    fn client_tls(&self) -> Result<Option<TlsFiles>, ConfigError> {
        let files = (&self.cert_file, &self.key_file, &self.trusted_ca_file);
        let tls = tls("", files, self.client_cert_auth)?;
        // In etcd, only this flag turns the name in a certificate into a user.
        let ignore_names = self.client_cert_auth != Some(true);
        let versions = self.tls_versions()?;
        Ok(tls.map(|files| TlsFiles { ignore_names, versions, ..files }))
    }

    fn peer_tls(&self) -> Result<Option<TlsFiles>, ConfigError> {
        let files = (&self.peer_cert_file, &self.peer_key_file, &self.peer_trusted_ca_file);
        let tls = tls("peer-", files, self.peer_client_cert_auth)?;
        let versions = self.tls_versions()?;
        Ok(tls.map(|files| TlsFiles { versions, ..files }))
    }

    fn tls_versions(&self) -> Result<Versions, ConfigError> {
        match (self.tls_min_version, self.tls_max_version) {
            (Some(TlsVersion::Tls13), Some(TlsVersion::Tls12)) => {
                wrong("--tls-min-version is newer than --tls-max-version".to_owned())
            }
            (Some(TlsVersion::Tls13), _) => Ok(Versions::Only13),
            (_, Some(TlsVersion::Tls12)) => Ok(Versions::Only12),
            _ => Ok(Versions::All),
        }
    }
}

type Files<'a> = (&'a Option<PathBuf>, &'a Option<PathBuf>, &'a Option<PathBuf>);

fn tls(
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
