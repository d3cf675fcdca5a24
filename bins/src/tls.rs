//! The settings of TLS. [`raftkv_tls`] does the rest.

use std::path::PathBuf;

use serde::Deserialize;

use crate::config::units::in_file;

/// Files in PEM format, and how they are used.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TlsFiles {
    /// This side's certificate, followed by any intermediate certificates.
    pub(crate) cert: Option<PathBuf>,
    /// The key of the certificate.
    pub(crate) key: Option<PathBuf>,
    /// The authorities that must have signed the certificates of the other side.
    pub(crate) ca: Option<PathBuf>,
    /// The certificate that this side shows when it connects, if that is not `cert`.
    pub(crate) client_cert: Option<PathBuf>,
    /// The key of that certificate.
    pub(crate) client_key: Option<PathBuf>,
    /// The certificates of the other side that are revoked.
    pub(crate) crl: Option<PathBuf>,
    /// If there are any, the other side's certificate must have one of these common names.
    #[serde(default)]
    pub(crate) allowed_names: Vec<String>,
    /// If there are any, the other side's certificate must be valid for one of these hosts.
    #[serde(default)]
    pub(crate) allowed_hosts: Vec<String>,
    /// If there are any, only these cipher suites are offered.
    #[serde(default)]
    pub(crate) cipher_suites: Vec<String>,
    /// Whether to ignore the name in a client's certificate. Otherwise it is the client's user name.
    #[serde(default, deserialize_with = "in_file::boolean")]
    pub(crate) ignore_names: bool,
    /// The versions of TLS that are offered: `1.2`, `1.3`, or by default `all`.
    #[serde(default, deserialize_with = "in_file::word::<_, Versions, _>")]
    pub(crate) versions: Versions,
    /// If this is set, the node creates its own certificate, valid for this many years, and accepts any certificate of a
    /// server.
    #[serde(skip)]
    pub(crate) self_signed_years: Option<u32>,
}

/// Versions of TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Versions {
    /// 1.2 and 1.3.
    #[default]
    All,
    #[value(name = "1.2", alias = "TLS1.2")]
    Only12,
    #[value(name = "1.3", alias = "TLS1.3")]
    Only13,
}

impl From<TlsFiles> for raftkv_tls::TlsFiles {
    fn from(settings: TlsFiles) -> Self {
        let mut files = Self::default();
        let versions;
        TlsFiles {
            cert: files.cert,
            key: files.key,
            ca: files.ca,
            client_cert: files.client_cert,
            client_key: files.client_key,
            crl: files.crl,
            allowed_names: files.allowed_names,
            allowed_hosts: files.allowed_hosts,
            cipher_suites: files.cipher_suites,
            ignore_names: files.ignore_names,
            self_signed_years: files.self_signed_years,
            versions,
        } = settings;
        files.versions = match versions {
            Versions::All => raftkv_tls::Versions::All,
            Versions::Only12 => raftkv_tls::Versions::Only12,
            Versions::Only13 => raftkv_tls::Versions::Only13,
        };
        files
    }
}
