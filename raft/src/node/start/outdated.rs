//! What a start does with an [outdated log](crate::outdated_log).
//!
//! If the log is proven to be intact, it is an older copy. Its true end and its last vote are unknown, so no member starts with it.
//!
//! Otherwise it may only have lost its last write. The only voter does not start, because nobody can send it the missing entries. Any
//! other member goes on as after damage.

use std::io;
use std::path::{Path, PathBuf};

use super::error::StartError;
use crate::core::{Entry, HardState, LogId};
use crate::disk::Disk;
use crate::identity::Identity;
use crate::machine::position::PositionFile;
use crate::outdated_log::{LogEnd, OutdatedLog, Witness, Witnesses};
use crate::snapshot::SnapshotDir;
use crate::wal::{Recovered, Wal, WalError, WalIdentity, intact_end_before};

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
     start; keep its files. Put its newest log back. If there is none and the other members have a leader, replace this member with a \
     new one. Otherwise `raftkv recover` shows what can be kept", .logs.display()
)]
struct OlderCopy {
    logs: PathBuf,
    outdated: OutdatedLog,
}

/// Fails if the log is intact, but ends before an entry that was applied. Call this before the log is opened, which removes the proof.
///
/// Snapshots and the outline prove nothing here: a received snapshot is in both before the log restarts after it.
pub(super) fn refuse_older_copy(
    disk: &dyn Disk,
    dir: &Path,
    identity: WalIdentity,
    store: LogId,
) -> Result<(), StartError> {
    let (reached, witness) = if store == LogId::ZERO {
        (PositionFile::read(disk, dir).unwrap_or_default(), Witness::Position)
    } else {
        (store, Witness::Store)
    };
    let logs = dir.join("logs");
    let Some(end) = intact_end_before(disk, &logs, identity, reached) else { return Ok(()) };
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
        let refusal = Refusal { logs: dir.join("logs"), outdated };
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
