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
use crate::command::{KeyValue, Revision};
use crate::state_machine::history::History;
use crate::store::StoreError;

/// The number of pages that are kept, besides one that is oversized.
const PAGES_MAX: usize = 16;
/// Only a single revision with many changes makes a page larger than this. It is then *oversized*.
const PAGE_BYTES_MAX: usize = 4 * BATCH_BYTES_MAX;
/// A watcher may hold a page up to this size before it takes it.
const HELD_BYTES_MAX: usize = 16 << 10;
/// How many pages are read at the same time for one stream, and for one connection.
const READS_MAX: usize = 2;
/// A page ends after this many changes of any key, so that the next watcher gets its turn.
const CHANGES_MAX: usize = 50_000;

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

/// The last pages.
#[derive(Default)]
pub(super) struct Pages {
    kept: Mutex<Kept>,
}

#[derive(Default)]
struct Kept {
    newest_first: VecDeque<Arc<Page>>,
    oversized: Option<Arc<Page>>,
}

impl Pages {
    fn lock(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The page that continues after a revision. Calls `on_oversized` if it has read an oversized one.
    pub(super) fn get(
        &self,
        history: &History,
        interest: &Interest,
        after: Revision,
        on_oversized: impl FnOnce(),
    ) -> Result<Loan, StoreError> {
        let continues =
            |page: &&Arc<Page>| (page.after..page.through).contains(&after) && page.interest == *interest;
        let kept = self.lock();
        if let Some(page) = kept.newest_first.iter().chain(&kept.oversized).find(continues) {
            return Ok(Loan::of(page));
        }
        drop(kept);
        let page = Arc::new(read(history, interest, after)?);
        let (loan, mut kept) = (Loan::of(&page), self.lock());
        if page.bytes > raft::drawn!(PAGE_BYTES_MAX) {
            kept.oversized = Some(page);
            on_oversized();
        } else {
            kept.newest_first.truncate(raft::drawn!(PAGES_MAX) - 1);
            kept.newest_first.push_front(page);
        }
        Ok(loan)
    }

    /// The oversized page that is kept now.
    pub(super) fn oversized(&self) -> Weak<Page> {
        self.lock().oversized.as_ref().map(Arc::downgrade).unwrap_or_default()
    }

    /// Frees the oversized page, if it is still this one.
    pub(super) fn forget_oversized(&self, page: &Weak<Page>) {
        let forgotten = self.lock().oversized.take_if(|kept| Arc::as_ptr(kept) == page.as_ptr());
        drop(forgotten);
    }
}

fn read(history: &History, interest: &Interest, after: Revision) -> Result<Page, StoreError> {
    let mut found = Vec::new();
    let (mut last, mut through, mut changes, mut bytes) = (after, after.max(history.newest()), 0, 0);
    history.visit(after, |row| {
        let revision = row.stamp.revision;
        if revision > last && (changes >= raft::drawn!(CHANGES_MAX) || bytes >= raft::drawn!(BATCH_BYTES_MAX))
        {
            through = if raft::mutant!("watch-page-overruns") { revision } else { last };
            return Ok(ControlFlow::Break(()));
        }
        (last, changes) = (revision, changes + 1);
        if interest.includes(row.key, row.stamp.is_deletion()) {
            bytes += row.key.len() + row.stamp.value_bytes as usize + size_of::<KeyValue>();
            found.push(WatchEvent { kv: history.pair(row)?, prev_kv: None });
        }
        Ok(ControlFlow::Continue(()))
    })?;
    if interest.prev_kv {
        through = add_previous(history, &mut found)?.unwrap_or(through);
    }
    let bytes = found.iter().map(WatchEvent::bytes).sum();
    Ok(Page { interest: interest.clone(), after, through, parts: SharedEvents::divide(found), bytes })
}

/// Adds the previous pairs to events. Those can be much larger than the events, above all for deletions. If they fill the page,
/// this drops the events of later revisions, and returns the last revision that is left.
fn add_previous(history: &History, events: &mut Vec<WatchEvent>) -> Result<Option<Revision>, StoreError> {
    let (mut last, mut bytes) = (0, 0);
    for (count, event) in events.iter_mut().enumerate() {
        let revision = event.kv.mod_revision;
        if revision > last && bytes >= raft::drawn!(BATCH_BYTES_MAX) {
            events.truncate(count);
            return Ok(Some(last));
        }
        event.prev_kv = history.before(&event.kv.key, revision)?;
        (last, bytes) = (revision, bytes + event.bytes());
    }
    Ok(None)
}
