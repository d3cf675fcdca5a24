//! Certificates whose extended key usage is `anyExtendedKeyUsage` (RFC 5280, section 4.2.1.12). Go accepts them for any purpose.
//!
//! rustls has no setting for that, but webpki has, with which rustls verifies all chains. So such a chain goes to webpki again.

use std::sync::Arc;

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, Error, OtherError, RootCertStore};
use webpki::{EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeIdIter, KeyUsage};
use x509_parser::parse_x509_certificate;

use crate::ciphers::provider;

const ANY: [usize; 5] = [2, 5, 29, 37, 0];

/// Requires of each certificate that limits its usage that it allows this one, or any.
struct ThisOrAny(KeyUsage);

impl ExtendedKeyUsageValidator for ThisOrAny {
    fn validate(&self, usages: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        let present = usages.map(|id| Ok(id?.to_decoded_oid())).collect::<Result<Vec<_>, webpki::Error>>()?;
        let is_enough = |id: &Vec<usize>| *id == ANY || id.iter().copied().eq(self.0.oid_values());
        if present.is_empty() || present.iter().any(is_enough) {
            return Ok(());
        }
        Err(webpki::Error::RequiredEkuNotFoundContext(webpki::RequiredEkuNotFoundContext {
            required: self.0,
            present,
        }))
    }
}

pub(super) fn is_stated(certificate: &CertificateDer<'_>) -> bool {
    let Ok((_, parsed)) = parse_x509_certificate(certificate) else { return false };
    matches!(parsed.extended_key_usage(), Ok(Some(usage)) if usage.value.any)
}

/// Verifies a chain as rustls does, except for the usage. The name of a server is not checked.
pub(super) fn verify(
    (certificate, intermediates): (&CertificateDer<'_>, &[CertificateDer<'_>]),
    authorities: &RootCertStore,
    usage: KeyUsage,
    now: UnixTime,
) -> Result<(), Error> {
    let (algorithms, usage) = (provider().signature_verification_algorithms.all, ThisOrAny(usage));
    let verified = EndEntityCert::try_from(certificate).and_then(|certificate| {
        certificate
            .verify_for_usage(algorithms, &authorities.roots, intermediates, now, usage, None, None)
            .map(drop)
    });
    verified.map_err(|error| {
        Error::from(match error {
            webpki::Error::UnknownIssuer => CertificateError::UnknownIssuer,
            webpki::Error::InvalidSignatureForPublicKey => CertificateError::BadSignature,
            webpki::Error::CertExpired { .. } => CertificateError::Expired,
            webpki::Error::CertNotValidYet { .. } => CertificateError::NotValidYet,
            webpki::Error::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
            other => CertificateError::Other(OtherError(Arc::new(other))),
        })
    })
}
