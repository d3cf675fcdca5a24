//! Brings a state machine that is behind the start of the log up to date.
//!
//! That happens after a snapshot was received, after a crash while one was loaded, or when the store was lost. In all
//! three cases the node runs, replicates and votes while it loads a snapshot in the background:
//!
//! 1. the received one, when the log is durable up to its end, or has durably restarted after it;
//! 2. otherwise this node's newest, if it reaches to the start of the log;
//! 3. otherwise one from another member. Any member can send it, not only the leader, because whatever a member has
//!    applied is committed (State Machine Safety, §3.6.3). The log after it is complete, so nothing that this node
//!    promised is lost.
//!
//! The file is kept until the state machine has loaded it. If it is damaged, the node asks for another one. Only a
//! newer snapshot aborts a load. A load waits while the disk has no space for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::core::{Configuration, NodeId, ReadyNumber};
use crate::snapshot::SnapshotFile;

/// Ticks between two requests for a snapshot. Requests can get lost.
const ASK_EVERY_TICKS: u32 = 50;
/// How many requests go to one member before the next is asked: at first, and at most. The number doubles when all have been asked.
/// A member that cannot help says nothing, so doubling it for each member would waste the longest times on those.
const REQUESTS_MIN: u32 = 10;
const REQUESTS_MAX: u32 = 640;

/// The next snapshot to load, the one being loaded, and the search for one.
#[derive(Default)]
pub(crate) struct Loading {
    next: Option<Next>,
    running: Option<AbortFlag>,
    search: Search,
}

struct Next {
    file: SnapshotFile,
    /// The Ready that must be durable first.
    after: Option<ReadyNumber>,
    /// Whether it was reported as waiting for disk space.
    is_reported: bool,
}

/// Aborts a load when a newer snapshot replaces it.
#[derive(Clone, Debug, Default)]
pub(crate) struct AbortFlag(Arc<AtomicBool>);

impl AbortFlag {
    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

impl Loading {
    /// The core wants this snapshot loaded. If `after` is given, that Ready must be durable first.
    pub(crate) fn accept(&mut self, file: SnapshotFile, after: Option<ReadyNumber>) {
        if let Some(running) = &self.running {
            running.0.store(true, Ordering::Relaxed);
        }
        self.next = Some(Next { file, after, is_reported: false });
    }

    /// All Readies up to `number` are durable.
    pub(crate) fn durable(&mut self, number: ReadyNumber) {
        if let Some(next) = &mut self.next {
            next.after = next.after.filter(|after| *after > number);
        }
    }

    /// The file to load now, if there is one and `fits` returns true for the space that it needs.
    pub(crate) fn begin(&mut self, fits: impl Fn(u64) -> bool) -> Option<(SnapshotFile, AbortFlag)> {
        let is_due = |next: &Next| next.after.is_none() || crate::mutant!("load-early");
        let next = self.next.take_if(|next| is_due(next) && fits(next.file.load_bytes()))?;
        let abort = AbortFlag::default();
        self.running = Some(abort.clone());
        Some((next.file, abort))
    }

    /// The space needed by the file that is due and has not begun. Returns it only once for each file.
    pub(crate) fn newly_waiting(&mut self) -> Option<u64> {
        let next = self.next.as_mut().filter(|next| next.after.is_none() && !next.is_reported)?;
        next.is_reported = true;
        Some(next.file.load_bytes())
    }

    /// Whether a load is due, and does not fit on the disk.
    pub(crate) fn lacks_space(&self) -> bool {
        self.next.as_ref().is_some_and(|next| next.is_reported)
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Drops the file that waits.
    pub(crate) fn cancel(&mut self) {
        self.next = None;
    }

    /// A load has ended. Returns whether it was the newest one.
    pub(crate) fn ended(&mut self, abort: &AbortFlag) -> bool {
        let was_last = self.running.take_if(|running| Arc::ptr_eq(&running.0, &abort.0)).is_some();
        was_last && self.next.is_none()
    }

    /// Counts a tick without a state. Returns the member to ask for a snapshot, if it is time to ask.
    pub(crate) fn tick_search(&mut self, id: NodeId, configuration: &Configuration) -> Option<NodeId> {
        self.search.tick(id, configuration)
    }
}

/// Asks the members for a snapshot, one after another.
#[derive(Default)]
struct Search {
    ticks_left: u32,
    /// The number of requests that were sent to the current member, and their limit.
    requests: u32,
    requests_max: u32,
    member: usize,
}

impl Search {
    fn tick(&mut self, id: NodeId, configuration: &Configuration) -> Option<NodeId> {
        self.ticks_left = self.ticks_left.saturating_sub(1);
        if self.ticks_left > 0 {
            return None;
        }
        self.ticks_left = crate::drawn!(ASK_EVERY_TICKS, 8);
        let others: Vec<NodeId> =
            configuration.members().into_iter().filter(|member| *member != id).collect();
        if self.requests >= self.requests_max.max(REQUESTS_MIN) {
            self.requests = 0;
            self.member += 1;
            if self.member.is_multiple_of(others.len()) || crate::mutant!("search-slows-per-member") {
                self.requests_max = (2 * self.requests_max.max(REQUESTS_MIN)).min(REQUESTS_MAX);
            }
        }
        self.requests += 1;
        others.get(self.member.checked_rem(others.len())?).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::super::snapshots::tests::{dir, write};
    use super::*;

    #[test]
    fn each_member_is_asked_for_as_long_as_the_others() {
        let (mut search, configuration) = (Search::default(), Configuration::of_voters((1..=5).map(NodeId)));
        let requests = std::iter::repeat_with(|| search.tick(NodeId(1), &configuration)).flatten();
        let asked: Vec<NodeId> = requests.take(120).collect();
        let turns: Vec<usize> = asked.chunk_by(|a, b| a == b).map(<[_]>::len).collect();
        assert_eq!(turns, [10, 10, 10, 10, 20, 20, 20, 20]);
    }

    #[test]
    fn a_load_waits_for_the_log_and_for_space_and_only_a_newer_snapshot_aborts_it() {
        let at = tempfile::tempdir().unwrap();
        let dir = dir(&at);
        let mut loading = Loading::default();
        loading.accept(write(&dir, 10, 1), Some(ReadyNumber(3)));
        loading.durable(ReadyNumber(2));
        assert!(loading.begin(|_| true).is_none(), "the log is not durable");
        loading.durable(ReadyNumber(3));
        assert!(loading.begin(|_| false).is_none(), "it does not fit on the disk");
        let (_, first) = loading.begin(|_| true).unwrap();
        assert!(loading.begin(|_| true).is_none(), "it has begun");
        loading.durable(ReadyNumber(4));
        assert!(!first.is_set());

        loading.accept(write(&dir, 20, 1), None);
        assert!(first.is_set());
        let (newer, second) = loading.begin(|_| true).unwrap();
        assert_eq!(newer.meta.last.index.0, 20);
        assert!(!loading.ended(&first), "a newer one is being loaded");
        assert!(!second.is_set() && loading.ended(&second));
    }
}
