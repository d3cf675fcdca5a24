//! The trusted authorities, and the certificates that they vouch for.
//!
//! `openssl req -x509` makes a certificate that is its own authority, and some clusters use it for everything. The TLS library
//! refuses an authority's certificate as that of a server or a client. Here it is accepted if it is itself trusted.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, VerifierBuilderError, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};
use x509_parser::parse_x509_certificate;
use x509_parser::public_key::PublicKey;
use x509_parser::time::ASN1Time;
use x509_parser::x509::X509Version;

use super::ciphers::provider;
use super::restrictions::Restrictions;

/// Says of a certificate why the TLS library refuses it, and what to do.
pub(super) const OLD_VERSION: &str = "has an old version of X.509, but version 3 is needed: sign it again with an extension \
                                      file (`openssl x509 -req -extfile FILE`)";

/// The same of an authority's certificate that a client or a server shows.
const IS_AUTHORITY: &str = "is that of an authority: sign it again with the extension `basicConstraints=CA:FALSE`, or add it \
                            to the trusted authorities";

/// The same of a key that Go accepts.
pub(super) const SHORT_KEY: &str = "has an RSA key with fewer than 2048 bits: make a longer one";

pub(super) fn has_short_key(certificate: &CertificateDer<'_>) -> bool {
    let Ok((_, parsed)) = parse_x509_certificate(certificate) else { return false };
    let Ok(PublicKey::RSA(key)) = parsed.public_key().parsed() else { return false };
    key.modulus.iter().skip_while(|byte| **byte == 0).count() < 2048 / 8
}

/// Whether a certificate has version 1 or 2 of X.509. OpenSSL makes such certificates if it gets no extensions.
pub(super) fn has_old_version(certificate: &CertificateDer<'_>) -> bool {
    parse_x509_certificate(certificate).is_ok_and(|(_, parsed)| parsed.version() != X509Version::V3)
}

/// Trusted authorities.
#[derive(Clone)]
pub(super) struct Authorities {
    certificates: Arc<[CertificateDer<'static>]>,
    store: Arc<RootCertStore>,
    restrictions: Arc<Restrictions>,
}

impl Authorities {
    pub(super) fn new(
        certificates: Vec<CertificateDer<'static>>,
        restrictions: Arc<Restrictions>,
    ) -> Result<Self, Error> {
        let mut store = RootCertStore::empty();
        for certificate in &certificates {
            store.add(certificate.clone())?;
        }
        Ok(Self { certificates: certificates.into(), store: Arc::new(store), restrictions })
    }

    /// Checks the certificates of clients.
    pub(super) fn of_clients(self) -> Result<Arc<dyn ClientCertVerifier>, VerifierBuilderError> {
        let signed = WebPkiClientVerifier::builder_with_provider(Arc::clone(&self.store), provider().into());
        Ok(Arc::new(Verifier {
            signed: signed.build()?,
            trusted: self.certificates,
            restrictions: self.restrictions,
        }))
    }

    /// Checks the certificates of servers.
    pub(super) fn of_servers(self) -> Result<Arc<dyn ServerCertVerifier>, VerifierBuilderError> {
        let signed = WebPkiServerVerifier::builder_with_provider(Arc::clone(&self.store), provider().into());
        Ok(Arc::new(Verifier {
            signed: signed.build()?,
            trusted: self.certificates,
            restrictions: self.restrictions,
        }))
    }
}

#[derive(Debug)]
struct Verifier<V: ?Sized> {
    /// Checks certificates that an authority has signed.
    signed: Arc<V>,
    trusted: Arc<[CertificateDer<'static>]>,
    restrictions: Arc<Restrictions>,
}

impl<V: ?Sized> Verifier<V> {
    /// Whether a certificate is itself trusted. If not, the TLS library decides. Its errors do not say what to do, so this
    /// finds what it refuses in any case.
    fn trusts(&self, certificate: &CertificateDer<'_>, now: UnixTime) -> Result<bool, Error> {
        let parsed = parse_x509_certificate(certificate).ok();
        if !self.trusted.contains(certificate) {
            let fault = match parsed {
                Some((_, parsed)) if parsed.version() != X509Version::V3 => OLD_VERSION,
                Some((_, parsed)) if parsed.is_ca() => IS_AUTHORITY,
                _ if has_short_key(certificate) => SHORT_KEY,
                _ => return Ok(false),
            };
            return Err(Error::General(format!("the certificate of the other side {fault}")));
        }
        let now = i64::try_from(now.as_secs()).ok().and_then(|now| ASN1Time::from_timestamp(now).ok());
        match (parsed, now) {
            (Some((_, parsed)), Some(now)) if parsed.validity().is_valid_at(now) => Ok(true),
            (Some(_), Some(_)) => Err(CertificateError::Expired.into()),
            _ => Err(CertificateError::BadEncoding.into()),
        }
    }
}

impl ClientCertVerifier for Verifier<dyn ClientCertVerifier> {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.signed.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if !self.trusts(certificate, now)? {
            self.signed.verify_client_cert(certificate, intermediates, now)?;
        }
        self.restrictions.check(certificate, intermediates).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signed.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signed.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signed.supported_verify_schemes()
    }
}

impl ServerCertVerifier for Verifier<WebPkiServerVerifier> {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.trusts(certificate, now)? {
            verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
        } else {
            self.signed.verify_server_cert(certificate, intermediates, name, ocsp, now)?;
        }
        self.restrictions.check(certificate, intermediates).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signed.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signed.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signed.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::pem::PemObject;

    use super::*;

    /// Made by `openssl x509 -req` without an extension file.
    const VERSION_1: &str = "-----BEGIN CERTIFICATE-----
MIIBGDCBwAIUFYN86hAUi63COhPe09353bU4ZNYwCgYIKoZIzj0EAwIwDTELMAkG
A1UEAwwCY2EwIBcNMjYxMjIwMDU0ODI0WhgPMjEyNjExMjYwNTQ4MjRaMBAxDjAM
BgNVBAMMBWFsaWNlMFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEoWtrp2dT6Nsb
K3Z5ZtXKIMDS04whRpF2lJcJa50nRB6BGb0uQdy4leMcg+Gd2NxKSlWk1orvPBmi
aUk4Dt+63zAKBggqhkjOPQQDAgNHADBEAiAFrZOYNTQ79WIsqAP7iBrc5tFhIfJb
uKl/+GbUHOkO+AIgRr6I3X9X27GC5BP5e+vV1JY2IKSN35wKxVwfiDQatWc=
-----END CERTIFICATE-----
";

    #[test]
    fn a_certificate_of_an_old_version_is_named_as_such() {
        let key = rcgen::KeyPair::generate().unwrap();
        let ca = rcgen::CertificateParams::default().self_signed(&key).unwrap();
        let verifier =
            Authorities::new(vec![ca.der().clone()], Arc::default()).unwrap().of_clients().unwrap();
        let certificate = CertificateDer::from_pem_slice(VERSION_1.as_bytes()).unwrap();
        let error = verifier.verify_client_cert(&certificate, &[], UnixTime::now()).unwrap_err();
        assert!(error.to_string().contains("sign it again with an extension file"), "{error}");
        assert!(!has_old_version(ca.der()));
    }
}
