//! Reads past events from the history of the store.
//!
//! Slow watchers fall behind together, and after a member failed, many watchers continue elsewhere from about the same
//! revision. So the last pages are kept, and watchers with equal interests share them, wherever they are on a page.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::event::{SharedEvents, WatchBatch, WatchEvent};
use super::groups::BATCH_BYTES_MAX;
use super::interests::Interest;
use crate::command::{KeyValue, Revision};
use crate::state_machine::history::History;
use crate::store::StoreError;
use crate::store::row::RowRef;

/// The number of pages that are kept. Each has about [`BATCH_BYTES_MAX`] at most.
const PAGES_MAX: usize = 16;
/// A page ends after this many changes of any key, so that the next watcher gets its turn.
const CHANGES_MAX: usize = 50_000;

/// The events of one interest in a part of the history.
struct Page {
    interest: Interest,
    /// The page has all events after this revision, up to `through`.
    after: Revision,
    through: Revision,
    parts: Vec<Arc<SharedEvents>>,
}

impl Page {
    fn events_after(&self, revision: Revision) -> WatchBatch {
        let parts = self.parts.iter().filter_map(|part| part.after(revision)).collect();
        WatchBatch { parts, through: self.through }
    }
}

/// The last pages.
#[derive(Default)]
pub(super) struct Pages {
    kept: Mutex<VecDeque<Page>>,
}

impl Pages {
    fn lock(&self) -> MutexGuard<'_, VecDeque<Page>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The events after a revision, up to the end of a page. There may be none.
    pub(super) fn get(
        &self,
        history: &History,
        interest: &Interest,
        after: Revision,
    ) -> Result<WatchBatch, StoreError> {
        let continues =
            |page: &&Page| (page.after..page.through).contains(&after) && page.interest == *interest;
        if let Some(page) = self.lock().iter().find(continues) {
            return Ok(page.events_after(after));
        }
        let page = read(history, interest, after)?;
        let (batch, mut kept) = (page.events_after(after), self.lock());
        kept.truncate(PAGES_MAX - 1);
        kept.push_front(page);
        Ok(batch)
    }
}

fn read(history: &History, interest: &Interest, after: Revision) -> Result<Page, StoreError> {
    let mut found = Vec::new();
    let (mut last, mut through, mut changes, mut bytes) = (after, after.max(history.newest()), 0, 0);
    history.visit(after, |row| {
        let revision = row.stamp.revision;
        if revision > last && (changes >= CHANGES_MAX || bytes >= BATCH_BYTES_MAX) {
            through = last;
            return ControlFlow::Break(());
        }
        (last, changes) = (revision, changes + 1);
        if interest.includes(row.key, row.stamp.is_deletion()) {
            bytes += row.key.len() + row.value.len() + size_of::<KeyValue>();
            found.push(WatchEvent { kv: pair(row), prev_kv: None });
        }
        ControlFlow::Continue(())
    })?;
    if interest.prev_kv {
        for event in &mut found {
            event.prev_kv = history.before(&event.kv.key, event.kv.mod_revision)?;
        }
    }
    Ok(Page { interest: interest.clone(), after, through, parts: SharedEvents::divide(found) })
}

fn pair(row: RowRef<'_>) -> KeyValue {
    KeyValue {
        key: Bytes::copy_from_slice(row.key),
        value: Bytes::copy_from_slice(row.value),
        create_revision: row.stamp.create_revision,
        mod_revision: row.stamp.revision,
        version: row.stamp.version,
        lease: row.stamp.lease,
    }
}
