//! Chooses cipher suites by their IANA names.

use rustls::crypto::CryptoProvider;
use rustls::{SupportedCipherSuite, version};

/// Unlike ring, AWS-LC has P-521 and ECDSA with SHA-512, which Go accepts.
pub(super) fn provider() -> CryptoProvider {
    rustls::crypto::aws_lc_rs::default_provider()
}

/// Whether `name` means this suite. Go also writes those of ChaCha20 without their hash.
fn is_named(suite: SupportedCipherSuite, name: &str) -> bool {
    let own = suite.suite().as_str().unwrap_or_default().replace("TLS13_", "TLS_");
    let short = own.strip_suffix("_SHA256").filter(|short| short.ends_with("POLY1305"));
    own.eq_ignore_ascii_case(name) || short.is_some_and(|short| short.eq_ignore_ascii_case(name))
}

/// The suites that are offered if the operator has listed these names; all if there are none.
///
/// etcd's list does not apply to TLS 1.3, so most lists name none of its suites. Those stay unless one of them is named.
pub(super) fn offered(names: &[String]) -> Vec<SupportedCipherSuite> {
    let mut suites = provider().cipher_suites;
    let is_listed = |suite: &SupportedCipherSuite| names.iter().any(|name| is_named(*suite, name));
    let is_13 = |suite: &SupportedCipherSuite| suite.version() == &version::TLS13;
    let lists_13 = suites.iter().any(|suite| is_13(suite) && is_listed(suite));
    suites.retain(|suite| names.is_empty() || is_listed(suite) || (is_13(suite) && !lists_13));
    suites
}

/// The names that mean no supported suite.
pub(super) fn unsupported(names: &[String]) -> Vec<&str> {
    let suites = provider().cipher_suites;
    names
        .iter()
        .map(String::as_str)
        .filter(|name| !suites.iter().any(|suite| is_named(*suite, name)))
        .collect()
}
