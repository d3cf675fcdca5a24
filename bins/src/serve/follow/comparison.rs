//! Checks before a cut that this member would treat the clients of its front as the source does.
//!
//! Requests to the source show its handshakes, its limits, and whether a certificate stands for a user. The other settings are
//! compared if this process may read the source's.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use etcd::follow::{Front, Secure, Source};
use etcd::internal::{Inspection, Problem};
use raft::clock::{RealClock, timeout};
use raft::net::{BoxStream, Net, Remote};
use raftkv_tls::Credentials;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::cli::{JwtOptions, SourceArgs};
use crate::config::NodeConfig;
use crate::etcd_settings::{EtcdSettings, as_served};
use crate::net::NodeNet;
use crate::source::{self, has_v2_keys};
use crate::tls::TlsFiles;

/// The start of a connection with HTTP/2, and its settings. A server that accepts the client answers.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

const SAME_CERTIFICATES: &str = "give this member the source's --cert-file, --key-file and --trusted-ca-file";

/// What differs, or why that cannot be told.
#[derive(Debug, thiserror::Error)]
pub(super) enum Difference {
    #[error(
        "a client of {name} {client} can connect to the source, but not to this member ({why}); {SAME_CERTIFICATES}"
    )]
    LockedOut { name: String, client: &'static str, why: io::Error },
    #[error(
        "a client of {name} {client} can connect to this member, but not to the source ({why}); {SAME_CERTIFICATES}"
    )]
    LetIn { name: String, client: &'static str, why: io::Error },
    #[error(
        "the name in a client's certificate is a user here, but not in the source; give this member --client-cert-auth=false"
    )]
    CertificatesBecomeUsers,
    #[error(
        "the name in a client's certificate is a user in the source, but not here; give this member --client-cert-auth"
    )]
    CertificatesAreNoUsers,
    #[error("the source takes larger requests than this member's {limit}; give it the source's --{flag}")]
    LowerLimit { flag: &'static str, limit: u64 },
    #[error("the source has keys of etcd's v2 API, which raftkv does not serve")]
    V2Keys,
    #[error("the source has another --{0}; `raftkv adopt` writes out the same settings")]
    Setting(&'static str),
    #[error("a handshake of TLS has taken too long; try again")]
    SlowHandshake,
    #[error("{0}")]
    Unknown(String),
    #[error(transparent)]
    Source(#[from] Problem),
}

/// The two sides of one machine.
pub(super) struct Comparison {
    pub(super) args: SourceArgs,
    pub(super) source: Arc<Source>,
    pub(super) front: Arc<Front>,
    /// The address of the source.
    pub(super) target: String,
    /// Those of the front.
    pub(super) addresses: String,
    /// How this member accepts a client, if that is with TLS.
    pub(super) secure: Option<Secure>,
    pub(super) config: NodeConfig,
    pub(super) jwt: JwtOptions,
}

impl Comparison {
    pub(super) async fn run(&self) -> Result<(), Difference> {
        let inspection = Inspection::of(&self.source).await?;
        if let Some(secure) = &self.secure {
            self.compare_handshakes(secure).await?;
            self.compare_certificate_users(&inspection).await?;
        }
        let limits = &self.config.limits;
        if inspection.exceeds_operations(limits.txn_operations).await? {
            return Err(Difference::LowerLimit { flag: "max-txn-ops", limit: limits.txn_operations as u64 });
        }
        if self.exceeds_request_bytes(limits.request_bytes).await? {
            return Err(Difference::LowerLimit { flag: "max-request-bytes", limit: limits.request_bytes });
        }
        if has_v2_keys(&self.args).await {
            return Err(Difference::V2Keys);
        }
        self.compare_settings()
    }

    /// This has a connection of its own. With TLS, etcd 3.4 never gives back the window that a refused request has taken, so
    /// repeated probes would block the one that the copy uses.
    async fn exceeds_request_bytes(&self, limit: u64) -> Result<bool, Difference> {
        let source =
            source::connect(&self.args).map_err(|failure| Difference::Unknown(failure.to_string()))?;
        Ok(Inspection::of(&source).await?.exceeds_request_bytes(limit as usize).await?)
    }

    /// Connects to the source and to this member under each name of the front, with the certificate for the source and without one.
    async fn compare_handshakes(&self, secure: &Secure) -> Result<(), Difference> {
        let anonymous = TlsFiles { ca: self.args.source_cacert.clone(), ..TlsFiles::default() };
        let named = TlsFiles {
            cert: self.args.source_cert.clone(),
            key: self.args.source_key.clone(),
            ..anonymous.clone()
        };
        for (client, files) in [("without a certificate", anonymous), ("with --source-cert", named)] {
            let credentials =
                Credentials::load(files.into()).map_err(|error| Difference::Unknown(error.to_string()))?;
            for name in self.addresses.split(',').chain([self.target.as_str()]) {
                let source = NodeNet::default().connect(&self.target).await;
                let source =
                    source.map_err(|error| Difference::Unknown(format!("{}: {error}", self.target)))?;
                let theirs = greet(&credentials, source, name).await;
                let own = greet(&credentials, connect_within_process(secure), name).await;
                let name = name.to_owned();
                match (theirs, own) {
                    (Err(why), _) | (_, Err(why)) if why.kind() == io::ErrorKind::TimedOut => {
                        return Err(Difference::SlowHandshake);
                    }
                    (Ok(()), Err(why)) => return Err(Difference::LockedOut { name, client, why }),
                    (Err(why), Ok(())) => return Err(Difference::LetIn { name, client, why }),
                    _ => {}
                }
            }
        }
        Ok(())
    }

    async fn compare_certificate_users(&self, inspection: &Inspection) -> Result<(), Difference> {
        let Some(own) = self.config.tls.clients.as_ref().filter(|files| files.ca.is_some()) else {
            return Ok(());
        };
        match (inspection.takes_certificates_for_users().await?, !own.ignore_names) {
            (Some(false), true) => Err(Difference::CertificatesBecomeUsers),
            (Some(true), false) => Err(Difference::CertificatesAreNoUsers),
            _ => Ok(()),
        }
    }

    /// The settings that decide who gets in and what is kept, and that no request of this member can show.
    fn compare_settings(&self) -> Result<(), Difference> {
        let theirs = EtcdSettings::of_listener(&self.target)
            .and_then(|settings| as_served(&settings.carried_over()).ok());
        etcd::internal::note_settings_read(&self.front, theirs.is_some());
        let Some((args, config)) = theirs else { return Ok(()) };
        let jwt = args.etcd.jwt_options().cloned().unwrap_or_default();
        // A member may have certificates for its own address, while its front has none.
        let own_tls = self.config.tls.clients.clone().filter(|_| self.secure.is_some()).unwrap_or_default();
        let tls = config.tls.clients.filter(|_| self.secure.is_some()).unwrap_or_default();
        let own_http = &self.config.http;
        // Without one of its own, this cluster repeats the source's compactions, and `cut finish` says that those end.
        let own_compaction = self.config.limits.auto_compaction();
        let settings = [
            ("trusted-ca-file", have_same_content(&tls.ca, &own_tls.ca)),
            ("client-crl-file", have_same_content(&tls.crl, &own_tls.crl)),
            ("client-cert-allowed-cn", tls.allowed_names == own_tls.allowed_names),
            ("client-cert-allowed-hostname", tls.allowed_hosts == own_tls.allowed_hosts),
            ("tls-min-version or --tls-max-version", tls.versions == own_tls.versions),
            ("auth-token", jwt.sign_method == self.jwt.sign_method && have_same_key(&jwt, &self.jwt)),
            (
                "auto-compaction-retention",
                own_compaction.is_none() || own_compaction == config.limits.auto_compaction(),
            ),
            ("cors", config.http.origins == own_http.origins),
            ("host-whitelist", config.http.hosts == own_http.hosts),
        ];
        match settings.into_iter().find(|(_, is_same)| !is_same) {
            Some((flag, _)) => Err(Difference::Setting(flag)),
            None => Ok(()),
        }
    }
}

fn have_same_key(theirs: &JwtOptions, own: &JwtOptions) -> bool {
    match (&theirs.public_key, &own.public_key) {
        (Some(_), Some(_)) => have_same_content(&theirs.public_key, &own.public_key),
        (None, None) => have_same_content(&theirs.private_key, &own.private_key),
        _ => theirs.private_key.is_some() && have_same_content(&theirs.private_key, &own.private_key),
    }
}

/// The operator may have copied a file. If the source's cannot be read from here, it is enough that both sides have one.
fn have_same_content(theirs: &Option<PathBuf>, own: &Option<PathBuf>) -> bool {
    let (Some(theirs), Some(own)) = (theirs, own) else { return theirs.is_none() && own.is_none() };
    match (std::fs::read(theirs), std::fs::read(own)) {
        (Ok(theirs), Ok(own)) => theirs.trim_ascii() == own.trim_ascii(),
        _ => true,
    }
}

/// A connection whose other end accepts it as this member would, and answers the preface.
fn connect_within_process(secure: &Secure) -> BoxStream {
    let (near, far) = tokio::io::duplex(64 << 10);
    let (mut far, _) = secure(Box::new(far), Remote::default());
    raft::internal::spawn(async move {
        far.read_exact(&mut [0; PREFACE.len()]).await?;
        far.write_all(b"!").await.and(far.flush().await)
    });
    Box::new(near)
}

async fn greet(credentials: &Credentials, stream: BoxStream, name: &str) -> io::Result<()> {
    let greeting = async {
        let mut stream = credentials.connect_http2(stream, name).await?;
        stream.write_all(PREFACE).await?;
        stream.flush().await?;
        stream.read_u8().await.map(drop)
    };
    timeout(&RealClock, HANDSHAKE_TIMEOUT, greeting).await.map_err(|_| io::ErrorKind::TimedOut)?
}
