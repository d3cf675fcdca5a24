//! Rebuilds a state that is only in memory from the newest snapshot and the log, before the node runs.
//!
//! It uses only entries that the log holds. What is missing or damaged is left to the running node (`loading`).

use std::io::ErrorKind;

use super::error::StartError;
use crate::core::{Entry, LogId};
use crate::snapshot::SnapshotDir;
use crate::state_machine::{StateMachine, StateMachineError};
use crate::wal::{Recovered, Wal};

/// How much of the log is read at a time.
const BATCH_BYTES: u64 = 4 << 20;

/// Returns the last entry that the state machine knows to be committed, or [`LogId::ZERO`].
pub(super) fn rebuild<S: StateMachine>(
    machine: &mut S,
    snapshots: &SnapshotDir,
    wal: &Wal,
    log: &Recovered,
) -> Result<LogId, StartError> {
    let end = log.entries.last().map_or(log.prev, Entry::log_id);
    let Some(through) = machine.replay_through(end) else { return Ok(LogId::ZERO) };
    // By Log Matching (§3.5), a log that holds a committed entry also holds those before it.
    let is_held = |id: LogId| id.index <= end.index && log.terms.at(id.index) == Some(id.term);
    let is_newer = |id: LogId| is_held(id) && id.index > machine.applied().last.index;
    if let Some(file) = snapshots.newest().filter(|file| is_newer(file.meta.last)) {
        let opened = snapshots.reader(&file);
        let opened = opened.map_err(|error| StateMachineError {
            context: "open a snapshot".to_owned(),
            source: error.into(),
        });
        match opened.and_then(|mut state| machine.install(&file.meta, &mut state)) {
            Err(error) if error.source.kind() == ErrorKind::InvalidData => {
                tracing::error!(%error, "a snapshot is damaged; check the disk");
            }
            installed => installed?,
        }
    }
    let (mut reader, mut applied) = (wal.reader(), machine.applied().last.index);
    while is_held(through) && applied < through.index && !machine.is_blocked() {
        let Some(entries) = reader.read(applied, through.index, crate::drawn!(BATCH_BYTES))? else { break };
        machine.apply_unread(&entries)?;
        applied = machine.applied().last.index;
        tracing::info!(%applied, through = %through.index, "rebuilding the state from the log");
    }
    Ok(through)
}
