//! Tests that need more than a Rust toolchain.

/// Says that the calling test cannot run on this machine. The test then returns.
///
/// # Panics
/// If `RAFTKV_NO_SKIPS` is set, as it is in every task of `cargo xtask`. So CI passes only if all tests have run.
#[track_caller]
pub fn skip(reason: &str) {
    assert!(std::env::var_os("RAFTKV_NO_SKIPS").is_none(), "RAFTKV_NO_SKIPS forbids this skip: {reason}");
    eprintln!("SKIPPED: {reason}");
}
