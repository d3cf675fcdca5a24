//! Reads past events from the history of the store.
//!
//! Slow watchers fall behind together, and after a member failed, many watchers continue elsewhere from about the same
//! revision. So the last pages are kept, and watchers with equal interests share them, wherever they are on a page.
//!
//! A watcher whose client does not read may never take the page that was read for it. So it gets only a [`Loan`], and reads the
//! page again if that has left the cache meanwhile.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use raft::blocking::{self, Worker};
use raft::clock::SharedClock;
use raft::internal::task_step;
use tokio::sync::{Semaphore, oneshot};

use super::WatchEvent;
use super::event::{SharedEvents, WatchBatch, WatchError};
use super::groups::BATCH_BYTES_MAX;
use super::interests::Interest;
use super::parts::{CHANGES_MAX, EVENTS_PART_BYTES, Parts};
use crate::command::{Refusal, Revision};
use crate::state_machine::KvReader;
use crate::state_machine::history::History;
use crate::store::StoreError;
use crate::store::row::Position;
use crate::store::values::{DamagedValue, Outlook};

/// The number of pages that are kept.
const PAGES_MAX: usize = 16;
/// With large values, fewer pages are kept.
const KEPT_BYTES_MAX: usize = 32 << 20;
/// A watcher may hold a page up to this size before it takes it.
const HELD_BYTES_MAX: usize = 16 << 10;
/// How many pages are read at the same time for one stream, and for one connection.
const READS_MAX: usize = 2;
/// A revision is *large* if its events have the size of this many parts. No page holds it.
const PARTS_MIN: usize = 16;

/// Limits how many watchers of a client read the history at the same time, so that other reads of the store get their turn.
#[derive(Clone, Debug)]
pub struct PastReads {
    stream: Arc<Semaphore>,
    connection: Arc<Semaphore>,
}

impl Default for PastReads {
    fn default() -> Self {
        Self {
            stream: Arc::new(Semaphore::new(raft::drawn!(READS_MAX))),
            connection: Arc::new(Semaphore::new(raft::drawn!(READS_MAX))),
        }
    }
}

impl PastReads {
    /// The limit for another stream of the same connection. One task must poll all watchers of a stream.
    pub(crate) fn for_stream(&self) -> Self {
        Self {
            stream: Arc::new(Semaphore::new(raft::drawn!(READS_MAX))),
            connection: Arc::clone(&self.connection),
        }
    }
}

/// The events of one interest in a part of the history.
pub(super) struct Page {
    interest: Interest,
    /// The page has all events after this revision, up to `through`.
    after: Revision,
    through: Revision,
    /// Whether the revision after `through` is large.
    ends_before_large: bool,
    parts: Vec<Arc<SharedEvents>>,
    bytes: usize,
}

impl Page {
    /// What comes after a revision, if this page tells.
    fn past(self: &Arc<Self>, after: Revision) -> Option<Past> {
        if self.ends_before_large && after == self.through {
            return Some(Past::Large(after + 1));
        }
        (self.after..self.through).contains(&after).then(|| Past::Page(Loan::of(self)))
    }
}

/// A page for a watcher.
pub(super) enum Loan {
    Small(Arc<Page>),
    Large(Weak<Page>),
}

impl Loan {
    fn of(page: &Arc<Page>) -> Self {
        if page.bytes <= raft::drawn!(HELD_BYTES_MAX) {
            Self::Small(Arc::clone(page))
        } else {
            Self::Large(Arc::downgrade(page))
        }
    }

    /// The events after a revision, up to the end of the page. There may be none. Returns `None` if the page is gone.
    pub(super) fn take(self, after: Revision) -> Option<WatchBatch> {
        let page = match self {
            Self::Small(page) => page,
            Self::Large(page) => page.upgrade()?,
        };
        let parts = page.parts.iter().filter_map(|part| part.after(after)).collect();
        Some(WatchBatch { parts, through: page.through })
    }
}

/// Called when the store cannot be read.
pub(super) type Fail = Box<dyn Fn(&StoreError) + Send + Sync>;

/// The store, as the hub and its watchers read it.
pub(super) struct Store {
    pub(super) reader: KvReader,
    pub(super) clock: SharedClock,
    pub(super) worker: Arc<dyn Worker>,
    pub(super) fail: Fail,
    pub(super) pages: Pages,
    pub(super) parts: Parts,
}

impl Store {
    /// Finds or reads what comes after a revision.
    pub(super) fn past(
        &self,
        history: &History,
        interest: &Interest,
        after: Revision,
    ) -> Result<Past, WatchError> {
        self.pages.get(history, interest, after).map_err(|error| self.failed(&error))
    }

    /// Runs a read of the history on the worker, in its turn among the `reads` of its client.
    pub(super) async fn on_worker<T: Send + 'static>(
        self: &Arc<Self>,
        reads: Option<&PastReads>,
        job: impl FnOnce(&Self) -> Result<T, WatchError> + Send + 'static,
    ) -> Result<T, WatchError> {
        let store = Arc::clone(self);
        let worker = Arc::clone(&self.worker);
        let read = async move {
            task_step("watch/history-is-due").await;
            let read = blocking::run_on(&*worker, move || job(&store)).await;
            task_step("watch/history-read").await;
            read.unwrap_or(Err(WatchError::Stopped))
        };
        let Some(reads) = reads else { return read.await };
        let _of_stream = reads.stream.acquire().await;
        let connection = Arc::clone(&reads.connection);
        let (sender, receiver) = oneshot::channel();
        // A stream whose client does not read is not polled. So it must not hold what other streams wait for.
        raft::internal::spawn(async move {
            let _of_connection = connection.acquire().await;
            if !sender.is_closed() {
                let _ = sender.send(read.await);
            }
        });
        receiver.await.unwrap_or(Err(WatchError::Stopped))
    }

    pub(super) fn failed(&self, error: &StoreError) -> WatchError {
        (self.fail)(error);
        match error.damaged_value() {
            // No member can send the event, so the client must read the keys again.
            Some(DamagedValue { revision, outlook: Outlook::Lost }) => {
                WatchError::Compacted { compacted: revision + 1 }
            }
            _ => WatchError::Stopped,
        }
    }

    /// The history after a revision.
    pub(super) fn history(&self, after: Revision) -> Result<History, WatchError> {
        self.reader.history(after).map_err(|refusal| match refusal {
            Refusal::RevisionCompacted { oldest, .. } => WatchError::Compacted { compacted: oldest },
            other => unreachable!("history is refused only if it is compacted: {other}"),
        })
    }
}

/// What comes after a revision in the history.
pub(super) enum Past {
    Page(Loan),
    /// The next events are those of this revision, which is too large for a page.
    Large(Revision),
}

/// The last pages.
#[derive(Default)]
pub(super) struct Pages {
    newest_first: Mutex<VecDeque<Arc<Page>>>,
}

impl Pages {
    fn lock(&self) -> MutexGuard<'_, VecDeque<Arc<Page>>> {
        self.newest_first.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Finds or reads what comes after a revision.
    fn get(&self, history: &History, interest: &Interest, after: Revision) -> Result<Past, StoreError> {
        let kept =
            self.lock().iter().filter(|page| page.interest == *interest).find_map(|page| page.past(after));
        if let Some(past) = kept {
            return Ok(past);
        }
        let (events, end) = read(history, interest, after)?;
        let (through, ends_before_large) = match end {
            End::Through(revision) => (revision, false),
            End::BeforeLarge(revision) => (revision - 1, true),
        };
        let bytes = events.iter().map(WatchEvent::bytes).sum();
        let parts = SharedEvents::divide(events);
        let page =
            Arc::new(Page { interest: interest.clone(), after, through, ends_before_large, parts, bytes });
        let past = page.past(after).unwrap_or_else(|| Past::Page(Loan::of(&page)));
        let mut kept = self.lock();
        kept.truncate(raft::drawn!(PAGES_MAX) - 1);
        while kept.iter().map(|page| page.bytes).sum::<usize>() > KEPT_BYTES_MAX {
            kept.pop_back();
        }
        kept.push_front(page);
        Ok(past)
    }
}

/// Where a page ends.
enum End {
    Through(Revision),
    BeforeLarge(Revision),
}

fn read(
    history: &History,
    interest: &Interest,
    after: Revision,
) -> Result<(Vec<WatchEvent>, End), StoreError> {
    let mut events: Vec<WatchEvent> = Vec::new();
    let mut end = End::Through(after.max(history.newest()));
    let mut last = after;
    let mut changes = 0;
    let mut bytes = 0;
    // The size of the events before the revision `last`.
    let mut earlier_bytes = 0;
    let _ = history.visit(Position::end_of(after), history.newest(), |row| {
        let revision = row.stamp.revision;
        if revision > last {
            if changes >= raft::drawn!(CHANGES_MAX) || bytes >= raft::drawn!(BATCH_BYTES_MAX) {
                end = End::Through(if raft::mutant!("watch-page-overruns") { revision } else { last });
                return Ok(ControlFlow::Break(()));
            }
            last = revision;
            earlier_bytes = bytes;
        }
        changes += 1;
        if !interest.includes(row.key, row.stamp.is_deletion()) {
            return Ok(ControlFlow::Continue(()));
        }
        if bytes - earlier_bytes >= PARTS_MIN * raft::drawn!(EVENTS_PART_BYTES) {
            events.truncate(events.partition_point(|event| event.kv.mod_revision < revision));
            end = End::BeforeLarge(revision);
            return Ok(ControlFlow::Break(()));
        }
        let event = history.event(row, interest.prev_kv)?;
        bytes += event.bytes();
        events.push(event);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok((events, end))
}
