//! The replicated state machine: keys with history, transactions, sessions, cluster time.
//!
//! Applying an entry is a pure function of the state and the entry (rule 12). It uses no clock and no randomness:
//! time comes with the commands. New versions are kept in memory and become visible to readers after each group of
//! entries. Checkpoints write them to the storage engine. After a crash the node starts from the last checkpoint and
//! applies the log again from there. The same entries give the same versions, the same responses and the same
//! [hash](KvReader::state_hash).
//!
//! | module | content |
//! |---|---|
//! | `apply` | decoding an entry, and what it changes besides keys |
//! | `execute`, `range`, `overlap` | the multi-version data model: carrying out operations and reads |
//! | `sessions` | client sessions, which make commands apply exactly once (§6.3) |
//! | `leases` | leases, which remove their keys when they end |
//! | `access` | whether a user may carry out an operation |
//! | `follow` | copying the revisions of another store, and reading them for one |
//! | `sequel` | operations on a few keys of a backup |
//! | `etcd_hash` | the hash of the history that etcd computes too |
//! | `cost` | estimates the answer and the rows of a command before it is proposed |
//! | `space`, `disk_cost` | count the disk space that checkpoints, deletes and the cleanup will need |
//! | `meta` | the state other than keys and sessions, and the state hash |
//! | `mark` | keeping other releases away from data that they do not understand |
//! | `view`, `reader`, `reading` | concurrent reads |
//! | `history` | reading changes by revision, for watches |
//! | `open` | reading the state from its store at the start |
//! | `checkpoint` | making the state durable |
//! | `cleanup`, `value_cleanup` | removing compacted history |
//! | `index_upkeep` | saving the index for the next start, and verifying the blocks that a start has skipped |
//! | `repair` | which values are damaged; `crate::repair` finds their copies |
//! | `deciding`, `copies` | the stored values without which an operation cannot be applied |
//! | `compressed` | commands whose large values are compressed |
//! | `snapshot` | writing a snapshot, and the format of the state in it |
//! | `import` | storing another member's snapshot without the values that are here already |
//! | `install` | replacing the state with that of a snapshot |
//!
//! Deliberately absent: any way to read a state that has not been published.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

mod access;
mod apply;
mod checkpoint;
mod cleanup;
pub(crate) mod compressed;
pub(crate) mod copies;
pub(crate) mod cost;
mod deciding;
mod disk_cost;
pub(crate) mod etcd_hash;
mod execute;
mod follow;
pub(crate) mod history;
mod import;
mod index_upkeep;
mod install;
pub(crate) mod leases;
pub(crate) mod mark;
pub(crate) mod meta;
mod open;
mod operation_counts;
mod options;
mod overlap;
pub(crate) mod pinned_range;
mod range;
mod reader;
pub(crate) mod reading;
pub(crate) mod repair;
mod sequel;
mod sessions;
pub(crate) mod snapshot;
mod space;
mod statistics;
mod value_cleanup;
mod view;

use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use raft::core::{Configuration, Entry, Payload, SnapshotMeta};
use raft::disk::SharedDisk;
use raft::snapshot::Importer;
use raft::state_machine::{
    Applied, CheckpointJob, Cleanup, InstallJob, SnapshotJob, StateHashes, StateMachine, StateMachineError,
};
use raft::transport::handshake::Protocols;

#[doc(hidden)]
pub use compressed::command_of;
pub(crate) use open::open_read_only;
pub use options::KvOptions;
pub(crate) use range::Page;
pub use range::ReadError;
pub use reader::{HistoryHash, KvReader, StoreStats};
pub use repair::ValueStats;
#[doc(hidden)]
pub use sequel::Sequel;
pub use sessions::SessionLimits;

use crate::auth::Auth;
use crate::command::{Refusal, Response};
use crate::limits::TXN_RANGES_BYTES_MAX;
use crate::store::StoreError;
use crate::store::blocks::BlockWriter;
use crate::store::directory::StoreDir;
use crate::store::row::Position;
use crate::store::values::FileList;
use crate::version::ClusterVersion;
use checkpoint::{Checkpoint, Stage};
use cleanup::StoreCleanup;
use import::SnapshotImport;
use install::Install;
use leases::Leases;
use mark::VersionMark;
use meta::Meta;
use open::Loaded;
use sessions::{SMALL_RESPONSE_BYTES, Sessions};
use snapshot::SnapshotOfState;
use space::SpaceCounts;
use view::{Published, Shared};

/// The target of log messages that tell where a state comes from and what became of its history. The simulator explains
/// failures with them (`sim/engine/src/explain/storage.rs`).
pub(crate) const STORAGE: &str = "kv::storage";

/// The response to an operation that was carried out, but whose result would contain a damaged value. No request has this number.
pub(crate) const RESULT_DAMAGED: Response =
    Response::Refused(Refusal::ResponseForgotten { request: u64::MAX });

/// The replicated key-value state.
pub struct KvStateMachine {
    store_dir: Arc<StoreDir>,
    mark: VersionMark,
    shared: Arc<Shared>,
    cleanup: Arc<StoreCleanup>,
    limits: SessionLimits,
    step_bytes: usize,
    meta: Meta,
    sessions: Sessions,
    auth: Arc<Auth>,
    /// Whether users or roles changed since the last checkpoint began.
    is_auth_dirty: bool,
    unsaved_bytes: u64,
    /// The part of that which is rows. An entry that changes nothing makes a checkpoint due, but no snapshot larger.
    unsaved_row_bytes: u64,
    /// The rows that were unsaved when the last checkpoint began.
    frozen_bytes: u64,
    lost: Option<String>,
    /// Whether a server repairs damaged values, so that an entry can wait for one.
    expects_repairs: bool,
    /// Whether value files that a crash left behind may still exist.
    has_leftovers: bool,
    /// The state hash after each of the last entries.
    hashes: Arc<StateHashes>,
}

impl KvStateMachine {
    /// Opens the state in a store directory. An empty directory gives an empty state.
    ///
    /// If the store is missing, damaged, or older than what was recorded as durable, it is *lost*. The state then
    /// starts empty at index 0, and [`lost`](Self::lost) returns the reason. The caller must restore the state from a
    /// snapshot and the log, or from a peer. The files of the lost store stay until that state is durable.
    ///
    /// # Errors
    /// The disk failed, or another release wrote the files in a format that this one does not know.
    pub fn open(disk: SharedDisk, options: KvOptions) -> Result<(Self, KvReader), StateMachineError> {
        Self::open_up_to(ClusterVersion::NEWEST, disk, options)
    }

    /// Like [`open`](Self::open), as a release that supports only cluster versions up to `supported`.
    pub(crate) fn open_up_to(
        supported: ClusterVersion,
        disk: SharedDisk,
        options: KvOptions,
    ) -> Result<(Self, KvReader), StateMachineError> {
        let open::Opened { store_dir, loaded, lost } =
            open::open(disk, options.dir, (options.store, options.step_bytes), supported)?;
        let Loaded { meta, sessions, leases, auth, versions } = loaded;
        let (index, revision) = (meta.applied.index.0, meta.revision);
        tracing::debug!(target: STORAGE, index, revision, is_lost = lost.is_some(), "opened the store");
        let mut leases = Leases::new(leases, &versions.index, meta.revision);
        leases.set_paused(!meta.follow.takes_writes());
        let published = Published::of(&meta, sessions.len(), leases.hash(), auth.clone());
        let shared = Shared::new(published, versions, leases);
        let hashes = Arc::new(StateHashes::default());
        hashes.reset(meta.applied.index, meta.chain.0);
        let store_dir = Arc::new(store_dir);
        let mark = VersionMark::new(&store_dir, supported);
        let KvOptions { step_bytes, dead_bytes_min, .. } = options;
        let cleanup = StoreCleanup::new(store_dir.clone(), shared.clone(), step_bytes, dead_bytes_min);
        let mut machine = Self {
            hashes,
            has_leftovers: true,
            store_dir,
            mark: mark.clone(),
            shared: shared.clone(),
            cleanup: Arc::new(cleanup),
            limits: options.sessions,
            step_bytes,
            meta,
            sessions: Sessions::restore(options.sessions, sessions),
            auth,
            is_auth_dirty: false,
            unsaved_bytes: 0,
            unsaved_row_bytes: 0,
            frozen_bytes: 0,
            lost,
            expects_repairs: false,
        };
        machine.count_responses();
        machine.count_saved_users();
        Ok((machine, KvReader::new(shared, mark)))
    }

    /// Records the configuration that the cluster was formed with, unless an entry or a snapshot has set one. It names the founders'
    /// disks, so from the next checkpoint on, another cluster does not take this store for its own.
    pub(crate) fn default_to_configuration(&mut self, formed: Configuration) {
        if !raft::mutant!("store-without-owner") {
            self.meta.configuration.get_or_insert(formed);
        }
    }

    /// Why the store that was here before could not be used, if it was lost.
    #[must_use]
    pub fn lost(&self) -> Option<&str> {
        self.lost.as_deref()
    }

    /// From now on, an entry that needs a damaged value [waits](StateMachine::is_blocked) for its repair. Otherwise it fails.
    pub(crate) fn expect_repairs(&mut self) {
        self.expects_repairs = true;
    }

    fn published(&self) -> Published {
        Published::of(&self.meta, self.sessions.len(), self.shared.leases().hash(), self.auth.clone())
    }

    fn count_responses(&mut self) {
        self.shared.space().responses = self.sessions.count_responses();
    }

    /// An entry has changed the users or roles.
    fn set_users(&mut self, auth: Arc<Auth>) {
        let encoded = auth.encode();
        self.meta.chain.bytes(&encoded);
        self.shared.space().users.set(encoded.len(), true);
        self.auth = auth;
        self.is_auth_dirty = true;
    }

    fn count_saved_users(&self) {
        self.shared.space().users.set(self.auth.encode().len(), false);
    }

    /// Replaces the state with that of a new, complete store.
    fn switch(&mut self, loaded: Loaded) -> Result<(), StoreError> {
        let (last, applied) = (loaded.meta.applied, self.meta.applied);
        // After a discard, the snapshot may have the same state.
        assert!(last.index >= applied.index, "the snapshot at {last} is older than the state at {applied}");
        // If this fails, either store may be the current one after a crash, so both must be kept.
        self.store_dir.switch(loaded.versions.blocks.engine(), last)?;
        self.meta = loaded.meta;
        tracing::debug!(target: STORAGE, index = last.index.0, revision = self.meta.revision, "loaded a snapshot");
        self.hashes.reset(last.index, self.meta.chain.0);
        self.sessions = Sessions::restore(self.limits, loaded.sessions);
        (self.auth, self.is_auth_dirty) = (loaded.auth, false);
        self.unsaved_bytes = 0;
        self.unsaved_row_bytes = 0;
        let mut leases = Leases::new(loaded.leases, &loaded.versions.index, self.meta.revision);
        leases.set_paused(!self.meta.follow.takes_writes());
        self.shared.leases().replace(leases);
        let counts = SpaceCounts::of(&loaded.versions.index, self.meta.revision, self.meta.compacted);
        *self.shared.space() = counts;
        self.count_responses();
        self.count_saved_users();
        let replaced = {
            let published = self.published();
            let mut view = self.shared.lock();
            view.published = published;
            std::mem::replace(&mut view.versions, loaded.versions)
        };
        self.shared.announce();
        self.cleanup.remove_later(replaced.blocks);
        self.shared.is_blocked.store(false, Ordering::Relaxed);
        // The new files may have holes that another member can fill.
        self.store_dir.values.raise_alarm();
        Ok(())
    }
}

impl StateMachine for KvStateMachine {
    type Response = Response;

    fn applied(&self) -> Applied {
        Applied { last: self.meta.applied, configuration: self.meta.configuration.clone() }
    }

    fn apply(&mut self, entries: &[Entry]) -> Result<Vec<Response>, StateMachineError> {
        let mut responses = Vec::with_capacity(entries.len());
        self.apply_all(entries, TXN_RANGES_BYTES_MAX, |response| responses.push(response))?;
        Ok(responses)
    }

    fn apply_unread(&mut self, entries: &[Entry]) -> Result<(), StateMachineError> {
        // Sessions keep only smaller ones. They must keep the same as on the member that answers.
        let kept_bytes_max = self.limits.response_bytes_max.max(SMALL_RESPONSE_BYTES);
        Ok(self.apply_all(entries, kept_bytes_max.min(TXN_RANGES_BYTES_MAX), drop)?)
    }

    fn expansion_bytes(entry: &Entry) -> u64 {
        if let Payload::Command(payload) = &entry.payload { compressed::expansion_bytes(payload) } else { 0 }
    }

    fn is_blocked(&self) -> bool {
        self.shared.is_blocked.load(Ordering::Relaxed)
    }

    fn repairs_linked_files(&self) -> bool {
        self.expects_repairs
    }

    fn unsaved_bytes(&self) -> u64 {
        self.unsaved_bytes
    }

    fn begin_checkpoint(&mut self) -> Box<dyn CheckpointJob> {
        let (blocks, frozen) = {
            let mut view = self.shared.lock();
            let versions = &mut view.versions;
            assert!(versions.frozen.is_none(), "a checkpoint began while another one was running");
            let frozen = std::mem::take(&mut versions.active);
            versions.frozen = Some(frozen.clone());
            (versions.blocks.clone(), frozen)
        };
        self.unsaved_bytes = 0;
        self.frozen_bytes = std::mem::take(&mut self.unsaved_row_bytes);
        self.shared.space().checkpoint_begun();
        let writer = BlockWriter::new(blocks.clone(), self.step_bytes, self.meta.version);
        Box::new(Checkpoint {
            stage: Stage::Rows(Box::new(writer), Position::default()),
            store_dir: self.store_dir.clone(),
            shared: self.shared.clone(),
            blocks,
            frozen,
            sessions: self.sessions.take_dirty(),
            leases: self.shared.leases().take_dirty(),
            auth: std::mem::take(&mut self.is_auth_dirty).then(|| self.auth.clone()),
            meta: self.meta.clone(),
        })
    }

    fn cleanup(&self) -> Option<Arc<dyn Cleanup>> {
        Some(self.cleanup.clone())
    }

    fn snapshot_bytes(&self) -> Option<u64> {
        let saved = {
            let versions = &self.shared.lock().versions;
            // The values of a running checkpoint have no file yet that a snapshot could link.
            versions.blocks.sizes().live_bytes + if versions.frozen.is_some() { self.frozen_bytes } else { 0 }
        };
        let counts = self.shared.space();
        let unsaved =
            if raft::mutant!("futile-log-grows-state") { self.unsaved_bytes } else { self.unsaved_row_bytes };
        Some(saved + unsaved + counts.responses.bytes + counts.users.bytes)
    }

    fn linked_bytes(&self) -> u64 {
        self.shared.lock().versions.blocks.files().bytes()
    }

    fn importer(&self) -> Option<Importer> {
        let (values, supported) = (self.store_dir.values.clone(), self.mark.supported());
        Some(Arc::new(move || Box::new(SnapshotImport::new(&values, supported))))
    }

    fn begin_snapshot(&mut self) -> Box<dyn SnapshotJob> {
        let Ok(pinned) = self.shared.pin(|now| Ok::<_, std::convert::Infallible>(now.compacted));
        let (index, revision) = (self.meta.applied.index.0, self.meta.revision);
        tracing::debug!(target: STORAGE, index, revision, compacted = self.meta.compacted, "began a snapshot");
        // After a crash, the state can be from before the version rose, and its store from after.
        let may_link = self.meta.version >= ClusterVersion::V3;
        Box::new(SnapshotOfState {
            files: if may_link { pinned.versions.blocks.files() } else { FileList::default() },
            meta: self.meta.clone(),
            sessions: self.sessions.all(),
            leases: self.shared.leases().stored(),
            auth: self.auth.clone(),
            pinned,
            step_bytes: self.step_bytes,
            begun: None,
        })
    }

    fn install(&mut self, meta: &SnapshotMeta, state: &mut dyn Read) -> Result<(), StateMachineError> {
        self.begin_install(meta).run(self, state)
    }

    fn begin_install(&mut self, meta: &SnapshotMeta) -> Box<dyn InstallJob<Self>> {
        Box::new(Install::new(meta.clone(), self.step_bytes))
    }

    fn state_hashes(&self) -> Option<Arc<StateHashes>> {
        Some(self.hashes.clone())
    }

    fn peer_protocols(&self) -> Protocols {
        self.mark.protocols()
    }

    fn condemn(&mut self, why: &str) -> Result<(), StateMachineError> {
        Ok(self.store_dir.condemn(why)?)
    }
}
