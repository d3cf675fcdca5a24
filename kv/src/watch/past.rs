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

use tokio::sync::Semaphore;

use super::WatchEvent;
use super::event::{SharedEvents, WatchBatch};
use super::groups::BATCH_BYTES_MAX;
use super::interests::Interest;
use super::large::is_large;
use crate::command::Revision;
use crate::state_machine::history::History;
use crate::store::StoreError;
use crate::store::row::Position;

/// The number of pages that are kept.
const PAGES_MAX: usize = 16;
/// A watcher may hold a page up to this size before it takes it.
const HELD_BYTES_MAX: usize = 16 << 10;
/// How many pages are read at the same time for one stream, and for one connection.
const READS_MAX: usize = 2;
/// A page ends after this many changes of any key, so that the next watcher gets its turn.
pub(super) const CHANGES_MAX: usize = 50_000;

/// Limits how many watchers of a client read the history at the same time, so that other reads of the store get their turn.
#[derive(Clone, Debug)]
pub struct PastReads {
    pub(super) stream: Arc<Semaphore>,
    pub(super) connection: Arc<Semaphore>,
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
    parts: Vec<Arc<SharedEvents>>,
    bytes: usize,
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
    pub(super) fn get(
        &self,
        history: &History,
        interest: &Interest,
        after: Revision,
    ) -> Result<Past, StoreError> {
        let continues =
            |page: &&Arc<Page>| (page.after..page.through).contains(&after) && page.interest == *interest;
        if let Some(page) = self.lock().iter().find(continues) {
            return Ok(Past::Page(Loan::of(page)));
        }
        let (events, end) = read(history, interest, after)?;
        let through = match end {
            End::Through(revision) => revision,
            End::BeforeLarge(revision) if events.is_empty() => return Ok(Past::Large(revision)),
            End::BeforeLarge(revision) => revision - 1,
        };
        let bytes = events.iter().map(WatchEvent::bytes).sum();
        let parts = SharedEvents::divide(events);
        let page = Arc::new(Page { interest: interest.clone(), after, through, parts, bytes });
        let loan = Loan::of(&page);
        let mut kept = self.lock();
        kept.truncate(raft::drawn!(PAGES_MAX) - 1);
        kept.push_front(page);
        Ok(Past::Page(loan))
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
        if is_large(bytes - earlier_bytes) {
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
