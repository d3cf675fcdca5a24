//! What a start does with an [outdated log](crate::outdated_log).
//!
//! A log that does not know of an entry that was applied is an older copy. Its true end and its last vote are unknown, so no member starts
//! with it.
//!
//! Two cases prove less: the entry is in the outline and may be from a received snapshot that is lost, or the segments are too small for
//! a trailer. The only voter does not start then either, because nobody can send it the missing entries. Any other member goes on as
//! after damage.

use std::io;
use std::path::{Path, PathBuf};

use super::error::StartError;
use crate::core::{Entry, HardState, LogId};
use crate::datadir;
use crate::disk::Disk;
use crate::history;
use crate::identity::Identity;
use crate::machine::position::PositionFile;
use crate::outdated_log::{LogEnd, OutdatedLog, Witness, Witnesses};
use crate::snapshot::SnapshotDir;
use crate::wal::{Recovered, Wal, WalError, WalIdentity, end_of_older_copy};

#[derive(Debug, thiserror::Error)]
#[error(
    "{} is older than the other files: {outdated}. This member may have acknowledged later entries too, and is the only voter, so it \
     does not start; keep its files. Put its newest log back, or copy the directory again while its node is stopped. If there is \
     no newer log, `raftkv recover` shows what can be kept", .logs.display()
)]
struct Refusal {
    logs: PathBuf,
    outdated: OutdatedLog,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "{} is older than the other files: {outdated}. This member may have acknowledged later entries and voted since, so it does not \
     start; keep its files. Put its newest log back. If there is none, as after damage to a log of 0.3.0, and the other members have a leader, replace this member with a \
     new one. Otherwise `raftkv recover` shows what can be kept", .logs.display()
)]
struct OlderCopy {
    logs: PathBuf,
    outdated: OutdatedLog,
}

/// Fails if the log does not know of an entry that was applied. Otherwise returns the last such entry, with which the log must be opened.
///
/// Snapshots, and marks of the outline other than samples, prove nothing here: a received snapshot is in both before the log restarts
/// after it.
pub(super) fn refuse_older_copy(
    disk: &dyn Disk,
    dir: &Path,
    identity: WalIdentity,
    store: LogId,
) -> Result<LogId, StartError> {
    let state = if store == LogId::ZERO {
        (PositionFile::read(disk, dir).unwrap_or_default(), Witness::Position)
    } else {
        (store, Witness::Store)
    };
    let sample = (history::last_sample(disk, dir, identity.incarnation), Witness::Outline);
    let applied = state.0.max(sample.0);
    let logs = dir.join(datadir::LOGS);
    let Some(end) = end_of_older_copy(disk, &logs, identity, applied) else { return Ok(applied) };
    let (reached, witness) = if end < state.0 { state } else { sample };
    let refusal = OlderCopy { logs, outdated: OutdatedLog { end, reached, witness } };
    Err(StartError::DataDir { path: dir.to_owned(), source: io::Error::other(refusal) })
}

pub(super) fn end_of(log: &Recovered, is_only_voter: bool) -> LogEnd {
    let last = log.entries.last().map_or(log.prev, Entry::log_id);
    LogEnd { last, lost: log.damage.map(|damage| damage.last), is_only_voter }
}

/// Compares the log with its witnesses. Call this before the log restarts after the store, which would hide the difference.
pub(super) fn check(
    disk: &dyn Disk,
    dir: &Path,
    identity: &Identity,
    log: LogEnd,
    store: LogId,
    snapshots: &SnapshotDir,
) -> Result<Option<OutdatedLog>, StartError> {
    let snapshot = snapshots.newest().map_or(LogId::ZERO, |file| file.meta.last);
    let outdated = Witnesses::read(disk, dir, identity, store, snapshot).contradict(log);
    report(dir, log, outdated).map(|()| outdated)
}

/// The same for the position of a state machine without a store, which is known only later.
pub(super) fn check_position(
    dir: &Path,
    log: LogEnd,
    position: LogId,
) -> Result<Option<OutdatedLog>, StartError> {
    let outdated = log.before(position, Witness::Position);
    report(dir, log, outdated).map(|()| outdated)
}

fn report(dir: &Path, log: LogEnd, outdated: Option<OutdatedLog>) -> Result<(), StartError> {
    let Some(outdated) = outdated else { return Ok(()) };
    if log.is_only_voter {
        let refusal = Refusal { logs: dir.join(datadir::LOGS), outdated };
        return Err(StartError::DataDir { path: dir.to_owned(), source: io::Error::other(refusal) });
    }
    tracing::error!(
        "the log is older than the other files: {outdated}; the missing entries come from the other members. If an earlier logs/ was \
         put back, this member may have forgotten a vote: replace it with a new one. Otherwise check the disk"
    );
    Ok(())
}

/// Records the entries that the log still lacks as lost, so that this member helps to elect no leader without them. Returns whether
/// the log has changed.
pub(super) fn record_loss(wal: &mut Wal, outdated: Option<OutdatedLog>) -> Result<bool, WalError> {
    let Some(OutdatedLog { reached, .. }) = outdated else { return Ok(false) };
    let log = wal.stats();
    if reached <= log.last || crate::mutant!("outdated-log-votes") {
        return Ok(false);
    }
    if reached.term > log.hard_state.term {
        wal.append(Some(HardState { term: reached.term, voted_for: None }), &[])?;
        wal.sync()?;
    }
    wal.record_loss(reached).map(|()| true)
}
