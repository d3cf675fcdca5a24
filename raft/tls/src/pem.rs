//! Reads certificates, keys and revocation lists, however their files were saved.

use std::collections::BTreeSet;

use raft::text::{self, BYTE_ORDER_MARK};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use x509_parser::num_bigint::BigUint;
use x509_parser::{parse_x509_certificate, parse_x509_crl};

/// The text of a file without byte order marks and indentation. Its comments may be in any encoding.
pub(super) fn normalized(file: &[u8]) -> String {
    let text = text::decode(file).unwrap_or_else(|_| String::from_utf8_lossy(file));
    // Files that were joined may lack a line break between them.
    let text = text.replace(BYTE_ORDER_MARK, "").replace("----------BEGIN", "-----\n-----BEGIN");
    text.split(['\r', '\n']).flat_map(|line| [line.trim(), "\n"]).collect()
}

/// The certificates in a file.
pub(super) struct Bundle {
    pub(super) certificates: Vec<CertificateDer<'static>>,
    /// Whether the file ends within a further one.
    pub(super) is_cut_off: bool,
}

/// An error continues a sentence that begins with the file's name, here and below.
pub(super) fn certificates(file: &[u8]) -> Result<Bundle, String> {
    if parse_x509_certificate(file).is_ok() {
        return Ok(Bundle { certificates: vec![file.to_vec().into()], is_cut_off: false });
    }
    let text = normalized(file);
    let is_complete = |line: &str| line.starts_with("-----END") && line.ends_with("-----");
    let last = text.rfind("-----BEGIN").filter(|at| !text[*at..].lines().any(is_complete));
    let whole = &text[..last.unwrap_or(text.len())];
    match CertificateDer::pem_slice_iter(whole.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => {
            Ok(Bundle { certificates, is_cut_off: last.is_some() })
        }
        Ok(_) if last.is_some() => Err("is not in PEM format: it is cut off".to_owned()),
        Ok(_) => Err("contains no certificate in PEM format".to_owned()),
        Err(error) => Err(format!("is not in PEM format: {error}")),
    }
}

pub(super) fn key(file: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    let text = normalized(file);
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| {
        if text.contains("ENCRYPTED") {
            "is encrypted with a password; decrypt it with `openssl pkey`".to_owned()
        } else {
            format!("contains no private key in PEM format: {error}")
        }
    })
}

/// The serial numbers in one revocation list in DER, or in any number of them in PEM.
pub(super) fn revoked_serials(file: &[u8]) -> Result<BTreeSet<BigUint>, String> {
    let wrong =
        |error: &dyn std::fmt::Display| format!("is not a revocation list in DER or PEM format: {error}");
    let lists: Result<Vec<_>, _> =
        CertificateRevocationListDer::pem_slice_iter(normalized(file).as_bytes()).collect();
    let mut lists = lists.map_err(|error| wrong(&error))?;
    if lists.is_empty() {
        lists.push(file.to_vec().into());
    }
    let mut serials = BTreeSet::new();
    for list in &lists {
        let (_, list) = parse_x509_crl(list).map_err(|error| wrong(&error))?;
        serials.extend(list.iter_revoked_certificates().map(|revoked| revoked.serial().clone()));
    }
    Ok(serials)
}
