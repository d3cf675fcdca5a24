//! The metadata of the state: its position in the log, its revisions, and the hash that shows whether two nodes agree.

use std::collections::BTreeSet;
use std::sync::Arc;

use raft::core::{Configuration, LogId};
use serde::{Deserialize, Serialize};

use crate::command::{LeaseId, Refusal, Response, Revision};
use crate::follow::FollowState;
use crate::store::StoreError;
use crate::store::row::RowRef;
use crate::timeline::Timeline;
use crate::version::{ClusterVersion, WrittenEarlier, written_later};

/// The format at cluster version 2.
const FORMAT: u8 = 3;
/// The format from cluster version 3 on: the version, then the same fields.
const FORMAT_WITH_VERSION: u8 = 4;
/// The same once a revision has a time. The timeline comes last.
const FORMAT_WITH_TIMELINE: u8 = 5;
/// The same once the cluster has had a source or a standby. That state comes after the timeline.
const FORMAT_WITH_SOURCE: u8 = 6;

/// The replicated state that is neither a key nor a session. Stored as one row, and at the start of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Meta {
    /// The last entry applied.
    pub(crate) applied: LogId,
    /// The configuration at that entry. `None` stands for the one that the cluster was formed with.
    pub(crate) configuration: Option<Configuration>,
    /// Cluster time in milliseconds: the highest timestamp of any applied command.
    pub(crate) cluster_time_ms: u64,
    /// The newest revision.
    pub(crate) revision: Revision,
    /// The oldest readable revision. Invariant: `compacted <= revision`.
    pub(crate) compacted: Revision,
    /// The alarms that were raised by hand, by member.
    pub(crate) alarms: BTreeSet<u64>,
    /// The hash over the effects of all applied entries.
    pub(crate) chain: Chain,
    /// The cluster version. It is encoded before the other fields, if at all.
    #[serde(skip)]
    pub(crate) version: ClusterVersion,
    /// The times of revisions. They are encoded after the other fields, if at all.
    #[serde(skip)]
    pub(crate) timeline: Timeline,
    /// Whether the cluster follows another store. It is encoded last, if at all.
    #[serde(skip)]
    pub(crate) follow: Arc<FollowState>,
}

impl Default for Meta {
    /// The empty state.
    fn default() -> Self {
        Self {
            applied: LogId::ZERO,
            configuration: None,
            cluster_time_ms: 0,
            // Clients of etcd take revision 0 for "none".
            revision: 1,
            compacted: 0,
            alarms: BTreeSet::new(),
            chain: Chain::default(),
            version: ClusterVersion::OLDEST,
            timeline: Timeline::default(),
            follow: Arc::default(),
        }
    }
}

impl Meta {
    /// The number from which the next entry chooses the id of a lease. As in etcd, ids are large and grow, which a
    /// transaction can observe by comparing them. They start again after 2^36 entries. The lowest bits come from the hash,
    /// so that a client's id from another cluster is unlikely to name a lease here.
    pub(crate) const fn lease_seed(&self) -> u64 {
        const HASH_BITS: u32 = 27;
        (1 << 63) | (self.applied.index.0 << HASH_BITS) | (self.chain.0 >> (u64::BITS - HASH_BITS))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let encoded = match self.version {
            ClusterVersion::V2 => postcard::to_extend(self, vec![FORMAT]),
            version if *self.follow != FollowState::default() => {
                postcard::to_extend(&(version, self, &self.timeline, &*self.follow), vec![FORMAT_WITH_SOURCE])
            }
            version if self.timeline.len() == 0 || raft::mutant!("times-lost") => {
                postcard::to_extend(&(version, self), vec![FORMAT_WITH_VERSION])
            }
            version => postcard::to_extend(&(version, self, &self.timeline), vec![FORMAT_WITH_TIMELINE]),
        };
        match encoded {
            Ok(bytes) => bytes,
            Err(error) => panic!("the state's metadata cannot be encoded: {error}"),
        }
    }

    fn decode_body(body: &[u8], version: ClusterVersion, format: u8) -> Option<Self> {
        let (mut meta, mut rest): (Self, _) = postcard::take_from_bytes(body).ok()?;
        if format >= FORMAT_WITH_TIMELINE {
            (meta.timeline, rest) = postcard::take_from_bytes(rest).ok()?;
        }
        if format >= FORMAT_WITH_SOURCE {
            (meta.follow, rest) =
                postcard::take_from_bytes(rest).map(|(it, rest)| (Arc::new(it), rest)).ok()?;
        }
        rest.is_empty().then_some(Self { version, ..meta })
    }

    /// Decodes the output of `encode`, of a cluster version up to `supported`. `context` names the operation in errors.
    pub(crate) fn decode(bytes: &[u8], supported: ClusterVersion, context: &str) -> Result<Self, StoreError> {
        let damaged = |what: &str| StoreError::corrupt(context, format!("the state's metadata is {what}"));
        let unknown = |what: String| StoreError::unknown_format(context, what);
        let has_format = |format| format!("the state's metadata has format {format}");
        let (version, body) = match bytes.split_first() {
            Some((&FORMAT, body)) => (ClusterVersion::V2, body),
            Some((&(FORMAT_WITH_VERSION | FORMAT_WITH_TIMELINE | FORMAT_WITH_SOURCE), body)) => {
                postcard::take_from_bytes(body).map_err(|_| damaged("malformed"))?
            }
            Some((&format, _)) if format < FORMAT => {
                return Err(StoreError::unknown_format(context, WrittenEarlier(has_format(format))));
            }
            Some((&format, _)) => return Err(unknown(written_later(has_format(format)))),
            None => return Err(damaged("empty")),
        };
        if version > supported {
            return Err(unknown(written_later(format!("the state has cluster version {version}"))));
        }
        let meta = Self::decode_body(body, version, bytes.first().copied().unwrap_or(FORMAT));
        let meta = meta.filter(|_| version >= ClusterVersion::OLDEST).ok_or_else(|| damaged("malformed"))?;
        if meta.compacted > meta.revision {
            let Self { compacted, revision, .. } = meta;
            let what = format!("the compacted revision {compacted} is newer than revision {revision}");
            return Err(StoreError::corrupt(context, what));
        }
        Ok(meta)
    }
}

/// A running hash along the log. Each entry mixes its effects into the hash of the entries before it. Two nodes with
/// the same hash at the same index have had the same effects so far. After a first difference, their hashes stay
/// different.
///
/// It covers effects, not just commands. So it reveals a node that applies the same command differently, or applies one
/// that other nodes recognise as a retry, even if the keys end up equal. It does not resist deliberate collisions.
///
/// The hash also chooses the ids of leases, so it is state. Its function must not change within a cluster version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Chain(pub(crate) u64);

impl Chain {
    pub(crate) fn word(&mut self, word: u64) {
        // Multiplies to 128 bits and folds the halves, so that every bit of the word affects every bit of the hash.
        let product =
            u128::from(self.0 ^ word ^ 0x9E37_79B9_7F4A_7C15) * u128::from(0xD1B5_4A32_D192_ED03_u64);
        self.0 = product as u64 ^ (product >> 64) as u64;
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.word(bytes.len() as u64);
        let (words, rest) = bytes.as_chunks();
        for word in words {
            self.word(u64::from_le_bytes(*word));
        }
        let mut last = [0; 8];
        for (to, from) in last.iter_mut().zip(rest) {
            *to = *from;
        }
        self.word(u64::from_le_bytes(last));
    }

    pub(crate) fn lease(&mut self, lease: LeaseId, ttl_ms: u64) {
        self.word(lease.get());
        self.word(ttl_ms);
    }

    pub(crate) fn row(&mut self, row: RowRef<'_>) {
        self.bytes(row.key);
        self.word(row.stamp.revision);
        self.word(row.stamp.order.into());
        self.word(row.stamp.create_revision);
        self.word(row.stamp.version);
        self.word(row.stamp.lease.map_or(0, LeaseId::get));
        self.bytes(row.value);
    }
}

/// A number for each kind of response, for the state hash.
pub(super) fn outcome_code(response: &Response) -> u64 {
    match response {
        Response::SessionOpened { session } => 0x100 + session.0,
        Response::Session => 1,
        Response::Done { .. } => 2,
        Response::Refused(refusal) => match refusal {
            Refusal::SessionExpired { .. } => 10,
            Refusal::ResponseForgotten { .. } => 11,
            Refusal::SessionFull { .. } => 12,
            Refusal::RevisionCompacted { .. } => 13,
            Refusal::RevisionInFuture { .. } => 14,
            Refusal::DuplicateKey { .. } => 15,
            Refusal::Unreadable { .. } => 16,
            Refusal::AlreadyCompacted { .. } => 18,
            Refusal::LeaseNotFound { .. } => 19,
            Refusal::LeaseExists { .. } => 20,
            Refusal::KeyNotFound { .. } => 21,
            Refusal::Alarm => 22,
            Refusal::AnswerTooLarge => 23,
            Refusal::Auth(error) => 0x40 + *error as u64,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::timeline::Mark;

    #[test]
    fn the_format_with_a_timeline_does_not_change() {
        let mut meta = Meta { version: ClusterVersion::V3, revision: 9, ..Meta::default() };
        meta.timeline.add(Mark { revision: 8, unix_ms: 300 }, 0);
        let bytes = [5, 3, 0, 0, 0, 0, 9, 0, 0, 0, 1, 8, 0xAC, 2];
        assert_eq!(meta.encode(), bytes);
        assert_eq!(Meta::decode(&bytes, ClusterVersion::V3, "test").unwrap(), meta);
    }
}
