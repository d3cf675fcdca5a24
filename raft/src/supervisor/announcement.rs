//! What a node that does not run yet tells those who probe it.
//!
//! The answer to a probe has no field for this, and its format is released. So an announcement is a prefix of the node's context, with
//! which no name begins.

use bytes::Bytes;

/// How the context of a member begins while it asks whether it may begin a cluster alone. It has no name then.
pub const BEGINS_ALONE: &[u8] = b"\xffalone";

const HAS_SEEN_CLUSTER: &[u8] = b"\xffseen";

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
