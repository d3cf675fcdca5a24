//! The watchers and their positions, and the events that were recently found for them.
//!
//! Watchers with equal interests form a *group*, which has one log of events. The logs of all groups share a limit on
//! their size. A watcher that falls behind the beginning of its group's log reads the history of the store until it
//! has caught up.
//!
//! Most watchers are *idle*: they have taken every event that was found. Finding the next event wakes them, and costs
//! as much as there are idle watchers; further events cost nothing until a watcher has taken them and is idle again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::{Poll, Waker};

use bytes::Bytes;

use super::WatchEvent;
use super::event::{SharedEvents, WatchBatch};
use super::interests::{GroupId, Interest, Interests};
use super::turns::Wakers;
use crate::command::{KeyValue, Revision};

/// The size of a batch. Only one with a single revision can be larger.
pub(super) const BATCH_BYTES_MAX: usize = 1 << 20;

/// Identifies a watcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WatcherId {
    pub(super) group: GroupId,
    number: u64,
}

struct Group {
    interest: Interest,
    /// Recent events. None is missing after `log_start`.
    log: VecDeque<Arc<SharedEvents>>,
    log_start: Revision,
    idle: BTreeMap<u64, Idle>,
    /// The watchers that may have events to take, each with the last revision whose events it has taken.
    busy: BTreeMap<u64, Revision>,
}

/// A watcher that has taken all events so far.
struct Idle {
    /// It wants no events up to this revision, which may be in the future.
    after: Revision,
    waker: Option<Waker>,
}

/// The answer to a watcher that asks for its next events.
#[derive(Debug)]
pub(super) enum Taken {
    /// There are no events yet.
    Nothing,
    Events(WatchBatch),
    /// The events after this revision must be read from the history.
    Past(Revision),
}

/// All groups.
pub(super) struct Groups {
    groups: BTreeMap<GroupId, Group>,
    interests: Interests,
    /// The number of groups that want previous pairs.
    wanting_previous: usize,
    /// The last group or watcher that was added.
    last_id: u64,
    /// All changes up to this revision are in the logs.
    through: Revision,
    /// The events in all logs, in the order in which they were added: their groups and sizes.
    kept: VecDeque<(GroupId, usize)>,
    kept_bytes: usize,
    kept_bytes_max: usize,
}

/// Events, by the group that wants them.
pub(super) type Found = BTreeMap<GroupId, Vec<WatchEvent>>;

/// Prepares events for the logs of their groups.
pub(super) fn shared(found: Found) -> impl Iterator<Item = (GroupId, Arc<SharedEvents>)> {
    found.into_iter().flat_map(|(id, events)| std::iter::repeat(id).zip(SharedEvents::divide(events)))
}

/// The previous pairs of changed keys, by key and the revision that changed it.
pub(super) type Previous = BTreeMap<(Bytes, Revision), Option<KeyValue>>;

impl Group {
    /// Continues after revision `through`, because the events since `before` are only in the history. Wakes all watchers.
    fn skip(&mut self, id: GroupId, before: Revision, through: Revision, wakers: &mut Wakers) {
        for (number, idle) in std::mem::take(&mut self.idle) {
            self.busy.insert(number, idle.after.max(before));
            wakers.extend(idle.waker.map(|waker| (id, waker)));
        }
        self.log.clear();
        self.log_start = through;
    }
}

impl Groups {
    pub(super) fn new(kept_bytes_max: usize) -> Self {
        Self {
            groups: BTreeMap::new(),
            interests: Interests::default(),
            wanting_previous: 0,
            last_id: 0,
            through: 0,
            kept: VecDeque::new(),
            kept_bytes: 0,
            kept_bytes_max,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Groups that are added later have greater ids.
    pub(super) const fn last_id(&self) -> GroupId {
        self.last_id
    }

    /// All changes up to this revision are in the logs.
    pub(super) const fn through(&self) -> Revision {
        self.through
    }

    /// Adds a watcher of the events after a revision. `newest` is the newest revision of the store.
    pub(super) fn join(&mut self, interest: Interest, after: Revision, newest: Revision) -> WatcherId {
        if self.is_empty() {
            self.through = newest;
        }
        self.last_id += 1;
        let number = self.last_id;
        let id = self.interests.get(&interest).unwrap_or_else(|| {
            self.interests.insert(interest.clone(), number);
            self.wanting_previous += usize::from(interest.prev_kv);
            let (log, idle, busy) = (VecDeque::new(), BTreeMap::new(), BTreeMap::new());
            self.groups.insert(number, Group { interest, log, log_start: self.through, idle, busy });
            number
        });
        if let Some(group) = self.groups.get_mut(&id) {
            if after >= self.through || raft::mutant!("watch-late") {
                group.idle.insert(number, Idle { after, waker: None });
            } else {
                group.busy.insert(number, after);
            }
        }
        WatcherId { group: id, number }
    }

    /// Removes a watcher.
    pub(super) fn leave(&mut self, watcher: WatcherId) {
        let Some(group) = self.groups.get_mut(&watcher.group) else { return };
        group.idle.remove(&watcher.number);
        group.busy.remove(&watcher.number);
        if group.idle.is_empty() && group.busy.is_empty() {
            self.interests.remove(&group.interest);
            self.wanting_previous -= usize::from(group.interest.prev_kv);
            self.groups.remove(&watcher.group);
        }
    }

    /// Ready when the watcher should call [`take`](Self::take). Otherwise `waker` is woken then.
    pub(super) fn poll_ready(&mut self, watcher: WatcherId, waker: &Waker) -> Poll<()> {
        let idle = self.groups.get_mut(&watcher.group).and_then(|group| group.idle.get_mut(&watcher.number));
        let Some(idle) = idle else { return Poll::Ready(()) };
        if idle.waker.as_ref().is_none_or(|before| !before.will_wake(waker)) {
            idle.waker = Some(waker.clone());
        }
        Poll::Pending
    }

    /// Takes the next events of a watcher.
    pub(super) fn take(&mut self, watcher: WatcherId) -> Taken {
        let Some(group) = self.groups.get_mut(&watcher.group) else { return Taken::Nothing };
        let Some(mut place) = group.busy.get(&watcher.number).copied() else { return Taken::Nothing };
        if place < group.log_start {
            return Taken::Past(place);
        }
        let (mut parts, mut bytes) = (Vec::new(), 0);
        let taken = group.log.partition_point(|events| events.last_revision() <= place);
        for events in group.log.range(taken..) {
            bytes += events.bytes();
            if bytes > raft::drawn!(BATCH_BYTES_MAX) && !parts.is_empty() {
                break;
            }
            parts.extend(events.after(place));
            place = events.last_revision();
        }
        let mut through = place;
        if taken + parts.len() == group.log.len() {
            through = through.max(self.through);
            group.idle.insert(watcher.number, Idle { after: place, waker: None });
            group.busy.remove(&watcher.number);
        } else {
            group.busy.insert(watcher.number, place);
        }
        if parts.is_empty() { Taken::Nothing } else { Taken::Events(WatchBatch { parts, through }) }
    }

    /// Records that a watcher has got all events up to a revision from the history.
    pub(super) fn caught_up(&mut self, watcher: WatcherId, through: Revision) {
        let group = self.groups.get_mut(&watcher.group);
        if let Some(place) = group.and_then(|group| group.busy.get_mut(&watcher.number)) {
            *place = through;
        }
    }

    /// The watcher has taken all events up to this revision. The second value says whether no more have been found.
    pub(super) fn position(&self, watcher: WatcherId) -> (Revision, bool) {
        let Some(group) = self.groups.get(&watcher.group) else { return (0, false) };
        match (group.busy.get(&watcher.number), group.idle.get(&watcher.number)) {
            (Some(place), _) => (*place, false),
            (None, idle) => (idle.map_or(0, |idle| idle.after).max(self.through), true),
        }
    }

    /// The size that all logs may have together.
    pub(super) const fn kept_bytes_max(&self) -> usize {
        self.kept_bytes_max
    }

    /// The groups that want a change of a key, and whether each one wants the previous pair.
    pub(super) fn wanting(&self, key: &[u8], is_deletion: bool) -> impl Iterator<Item = (GroupId, bool)> {
        self.interests.find(key, is_deletion).into_iter().map(|id| (id, self.wants_previous(id)))
    }

    fn wants_previous(&self, id: GroupId) -> bool {
        self.groups.get(&id).is_some_and(|group| group.interest.prev_kv)
    }

    /// The changes whose previous pair a watcher wants, but `known` lacks.
    pub(super) fn lacking(&self, changes: &[KeyValue], known: &Previous) -> Vec<(Bytes, Revision)> {
        if self.wanting_previous == 0 {
            return Vec::new();
        }
        let is_wanted = |kv: &&KeyValue| self.wanting(&kv.key, kv.version == 0).any(|(_, prev_kv)| prev_kv);
        let wanted = changes.iter().filter(is_wanted).map(|kv| (kv.key.clone(), kv.mod_revision));
        wanted.filter(|change| !known.contains_key(change)).collect()
    }

    /// Adds changes to the logs: all those after the last call and up to revision `through`. Returns the watchers to
    /// wake. `previous` must lack nothing.
    pub(super) fn add(&mut self, changes: &[KeyValue], through: Revision, previous: &Previous) -> Wakers {
        let (mut found, mut wakers) = (Found::new(), Vec::new());
        self.find(changes, previous, &mut found);
        for (id, events) in shared(found) {
            self.push(id, events, &mut wakers);
        }
        self.through = through;
        self.trim();
        wakers
    }

    /// Finds the events that some changes are for the watchers. `previous` must lack nothing.
    fn find(&self, changes: &[KeyValue], previous: &Previous, found: &mut Found) {
        for kv in changes {
            for (id, wants_previous) in self.wanting(&kv.key, kv.version == 0) {
                let prev_kv = if wants_previous {
                    previous.get(&(kv.key.clone(), kv.mod_revision)).cloned().flatten()
                } else {
                    None
                };
                found.entry(id).or_default().push(WatchEvent { kv: kv.clone(), prev_kv });
            }
        }
    }

    /// Adds the events of the next revision to the logs. They were found in steps, when `last_id` was the last group. Those
    /// of the groups in `overflowed` did not fit. Returns the watchers to wake.
    pub(super) fn add_found(
        &mut self,
        revision: Revision,
        found: Vec<(GroupId, Arc<SharedEvents>)>,
        overflowed: &BTreeSet<GroupId>,
        last_id: GroupId,
    ) -> Wakers {
        let mut wakers = Vec::new();
        // Newer groups may lack some events too. The watchers of all these read the revision from the history.
        let is_complete = |id: &GroupId| {
            (*id <= last_id || raft::mutant!("late-watch-complete")) && !overflowed.contains(id)
        };
        for (id, group) in self.groups.iter_mut().filter(|(id, _)| !is_complete(id)) {
            group.skip(*id, self.through, revision, &mut wakers);
        }
        self.kept.retain(|(id, _)| is_complete(id));
        self.kept_bytes = self.kept.iter().map(|(_, bytes)| bytes).sum();
        for (id, events) in found.into_iter().filter(|(id, _)| is_complete(id)) {
            self.push(id, events, &mut wakers);
        }
        self.through = revision;
        self.trim();
        wakers
    }

    fn push(&mut self, id: GroupId, events: Arc<SharedEvents>, wakers: &mut Wakers) {
        let Some(group) = self.groups.get_mut(&id) else { return };
        self.kept.push_back((id, events.bytes()));
        self.kept_bytes += events.bytes();
        let before = events.first_revision() - 1;
        group.log.push_back(events);
        for (number, idle) in std::mem::take(&mut group.idle) {
            group.busy.insert(number, idle.after.max(before));
            wakers.extend(idle.waker.map(|waker| (id, waker)));
        }
    }

    /// Removes the oldest events beyond the limit.
    fn trim(&mut self) {
        while self.kept_bytes > self.kept_bytes_max
            && let Some((id, bytes)) = self.kept.pop_front()
        {
            self.kept_bytes -= bytes;
            if let Some(group) = self.groups.get_mut(&id)
                && let Some(events) = group.log.pop_front()
                && !raft::mutant!("watch-overrun")
            {
                group.log_start = events.last_revision();
            }
        }
    }

    /// Continues at a later revision, because the changes in between are only in the history. Returns the watchers to
    /// wake.
    pub(super) fn skip_to(&mut self, through: Revision) -> Wakers {
        let mut wakers = Vec::new();
        for (id, group) in &mut self.groups {
            let before = if raft::mutant!("watch-gap") { through } else { self.through };
            group.skip(*id, before, through, &mut wakers);
        }
        (self.kept, self.kept_bytes) = (VecDeque::new(), 0);
        self.through = through;
        wakers
    }

    /// Returns all watchers that wait for events.
    pub(super) fn waiting(&mut self) -> Vec<Waker> {
        let idle = self.groups.values_mut().flat_map(|group| group.idle.values_mut());
        idle.filter_map(|idle| idle.waker.take()).collect()
    }
}
