//! Loads certificates, follows their files, and makes handshakes with them.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use raft::clock::{self, RealClock};
use raft::net::{BoxStream, Remote};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ServerConfig, SupportedProtocolVersion};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{Accept, TlsAcceptor, TlsConnector};
use x509_parser::parse_x509_certificate;

use crate::authorities::Authorities;
use crate::ciphers::provider;
use crate::refusals::{
    self, KEY_KINDS, OLD_VERSION, SHORT_KEY, critical_extension, has_old_version, has_short_key,
};
use crate::restrictions::{Restrictions, common_name};
use crate::self_signed::{self, AnyServer};
use crate::{ciphers, pem};

/// How often to check whether the files have changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Why certificates cannot be used. The message names the file, and says what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TlsError(pub(crate) String);

/// Files in PEM format, and how they are used.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TlsFiles {
    /// This side's certificate, followed by any intermediate certificates.
    pub cert: Option<PathBuf>,
    /// The key of the certificate.
    pub key: Option<PathBuf>,
    /// The authorities that must have signed the certificates of the other side.
    pub ca: Option<PathBuf>,
    /// The certificate that this side shows when it connects, if that is not `cert`.
    pub client_cert: Option<PathBuf>,
    /// The key of that certificate.
    pub client_key: Option<PathBuf>,
    /// The certificates of the other side that are revoked.
    pub crl: Option<PathBuf>,
    /// If there are any, the other side's certificate must have one of these common names.
    pub allowed_names: Vec<String>,
    /// If there are any, the other side's certificate must be valid for one of these hosts.
    pub allowed_hosts: Vec<String>,
    /// If there are any, only these cipher suites are offered.
    pub cipher_suites: Vec<String>,
    /// Whether to ignore the name in a client's certificate. Otherwise it is the client's user name.
    pub ignore_names: bool,
    /// The versions of TLS that are offered.
    pub versions: Versions,
    /// If this is set, the node creates its own certificate, valid for this many years, and accepts any certificate of a
    /// server.
    pub self_signed_years: Option<u32>,
}

/// Versions of TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Versions {
    /// 1.2 and 1.3.
    #[default]
    All,
    /// Only 1.2.
    Only12,
    /// Only 1.3.
    Only13,
}

impl Versions {
    fn supported(self) -> &'static [&'static SupportedProtocolVersion] {
        match self {
            Self::All => rustls::ALL_VERSIONS,
            Self::Only12 => const { &[&TLS12] },
            Self::Only13 => const { &[&TLS13] },
        }
    }
}

/// The contents of the files.
#[derive(PartialEq, Eq)]
struct Contents {
    cert: Option<Vec<u8>>,
    key: Option<Vec<u8>>,
    ca: Option<Vec<u8>>,
    client_cert: Option<Vec<u8>>,
    client_key: Option<Vec<u8>>,
    crl: Option<Vec<u8>>,
}

/// Certificates that are ready for use.
struct Loaded {
    /// Accepts connections, if there is a certificate.
    acceptor: Option<TlsAcceptor>,
    /// Opens TLS connections, if this side can check servers.
    connector: Option<TlsConnector>,
    restrictions: Arc<Restrictions>,
}

/// The current certificates for connections of clients, or for those between members.
pub struct Credentials {
    files: TlsFiles,
    loaded: RwLock<Loaded>,
    /// How often `loaded` was replaced.
    renewals: AtomicU64,
}

impl TlsFiles {
    /// This side's certificate and key, and the authority of the other side.
    #[must_use]
    pub fn new(cert: impl Into<PathBuf>, key: impl Into<PathBuf>, ca: impl Into<PathBuf>) -> Self {
        Self { cert: Some(cert.into()), key: Some(key.into()), ca: Some(ca.into()), ..Self::default() }
    }

    /// Makes the certificate for these names and addresses, if the node must do that.
    ///
    /// # Errors
    /// The files cannot be written.
    pub fn prepare(&self, hosts: BTreeSet<String>) -> Result<(), TlsError> {
        match (&self.cert, &self.key, self.self_signed_years) {
            (Some(cert), Some(key), Some(years)) => {
                self_signed::prepare(cert, key, years, hosts).map_err(TlsError)
            }
            _ => Ok(()),
        }
    }

    fn read(&self) -> Result<Contents, String> {
        let read = |path: &Option<PathBuf>| {
            let Some(path) = path else { return Ok(None) };
            std::fs::read(path).map(Some).map_err(|error| format!("cannot read {}: {error}", path.display()))
        };
        Ok(Contents {
            cert: read(&self.cert)?,
            key: read(&self.key)?,
            ca: read(&self.ca)?,
            client_cert: read(&self.client_cert)?,
            client_key: read(&self.client_key)?,
            crl: read(&self.crl)?,
        })
    }

    fn load(&self, contents: &Contents) -> Result<Loaded, String> {
        let own = Identity::load((&self.cert, &contents.cert), (&self.key, &contents.key))?;
        let as_client = Identity::load(
            (&self.client_cert, &contents.client_cert),
            (&self.client_key, &contents.client_key),
        )?;
        let restrictions = Arc::new(self.restrictions(contents)?);
        let authorities = contents.ca.as_ref().map(|ca| self.authorities(ca, &restrictions)).transpose()?;
        let provider = Arc::new(self.provider()?);
        let acceptor =
            own.as_ref().map(|own| self.acceptor(&provider, own, authorities.clone())).transpose()?;
        let connector = self.connector(provider, as_client.or(own), authorities)?;
        Ok(Loaded { acceptor, connector, restrictions })
    }

    /// The algorithms, with only the cipher suites that the operator allows.
    fn provider(&self) -> Result<CryptoProvider, String> {
        let mut cipher_suites = ciphers::offered(&self.cipher_suites);
        cipher_suites.retain(|suite| self.versions.supported().contains(&suite.version()));
        let unsupported = ciphers::unsupported(&self.cipher_suites).join(", ");
        if cipher_suites.is_empty() {
            let listed = self.cipher_suites.join(", ");
            return Err(format!(
                "no cipher suite of TLS 1.2 is supported among {listed}; add one with ECDHE and with GCM or CHACHA20 to \
                 --cipher-suites (`cipher_suites`)"
            ));
        }
        if !unsupported.is_empty() {
            tracing::warn!("these cipher suites are not supported, so they are not offered: {unsupported}");
        }
        Ok(CryptoProvider { cipher_suites, ..provider() })
    }

    /// The allowed versions of TLS for which there is a cipher suite.
    fn versions(&self, provider: &CryptoProvider) -> Vec<&'static SupportedProtocolVersion> {
        let allowed = self.versions.supported().iter().copied();
        allowed
            .filter(|version| provider.cipher_suites.iter().any(|suite| suite.version() == *version))
            .collect()
    }

    fn acceptor(
        &self,
        provider: &Arc<CryptoProvider>,
        own: &Identity,
        authorities: Option<Authorities>,
    ) -> Result<TlsAcceptor, String> {
        let server = ServerConfig::builder_with_provider(Arc::clone(provider));
        let server =
            server.with_protocol_versions(&self.versions(provider)).map_err(|error| error.to_string())?;
        let builder = match authorities {
            Some(authorities) => {
                let verifier =
                    authorities.of_clients().map_err(|error| format!("{}: {error}", name(&self.ca)))?;
                server.with_client_cert_verifier(verifier)
            }
            None => server.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(own.0.clone());
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(TlsAcceptor::from(Arc::new(config)))
    }

    /// `None` if this side cannot check servers.
    fn connector(
        &self,
        provider: Arc<CryptoProvider>,
        own: Option<Identity>,
        authorities: Option<Authorities>,
    ) -> Result<Option<TlsConnector>, String> {
        let verifier = match (authorities, self.self_signed_years) {
            (Some(authorities), _) => {
                authorities.of_servers().map_err(|error| format!("{}: {error}", name(&self.ca)))?
            }
            (None, Some(_)) => Arc::new(AnyServer(Arc::clone(&provider))),
            (None, None) => return Ok(None),
        };
        let versions = self.versions(&provider);
        let client = ClientConfig::builder_with_provider(provider).with_protocol_versions(&versions);
        let builder =
            client.map_err(|error| error.to_string())?.dangerous().with_custom_certificate_verifier(verifier);
        let config = match own {
            Some(Identity(own)) => builder.with_client_cert_resolver(own),
            None => builder.with_no_client_auth(),
        };
        Ok(Some(TlsConnector::from(Arc::new(config))))
    }

    fn restrictions(&self, contents: &Contents) -> Result<Restrictions, String> {
        let revoked = contents.crl.as_deref().map(pem::revoked_serials).transpose();
        let revoked_serials =
            revoked.map_err(|error| format!("{} {error}", name(&self.crl)))?.unwrap_or_default();
        let hosts = self.allowed_hosts.iter().map(|host| {
            ServerName::try_from(host.trim_matches(['[', ']']).to_owned())
                .map_err(|_| format!("the allowed host {host:?} is neither a DNS name nor an IP address"))
        });
        let hosts = hosts.collect::<Result<_, _>>()?;
        Ok(Restrictions { revoked_serials, common_names: self.allowed_names.clone(), hosts })
    }

    fn authorities(&self, ca: &[u8], restrictions: &Arc<Restrictions>) -> Result<Authorities, String> {
        let certificates = certificates(&name(&self.ca), ca)?;
        if certificates.iter().any(has_short_key) {
            tracing::warn!("an authority in {} {SHORT_KEY}; what it has signed is refused", name(&self.ca));
        }
        Authorities::new(certificates, Arc::clone(restrictions))
            .map_err(|error| format!("{}: {error}", name(&self.ca)))
    }
}

/// The path of a file, and its content.
type File<'a> = (&'a Option<PathBuf>, &'a Option<Vec<u8>>);

/// A chain of certificates, and the key of the first one.
struct Identity(Arc<SingleCertAndKey>);

impl Identity {
    fn load((cert_path, cert): File<'_>, (key_path, key): File<'_>) -> Result<Option<Self>, String> {
        let (cert, key) = match (cert, key) {
            (Some(cert), Some(key)) => (cert, key),
            (None, None) => return Ok(None),
            _ => return Err("a certificate and its key are needed together".to_owned()),
        };
        let (cert_path, key_path) = (name(cert_path), name(key_path));
        let chain = certificates(&cert_path, cert)?;
        if let Some(fault) = chain.first().and_then(critical_extension) {
            return Err(format!("{cert_path} {fault}"));
        }
        for certificate in &chain {
            if has_old_version(certificate) {
                return Err(format!("{cert_path} {OLD_VERSION}"));
            }
            if let Ok((_, certificate)) = parse_x509_certificate(certificate)
                && !certificate.validity().is_valid()
            {
                let validity = certificate.validity();
                tracing::warn!(
                    file = cert_path,
                    "a certificate is valid from {} to {}, but not now: others will refuse it",
                    validity.not_before,
                    validity.not_after
                );
            }
        }
        let key = pem::key(key).map_err(|error| format!("{key_path} {error}"))?;
        if provider().key_provider.load_private_key(key.clone_key()).is_err() {
            return Err(format!("{key_path} has a kind of key that is not supported; use {KEY_KINDS}"));
        }
        let certified = CertifiedKey::from_der(chain, key, &provider())
            .map_err(|error| format!("{cert_path} with the key {key_path} is not usable: {error}"))?;
        Ok(Some(Self(Arc::new(certified.into()))))
    }
}

fn certificates(path: &str, file: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let bundle = pem::certificates(file).map_err(|error| format!("{path} {error}"))?;
    if bundle.is_cut_off {
        tracing::warn!("the last certificate in {path} is cut off; it is ignored, as in etcd");
    }
    Ok(bundle.certificates)
}

fn name(path: &Option<PathBuf>) -> String {
    path.as_deref().unwrap_or(Path::new("")).display().to_string()
}

impl Credentials {
    /// Reads the files.
    ///
    /// # Errors
    /// One cannot be read, or is not usable.
    pub fn load(files: TlsFiles) -> Result<Arc<Self>, TlsError> {
        let loaded = files.read().and_then(|contents| files.load(&contents)).map_err(TlsError)?;
        Ok(Arc::new(Self { files, loaded: RwLock::new(loaded), renewals: AtomicU64::new(0) }))
    }

    /// Starts a task that reads the files again whenever they change, for as long as these credentials exist.
    pub fn follow(self: &Arc<Self>) {
        let (credentials, files) = (Arc::downgrade(self), self.files.clone());
        tokio::spawn(async move {
            let mut seen = None;
            loop {
                let files = files.clone();
                let Ok(read) = tokio::task::spawn_blocking(move || files.read()).await else { return };
                match credentials.upgrade() {
                    Some(credentials) if seen.as_ref().is_some_and(|seen| *seen != read) => {
                        credentials.renew(&read)
                    }
                    Some(_) => {}
                    None => return,
                }
                seen = Some(read);
                clock::sleep(&RealClock, CHECK_INTERVAL).await;
            }
        });
    }

    fn renew(&self, read: &Result<Contents, String>) {
        match read.as_ref().map_err(Clone::clone).and_then(|contents| self.files.load(contents)) {
            Ok(loaded) => {
                *self.loaded.write().unwrap_or_else(PoisonError::into_inner) = loaded;
                self.renewals.fetch_add(1, Ordering::Release);
                tracing::info!(cert = name(&self.files.cert), "new connections use the new certificates");
            }
            Err(reason) => tracing::warn!("the old certificates stay in use: {reason}"),
        }
    }

    /// Accepts a connection. The handshake begins when the stream is first read.
    pub fn accept(self: &Arc<Self>, stream: BoxStream, remote: &Remote) -> BoxStream {
        let renewals = self.renewals.load(Ordering::Acquire);
        let acceptor = self.loaded.read().unwrap_or_else(PoisonError::into_inner).acceptor.clone();
        match acceptor {
            Some(acceptor) => {
                let handshake = Box::new(acceptor.accept(stream));
                let remote = (!self.files.ignore_names).then(|| remote.clone());
                let state = State::Handshake { handshake, remote };
                Box::new(Accepted { state, credentials: Arc::clone(self), renewals })
            }
            None => stream,
        }
    }

    /// Makes the TLS handshake with the host in `address`, if this side uses TLS.
    ///
    /// # Errors
    /// One side refuses the other, or the stream breaks.
    pub async fn connect(&self, stream: BoxStream, address: &str) -> io::Result<BoxStream> {
        self.connect_for(Vec::new(), stream, address).await
    }

    /// Like [`connect`](Self::connect), and asks for HTTP/2 (RFC 7301). etcd serves gRPC only then.
    ///
    /// # Errors
    /// As for that.
    pub async fn connect_http2(&self, stream: BoxStream, address: &str) -> io::Result<BoxStream> {
        self.connect_for(vec![b"h2".to_vec()], stream, address).await
    }

    async fn connect_for(
        &self,
        protocols: Vec<Vec<u8>>,
        stream: BoxStream,
        address: &str,
    ) -> io::Result<BoxStream> {
        let connector = self.loaded.read().unwrap_or_else(PoisonError::into_inner).connector.clone();
        let Some(connector) = connector else { return Ok(stream) };
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let name = ServerName::try_from(host).map_err(|error| io::Error::other(error.to_string()))?;
        Ok(Box::new(Opened(connector.with_alpn(protocols).connect(name, stream).await.map_err(explain)?)))
    }
}

/// Replaces the library's error message with a plainer one.
fn explain(error: io::Error) -> io::Error {
    let Some(reason) = error.get_ref().and_then(|error| error.downcast_ref::<rustls::Error>()) else {
        return error;
    };
    let reason = match reason {
        rustls::Error::InvalidMessage(_) => "the other side does not use TLS".to_owned(),
        rustls::Error::NoCertificatesPresented => "the other side has sent no certificate".to_owned(),
        rustls::Error::InvalidCertificate(reason) => refusals::in_words(reason),
        rustls::Error::General(reason) => reason.clone(),
        rustls::Error::AlertReceived(alert) => {
            format!("the other side has refused the connection: {alert:?}")
        }
        reason => reason.to_string(),
    };
    io::Error::new(io::ErrorKind::InvalidData, format!("TLS: {reason}"))
}

/// The client's end of a connection.
struct Opened(tokio_rustls::client::TlsStream<BoxStream>);

impl AsyncRead for Opened {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // With TLS 1.3, the server refuses a client's certificate after the handshake.
        Pin::new(&mut self.0).poll_read(cx, buffer).map_err(explain)
    }
}

impl AsyncWrite for Opened {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

/// The server's end of a connection.
struct Accepted {
    state: State,
    credentials: Arc<Credentials>,
    /// The client's certificate was checked after this many renewals.
    renewals: u64,
}

enum State {
    Handshake {
        handshake: Box<Accept<BoxStream>>,
        /// Gets the name in the client's certificate.
        remote: Option<Remote>,
    },
    Open(Box<TlsStream<BoxStream>>),
    Failed,
}

impl Accepted {
    /// Completes the handshake, if necessary.
    fn poll_open(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Pin<&mut TlsStream<BoxStream>>>> {
        if let State::Handshake { handshake, remote } = &mut self.state {
            self.state = match ready!(Pin::new(handshake).poll(cx)) {
                Ok(stream) => {
                    let certificates = stream.get_ref().1.peer_certificates();
                    let name = certificates.and_then(|chain| common_name(chain.first()?));
                    if let (Some(remote), Some(name)) = (remote, name) {
                        remote.prove(name);
                    }
                    State::Open(Box::new(stream))
                }
                Err(error) => {
                    self.state = State::Failed;
                    return Poll::Ready(Err(explain(error)));
                }
            };
        }
        if let Err(error) = self.check_again() {
            self.state = State::Failed;
            return Poll::Ready(Err(explain(io::Error::other(error))));
        }
        match &mut self.state {
            State::Open(stream) => Poll::Ready(Ok(Pin::new(&mut **stream))),
            _ => Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
        }
    }

    /// Fails if the files have changed, and now revoke the client's certificate.
    fn check_again(&mut self) -> Result<(), rustls::Error> {
        let renewals = self.credentials.renewals.load(Ordering::Acquire);
        if std::mem::replace(&mut self.renewals, renewals) != renewals
            && let State::Open(stream) = &self.state
            && let Some([certificate, intermediates @ ..]) = stream.get_ref().1.peer_certificates()
        {
            let loaded = self.credentials.loaded.read().unwrap_or_else(PoisonError::into_inner);
            return loaded.restrictions.check(certificate, intermediates);
        }
        Ok(())
    }
}

impl AsyncRead for Accepted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx))?.poll_read(cx, buffer)
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?.poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx))?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx))?.poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests;
