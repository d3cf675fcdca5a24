//! Certificates that a node makes for itself, as etcd does with `--auto-tls`.
//!
//! They encrypt connections, but prove nothing: nobody else has signed them. So members with such certificates accept any
//! certificate from each other.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair, date_time_ymd};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, Error, SignatureScheme};
use x509_parser::parse_x509_certificate;

const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Makes a certificate for these names and addresses, and its key, unless the files hold a valid certificate.
pub(super) fn prepare(cert: &Path, key: &Path, years: u32, hosts: BTreeSet<String>) -> Result<(), String> {
    if is_usable(cert, key) {
        return Ok(());
    }
    let failed =
        |error: &dyn std::fmt::Display| format!("cannot make the certificate {}: {error}", cert.display());
    let mut params = CertificateParams::new(hosts.into_iter().collect::<Vec<_>>()).map_err(|e| failed(&e))?;
    params.distinguished_name.push(DnType::CommonName, "raftkv");
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.not_before = date_time_ymd(1970, 1, 1) + Duration::from_secs(UnixTime::now().as_secs());
    params.not_after = params.not_before + YEAR * years;
    let new_key = KeyPair::generate().map_err(|e| failed(&e))?;
    let new_cert = params.self_signed(&new_key).map_err(|e| failed(&e))?;
    write(key, &new_key.serialize_pem()).map_err(|e| failed(&e))?;
    write(cert, &new_cert.pem()).map_err(|e| failed(&e))?;
    tracing::info!("made the certificate {}", cert.display());
    Ok(())
}

/// Whether both files are complete, and the certificate has not expired.
fn is_usable(cert: &Path, key: &Path) -> bool {
    let Ok(cert) = CertificateDer::from_pem_file(cert) else { return false };
    let is_valid = parse_x509_certificate(&cert).is_ok_and(|(_, cert)| cert.validity().is_valid());
    is_valid && PrivateKeyDer::from_pem_file(key).is_ok()
}

/// Writes a file that only this user can read.
fn write(path: &Path, text: &str) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(Path::new(".")))?;
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    file.write_all(text.as_bytes())
}

/// Accepts every certificate of a server.
#[derive(Debug)]
pub(super) struct AnyServer(pub(super) Arc<CryptoProvider>);

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.0.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.0.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
