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
//! | `execute`, `range`, `overlap` | the multi-version data model: carrying out operations and reads |
//! | `sessions` | client sessions, which make commands apply exactly once (§6.3) |
//! | `leases` | leases, which remove their keys when they end |
//! | `access` | whether a user may carry out an operation |
//! | `follow` | copying the revisions of another store, and reading them for one |
//! | `sequel` | operations on a few keys of a backup |
//! | `etcd_hash` | the hash of the history that etcd computes too |
//! | `cost` | estimates the answer and the rows of a command before it is proposed |
//! | `meta` | the state other than keys and sessions, and the state hash |
//! | `mark` | keeping other releases away from data that they do not understand |
//! | `view`, `reader`, `reading` | concurrent reads |
//! | `history` | reading changes by revision, for watches |
//! | `open` | reading the state from its store at the start |
//! | `checkpoint` | making the state durable |
//! | `cleanup`, `value_cleanup` | removing compacted history |
//! | `index_upkeep` | saving the index for the next start, and verifying the blocks that a start has skipped |
//! | `repair`, `salvage` | replacing damaged values by their copies |
//! | `deciding`, `copies` | the stored values without which an operation cannot be applied |
//! | `snapshot` | writing a snapshot, and the format of the state in it |
//! | `import` | storing another member's snapshot without the values that are here already |
//! | `install` | replacing the state with that of a snapshot |
//!
//! Deliberately absent: any way to read a state that has not been published.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

mod access;
mod checkpoint;
mod cleanup;
pub(crate) mod copies;
pub(crate) mod cost;
mod deciding;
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
pub(crate) mod salvage;
mod sequel;
mod sessions;
pub(crate) mod snapshot;
mod statistics;
mod value_cleanup;
mod view;

use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use raft::core::{Configuration, Entry, Index, Payload, SnapshotMeta};
use raft::disk::SharedDisk;
use raft::snapshot::Importer;
use raft::state_machine::{
    Applied, CheckpointJob, Cleanup, InstallJob, SnapshotJob, StateHashes, StateMachine, StateMachineError,
};
use raft::transport::handshake::Protocols;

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
use crate::command::{Caller, Command, CommandBody, Operation, Refusal, Response};
use crate::follow::Step;
use crate::limits::TXN_RANGES_BYTES_MAX;
use crate::store::StoreError;
use crate::store::blocks::BlockWriter;
use crate::store::directory::StoreDir;
use crate::store::row::{Position, Row};
use crate::store::values::FileList;
use crate::store::versions::Versions;
use crate::timeline::Mark;
use crate::version::{ClusterVersion, decode_raise, written_later};
use checkpoint::{Checkpoint, Stage};
use cleanup::StoreCleanup;
use execute::{BLANKED, LeaseChange, Outcome};
use import::SnapshotImport;
use install::Install;
use leases::{CheckpointEntry, Leases};
use mark::VersionMark;
use meta::{Meta, outcome_code};
use open::Loaded;
use sessions::{Admission, SMALL_RESPONSE_BYTES, Sessions};
use snapshot::SnapshotOfState;
use view::{Published, Shared};

/// The target of log messages that tell where a state comes from and what became of its history. The simulator explains
/// failures with them (`sim/engine/src/explain/storage.rs`).
pub(crate) const STORAGE: &str = "kv::storage";

/// The response to an operation that was carried out, but whose result would contain a damaged value. No request has this number.
pub(crate) const RESULT_DAMAGED: Response =
    Response::Refused(Refusal::ResponseForgotten { request: u64::MAX });

/// Added to [`StateMachine::unsaved_bytes`] for each entry, besides its own size: the overhead of its row in memory.
const ENTRY_OVERHEAD_BYTES: u64 = 128;

/// The same for each row, if the rows of an entry are larger than the entry.
const ROW_OVERHEAD_BYTES: u64 = 64;

/// Hashed for each operation that was executed. A retry that a session answers does not add it.
const EXECUTED: u64 = 0xE0;
/// Hashed for an entry that raises the cluster version, before the version.
const RAISED: u64 = 0xE1;

/// The decoded payload of an entry.
enum Action<'a> {
    Noop,
    Configuration(&'a Configuration),
    Command(Command),
    /// Raises the cluster version.
    Raise(ClusterVersion),
    LeaseCheckpoints(CheckpointEntry),
    TimeMark(Mark),
    Follow(Step),
}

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
        let machine = Self {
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
            lost,
            expects_repairs: false,
        };
        Ok((machine, KvReader::new(shared, mark)))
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

    /// Applies entries and passes on their responses. One with more than `ranges_bytes_max` in ranges is only
    /// [`Refusal::AnswerTooLarge`].
    fn apply_all(
        &mut self,
        entries: &[Entry],
        ranges_bytes_max: u64,
        mut respond: impl FnMut(Response),
    ) -> Result<(), StoreError> {
        // Not earlier: these files have the values of entries that no checkpoint has, and a damaged log may have lost those.
        if std::mem::take(&mut self.has_leftovers) {
            while self.store_dir.values.remove_unused()? {}
        }
        let versions = self.shared.lock().versions.clone();
        let mut is_blocked = false;
        for entry in entries {
            let before = (self.meta.chain, self.meta.cluster_time_ms);
            match self.apply_entry(&versions, entry, ranges_bytes_max) {
                Err(error) if error.is_damaged_value() && self.expects_repairs => {
                    if raft::mutant!("blocked-condemns") {
                        return self.store_dir.condemn(&error.to_string()).and(Err(error));
                    }
                    // An operation reads all values before it changes anything. Before it, the entry has only advanced the time,
                    // expired sessions and renewed its own. What it did to the sessions is idempotent, and any state that is
                    // saved now continues with this entry.
                    if !raft::mutant!("blocked-hashed") {
                        (self.meta.chain, self.meta.cluster_time_ms) = before;
                    }
                    is_blocked = true;
                    break;
                }
                response => respond(response?),
            }
            self.hashes.record(entry.index, self.meta.chain.0);
        }
        self.shared.is_blocked.store(is_blocked, Ordering::Relaxed);
        let published = self.published();
        self.shared.lock().published = published;
        if raft::mutant!("view-overwritten") {
            self.shared.lock().versions = versions;
        }
        self.shared.announce();
        Ok(())
    }

    fn apply_entry(
        &mut self,
        versions: &Versions,
        entry: &Entry,
        ranges_bytes_max: u64,
    ) -> Result<Response, StoreError> {
        let (applied, index) = (self.meta.applied.index, entry.index);
        assert!(index == applied.next(), "entry {index} was handed in after entry {applied}");
        // First, so that an entry that cannot be decoded changes nothing.
        let action = self.decode(entry)?;
        self.meta.chain.word(entry.term.0);
        if raft::mutant!("version-hash") {
            self.meta.chain.word(self.mark.supported().get().into());
        }
        let unsaved_before = self.unsaved_bytes;
        // Only commands have a response that somebody waits for.
        let (mut response, mut is_complete) = (Response::Session, true);
        match action {
            Action::Noop => {}
            Action::Configuration(configuration) => {
                for members in [
                    &configuration.voters,
                    &configuration.voters_outgoing,
                    &configuration.learners,
                    &configuration.learners_next,
                ] {
                    self.meta.chain.word(members.len() as u64);
                    members.iter().for_each(|member| self.meta.chain.word(member.0));
                }
                self.meta.configuration = Some(configuration.clone());
            }
            Action::Command(command) => {
                if let Payload::Command(payload) = &entry.payload {
                    copies::restore(versions, payload, &command);
                }
                (response, is_complete) = self.apply_command(versions, index, command, ranges_bytes_max)?;
            }
            Action::Raise(to) => self.raise(to)?,
            Action::LeaseCheckpoints(checkpoints) if checkpoints.term == entry.term => {
                let now = self.advance_time(checkpoints.cluster_time_ms);
                self.shared.leases().apply(&checkpoints, now, &mut self.meta.chain);
            }
            // Another leader came between the proposal and its entry, and may have renewed the leases.
            Action::LeaseCheckpoints(_) => {}
            Action::TimeMark(mark) => {
                self.meta.timeline.add(mark, self.meta.compacted);
                self.meta.chain.word(mark.unix_ms);
                self.meta.chain.word(self.meta.timeline.len() as u64);
            }
            Action::Follow(step) => {
                if !self.apply_step(versions, step) {
                    response = Response::Refused(Refusal::because("the step comes too late"));
                }
            }
        }
        self.meta.chain.word(outcome_code(&response));
        self.meta.chain.word(self.sessions.len() as u64);
        self.meta.applied = entry.log_id();
        // Its rows are counted already. A short entry can write many, or keep a large value.
        self.unsaved_bytes =
            self.unsaved_bytes.max(unsaved_before + entry.size_bytes() + ENTRY_OVERHEAD_BYTES);
        // Not before it is hashed, because members have different limits and different damage.
        Ok(match response {
            _ if !is_complete => Response::Refused(Refusal::AnswerTooLarge),
            Response::Done { revision: BLANKED, .. } => RESULT_DAMAGED,
            response => response,
        })
    }

    /// Decodes an entry. If that fails, the node stops. Skipping the entry would be deterministic only if all members ran the
    /// same release.
    fn decode<'a>(&self, entry: &'a Entry) -> Result<Action<'a>, StoreError> {
        let payload = match &entry.payload {
            Payload::Noop => return Ok(Action::Noop),
            Payload::Configuration(configuration) => return Ok(Action::Configuration(configuration)),
            Payload::Command(payload) => payload,
        };
        if let Some(entry) =
            CheckpointEntry::decode(payload).filter(|_| self.meta.version >= ClusterVersion::V3)
        {
            return Ok(Action::LeaseCheckpoints(entry));
        }
        if let Some(mark) = Mark::decode(payload).filter(|_| self.meta.version >= ClusterVersion::V3) {
            return Ok(Action::TimeMark(mark));
        }
        if let Some(step) = Step::decode(payload).filter(|_| self.meta.version >= ClusterVersion::V4) {
            return Ok(Action::Follow(step));
        }
        let what = match (Command::decode(payload), decode_raise(payload)) {
            (Ok(command), _) => return Ok(Action::Command(command)),
            (_, Some(to)) if to <= self.mark.supported() => return Ok(Action::Raise(to)),
            (_, Some(to)) => format!("it raises the cluster version to {to}"),
            (Err(error), None) => format!("its checksum is right, but it cannot be decoded ({error})"),
        };
        Err(StoreError::unknown_format(format!("apply entry {}", entry.index), written_later(what)))
    }

    /// Raises the cluster version. Members that were added since the upgrade began are not marked yet.
    fn raise(&mut self, to: ClusterVersion) -> Result<(), StoreError> {
        self.mark.set(to)?;
        self.meta.chain.word(RAISED);
        self.meta.chain.word(to.get().into());
        if to > self.meta.version {
            tracing::info!(version = to.get(), "the cluster version has risen");
            self.meta.version = to;
        }
        Ok(())
    }

    /// Advances cluster time to the timestamp of an entry, if that is later. Returns the new time.
    fn advance_time(&mut self, stamp_ms: u64) -> u64 {
        let before = self.meta.cluster_time_ms;
        let mut now = before.max(stamp_ms);
        if raft::mutant!("clock-apply") {
            now = std::time::UNIX_EPOCH.elapsed().map_or(now, |time| now.max(time.as_millis() as u64));
        }
        self.meta.cluster_time_ms = now;
        if raft::mutant!("diverge") {
            self.meta.chain.word(self.unsaved_bytes);
        }
        self.meta.chain.word(now);
        self.sessions.time_passed(before, now);
        now
    }

    /// Applies a command. Returns also whether the response is complete.
    fn apply_command(
        &mut self,
        versions: &Versions,
        index: Index,
        command: Command,
        ranges_bytes_max: u64,
    ) -> Result<(Response, bool), StoreError> {
        let now = self.advance_time(command.cluster_time_ms);
        Ok(match command.body {
            CommandBody::OpenSession { ttl_ms } => {
                (Response::SessionOpened { session: self.sessions.open(index, ttl_ms, now) }, true)
            }
            CommandBody::KeepAlive { session } => (self.sessions.keep_alive(session, index, now), true),
            CommandBody::CloseSession { session } => (self.sessions.close(session, index, now), true),
            CommandBody::Operate { stamp: None, caller, operation } => {
                self.operate(versions, &caller, operation, ranges_bytes_max)?
            }
            CommandBody::Operate { stamp: Some(stamp), caller, operation } => {
                match self.sessions.admit(&stamp, index, now) {
                    Admission::Answer(response) => (response, true),
                    Admission::Execute => {
                        let (response, is_complete) =
                            self.operate(versions, &caller, operation, ranges_bytes_max)?;
                        self.sessions.keep(&stamp, &response, is_complete);
                        (response, is_complete)
                    }
                }
            }
        })
    }

    /// Carries out an operation. Returns also whether the response is complete.
    fn operate(
        &mut self,
        versions: &Versions,
        caller: &Caller,
        operation: Operation,
        ranges_bytes_max: u64,
    ) -> Result<(Response, bool), StoreError> {
        let state = (&self.meta, &self.auth);
        let Outcome { response, is_complete, changes, compact, lease, auth, alarm } =
            execute::execute(versions, &self.shared, state, caller, operation, ranges_bytes_max)?;
        if matches!(response, Response::Done { revision: BLANKED, .. })
            && self.meta.version < ClusterVersion::V4
        {
            // Release 0.2.0 would pass the response on. It cannot use a store with a lost value anyway.
            if self.store_dir.current().version < ClusterVersion::V4 {
                tracing::error!(
                    "a write has returned a lost value; from now on this member cannot go back to release 0.2.0, and \
                     refuses members that run it. Upgrade them, and run `raftkv upgrade finish`"
                );
            }
            self.mark.set(ClusterVersion::V4.min(self.mark.supported()))?;
        }
        self.meta.chain.word(EXECUTED);
        self.shared.operations.add(&response);
        if !changes.is_empty() {
            self.meta.revision += 1;
        }
        changes.into_iter().for_each(|row| self.insert(versions, row));
        match lease {
            Some(LeaseChange::Grant { lease, ttl_ms }) => {
                tracing::trace!(target: STORAGE, lease = lease.get(), ttl_ms, "granted a lease");
                self.meta.chain.lease(lease, ttl_ms);
                self.shared.leases().grant(lease, ttl_ms, self.meta.cluster_time_ms);
            }
            Some(LeaseChange::Revoke(lease)) => {
                tracing::trace!(target: STORAGE, lease = lease.get(), revision = self.meta.revision, "a lease ended");
                self.meta.chain.word(lease.get());
                // Hashed so that a node that has lost the checkpoint is noticed.
                if let Some(checkpoint_ms) = self.shared.leases().revoke(lease) {
                    self.meta.chain.word(checkpoint_ms);
                }
            }
            None => {}
        }
        if let Some(revision) = compact {
            tracing::debug!(target: STORAGE, revision, "compacted the history");
            self.meta.compacted = revision;
            self.meta.chain.word(revision);
        }
        if let Some(auth) = auth {
            self.meta.chain.bytes(&auth.encode());
            (self.auth, self.is_auth_dirty) = (auth, !raft::mutant!("users-lost"));
        }
        if let Some((member, is_on)) = alarm {
            self.meta.chain.word(member);
            self.meta.chain.word(is_on.into());
            if is_on {
                self.meta.alarms.insert(member)
            } else {
                self.meta.alarms.remove(&member)
            };
        }
        Ok((response, is_complete))
    }

    /// Adds the newest version of a key.
    fn insert(&mut self, versions: &Versions, row: Row) {
        self.meta.chain.row((&row).into());
        self.unsaved_bytes += (row.key.len() + row.value.len()) as u64 + ROW_OVERHEAD_BYTES;
        let (before, lease) = (versions.insert(&row), row.stamp.lease);
        if before != lease && !(lease.is_none() && raft::mutant!("ttl-keeps-key")) {
            self.shared.leases().attach(row.key, before, lease);
        }
    }

    fn published(&self) -> Published {
        Published::of(&self.meta, self.sessions.len(), self.shared.leases().hash(), self.auth.clone())
    }

    /// Replaces the state with that of a new, complete store.
    fn switch(&mut self, loaded: Loaded) -> Result<(), StoreError> {
        let (last, applied) = (loaded.meta.applied, self.meta.applied);
        assert!(
            last.index > applied.index,
            "the snapshot at {last} is not newer than the state at {applied}"
        );
        // If this fails, either store may be the current one after a crash, so both must be kept.
        self.store_dir.switch(loaded.versions.blocks.engine(), last)?;
        self.meta = loaded.meta;
        tracing::debug!(target: STORAGE, index = last.index.0, revision = self.meta.revision, "loaded a snapshot");
        self.hashes.reset(last.index, self.meta.chain.0);
        self.sessions = Sessions::restore(self.limits, loaded.sessions);
        (self.auth, self.is_auth_dirty) = (loaded.auth, false);
        self.unsaved_bytes = 0;
        let mut leases = Leases::new(loaded.leases, &loaded.versions.index, self.meta.revision);
        leases.set_paused(!self.meta.follow.takes_writes());
        self.shared.leases().replace(leases);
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
        let saved = self.shared.lock().versions.blocks.sizes().live_bytes;
        Some(saved + self.unsaved_bytes)
    }

    fn linked_bytes(&self) -> u64 {
        self.shared.lock().versions.blocks.files().bytes()
    }

    fn importer(&self) -> Option<Importer> {
        let (values, supported) = (self.store_dir.values.clone(), self.mark.supported());
        Some(Arc::new(move || Box::new(SnapshotImport::new(values.clone(), supported))))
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
