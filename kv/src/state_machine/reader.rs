//! Reads that run concurrently with the apply worker, on any thread.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard};

use bytes::Bytes;
use raft::core::{Index, LogId};

use super::leases::Leases;
use super::mark::VersionMark;
use super::range::{self, Page, ReadError, State};
use super::snapshot;
use super::view::{Pinned, Shared};
use super::{etcd_hash, execute};
use crate::auth::Auth;
use crate::command::{AuthError, Caller, Operation, OperationResult, Range, RangeResult, Refusal, Revision};
use crate::follow::FollowState;
use crate::limits::PAGE_BYTES_MAX;
use crate::store::staged::Staged;
use crate::store::{Store, StoreError};
use crate::timeline::Timeline;
use crate::version::ClusterVersion;

/// Reads the latest published state. Cheap to clone. Stays valid when a snapshot is installed.
///
/// Reads never wait for apply or for a checkpoint. The caller must make sure that the state is recent enough: for a
/// linearizable read, get a read index first and wait until [`applied`](Self::applied) has reached it.
#[derive(Clone)]
pub struct KvReader {
    pub(super) shared: Arc<Shared>,
    mark: Arc<VersionMark>,
    /// Whether the users in the state are recent enough to judge callers. See [`gated`](Self::gated).
    knows_rights: Arc<AtomicBool>,
    /// Whether the store that this cluster copies has authentication, as far as this member has seen.
    source_needs_login: Arc<AtomicBool>,
    /// Values of this length go to value files.
    pub(super) value_bytes_min: usize,
}

/// Sizes of the store, for status pages and metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreStats {
    /// The size of the store on disk, in bytes.
    pub disk_bytes: u64,
    /// The number of open sessions.
    pub sessions: u64,
    /// The number of the store in use. Each installed snapshot gets a new store with a higher number.
    pub store_number: u64,
}

/// A hash over the history of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryHash {
    /// The hash.
    pub hash: u64,
    /// The last revision that it covers.
    pub revision: Revision,
    /// The oldest readable revision, which is the first that it covers.
    pub compacted: Revision,
}

impl KvReader {
    pub(crate) fn new(shared: Arc<Shared>, mark: VersionMark) -> Self {
        let value_bytes_min = shared.lock().versions.blocks.value_dir().value_bytes_min;
        Self {
            shared,
            mark: Arc::new(mark),
            knows_rights: Arc::new(true.into()),
            source_needs_login: Arc::default(),
            value_bytes_min,
        }
    }

    /// A reader that refuses all callers but the cluster itself, until [`open_gate`](Self::open_gate) is called on it or a clone.
    pub(crate) fn gated(self) -> Self {
        Self { knows_rights: Arc::default(), ..self }
    }

    pub(crate) fn open_gate(&self) {
        self.knows_rights.store(true, Ordering::Release);
    }

    pub(crate) fn knows_rights(&self) -> bool {
        self.knows_rights.load(Ordering::Acquire)
    }

    /// The users and roles by which callers are judged.
    pub(crate) fn auth_for_callers(&self) -> Result<Arc<Auth>, AuthError> {
        if self.may_judge_callers() { Ok(self.auth()) } else { Err(AuthError::Behind) }
    }

    /// The same for the cluster's own work, which goes on while a copy waits for the users of its source.
    pub(crate) fn auth_for_cluster(&self) -> Result<Arc<Auth>, AuthError> {
        if self.knows_rights() { Ok(self.auth()) } else { Err(AuthError::Behind) }
    }

    pub(crate) fn set_source_needs_login(&self, needs_login: bool) {
        self.source_needs_login.store(needs_login, Ordering::Release);
    }

    /// A copy without authentication must serve nobody once its source has enabled that.
    pub(crate) fn awaits_users_of_source(&self) -> bool {
        self.source_needs_login.load(Ordering::Acquire) && !self.auth().is_enabled()
    }

    fn may_judge_callers(&self) -> bool {
        self.knows_rights() && !self.awaits_users_of_source()
    }

    /// Call it before the state is read, which then is at least as new as when the gate opened.
    fn pass_gate(&self, caller: &Caller) -> Result<(), Refusal> {
        if self.may_judge_callers() || *caller == Caller::Cluster {
            Ok(())
        } else {
            Err(AuthError::Behind.into())
        }
    }

    /// The cluster version that this member has applied. It never falls while the node runs.
    #[must_use]
    pub fn cluster_version(&self) -> ClusterVersion {
        self.shared.lock().published.version
    }

    pub(crate) fn mark(&self) -> &VersionMark {
        &self.mark
    }

    /// Reads a whole range at the requested revision, or at the newest. The result can be as large as the store.
    ///
    /// # Errors
    /// The revision has been compacted or does not exist yet, or the disk failed.
    pub fn range(&self, range: &Range) -> Result<RangeResult, ReadError> {
        self.read(range, &Page::default())
    }

    /// Reads a range of one key, if `caller` may read it. Returns `None` if its value may have to be read from disk.
    pub(crate) fn cached(
        &self,
        caller: &Caller,
        range: &Range,
        page: &Page,
    ) -> Result<Option<RangeResult>, ReadError> {
        let view = self.pin_for(caller, range)?;
        let state = State { versions: &view.versions, revision: view.floor, staged: &Staged::default() };
        let found = state.find_all(range, page);
        let values = found.stamps(range).into_iter().map(|stamp| view.versions.cached_value(&stamp));
        let values: Option<Vec<Bytes>> = values.collect();
        Ok(values.map(|values| found.result(range, view.floor, values)))
    }

    /// Reads the next page of a range: the pairs after the key `after`, up to a size of [`PAGE_BYTES_MAX`]. The first
    /// page, without `after`, also counts the whole range. Read the next pages at its revision.
    ///
    /// # Errors
    /// As for [`range`](Self::range).
    pub fn page(&self, range: &Range, after: Option<Bytes>) -> Result<RangeResult, ReadError> {
        self.read(range, &Page { after, bytes_max: Some(PAGE_BYTES_MAX) })
    }

    /// Executes an operation of `caller` that changes nothing, at the newest revision. Returns that revision and the
    /// result, or `None` if the ranges in it would have more than `ranges_bytes_max`.
    ///
    /// # Errors
    /// As for [`range`](Self::range).
    pub(crate) fn execute(
        &self,
        caller: &Caller,
        operation: &Operation,
        ranges_bytes_max: u64,
    ) -> Result<Option<(Revision, OperationResult)>, ReadError> {
        self.pass_gate(caller)?;
        let view = self.shared.pin(|now| Ok::<_, ReadError>(now.compacted))?;
        let result = execute::read(&view, &self.shared, caller, operation, ranges_bytes_max)?;
        Ok(result.map(|result| (view.published.revision, result)))
    }

    fn read(&self, range: &Range, page: &Page) -> Result<RangeResult, ReadError> {
        let view = self.pin_for(&Caller::Cluster, range)?;
        let state = State { versions: &view.versions, revision: view.floor, staged: &Staged::default() };
        let found = state.find_all(range, page);
        let values = state.values(&found.stamps(range))?;
        Ok(found.result(range, view.floor, values))
    }

    /// A view whose floor is the revision at which to read a range, if `caller` may read it.
    pub(super) fn pin_for(&self, caller: &Caller, range: &Range) -> Result<Pinned, Refusal> {
        self.pass_gate(caller)?;
        self.shared.pin(|now| {
            now.auth.rights(caller)?.read(&range.range)?;
            // A restart by a probe would only begin the loading again.
            now.check_whole()
                .or_else(|refusal| if *caller == Caller::Cluster { Ok(()) } else { Err(refusal) })?;
            range::readable_revision(range.revision, now.compacted, now.revision)
        })
    }

    /// All leases.
    pub(crate) fn leases(&self) -> MutexGuard<'_, Leases> {
        self.shared.leases()
    }

    /// All users and roles in the state. After a start they can be older than those that this member knew, so a front end asks
    /// its [`Api`](crate::server::Api) who may do what.
    #[must_use]
    pub fn auth(&self) -> Arc<Auth> {
        Arc::clone(&self.shared.lock().published.auth)
    }

    /// The members that alarms raised by hand are about.
    #[must_use]
    pub fn alarms(&self) -> BTreeSet<u64> {
        self.shared.lock().published.alarms.clone()
    }

    /// The approximate times of revisions.
    #[must_use]
    pub fn timeline(&self) -> Timeline {
        self.shared.lock().published.timeline.clone()
    }

    /// Whether the cluster follows another store, with the newest and the oldest readable revision.
    pub(crate) fn follow(&self) -> (Arc<FollowState>, Revision, Revision) {
        let published = &self.shared.lock().published;
        (Arc::clone(&published.follow), published.revision, published.compacted)
    }

    /// Whether each entry so far has raised the revision by one at most.
    pub(crate) fn has_single_steps(&self) -> bool {
        self.shared.lock().published.follow.turn == 0
    }

    /// The newest revision.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.shared.lock().published.revision
    }

    /// The oldest readable revision.
    #[must_use]
    pub fn compacted(&self) -> Revision {
        self.shared.lock().published.compacted
    }

    /// Cluster time in milliseconds, as of the last entry applied.
    #[must_use]
    pub fn cluster_time_ms(&self) -> u64 {
        self.shared.lock().published.cluster_time_ms
    }

    /// The last entry applied and published.
    #[must_use]
    pub fn applied(&self) -> LogId {
        self.shared.lock().published.applied
    }

    /// Returns the last applied index, and a hash over the effects of every entry up to it. Nodes with different hashes
    /// at the same index have diverged. The hash is part of the state, so it continues after a restart or an install.
    #[must_use]
    pub fn state_hash(&self) -> (Index, u64) {
        let published = &self.shared.lock().published;
        (published.applied.index, published.chain)
    }

    /// Returns the last applied index, and a hash over all readable versions, leases, users and roles. It reads the
    /// whole store, so it is for tests and audits. It also detects rows that the store lost, which
    /// [`state_hash`](Self::state_hash) does not. The result does not depend on how much compacted history has been
    /// removed.
    ///
    /// # Errors
    /// The disk failed.
    pub fn audit(&self) -> Result<(Index, u64), StoreError> {
        let view = self.shared.pin(|now| Ok::<_, StoreError>(now.compacted))?;
        let hash = snapshot::audit(&view.versions, &view.published)?;
        Ok((view.published.applied.index, hash))
    }

    /// Returns a hash over the history up to a revision, or up to the newest. Nodes with equal histories have equal
    /// hashes, if they are compacted equally. From cluster version 4 on, it is the number that etcd's `HashKV` gives. It reads the whole store.
    ///
    /// # Errors
    /// As for [`range`](Self::range).
    pub fn hash(&self, revision: Option<Revision>) -> Result<HistoryHash, ReadError> {
        let view = self.shared.pin(|now| Ok::<_, StoreError>(now.compacted))?;
        let (newest, compacted) = (view.published.revision, view.published.compacted);
        let revision = range::readable_revision(revision, compacted, newest)?;
        let hash = match view.published.version >= ClusterVersion::V4 {
            true => etcd_hash::of(&view, revision)?.into(),
            false => snapshot::hash(&view.versions, compacted, revision)?,
        };
        Ok(HistoryHash { hash, revision, compacted })
    }

    /// Returns the sizes of the store.
    ///
    /// # Errors
    /// The disk failed.
    pub fn stats(&self) -> Result<StoreStats, StoreError> {
        let (versions, sessions) = {
            let view = self.shared.lock();
            (view.versions.clone(), view.published.sessions as u64)
        };
        let engine = versions.blocks.engine();
        let disk_bytes = engine.disk_bytes()? + versions.blocks.files().bytes();
        Ok(StoreStats { disk_bytes, sessions, store_number: engine.number() })
    }
}
