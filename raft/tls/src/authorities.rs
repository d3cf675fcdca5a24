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
use webpki::KeyUsage;
use x509_parser::parse_x509_certificate;
use x509_parser::time::ASN1Time;
use x509_parser::x509::X509Version;

use super::any_usage;
use super::ciphers::provider;
use super::refusals::{IS_AUTHORITY, OLD_VERSION, SHORT_KEY, critical_extension, has_short_key};
use super::restrictions::Restrictions;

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
            store: self.store,
            restrictions: self.restrictions,
        }))
    }

    /// Checks the certificates of servers.
    pub(super) fn of_servers(self) -> Result<Arc<dyn ServerCertVerifier>, VerifierBuilderError> {
        let signed = WebPkiServerVerifier::builder_with_provider(Arc::clone(&self.store), provider().into());
        Ok(Arc::new(Verifier {
            signed: signed.build()?,
            trusted: self.certificates,
            store: self.store,
            restrictions: self.restrictions,
        }))
    }
}

#[derive(Debug)]
struct Verifier<V: ?Sized> {
    /// Checks certificates that an authority has signed.
    signed: Arc<V>,
    trusted: Arc<[CertificateDer<'static>]>,
    store: Arc<RootCertStore>,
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

    /// Continues after rustls has refused a chain with `error`. Accepts it only if nothing but its usage was in the way.
    fn reconsider(
        &self,
        error: Error,
        (certificate, intermediates): (&CertificateDer<'_>, &[CertificateDer<'_>]),
        usage: KeyUsage,
        now: UnixTime,
    ) -> Result<(), Error> {
        if let Some(fault) = critical_extension(certificate) {
            return Err(Error::General(format!("the certificate of the other side {fault}")));
        }
        let verified = match intermediates.iter().chain([certificate]).any(any_usage::is_stated) {
            true => any_usage::verify((certificate, intermediates), &self.store, usage, now),
            false => Err(error),
        };
        verified.map_err(|error| match intermediates.iter().find_map(critical_extension) {
            Some(fault) => Error::General(format!("an intermediate certificate of the other side {fault}")),
            None => error,
        })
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
        if !self.trusts(certificate, now)?
            && let Err(error) = self.signed.verify_client_cert(certificate, intermediates, now)
        {
            self.reconsider(error, (certificate, intermediates), KeyUsage::client_auth(), now)?;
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
        } else if let Err(error) = self.signed.verify_server_cert(certificate, intermediates, name, ocsp, now)
        {
            self.reconsider(error, (certificate, intermediates), KeyUsage::server_auth(), now)?;
            verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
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
    use crate::refusals::has_old_version;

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
