//! Format 1: the commands, the rules and the snapshots of the release fc3e643.
//!
//! **This module is frozen.** It describes bytes that exist on disks, so it shares no encoded type and no limit with the
//! rest of the crate. Only `migration` imports it.
//!
//! The rules differ from today's in ways that change which commands have an effect:
//!
//! - Revisions begin at 0.
//! - An operation whose answer would exceed 2 MiB is refused, and changes nothing.
//! - A comparison of an absent key's value holds as `NotEqual`.
//! - A transaction is refused only if the branch that runs changes a key twice.
//! - A session is full when it keeps 128 responses or 64 KiB of them.
//!
//! Nobody waits for the answers any more, so only their sizes are computed.

mod command;
mod execute;
mod sessions;
mod snapshot;

use std::collections::BTreeMap;
use std::io::{self, Read};

use bytes::Bytes;
use raft::core::Index;

use super::values::{ValueFile, ValueRef};
use crate::state_machine::SessionLimits;
use command::{Command, CommandBody};
pub(super) use sessions::LIMITS as SESSION_LIMITS;
use sessions::Sessions;
pub(super) use snapshot::{Head, Reader, is_format_1};

/// A version of a key.
#[derive(Clone, Copy, Debug)]
pub(super) struct Version<V = ValueRef> {
    pub(super) mod_revision: u64,
    /// 0 in a tombstone, like `version`.
    pub(super) create_revision: u64,
    pub(super) version: u64,
    /// `None` in a tombstone.
    pub(super) value: Option<V>,
}

/// The replicated state. Keys are in memory, and values in a file.
pub(super) struct State {
    pub(super) cluster_time_ms: u64,
    pub(super) revision: u64,
    pub(super) compacted: u64,
    /// The versions of each key, oldest first.
    keys: BTreeMap<Bytes, Vec<Version>>,
    values: ValueFile,
    sessions: Sessions,
}

/// Whether a log entry is a command of this format.
pub(super) fn is_command(bytes: &[u8]) -> bool {
    Command::decode(bytes).is_some()
}

impl State {
    /// The state before the first entry.
    pub(super) fn empty(values: ValueFile, limits: SessionLimits) -> Self {
        let sessions = Sessions::new(limits, BTreeMap::new());
        Self { cluster_time_ms: 0, revision: 0, compacted: 0, keys: BTreeMap::new(), values, sessions }
    }

    /// Reads the rest of a snapshot. `progress` gets the number of versions so far.
    pub(super) fn load<R: Read>(
        (head, mut reader): (Head, Reader<R>),
        mut values: ValueFile,
        limits: SessionLimits,
        mut progress: impl FnMut(u64),
    ) -> io::Result<Self> {
        let (mut keys, mut count) = (BTreeMap::<Bytes, Vec<Version>>::new(), 0);
        while let Some((key, Version { mod_revision, create_revision, version, value })) =
            reader.next_row()?
        {
            let value = value.map(|value| values.append(&value)).transpose()?;
            let versions = keys.entry(key).or_insert_with(|| Vec::with_capacity(1));
            versions.push(Version { mod_revision, create_revision, version, value });
            count += 1;
            progress(count);
        }
        keys.values_mut().for_each(|versions| versions.reverse());
        let Head { cluster_time_ms, revision, compacted, sessions, .. } = head;
        Ok(Self {
            cluster_time_ms,
            revision,
            compacted,
            keys,
            values,
            sessions: Sessions::new(limits, sessions),
        })
    }

    /// Applies the command in the entry at `index`. Returns false, and does nothing, if the bytes are no command.
    pub(super) fn apply(&mut self, index: Index, bytes: &[u8]) -> io::Result<bool> {
        let Some(Command { cluster_time_ms, body }) = Command::decode(bytes) else { return Ok(false) };
        self.cluster_time_ms = self.cluster_time_ms.max(cluster_time_ms);
        let at = (index.0, self.cluster_time_ms);
        match body {
            CommandBody::OpenSession { ttl_ms } => self.sessions.open(ttl_ms, at),
            CommandBody::KeepAlive { session } => self.sessions.keep_alive(session, at),
            CommandBody::CloseSession { session } => self.sessions.close(session),
            CommandBody::Operate { stamp: None, operation } => _ = self.execute(&operation)?,
            CommandBody::Operate { stamp: Some(stamp), operation } => {
                if self.sessions.admit(stamp, at) {
                    let response_bytes = self.execute(&operation)?;
                    self.sessions.keep(stamp, response_bytes);
                }
            }
        }
        Ok(true)
    }

    /// The versions that a snapshot would hold, by revision and then by key: those after the compaction revision, and each
    /// key's newest value up to it. So the result does not depend on whether this state came from a snapshot or from the log.
    pub(super) fn into_history(self) -> (Vec<(Bytes, Version)>, ValueFile) {
        let mut history = Vec::new();
        for (key, versions) in self.keys {
            let compacted = versions.partition_point(|version| version.mod_revision <= self.compacted);
            let (older, newer) = versions.split_at(compacted);
            let kept = older.last().filter(|version| version.value.is_some()).into_iter().chain(newer);
            history.extend(kept.map(|version| (key.clone(), *version)));
        }
        history.sort_by_key(|(_, version)| version.mod_revision);
        (history, self.values)
    }
}
