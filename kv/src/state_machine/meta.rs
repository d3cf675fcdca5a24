//! The metadata of the state: its position in the log, its revisions, and the hash that shows whether two nodes agree.

use std::collections::BTreeSet;

use raft::core::{Configuration, LogId};
use serde::{Deserialize, Serialize};

use crate::command::{LeaseId, Revision};
use crate::store::row::RowRef;

const FORMAT: u8 = 3;

/// The replicated state that is neither a key nor a session. Stored as one row, and at the start of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Meta {
    /// The last entry applied.
    pub(crate) applied: LogId,
    /// The configuration at that entry, if an entry or a snapshot has set one.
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
        match postcard::to_extend(self, vec![FORMAT]) {
            Ok(bytes) => bytes,
            Err(error) => panic!("the state's metadata cannot be encoded: {error}"),
        }
    }

    /// Decodes the output of `encode`. The error says what is wrong.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, String> {
        let meta: Self = match bytes.split_first() {
            Some((&FORMAT, body)) => match postcard::take_from_bytes(body) {
                Ok((meta, [])) => meta,
                _ => return Err("the state's metadata is malformed".to_owned()),
            },
            Some((&format, _)) => {
                return Err(format!("the state's metadata has the unknown format {format}"));
            }
            None => return Err("the state's metadata is empty".to_owned()),
        };
        if meta.compacted > meta.revision {
            return Err(format!(
                "the compacted revision {} is newer than revision {}",
                meta.compacted, meta.revision
            ));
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
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Chain(pub(crate) u64);

impl Chain {
    pub(crate) fn word(&mut self, word: u64) {
        // Multiplies to 128 bits and folds the halves, so that every bit of the word affects every bit of the hash.
        let product =
            u128::from(self.0 ^ word ^ 0x9E37_79B9_7F4A_7C15) * u128::from(0xD1B5_4A32_D192_ED03_u64);
        let bytes = product.to_le_bytes();
        let (low, high) = bytes.split_at(8);
        let word = |half: &[u8]| half.try_into().map_or(0, u64::from_le_bytes);
        self.0 = word(low) ^ word(high);
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.word(bytes.len() as u64);
        let mut chunks = bytes.chunks_exact(8);
        for chunk in &mut chunks {
            self.word(chunk.try_into().map_or(0, u64::from_le_bytes));
        }
        let mut last = [0; 8];
        for (to, from) in last.iter_mut().zip(chunks.remainder()) {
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
