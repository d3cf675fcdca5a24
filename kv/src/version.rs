//! The cluster version: which release's rules and formats all members follow.
//!
//! Members of two releases can run in one cluster because everything that they must agree on depends on the cluster version,
//! never on the binary: which commands may be proposed, what applying them does, the state hash, and the formats of the store
//! and of snapshots.
//!
//! The version is replicated state. It rises by a log entry, and counts from the moment that this entry is applied. Until
//! then nothing new is written, so the older release can come back. [`Node::finish_upgrade`](crate::server::Node::finish_upgrade)
//! proposes the entry. `docs/reference/formats.md` has the table of formats.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The version of this release.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// A cluster version. Later ones are greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterVersion(u32);

impl ClusterVersion {
    /// Release 0.1.0, commit `38be29ae`. Every state has this version until an entry raises it.
    pub const V2: Self = Self(2);
    /// Release 0.2.0. A token is valid in one cluster only, leases keep their remaining time across leaders, and members of 0.1.0 are refused.
    pub const V3: Self = Self(3);
    /// Release 0.3.0. A lost value is a hole in its file, an entry can carry the stored values that decide its effect, a cluster can
    /// follow another store, the hash of the history is etcd's, and members of 0.2.0 are refused.
    pub const V4: Self = Self(4);
    /// The oldest version that this release supports.
    pub const OLDEST: Self = Self::V2;
    /// The newest version that this release supports.
    pub const NEWEST: Self = Self::V4;

    pub(crate) const fn new(number: u32) -> Self {
        Self(number)
    }

    /// Its number.
    #[must_use]
    pub const fn get(self) -> u32 {
        self.0
    }

    /// Checks that a cluster of this version has a feature that came with version `needed`.
    ///
    /// # Errors
    /// It is too early for the feature.
    pub fn require(self, needed: Self, feature: &'static str) -> Result<(), VersionTooLow> {
        if self >= needed { Ok(()) } else { Err(VersionTooLow { feature, needed, current: self }) }
    }

    /// The protocol between members that a release with this version speaks.
    pub(crate) const fn peer_protocol(self) -> u16 {
        match self.0 {
            ..=2 => 1,
            3 => 2,
            _ => 3,
        }
    }
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::OLDEST
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A feature was asked for before the cluster version was raised.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{feature} needs cluster version {needed}, but the cluster has version {current}; upgrade all members, then run \
     `raftkv upgrade finish`"
)]
pub struct VersionTooLow {
    feature: &'static str,
    needed: ClusterVersion,
    current: ClusterVersion,
}

/// The first byte of the entry that raises the version. That of a [`Command`](crate::command::Command) is 1.
const RAISE_FORMAT: u8 = 2;

/// The payload of the log entry that raises the cluster version.
pub(crate) fn encode_raise(to: ClusterVersion) -> Bytes {
    [&[RAISE_FORMAT][..], &to.0.to_le_bytes()].concat().into()
}

/// Returns the new version, if the payload is that of [`encode_raise`].
pub(crate) fn decode_raise(payload: &[u8]) -> Option<ClusterVersion> {
    let number = payload.strip_prefix(&[RAISE_FORMAT])?.try_into().ok()?;
    Some(ClusterVersion(u32::from_le_bytes(number)))
}

/// Says that a later release wrote something, and what to do. `what` is a sentence about the format.
pub(crate) fn written_later(what: impl fmt::Display) -> String {
    format!(
        "{what}, so a release newer than {RELEASE} wrote it; use that release or a later one (see docs/reference/releases.md)"
    )
}

/// The same for `fc3e643`, whose data needs a migration.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0}, so raftkv 0.1.0 (commit fc3e643) wrote it; `raftkv serve` migrates its whole data directories, and \
     `raftkv snapshot restore` its backups (see docs/reference/early-release.md)"
)]
pub(crate) struct WrittenEarlier(pub(crate) String);

impl WrittenEarlier {
    /// Whether this is the cause of `error`.
    pub(crate) fn is_cause_of(error: &std::io::Error) -> bool {
        error.get_ref().is_some_and(|cause| cause.is::<Self>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_feature_that_is_asked_for_too_early_names_the_version_and_the_command() {
        assert_eq!(ClusterVersion::V3.require(ClusterVersion::V3, "a feature"), Ok(()));
        let error = ClusterVersion::V2.require(ClusterVersion::V3, "a feature").unwrap_err().to_string();
        assert!(
            error.starts_with("a feature needs cluster version 3, but the cluster has version 2"),
            "{error}"
        );
        assert!(error.contains("raftkv upgrade finish"), "{error}");
    }
}
