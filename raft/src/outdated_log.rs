//! Notices a log that is older than the rest of its data directory: an earlier `logs/` was put back, or was copied while the node ran.
//!
//! Such a log is intact in itself. But an entry is applied only when it is durable in the member's own log. So the store and the
//! [outline](crate::history) are *witnesses*: the log has had their last entry.
//!
//! A snapshot from another member is the exception. It is stored, and enters the outline, before the log restarts after it, and a crash
//! can come in between. So a snapshot is a witness only for a cluster's only voter, without which nothing can be committed.

use std::path::Path;

use crate::core::{Configuration, LogId, NodeId, Payload};
use crate::datadir;
use crate::disk::{Disk, SharedDisk};
use crate::history;
use crate::identity::{self, ClusterRecord, Identity};
use crate::wal::{Inspection, WalError, inspect_witnessed};

/// A log ends before an entry that it has had.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it ends with entry {end}, but {witness} shows that it had entry {reached}")]
pub struct OutdatedLog {
    pub(crate) end: LogId,
    pub(crate) reached: LogId,
    pub(crate) witness: Witness,
}

/// What shows how far a log has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Witness {
    #[error("the store")]
    Store,
    #[error("a snapshot")]
    Snapshot,
    #[error("the file `history`")]
    Outline,
    #[error("the file `applied`")]
    Position,
}

/// What a log says about its own end.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogEnd {
    pub(crate) last: LogId,
    /// The last entry that it knows to have lost to damage.
    pub(crate) lost: Option<LogId>,
    /// Whether its newest configuration has no other voter.
    pub(crate) is_only_voter: bool,
}

/// The last entry of each witness, or [`LogId::ZERO`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Witnesses {
    store: LogId,
    snapshot: LogId,
    outline: LogId,
    /// The last entry of the outline that cannot be from a snapshot.
    sample: LogId,
}

impl Witnesses {
    /// Adds the outline in the data directory `dir`.
    pub(crate) fn read(
        disk: &dyn Disk,
        dir: &Path,
        identity: &Identity,
        store: LogId,
        snapshot: LogId,
    ) -> Self {
        let outline = history::last_committed(disk, dir, identity.incarnation);
        Self { store, snapshot, outline, sample: history::last_sample(disk, dir, identity.incarnation) }
    }

    /// The witness that is furthest beyond the end of the log, if any.
    pub(crate) fn contradict(self, log: LogEnd) -> Option<OutdatedLog> {
        // Damage may have taken the configuration that added other voters.
        let may_be_received = !log.is_only_voter || log.lost.is_some();
        let mut witnesses = vec![(self.sample, Witness::Outline)];
        if self.outline > self.snapshot && !crate::mutant!("outline-no-witness") {
            witnesses.push((self.outline, Witness::Outline));
        }
        if !may_be_received || crate::mutant!("received-snapshot-a-witness") {
            witnesses.push((self.snapshot, Witness::Snapshot));
        }
        witnesses.push((self.store, Witness::Store));
        let (reached, witness) = witnesses.into_iter().max_by_key(|(entry, _)| *entry)?;
        log.before(reached, witness)
    }
}

impl LogEnd {
    /// Whether the log ends before the entry of a witness, and does not know that.
    pub(crate) fn before(self, reached: LogId, witness: Witness) -> Option<OutdatedLog> {
        let end = self.last.max(self.lost.unwrap_or_default());
        (end < reached && !crate::mutant!("outdated-log-unnoticed")).then_some(OutdatedLog {
            end,
            reached,
            witness,
        })
    }
}

pub(crate) fn is_only_voter(configuration: &Configuration, member: NodeId) -> bool {
    configuration.voters.iter().chain(&configuration.voters_outgoing).all(|voter| *voter == member)
}

/// The last entry that the member in `dir` is known to have applied, if its state ends with `state`.
pub(crate) fn last_applied(disk: &dyn Disk, dir: &Path, identity: &Identity, state: LogId) -> LogId {
    state.max(history::last_sample(disk, dir, identity.incarnation))
}

/// Inspects the log of the stopped member in `dir`, and judges its last write as a start would. `store` is the store's last entry.
///
/// # Errors
/// As for [`inspect`](crate::wal::inspect()).
pub fn inspect_member_log(disk: &SharedDisk, dir: &Path, store: LogId) -> Result<Inspection, WalError> {
    let applied = match identity::load(&**disk, dir) {
        Ok(Some(identity)) => last_applied(&**disk, dir, &identity, store),
        _ => store,
    };
    inspect_witnessed(disk, &dir.join(datadir::LOGS), applied)
}

/// Compares the log of a stopped member with its witnesses. `store` and `snapshot` are their last entries.
#[must_use]
pub fn find_outdated_log(
    disk: &dyn Disk,
    dir: &Path,
    identity: &Identity,
    log: &Inspection,
    store: LogId,
    snapshot: LogId,
) -> Option<OutdatedLog> {
    let in_entries = log.entries.iter().rev().find_map(|entry| match &entry.payload {
        Payload::Configuration(configuration) => Some(configuration.clone()),
        _ => None,
    });
    let at_start = || {
        let first = log.segments.iter().find(|segment| segment.is_live)?;
        first.content.as_ref().ok()?.configuration.clone().map(|(_, configuration)| configuration)
    };
    let formed = || identity.cluster.as_ref().map(ClusterRecord::configuration);
    let configuration = in_entries.or_else(at_start).or_else(formed)?;
    let end = LogEnd {
        last: log.entries.last().map_or(log.prev, |entry| entry.log_id()),
        lost: log.lost,
        is_only_voter: is_only_voter(&configuration, identity.member),
    };
    Witnesses::read(disk, dir, identity, store, snapshot).contradict(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn witness(log: LogEnd, [store, snapshot, outline]: [u64; 3]) -> Option<Witness> {
        let entry = |index| LogId::new(1, index);
        let witnesses = Witnesses {
            store: entry(store),
            snapshot: entry(snapshot),
            outline: entry(outline),
            sample: LogId::ZERO,
        };
        witnesses.contradict(log).map(|outdated| outdated.witness)
    }

    #[test]
    fn a_crash_after_a_snapshot_has_arrived_leaves_no_outdated_log() {
        let follower = LogEnd { last: LogId::new(1, 5), lost: None, is_only_voter: false };
        assert_eq!(witness(follower, [5, 9, 9]), None);
        assert_eq!(witness(follower, [6, 9, 9]), Some(Witness::Store));
        assert_eq!(witness(follower, [5, 9, 10]), Some(Witness::Outline));

        let only_voter = LogEnd { is_only_voter: true, ..follower };
        assert_eq!(witness(only_voter, [5, 9, 9]), Some(Witness::Snapshot));
        assert_eq!(witness(LogEnd { lost: Some(LogId::new(1, 7)), ..only_voter }, [7, 9, 9]), None);
    }
}
