//! Applies entries: decodes each one, passes commands through their sessions, and adds all effects to the state hash.

use std::sync::atomic::Ordering;

use raft::core::{Configuration, Entry, Index, Payload};

use super::compressed::{self, Compressed, Frames, InvalidFrame};
use super::execute::{self, BLANKED, LeaseChange, Outcome};
use super::leases::CheckpointEntry;
use super::meta::outcome_code;
use super::sessions::Admission;
use super::{KvStateMachine, RESULT_DAMAGED, STORAGE, copies};
use crate::command::{Caller, Command, CommandBody, Operation, Refusal, Response};
use crate::follow::Step;
use crate::store::StoreError;
use crate::store::row::{LARGE_VALUE_BYTES, Row};
use crate::store::versions::Versions;
use crate::timeline::Mark;
use crate::version::{ClusterVersion, decode_raise, written_later};

/// Added to [`unsaved_bytes`](raft::state_machine::StateMachine::unsaved_bytes) for each entry, besides its own size: the overhead of its row in memory.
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
    Command(Command, Compressed),
    /// Raises the cluster version.
    Raise(ClusterVersion),
    LeaseCheckpoints(CheckpointEntry),
    TimeMark(Mark),
    Follow(Step),
}

impl KvStateMachine {
    /// Applies entries and passes on their responses. One with more than `ranges_bytes_max` in ranges is only
    /// [`Refusal::AnswerTooLarge`].
    pub(super) fn apply_all(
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
                Err(error) if self.can_wait_out(&error) => {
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
        self.count_responses();
        let published = self.published();
        self.shared.lock().published = published;
        if raft::mutant!("view-overwritten") {
            self.shared.lock().versions = versions;
        }
        self.shared.announce();
        Ok(())
    }

    /// Whether the entry can be applied again later. The only thing that applying writes is the mark of a new cluster version, which
    /// comes before any change too.
    fn can_wait_out(&self, error: &StoreError) -> bool {
        let mark_lacks_space = error.source.kind() == std::io::ErrorKind::StorageFull
            && !self.store_dir.values.is_frozen()
            && !raft::mutant!("mark-stops-when-full");
        self.expects_repairs && (error.is_damaged_value() || mark_lacks_space)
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
            Action::Command(mut command, compressed) => {
                let frames = compressed.restore(&mut command.body);
                if let Payload::Command(payload) = &entry.payload {
                    copies::restore(versions, payload, &command);
                }
                (response, is_complete) =
                    self.apply_command(versions, index, command, frames, ranges_bytes_max)?;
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
        let command = match self.mark.supported() {
            version if version >= ClusterVersion::V4 => compressed::decode(payload),
            _ => Command::decode(payload).map(|command| (command, Compressed::default())),
        };
        let what = match (command, decode_raise(payload)) {
            (Ok((command, compressed)), _) => return Ok(Action::Command(command, compressed)),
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
        frames: Result<Frames, InvalidFrame>,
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
                self.operate(versions, &caller, operation, frames, ranges_bytes_max)?
            }
            CommandBody::Operate { stamp: Some(stamp), caller, operation } => {
                match self.sessions.admit(&stamp, index, now) {
                    Admission::Answer(response) => (response, true),
                    Admission::Execute => {
                        let (response, is_complete) =
                            self.operate(versions, &caller, operation, frames, ranges_bytes_max)?;
                        self.sessions.keep(&stamp, &response, is_complete);
                        (response, is_complete)
                    }
                }
            }
        })
    }

    /// Carries out an operation. Returns also whether the response is complete.
    pub(super) fn operate(
        &mut self,
        versions: &Versions,
        caller: &Caller,
        operation: Operation,
        frames: Result<Frames, InvalidFrame>,
        ranges_bytes_max: u64,
    ) -> Result<(Response, bool), StoreError> {
        let Ok(frames) = frames else {
            raft::sometimes!("apply/invalid-frame");
            return Ok((Response::Refused(Refusal::because(&InvalidFrame.to_string())), true));
        };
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
        changes.drain(|row| {
            if let Some(frame) = frames.of(&row.value) {
                versions.active.push_frame(row.stamp.position(), frame);
            }
            self.insert(versions, row);
        });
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
            self.set_users(auth);
            self.is_auth_dirty = !raft::mutant!("users-lost");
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
    pub(super) fn insert(&mut self, versions: &Versions, row: Row) {
        self.meta.chain.row((&row).into());
        let row_bytes = (row.key.len() + row.value.len()) as u64 + ROW_OVERHEAD_BYTES;
        self.unsaved_bytes += row_bytes;
        self.unsaved_row_bytes += row_bytes;
        let replaced = versions.insert(&row);
        let file_bytes = file_bytes(versions, &row);
        self.shared.space().applied(&row, replaced, file_bytes);
        let before = replaced.and_then(|stamp| stamp.lease);
        let lease = row.stamp.lease;
        if before != lease && !(lease.is_none() && raft::mutant!("ttl-keeps-key")) {
            self.shared.leases().attach(row.key, before, lease);
        }
    }
}

/// At most what the value of a new row will take in a value file.
fn file_bytes(versions: &Versions, row: &Row) -> u64 {
    if row.value.len() < LARGE_VALUE_BYTES {
        return 0;
    }
    versions.active.frame(row.stamp.position()).map_or(row.value.len(), |frame| frame.len()) as u64
}
