//! Says in words why the TLS library refuses a certificate, and what to do. Nothing here accepts one.
//!
//! Each text continues a sentence that begins with the certificate or its file.

use rustls::CertificateError;
use rustls::pki_types::CertificateDer;
use x509_parser::objects::{oid_registry, oid2sn};
use x509_parser::parse_x509_certificate;
use x509_parser::public_key::{PublicKey, RSAPublicKey};
use x509_parser::x509::X509Version;

pub(super) const KEY_KINDS: &str = "P-256, P-384, P-521, Ed25519, or RSA with at least 2048 bits";

pub(super) const OLD_VERSION: &str = "has an old version of X.509, but version 3 is needed: sign it again with an extension \
                                      file (`openssl x509 -req -extfile FILE`)";

/// Of an authority's certificate that a client or a server shows.
pub(super) const IS_AUTHORITY: &str = "is that of an authority: sign it again with the extension `basicConstraints=CA:FALSE`, \
                                       or add it to the trusted authorities";

/// Of a key that Go accepts.
pub(super) const SHORT_KEY: &str = "has an RSA key with fewer than 2048 bits: make a longer one";

pub(super) fn is_short(key: &RSAPublicKey<'_>) -> bool {
    key.modulus.iter().skip_while(|byte| **byte == 0).count() < 2048 / 8
}

pub(super) fn has_short_key(certificate: &CertificateDer<'_>) -> bool {
    let Ok((_, parsed)) = parse_x509_certificate(certificate) else { return false };
    matches!(parsed.public_key().parsed(), Ok(PublicKey::RSA(key)) if is_short(&key))
}

/// Whether a certificate has version 1 or 2 of X.509. OpenSSL makes such certificates if it gets no extensions.
pub(super) fn has_old_version(certificate: &CertificateDer<'_>) -> bool {
    parse_x509_certificate(certificate).is_ok_and(|(_, parsed)| parsed.version() != X509Version::V3)
}

/// Names the critical extension for which the library refuses a certificate (RFC 5280, section 4.2). Go accepts more of them,
/// such as `certificatePolicies`.
pub(super) fn critical_extension(certificate: &CertificateDer<'_>) -> Option<String> {
    /// Key usage, alternative names, basic and name constraints, distribution points of revocation lists, extended key usage.
    const SUPPORTED: [&str; 6] =
        ["2.5.29.15", "2.5.29.17", "2.5.29.19", "2.5.29.30", "2.5.29.31", "2.5.29.37"];
    if webpki::EndEntityCert::try_from(certificate).err()? != webpki::Error::UnsupportedCriticalExtension {
        return None;
    }
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    let mut critical = parsed.extensions().iter().filter(|extension| extension.critical).map(|it| &it.oid);
    let id = critical.find(|id| !SUPPORTED.contains(&id.to_id_string().as_str()))?;
    let name = oid2sn(id, oid_registry()).map_or_else(|_| id.to_id_string(), str::to_owned);
    Some(format!(
        "has the critical extension {name}, which is not supported: sign it again without `critical` for that extension"
    ))
}

/// The reason for a failed check of the other side's certificate.
pub(super) fn in_words(error: &CertificateError) -> String {
    use CertificateError as E;
    let fault = match error {
        // The signature is wrong if another authority has the name of a trusted one.
        E::UnknownIssuer | E::BadSignature => {
            return "no trusted authority has signed the certificate of the other side".to_owned();
        }
        E::Expired | E::ExpiredContext { .. } => "has expired".to_owned(),
        E::NotValidYet | E::NotValidYetContext { .. } => "is not valid yet; compare the clocks".to_owned(),
        E::Revoked => "is revoked".to_owned(),
        E::BadEncoding => "is not encoded as X.509 requires (DER): make it again".to_owned(),
        E::UnsupportedSignatureAlgorithmContext { .. }
        | E::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            format!(
                "is signed in a way that is not supported; sign it with SHA-256, SHA-384 or SHA-512, and with {KEY_KINDS}. \
                 RSA-PSS needs a salt as long as the hash (`-sigopt rsa_pss_saltlen:digest`)"
            )
        }
        E::InvalidPurpose | E::InvalidPurposeContext { .. } => format!(
            "has the wrong extendedKeyUsage (servers need serverAuth, clients clientAuth, and members both): {error}"
        ),
        E::Other(other) => match other.0.downcast_ref().and_then(of_chain) {
            Some(fault) => fault.to_owned(),
            None => format!("is not valid: {other}"),
        },
        _ => format!("is not valid: {error}"),
    };
    format!("the certificate of the other side {fault}")
}

/// The errors for which rustls has no words.
fn of_chain(error: &webpki::Error) -> Option<&'static str> {
    use webpki::Error as E;
    Some(match error {
        E::CaUsedAsEndEntity => IS_AUTHORITY,
        E::UnsupportedCertVersion => {
            "is signed by an intermediate certificate with an old version of X.509: sign that again"
        }
        E::EndEntityUsedAsCa => {
            "is signed by a certificate that is no authority: that one needs `basicConstraints=CA:TRUE`"
        }
        E::PathLenConstraintViolated => {
            "has more intermediate certificates than the `pathlen` of an authority allows"
        }
        E::MaximumPathDepthExceeded
        | E::MaximumPathBuildCallsExceeded
        | E::MaximumSignatureChecksExceeded => {
            "comes with too many intermediate certificates: at most 6 are followed"
        }
        E::NameConstraintViolation => {
            "has a name that the `nameConstraints` of its authority forbid, or of a kind for which they are not supported"
        }
        E::MalformedNameConstraint | E::InvalidNetworkMaskConstraint => {
            "is signed by an authority whose `nameConstraints` are malformed"
        }
        E::MalformedDnsIdentifier => "has a malformed DNS name in `subjectAltName`: sign it again",
        E::EmptyEkuExtension => "has an empty extendedKeyUsage: sign it again with serverAuth and clientAuth",
        E::ExtensionValueInvalid | E::MalformedExtensions => {
            "has a malformed or repeated extension: sign it again"
        }
        E::SignatureAlgorithmMismatch => "names two different signature algorithms: sign it again",
        _ => return None,
    })
}
