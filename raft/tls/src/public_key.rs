//! Public keys from files, for signatures outside TLS.

use std::path::Path;

use rustls::pki_types::SubjectPublicKeyInfoDer;
use x509_parser::oid_registry::{
    OID_EC_P256, OID_KEY_TYPE_EC_PUBLIC_KEY, OID_NIST_EC_P384, OID_NIST_EC_P521, OID_PKCS1_RSAENCRYPTION,
    OID_SIG_ED25519,
};
use x509_parser::parse_x509_certificate;
use x509_parser::pem::Pem;
use x509_parser::prelude::FromDer;
use x509_parser::public_key::RSAPublicKey;
use x509_parser::x509::SubjectPublicKeyInfo;

use crate::ciphers::provider;
use crate::credentials::TlsError;
use crate::pem;
use crate::refusals::{KEY_KINDS, SHORT_KEY, is_short};

/// The algorithm or curve of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeyKind {
    /// RSA, with at least 2048 bits.
    Rsa,
    /// ECDSA on NIST P-256.
    P256,
    /// ECDSA on NIST P-384.
    P384,
    /// ECDSA on NIST P-521.
    P521,
    /// Ed25519.
    Ed25519,
}

/// A key that verifies signatures.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PublicKey {
    /// Its algorithm or curve.
    pub kind: KeyKind,
    /// Its `subjectPublicKey` (RFC 5280, section 4.1): PKCS #1 for RSA, and otherwise a point.
    pub bytes: Vec<u8>,
}

impl PublicKey {
    /// Reads a public key or a certificate in PEM format.
    ///
    /// # Errors
    /// The file cannot be read, or has no key of a supported kind.
    pub fn read(path: &Path) -> Result<Self, TlsError> {
        read_with(path, |file| {
            let text = pem::normalized(file);
            let key =
                Pem::iter_from_buffer(text.as_bytes()).map_while(Result::ok).find_map(
                    |section| match section.label.as_str() {
                        "PUBLIC KEY" => Some(Self::of_info(&section.contents)),
                        "RSA PUBLIC KEY" => Some(Self::of_rsa(&section.contents)),
                        "CERTIFICATE" => Some(Self::of_info(
                            parse_x509_certificate(&section.contents).ok()?.1.public_key().raw,
                        )),
                        _ => None,
                    },
                );
            key.unwrap_or_else(|| Err("contains no public key or certificate in PEM format".to_owned()))
        })
    }

    /// Reads a private key in PEM format, and returns its public half.
    ///
    /// # Errors
    /// As for [`read`](Self::read).
    pub fn read_private(path: &Path) -> Result<Self, TlsError> {
        read_with(path, |file| {
            let key = provider().key_provider.load_private_key(pem::key(file)?).map_err(|_| unsupported())?;
            let info: SubjectPublicKeyInfoDer<'_> = key.public_key().ok_or_else(unsupported)?;
            Self::of_info(&info)
        })
    }

    fn of_info(der: &[u8]) -> Result<Self, String> {
        let (_, info) = SubjectPublicKeyInfo::from_der(der).map_err(|_| MALFORMED)?;
        let (algorithm, bytes) = (&info.algorithm.algorithm, &*info.subject_public_key.data);
        let curve = info.algorithm.parameters.as_ref().and_then(|curve| curve.as_oid().ok());
        let kind = match curve.filter(|_| *algorithm == OID_KEY_TYPE_EC_PUBLIC_KEY) {
            Some(curve) if curve == OID_EC_P256 => KeyKind::P256,
            Some(curve) if curve == OID_NIST_EC_P384 => KeyKind::P384,
            Some(curve) if curve == OID_NIST_EC_P521 => KeyKind::P521,
            _ if *algorithm == OID_SIG_ED25519 => KeyKind::Ed25519,
            _ if *algorithm == OID_PKCS1_RSAENCRYPTION => return Self::of_rsa(bytes),
            _ => return Err(unsupported()),
        };
        Ok(Self { kind, bytes: bytes.to_vec() })
    }

    fn of_rsa(der: &[u8]) -> Result<Self, String> {
        let (_, key) = RSAPublicKey::from_der(der).map_err(|_| MALFORMED)?;
        if is_short(&key) {
            Err(SHORT_KEY.to_owned())
        } else {
            Ok(Self { kind: KeyKind::Rsa, bytes: der.to_vec() })
        }
    }
}

const MALFORMED: &str = "has a malformed public key";

fn unsupported() -> String {
    format!("has a kind of key that is not supported; use {KEY_KINDS}")
}

/// An error of `parse` continues a sentence that begins with the file's name.
fn read_with(path: &Path, parse: impl Fn(&[u8]) -> Result<PublicKey, String>) -> Result<PublicKey, TlsError> {
    let name = path.display();
    let file = std::fs::read(path).map_err(|error| TlsError(format!("cannot read {name}: {error}")))?;
    parse(&file).map_err(|error| TlsError(format!("{name} {error}")))
}
