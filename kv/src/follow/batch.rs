//! Revisions on their way from one store to another.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::command::{KeyRange, KeyValue, LeaseId, Revision};
use crate::limits::KEY_BYTES_MAX;

/// Clients of etcd read revisions as signed numbers, and they must still be able to grow.
const REVISION_MAX: Revision = 1 << 62;

/// An upper bound for the encoding of a change, besides its keys and its value.
const CHANGE_BYTES: usize = 48;

/// The source's revisions after one, up to another.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// The revision that the cluster must have.
    pub after: Revision,
    /// The revision that it has then.
    pub through: Revision,
    /// Revisions up to this one may be missing or incomplete, because the source has compacted them.
    pub gap_end: Revision,
    /// See [`FollowState::blank`](super::FollowState::blank).
    pub blank: Option<Revision>,
    /// The times to live in milliseconds of leases that the changes name. Any other has ended in the source.
    pub leases: Vec<(LeaseId, u64)>,
    /// In order.
    pub revisions: Vec<Changes>,
}

/// What one revision has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// The revision.
    pub revision: Revision,
    /// In order.
    pub changes: Vec<Change>,
}

/// A part of a revision. One request can delete millions of keys, so deletions have short forms.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// A version of a key.
    Version {
        /// The number of changes before it in its revision.
        order: u32,
        /// The version number 0 stands for a deletion.
        kv: KeyValue,
    },
    /// Deletes keys, in their order.
    Delete {
        /// The keys.
        range: KeyRange,
        /// Keys that were written after this revision stay.
        written_until: Revision,
    },
    /// Deletes the keys of a lease, in their order.
    DeleteKeysOf(LeaseId),
}

/// One of this cluster's revisions, in the form that another store needs to repeat it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replay {
    /// Its changes, with runs of deletions as ranges.
    pub changes: Changes,
    /// The first key that it changes.
    pub key: Bytes,
    /// The revision that had changed this key before; 0 if it did not exist.
    pub key_revision: Revision,
    /// If it only deletes keys of one lease, in their order: that lease, and the number of keys.
    pub lease: Option<(LeaseId, usize)>,
}

impl Change {
    /// An upper bound for its size in an entry.
    #[must_use]
    pub fn bytes(&self) -> usize {
        CHANGE_BYTES
            + match self {
                Self::Version { kv, .. } => kv.key.len() + kv.value.len(),
                Self::Delete { range: KeyRange::HalfOpen { start, end }, .. } => start.len() + end.len(),
                Self::Delete {
                    range: KeyRange::Key(key) | KeyRange::Prefix(key) | KeyRange::From(key),
                    ..
                } => key.len(),
                Self::DeleteKeysOf(_) => 0,
            }
    }

    /// Deletes the keys from `first` to `last`, both included.
    #[must_use]
    pub fn delete(first: Bytes, last: &[u8], written_until: Revision) -> Self {
        Self::Delete {
            range: KeyRange::HalfOpen { start: first, end: [last, b"\0"].concat().into() },
            written_until,
        }
    }
}

impl Changes {
    /// An upper bound for its size in an entry.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.changes.iter().map(Change::bytes).sum()
    }

    /// The versions among the changes.
    pub fn versions(&self) -> impl Iterator<Item = &KeyValue> {
        self.changes.iter().filter_map(|change| match change {
            Change::Version { kv, .. } => Some(kv),
            _ => None,
        })
    }

    /// The versions that are not deletions.
    pub fn puts(&self) -> impl Iterator<Item = &KeyValue> {
        self.versions().filter(|kv| kv.version > 0)
    }

    fn fault(&self) -> Option<String> {
        let (revision, mut keys) = (self.revision, BTreeSet::new());
        for KeyValue { key, create_revision, version, .. } in self.versions() {
            let bytes = key.len();
            if !(1..=KEY_BYTES_MAX).contains(&bytes) {
                return Some(format!(
                    "revision {revision} has a key of {bytes} bytes, and keys need 1 to {KEY_BYTES_MAX}"
                ));
            }
            if !keys.insert(key) {
                return Some(format!("revision {revision} changes one key twice"));
            }
            if *create_revision > revision || *version > revision {
                return Some(format!("revision {revision} has a version from its future"));
            }
        }
        let is_last =
            |change: &Change| matches!(change, Change::Version { order, .. } if *order > u32::MAX / 2);
        self.changes.iter().any(is_last).then(|| format!("revision {revision} has too many changes"))
    }
}

impl Batch {
    /// Whether it only deletes, or has the deletions with which a gap begins. A few puts can share the revisions of those.
    pub(super) fn makes_room(&self) -> bool {
        let mut changes = self.revisions.iter().flat_map(|it| &it.changes);
        let begins_gap = self.after < self.gap_end && changes.any(|it| matches!(it, Change::Delete { .. }));
        begins_gap || self.revisions.iter().all(|it| it.puts().next().is_none())
    }

    /// Why no store could hold this, if that is so.
    #[must_use]
    pub fn fault(&self) -> Option<String> {
        let mut last = self.after;
        for next in &self.revisions {
            let skips = next.revision > last.max(self.gap_end).saturating_add(1)
                && !raft::mutant!("revision-skipped");
            if next.revision <= last || skips || next.changes.is_empty() {
                return Some(format!("revision {} does not follow revision {last}", next.revision));
            }
            last = next.revision;
        }
        if !(last..=last.max(self.gap_end)).contains(&self.through)
            || self.through.max(self.gap_end) > REVISION_MAX
        {
            return Some(format!("revision {} does not follow revision {last}", self.through));
        }
        self.revisions.iter().find_map(Changes::fault)
    }
}
