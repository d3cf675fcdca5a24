//! The state that the apply worker shares with readers: the versions of all keys, and the revision up to which they are
//! visible.
//!
//! A short lock protects it. The apply worker takes the lock once for each group of entries, to publish them. A reader
//! takes it to get a [`Pinned`] view, and then reads without it. Readers see a group of entries as a whole or not at
//! all: its versions may already be in the index, but they become visible with the revision, which is published
//! together with the applied position.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use raft::blocking::preemption_point;
use raft::core::LogId;

use super::leases::Leases;
use super::meta::Meta;
use super::operation_counts::OperationCounts;
use super::space::SpaceCounts;
use crate::auth::Auth;
use crate::command::{Refusal, Revision};
use crate::follow::{FollowState, LOADING};
use crate::store::versions::Versions;
use crate::timeline::Timeline;
use crate::version::ClusterVersion;

/// The published part of the state's metadata.
#[derive(Clone, Debug)]
pub(crate) struct Published {
    pub(crate) applied: LogId,
    pub(crate) revision: Revision,
    pub(crate) compacted: Revision,
    pub(crate) cluster_time_ms: u64,
    /// The hash over the effects of all applied entries.
    pub(crate) chain: u64,
    pub(crate) sessions: usize,
    /// See [`Leases::hash`].
    pub(crate) leases: u64,
    pub(crate) auth: Arc<Auth>,
    pub(crate) alarms: BTreeSet<u64>,
    pub(crate) version: ClusterVersion,
    pub(crate) timeline: Timeline,
    pub(crate) follow: Arc<FollowState>,
}

impl Published {
    pub(crate) fn of(meta: &Meta, sessions: usize, leases: u64, auth: Arc<Auth>) -> Self {
        Self {
            applied: meta.applied,
            revision: meta.revision,
            compacted: meta.compacted,
            cluster_time_ms: meta.cluster_time_ms,
            chain: meta.chain.0,
            sessions,
            leases,
            auth,
            alarms: meta.alarms.clone(),
            version: meta.version,
            timeline: meta.timeline.clone(),
            follow: Arc::clone(&meta.follow),
        }
    }

    /// Refuses to show keys that are partly old and partly new.
    pub(crate) fn check_whole(&self) -> Result<(), Refusal> {
        let is_loading = self.follow.is_loading(self.revision) && !raft::mutant!("loading-served");
        if is_loading { Err(Refusal::because(LOADING)) } else { Ok(()) }
    }
}

pub(crate) struct View {
    pub(crate) published: Published,
    pub(crate) versions: Versions,
    /// The number of running reads that need the history from each revision on.
    pins: BTreeMap<Revision, usize>,
}

impl View {
    /// History below this revision is not needed: not by running reads, and not by later ones, even after a crash.
    pub(crate) fn floor(&self) -> Revision {
        let pinned = self.pins.keys().next().copied().unwrap_or(Revision::MAX);
        if raft::mutant!("pins-ignored") {
            return self.versions.saved_floor;
        }
        pinned.min(self.versions.saved_floor)
    }
}

/// What decides whether a watch may go on.
pub(crate) struct WatchConditions {
    /// The revision of the users and roles.
    pub(crate) users_revision: u64,
    /// See [`FollowState::is_closed`].
    pub(crate) is_closed: bool,
}

/// Called when new changes are visible.
type Alarm = Box<dyn Fn(WatchConditions) + Send + Sync>;

/// The [`View`], the [`Leases`] and the [`SpaceCounts`], each behind its lock.
pub(crate) struct Shared {
    view: Mutex<View>,
    leases: Mutex<Leases>,
    space: Mutex<SpaceCounts>,
    alarm: OnceLock<Alarm>,
    pub(super) operations: OperationCounts,
    /// Whether the next entry waits for a damaged value.
    pub(super) is_blocked: AtomicBool,
}

impl Shared {
    pub(crate) fn new(published: Published, versions: Versions, leases: Leases) -> Arc<Self> {
        let space = Mutex::new(SpaceCounts::of(&versions.index, published.revision, published.compacted));
        let view = Mutex::new(View { published, versions, pins: BTreeMap::new() });
        Arc::new(Self {
            view,
            leases: Mutex::new(leases),
            space,
            alarm: OnceLock::new(),
            operations: OperationCounts::default(),
            is_blocked: AtomicBool::new(false),
        })
    }

    pub(super) fn space(&self) -> MutexGuard<'_, SpaceCounts> {
        self.space.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets what [`announce`](Self::announce) calls, unless it is already set.
    pub(super) fn set_alarm(&self, alarm: Alarm) {
        let _ = self.alarm.set(alarm);
    }

    /// Says that new changes are visible.
    pub(super) fn announce(&self) {
        if let Some(alarm) = self.alarm.get() {
            let conditions = {
                let published = &self.lock().published;
                WatchConditions {
                    users_revision: published.auth.revision(),
                    is_closed: published.follow.is_closed(),
                }
            };
            alarm(conditions);
        }
    }

    /// All leases. Only the apply worker adds and removes them. Hold the lock only for a short time.
    pub(crate) fn leases(&self) -> MutexGuard<'_, Leases> {
        preemption_point();
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, View> {
        preemption_point();
        self.view.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the current view, and pins its history from the revision that `floor` returns. Fails if `floor` does.
    pub(crate) fn pin<E>(
        self: &Arc<Self>,
        floor: impl FnOnce(&Published) -> Result<Revision, E>,
    ) -> Result<Pinned, E> {
        let mut view = self.lock();
        let published = view.published.clone();
        let floor = floor(&published)?;
        *view.pins.entry(floor).or_default() += 1;
        let pinned = Pinned { shared: self.clone(), versions: view.versions.clone(), published, floor };
        drop(view);
        preemption_point();
        Ok(pinned)
    }
}

/// A view whose history stays readable, from `floor` on, until it is dropped.
pub(crate) struct Pinned {
    shared: Arc<Shared>,
    pub(crate) versions: Versions,
    pub(crate) published: Published,
    pub(crate) floor: Revision,
}

impl Drop for Pinned {
    fn drop(&mut self) {
        let mut view = self.shared.lock();
        if let Some(count) = view.pins.get_mut(&self.floor) {
            *count -= 1;
            if *count == 0 {
                view.pins.remove(&self.floor);
            }
        }
    }
}
