//! What a node that does not run yet tells those who probe it.
//!
//! The answer to a probe has no field for this, and its format is released. So an announcement is a prefix of the node's context, with
//! which no name begins.

use bytes::Bytes;

/// How the context of a member begins while it asks whether it may begin a cluster alone. It has no name then.
pub const BEGINS_ALONE: &[u8] = b"\xffalone";

const HAS_SEEN_CLUSTER: &[u8] = b"\xffseen";

/// Follows [`BEGINS_ALONE`], before the last index of the backup that the member would restore.
const BACKUP_INDEX: &[u8] = b" index ";

/// The context of a member that is about to begin alone. The seed tells its answer from that of a copy of it.
pub(crate) fn with_seed(seed: u64) -> Bytes {
    Announcement::BeginsAlone.encode(&seed.to_be_bytes())
}

/// The context of a member that would begin alone with a backup, which ends at this index.
pub(super) fn with_backup_index(index: u64) -> Bytes {
    Announcement::BeginsAlone.encode(&[BACKUP_INDEX, &index.to_be_bytes()].concat())
}

/// The index in such a context.
pub(super) fn backup_index(context: &[u8]) -> Option<u64> {
    let index = context.strip_prefix(BEGINS_ALONE)?.strip_prefix(BACKUP_INDEX)?;
    Some(u64::from_be_bytes(index.try_into().ok()?))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Announcement {
    /// It is about to bootstrap a cluster of itself alone, from a backup or by a recovery.
    BeginsAlone,
    /// It has seen a cluster that is silent now. That may have later writes than any backup.
    HasSeenCluster,
}

impl Announcement {
    const fn prefix(self) -> &'static [u8] {
        match self {
            Self::BeginsAlone => BEGINS_ALONE,
            Self::HasSeenCluster => HAS_SEEN_CLUSTER,
        }
    }

    /// A context with this announcement, followed by `rest`.
    pub(super) fn encode(self, rest: &[u8]) -> Bytes {
        [self.prefix(), rest].concat().into()
    }

    pub(super) fn decode(context: &[u8]) -> Option<Self> {
        [Self::BeginsAlone, Self::HasSeenCluster].into_iter().find(|it| context.starts_with(it.prefix()))
    }
}
