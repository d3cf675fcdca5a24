//! What this program was built from.

use std::sync::LazyLock;

use kv::version::{ClusterVersion, RELEASE};

/// The commit that this program was built from.
pub(crate) const COMMIT: &str = env!("RAFTKV_COMMIT");

/// What `--version` prints after the program's name.
pub(crate) static VERSION: LazyLock<String> = LazyLock::new(|| {
    let (oldest, newest) = (ClusterVersion::OLDEST, ClusterVersion::NEWEST);
    format!("{RELEASE} (commit {COMMIT}, cluster versions {oldest} to {newest})")
});
