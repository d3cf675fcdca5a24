//! Refuses certificates although a trusted authority has signed them: revoked ones, and those with other names.

use std::collections::BTreeSet;

use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error};
use x509_parser::asn1_rs::Tag;
use x509_parser::num_bigint::BigUint;
use x509_parser::parse_x509_certificate;

/// What a certificate must fulfil. An empty list of names allows all.
#[derive(Debug, Default)]
pub(super) struct Restrictions {
    /// As in etcd, the operator's file is trusted: its signature, issuer and dates are not checked.
    pub(super) revoked_serials: BTreeSet<BigUint>,
    pub(super) common_names: Vec<String>,
    pub(super) hosts: Vec<ServerName<'static>>,
}

impl Restrictions {
    pub(super) fn check(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        if !self.revoked_serials.is_empty() {
            for certificate in intermediates.iter().chain([certificate]) {
                let (_, parsed) =
                    parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
                if self.revoked_serials.contains(&parsed.serial) {
                    return Err(CertificateError::Revoked.into());
                }
            }
        }
        let refused =
            |reason: String| Err(Error::General(format!("the certificate of the other side {reason}")));
        if !self.common_names.is_empty() {
            let name = common_name(certificate).unwrap_or_default();
            if !self.common_names.contains(&name) {
                return refused(format!("has the common name {name:?}, which is not allowed"));
            }
        }
        if !self.hosts.is_empty() {
            let parsed = ParsedCertificate::try_from(certificate)?;
            if !self.hosts.iter().any(|host| verify_server_name(&parsed, host).is_ok()) {
                return refused("is valid for none of the allowed hosts".to_owned());
            }
        }
        Ok(())
    }
}

/// The common name in a certificate. Of several, the last is the most specific, and the one that etcd uses.
pub(super) fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, certificate) = parse_x509_certificate(certificate).ok()?;
    let name = certificate.subject().iter_common_name().last()?;
    let bytes = name.as_slice();
    let name = match name.attr_value().tag() {
        Tag::BmpString => {
            let units = bytes.as_chunks().0.iter().copied().map(u16::from_be_bytes);
            char::decode_utf16(units).collect::<Result<_, _>>().ok()?
        }
        // In practice, this is Latin-1.
        Tag::T61String => bytes.iter().copied().map(char::from).collect(),
        _ => name.as_str().ok()?.to_owned(),
    };
    Some(name).filter(|name: &String| !name.is_empty())
}
