//! Turns a state of format 1 into one of format 2.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use raft::core::LogId;
use raft::disk::SharedDisk;

use super::format1::{self, Head, Reader, State};
use super::values::ValueFile;
use crate::auth::Auth;
use crate::command::{KeyValue, Revision};
use crate::state_machine::meta::{Chain, Meta};
use crate::state_machine::snapshot::StateWriter;
use crate::store::StoreError;
use crate::store::row::{Position, RowRef, Stamp};

/// Revisions stay as they are, except that an empty store has revision 1.
fn revision_of(old: u64) -> Revision {
    old.max(1)
}

/// Gives each version its place within its revision. Format 1 did not record the order of a transaction's changes, so
/// it is that of the keys.
fn in_order(
    history: Vec<(Bytes, format1::Version)>,
    values: ValueFile,
) -> impl Iterator<Item = io::Result<(u32, KeyValue)>> {
    let mut last = Position::default();
    history.into_iter().map(
        move |(key, format1::Version { mod_revision, create_revision, version, value })| {
            last = Position {
                revision: mod_revision,
                order: if last.revision == mod_revision { last.order + 1 } else { 0 },
            };
            let value = value.map(|value| values.read(value)).transpose()?.unwrap_or_default();
            Ok((last.order, KeyValue { key, value, create_revision, mod_revision, version, lease: None }))
        },
    )
}

/// Writes the state at the entry `last` as a snapshot's state. `progress` gets the number of versions that are done, and
/// of all.
///
/// Sessions are dropped, because their clients cannot connect any more. The state hash starts from a hash of the content.
/// So members that arrive at different states find out.
pub(super) fn write_state(
    state: State,
    last: LogId,
    out: &mut dyn Write,
    mut progress: impl FnMut(u64, u64),
) -> Result<(), StoreError> {
    let mut meta = Meta {
        applied: last,
        cluster_time_ms: state.cluster_time_ms,
        revision: revision_of(state.revision),
        compacted: state.compacted,
        ..Meta::default()
    };
    let (history, values) = state.into_history();
    meta.chain = content_hash(&meta, &history);
    let mut writer = StateWriter::begin(out, &meta, &BTreeMap::new(), &BTreeMap::new(), &Auth::default())?;
    let total = history.len() as u64;
    for (done, row) in (1..).zip(in_order(history, values)) {
        let (order, kv) = row.map_err(|error| StoreError::io("read a value", error))?;
        let KeyValue { create_revision, mod_revision: revision, version, lease, .. } = kv;
        // The length comes from a `u32`.
        let stamp =
            Stamp { revision, order, value_bytes: kv.value.len() as u32, create_revision, version, lease };
        writer.row(out, RowRef { key: &kv.key, stamp, value: &kv.value })?;
        progress(done, total);
    }
    writer.end(out)
}

/// All members must compute the same, whichever release they upgrade with.
fn content_hash(meta: &Meta, history: &[(Bytes, format1::Version)]) -> Chain {
    let mut hash = Chain::default();
    [meta.applied.index.0, meta.cluster_time_ms, meta.revision, meta.compacted]
        .into_iter()
        .for_each(|n| hash.word(n));
    for (key, version) in history {
        hash.bytes(key);
        let crc = version.value.map_or(u64::MAX, |value| value.crc.into());
        [version.mod_revision, version.create_revision, version.version, crc]
            .into_iter()
            .for_each(|n| hash.word(n));
    }
    hash
}

/// The state in a backup of format 1, after its head was read.
pub(crate) struct OldBackup<R> {
    head: Head,
    rows: Reader<R>,
}

/// What the head of a backup says.
pub(crate) struct OldSummary {
    pub(crate) meta: Meta,
    pub(crate) sessions: u64,
}

impl<R: Read> OldBackup<R> {
    /// Reads the head of the state at the entry `last`. Returns `None` if it has another format.
    pub(crate) fn open(mut state: R, last: LogId) -> io::Result<Option<Self>> {
        if !format1::is_format_1(&mut state)? {
            return Ok(None);
        }
        Reader::open(state, last).map(|(head, rows)| Some(Self { head, rows }))
    }

    pub(crate) fn summary(&self) -> OldSummary {
        let Head { last, cluster_time_ms, revision, compacted, state_hash, ref sessions } = self.head;
        let (revision, chain) = (revision_of(revision), Chain(state_hash));
        let meta = Meta { applied: last, cluster_time_ms, revision, compacted, chain, ..Meta::default() };
        OldSummary { meta, sessions: sessions.len() as u64 }
    }

    /// Verifies the rest. Returns the number of keys that have a value, and of versions.
    pub(crate) fn count(mut self) -> io::Result<(u64, u64)> {
        let (mut keys, mut versions, mut last) = (0, 0, Bytes::new());
        while let Some((key, version)) = self.rows.next_row()? {
            keys += u64::from(key != last && version.value.is_some());
            (versions, last) = (versions + 1, key);
        }
        Ok((keys, versions))
    }

    /// Reads the rest, and returns the versions by revision, each with its order within the revision. The values are in the
    /// file `scratch` until the iterator is dropped.
    pub(crate) fn versions(
        self,
        disk: &SharedDisk,
        scratch: PathBuf,
    ) -> io::Result<impl Iterator<Item = io::Result<(u32, KeyValue)>> + use<R>> {
        let values = ValueFile::create(Arc::clone(disk), scratch)?;
        let state = State::load((self.head, self.rows), values, format1::SESSION_LIMITS, |_| {})?;
        let (history, values) = state.into_history();
        Ok(in_order(history, values))
    }
}
