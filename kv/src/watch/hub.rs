//! The hub of one member, and the watchers that wait for it.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use raft::blocking::{self, Worker};
use raft::clock::{BoxFuture, Clock, Monotonic, SharedClock};
use tokio::sync::Notify;

use super::event::{SharedEvents, WatchBatch, WatchError};
use super::groups::{Found, Groups, Previous, Taken, WatcherId, shared};
use super::interests::Interest;
use super::large::{LargeRevision, Report, RevisionParts};
use super::parts::{Encode, Parts};
use super::past::{Pages, Past, PastReads, Store};
use super::turns::Turns;
use super::{WatchEvent, WatchRequest};
use crate::command::Revision;
use crate::state_machine::history::History;
use crate::state_machine::{KvReader, STORAGE};
use crate::store::StoreError;
use crate::store::row::Position;

/// The number of changes that the hub looks at before it lets other tasks run. The worker looks at revisions with more.
const CHANGES: usize = 1024;
/// Up to this many past changes are read at once, without waiting for the worker, if they are in memory.
const FEW: usize = 256;
/// The hub reads previous pairs of about this size before it passes them on. The worker looks at revisions with more.
const PREVIOUS_BYTES_MAX: usize = 4 << 20;
/// The hub's own task takes previous pairs of about this size from memory. It leaves the rest to the worker.
const PREVIOUS_IN_MEMORY_BYTES_MAX: usize = 256 << 10;

/// Serves all watchers of a member. Cheap to clone.
#[derive(Clone)]
pub struct WatchHub {
    inner: Arc<Inner>,
}

struct Inner {
    store: Arc<Store>,
    turns: Arc<Turns>,
    state: Mutex<State>,
    alarm: Arc<Alarm>,
}

struct State {
    groups: Groups,
    is_stopped: bool,
}

/// Wakes the task of the hub when there are changes, and watchers for them.
#[derive(Default)]
struct Alarm {
    is_on: AtomicBool,
    changed: Notify,
    /// For others that wait for changes.
    applied: Notify,
    /// For those that wait for changes of users and roles or for the closing of the cluster.
    users_changed: Notify,
    users_revision: AtomicU64,
    /// Since when this member knows that its cluster is closed.
    closed_since: Mutex<Option<Monotonic>>,
}

impl Alarm {
    /// Returns whether the cluster was closed or opened since the last call.
    fn note_closed(&self, is_closed: bool, clock: &dyn Clock) -> bool {
        let mut since = self.closed_since.lock().unwrap_or_else(PoisonError::into_inner);
        let has_changed = since.is_some() != is_closed;
        if has_changed {
            *since = is_closed.then(|| clock.now());
        }
        has_changed
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.alarm.changed.notify_one();
    }
}

impl WatchHub {
    /// Creates the hub of the member whose state `reader` reads. `worker` reads the history from disk, and `fail` is
    /// called if that fails. The logs of recent events use about `kept_bytes_max`. Also returns the hub's task, which ends with it.
    pub(crate) fn new(
        reader: KvReader,
        clock: SharedClock,
        worker: Arc<dyn Worker>,
        kept_bytes_max: usize,
        fail: impl Fn(&StoreError) + Send + Sync + 'static,
    ) -> (Self, BoxFuture<'static, ()>) {
        let alarm = Arc::new(Alarm::default());
        // A closed cluster may never apply another entry.
        alarm.note_closed(reader.follow().0.is_closed(), &*clock);
        let rung = Arc::clone(&alarm);
        let alarm_clock = Arc::clone(&clock);
        reader.set_alarm(move |conditions| {
            let revision_before = rung.users_revision.swap(conditions.users_revision, Ordering::Relaxed);
            let has_closed_or_opened = rung.note_closed(conditions.is_closed, &*alarm_clock);
            if revision_before != conditions.users_revision || has_closed_or_opened {
                rung.users_changed.notify_waiters();
            }
            rung.applied.notify_waiters();
            if rung.is_on.load(Ordering::Relaxed) {
                rung.changed.notify_one();
            }
        });
        let state = State { groups: Groups::new(kept_bytes_max), is_stopped: false };
        let inner = Arc::new(Inner {
            store: Arc::new(Store {
                reader,
                clock,
                worker,
                fail: Box::new(fail),
                pages: Pages::default(),
                parts: Parts::default(),
            }),
            turns: Arc::default(),
            state: Mutex::new(state),
            alarm: Arc::clone(&alarm),
        });
        let (hub, turns) = (Arc::downgrade(&inner), Arc::clone(&inner.turns));
        let task = async move {
            tokio::select! {
                biased;
                () = run(hub, alarm) => {}
                never = turns.run() => match never {},
            }
        };
        (Self { inner }, Box::pin(task))
    }

    /// Starts a watch. Dropping the [`Watcher`] ends it.
    #[must_use]
    pub fn watch(&self, request: &WatchRequest) -> Watcher {
        let interest = Interest::from(request);
        let mut state = self.inner.lock();
        // The alarm must be on before the newest revision is read, or the next change could be missed.
        self.inner.alarm.is_on.store(true, Ordering::Relaxed);
        let newest = self.inner.store.reader.revision();
        let after = request.from.map_or(newest, |from| from.saturating_sub(1));
        let id = state.groups.join(interest.clone(), after, newest);
        drop(state);
        // The log of recent events may go back further than the history.
        let refused = self.inner.store.history(after).err().map(|error| (error, after));
        Watcher { hub: Arc::clone(&self.inner), id, interest, started_at: newest, refused, reads: None }
    }

    /// Notifies its waiters after each group of changes.
    pub(crate) fn applied(&self) -> &Notify {
        &self.inner.alarm.applied
    }

    /// Notifies its waiters after a change of users and roles, and when the cluster is closed or opened.
    pub(crate) fn users_changed(&self) -> &Notify {
        &self.inner.alarm.users_changed
    }

    /// For how long this member has known that its cluster is closed. Zero while it is open.
    pub(crate) fn closed_for(&self) -> Duration {
        let since = *self.inner.alarm.closed_since.lock().unwrap_or_else(PoisonError::into_inner);
        since.map_or(Duration::ZERO, |since| self.inner.store.clock.now().since(since))
    }

    /// Ends all watches with [`WatchError::Stopped`].
    pub(crate) fn stop(&self) {
        let wakers = {
            let mut state = self.inner.lock();
            state.is_stopped = true;
            state.groups.waiting()
        };
        self.inner.turns.stop();
        wakers.into_iter().for_each(Waker::wake);
    }
}

/// Finds events for the watchers until the hub is dropped.
async fn run(hub: Weak<Inner>, alarm: Arc<Alarm>) {
    loop {
        alarm.changed.notified().await;
        loop {
            let Some(hub) = hub.upgrade() else { return };
            if !hub.find_events().await {
                break;
            }
            drop(hub);
            tokio::task::yield_now().await;
        }
    }
}

impl Inner {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Looks at the next changes. Returns whether there may be more.
    async fn find_events(self: &Arc<Self>) -> bool {
        let (mut previous, mut through_max) = (Previous::new(), Revision::MAX);
        let (history, after) = loop {
            let (lacking, history, after) = match self.add_events(&mut previous, through_max) {
                Next::Added { is_all } => return !is_all,
                Next::Many { history, after } => break (history, after),
                Next::Lacks { lacking, history, after, through } => {
                    through_max = through;
                    (lacking, history, after)
                }
            };
            // Previous values may be on disk.
            let read = move || Ok((read_previous(&history, lacking)?, history));
            match blocking::run_on(&*self.store.worker, read).await {
                Some(Ok((PreviousPairs { found, first_unread }, history))) => {
                    if first_unread == Some(after + 1) {
                        // Those of one revision are too large already.
                        break (history, after);
                    }
                    previous.extend(found);
                    through_max = first_unread.map_or(through_max, |unread| unread - 1);
                }
                Some(Err(error)) => {
                    self.store.failed(&error);
                    return false;
                }
                None => return false,
            }
        };
        let hub = Arc::clone(self);
        let add = move |store: &Store| hub.add_many(&history, after).map_err(|error| store.failed(&error));
        self.store.on_worker(None, add).await.is_ok()
    }

    /// Passes the changes of the next revision to the watchers. It has very many, or large previous pairs. So this runs on the
    /// worker, holds the lock only for short steps, and collects no more than the logs can keep.
    fn add_many(&self, history: &History, after: Revision) -> Result<(), StoreError> {
        let revision = after + 1;
        let last_id = self.lock().groups.last_id();
        let bytes_max = self.lock().groups.kept_bytes_max();
        let mut found = Found::new();
        let mut bytes = 0;
        let mut overflowed = BTreeSet::new();
        let _ = history.visit(Position::end_of(after), revision, |row| {
            let mut groups: Vec<_> = self.lock().groups.wanting(row.key, row.stamp.is_deletion()).collect();
            groups.retain(|(id, _)| !overflowed.contains(id));
            if groups.is_empty() {
                return Ok(ControlFlow::Continue(()));
            }
            let WatchEvent { kv, prev_kv } = history.event(row, groups.iter().any(|(_, wants)| *wants))?;
            for (id, wants_previous) in groups {
                let prev_kv = if wants_previous { prev_kv.clone() } else { None };
                let event = WatchEvent { kv: kv.clone(), prev_kv };
                bytes += event.bytes();
                found.entry(id).or_default().push(event);
                if bytes > bytes_max {
                    bytes -= found.remove(&id).iter().flatten().map(WatchEvent::bytes).sum::<usize>();
                    overflowed.insert(id);
                }
            }
            Ok(ControlFlow::Continue(()))
        })?;
        let found = shared(found).collect();
        raft::internal::job_step("watch-hub/events-collected");
        let mut state = self.lock();
        // All watchers may have been replaced by newer ones meanwhile.
        if state.groups.through() == after {
            let wakers = state.groups.add_found(revision, found, &overflowed, last_id);
            drop(state);
            self.turns.wake(wakers);
        }
        Ok(())
    }

    /// Passes the next changes, up to a revision, to the watchers, if the previous pairs that they want are in `previous` or in memory.
    fn add_events(&self, previous: &mut Previous, through_max: Revision) -> Next {
        const NOTHING: Next = Next::Added { is_all: true };
        let mut state = self.lock();
        if state.groups.is_empty() || state.is_stopped {
            self.alarm.is_on.store(false, Ordering::Relaxed);
            return NOTHING;
        }
        let after = state.groups.through();
        let newest = self.store.reader.revision();
        // The newest revisions are never compacted, so the history is not refused.
        let Ok(history) = self.store.reader.history(newest) else { return NOTHING };
        let newest = history.newest();
        if newest <= after {
            return NOTHING;
        }
        if history.is_in_memory(after) && history.count(after, after + 1) > raft::drawn!(CHANGES) {
            return Next::Many { history, after };
        }
        let (wakers, through) = match history.recent(after, raft::drawn!(CHANGES)) {
            Some((mut changes, mut through)) => {
                // All watchers may have been replaced by newer ones meanwhile.
                if after < through_max && through_max < through {
                    through = through_max;
                    changes.retain(|kv| kv.mod_revision <= through);
                }
                let mut lacking = state.groups.lacking(&changes, previous);
                take_from_memory(&history, &mut lacking, previous);
                if !lacking.is_empty() {
                    return Next::Lacks { lacking, history, after, through };
                }
                (state.groups.add(&changes, through, previous), through)
            }
            None => {
                raft::sometimes!("kv/watch_skips_to_the_newest_revision");
                tracing::debug!(target: STORAGE, after, revision = newest, "watchers must read the history");
                (state.groups.skip_to(newest), newest)
            }
        };
        drop(state);
        self.turns.wake(wakers);
        Next::Added { is_all: through >= newest }
    }
}

/// The result of one look at the changes.
enum Next {
    /// The watchers have got some changes.
    Added { is_all: bool },
    /// The previous pairs of these changes must be read first. All changes after `after` and up to `through` are next.
    Lacks { lacking: Vec<(Bytes, Revision)>, history: History, after: Revision, through: Revision },
    /// The revision after `after` has very many changes.
    Many { history: History, after: Revision },
}

struct PreviousPairs {
    found: Previous,
    /// If the pairs are too large together, the first revision that lacks one.
    first_unread: Option<Revision>,
}

/// Moves changes from `lacking` to `previous` if their key is new or was written a moment ago. Waking the worker costs more than that.
fn take_from_memory(history: &History, lacking: &mut Vec<(Bytes, Revision)>, previous: &mut Previous) {
    let mut bytes = 0;
    lacking.retain(|(key, revision)| {
        if bytes >= raft::drawn!(PREVIOUS_IN_MEMORY_BYTES_MAX) {
            return true;
        }
        let Ok(before) = history.before_in_memory(key, *revision) else { return true };
        bytes += before.as_ref().map_or(0, |pair| pair.value.len());
        previous.insert((key.clone(), *revision), before);
        false
    });
}

/// Reads the previous pairs of some changes.
fn read_previous(history: &History, changes: Vec<(Bytes, Revision)>) -> Result<PreviousPairs, StoreError> {
    let mut previous = Previous::new();
    let mut bytes = 0;
    for (key, revision) in changes {
        if bytes >= raft::drawn!(PREVIOUS_BYTES_MAX) {
            return Ok(PreviousPairs { found: previous, first_unread: Some(revision) });
        }
        let before = history.before(&key, revision)?;
        bytes += before.as_ref().map_or(0, |pair| pair.value.len());
        previous.insert((key, revision), before);
    }
    Ok(PreviousPairs { found: previous, first_unread: None })
}

/// One watch. Dropping it ends the watch.
pub struct Watcher {
    hub: Arc<Inner>,
    id: WatcherId,
    interest: Interest,
    started_at: Revision,
    /// Why the watch cannot begin after this revision.
    refused: Option<(WatchError, Revision)>,
    reads: Option<PastReads>,
}

impl Watcher {
    /// Takes turns with other watchers when it reads the history.
    #[must_use]
    pub fn sharing(mut self, reads: &PastReads) -> Self {
        self.reads = Some(reads.clone());
        self
    }

    /// Waits for the next events. A batch has about 1 MiB at most, but never only a part of a revision, however large
    /// that is. If the future is dropped early, the next call returns the same events.
    ///
    /// # Errors
    /// See [`WatchError`]. The watch has then ended.
    pub async fn next(&mut self) -> Result<WatchBatch, WatchError> {
        match self.next_report().await? {
            Report::Batch(batch) => Ok(batch),
            Report::Large(large) => Box::pin(self.read_whole(large)).await,
        }
    }

    async fn read_whole(&self, large: LargeRevision) -> Result<WatchBatch, WatchError> {
        let events = large.events(self.reads.as_ref()).await?;
        self.hub.lock().groups.caught_up(self.id, large.revision);
        Ok(WatchBatch { parts: SharedEvents::divide(events), through: large.revision })
    }

    /// Runs the first pass over the revision that this watcher has just reported. Its events then count as returned.
    pub(crate) async fn measure(
        &self,
        large: LargeRevision,
        encode: Encode,
        part_bytes_max: usize,
    ) -> Result<RevisionParts, WatchError> {
        let parts = large.measure(encode, part_bytes_max, self.reads.as_ref()).await?;
        self.hub.lock().groups.caught_up(self.id, parts.revision());
        Ok(parts)
    }

    /// Like [`next`](Self::next), but it does not read a large revision.
    pub(crate) async fn next_report(&mut self) -> Result<Report, WatchError> {
        if let Some((error, _)) = self.refused {
            return Err(error);
        }
        loop {
            let mut polls = 0;
            std::future::poll_fn(|cx| {
                polls += 1;
                let mut state = self.hub.lock();
                if state.is_stopped {
                    return Poll::Ready(());
                }
                state.groups.poll_ready(self.id, cx.waker())
            })
            .await;
            // A watcher that has waited for events is woken in its turn.
            if polls == 1 {
                self.hub.turns.wait(self.id.group).await;
            }
            let taken = {
                let mut state = self.hub.lock();
                if state.is_stopped {
                    return Err(WatchError::Stopped);
                }
                state.groups.take(self.id)
            };
            let batch = match taken {
                Taken::Nothing => continue,
                Taken::Events(batch) => batch,
                Taken::Past(after) => {
                    let loan = match Box::pin(self.past(after)).await? {
                        Past::Page(loan) => loan,
                        Past::Large(revision) => {
                            let large = LargeRevision::pin(&self.hub.store, self.interest.clone(), revision)?;
                            return Ok(Report::Large(large));
                        }
                    };
                    let Some(page) = loan.take(after) else { continue };
                    self.hub.lock().groups.caught_up(self.id, page.through);
                    if page.parts.is_empty() {
                        continue;
                    }
                    page
                }
            };
            let bytes: usize = batch.parts.iter().map(|events| events.bytes()).sum();
            self.hub.turns.taken(bytes);
            return Ok(Report::Batch(batch));
        }
    }

    /// Reads a part of the history after a revision. It may have no events.
    async fn past(&self, after: Revision) -> Result<Past, WatchError> {
        let history = self.hub.store.history(after)?;
        let is_quick = !self.interest.prev_kv
            && history.is_in_memory(after)
            && history.count(after, history.newest()) <= raft::drawn!(FEW);
        if is_quick {
            return self.hub.store.past(&history, &self.interest, after);
        }
        // The wait must not keep compacted history.
        drop(history);
        let interest = self.interest.clone();
        let read = move |store: &Store| store.past(&store.history(after)?, &interest, after);
        self.hub.store.on_worker(self.reads.as_ref(), read).await
    }

    /// The newest revision when the watch began. A watch without a first revision reports what comes after it.
    #[must_use]
    pub const fn started_at(&self) -> Revision {
        self.started_at
    }

    /// All events up to this revision have been returned. To continue on another member, watch from the next one.
    #[must_use]
    pub fn position(&self) -> Revision {
        self.refused.map_or_else(|| self.hub.lock().groups.position(self.id).0, |(_, after)| after)
    }

    /// If the watch has caught up: the newest revision that is known to have no further events for it.
    #[must_use]
    pub fn progress(&self) -> Option<Revision> {
        self.progress_handle().get()
    }

    /// Tells the progress while another task waits for the next events.
    #[must_use]
    pub fn progress_handle(&self) -> WatchProgress {
        WatchProgress { hub: Arc::clone(&self.hub), id: self.id, is_refused: self.refused.is_some() }
    }
}

/// The progress of a watch.
pub struct WatchProgress {
    hub: Arc<Inner>,
    id: WatcherId,
    is_refused: bool,
}

impl WatchProgress {
    /// See [`Watcher::progress`]. `None` if the watch has ended.
    #[must_use]
    pub fn get(&self) -> Option<Revision> {
        self.read().and_then(|(position, has_caught_up)| has_caught_up.then_some(position))
    }

    /// The revision up to which the watcher has returned all events, even if later ones are waiting.
    #[must_use]
    pub fn position(&self) -> Option<Revision> {
        self.read().map(|(position, _)| position)
    }

    fn read(&self) -> Option<(Revision, bool)> {
        let (position, has_caught_up) = self.hub.lock().groups.position(self.id);
        (!self.is_refused).then(|| (position.min(self.hub.store.reader.revision()), has_caught_up))
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.hub.lock().groups.leave(self.id);
    }
}
