//! The full interface of a state machine, for states that are too large for [`machine`](crate::machine).
//!
//! The node calls all methods from its apply worker, one at a time. The jobs that [`StateMachine::begin_checkpoint`]
//! and [`StateMachine::begin_snapshot`] return run on other threads while more entries are applied. They must write the
//! state as it was when they were created.
//!
//! # Large states
//!
//! A job can be a closure that does everything at once. If the state is large, implement the job's trait instead, and
//! do about 1 MiB of work in each step. The node can then stop a job that is no longer needed, and the simulator runs
//! the steps of different jobs in any order, which finds mistakes in how they share data. So a job must not hold a lock
//! between two steps.
//!
//! If removing old data from the store takes time, do it in a [`Cleanup`], not in a checkpoint. The node runs it at a
//! steady pace beside the other work.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::core::{Configuration, Entry, Index, LogId, SnapshotMeta};
use crate::snapshot::{Importer, SnapshotReader, SnapshotWriter};
use crate::transport::handshake::Protocols;

/// The state machine cannot continue: the disk failed, or the store contains something unreadable. The node stops
/// (rule 2).
///
/// If the state machine *refuses* a command, that is not an error but the command's response, the same on every node.
#[derive(Debug, thiserror::Error)]
#[error("{context}: {source}")]
pub struct StateMachineError {
    /// The operation that failed, and its object.
    pub context: String,
    /// The cause.
    #[source]
    pub source: std::io::Error,
}

/// How far the state machine has applied the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// The last entry applied.
    pub last: LogId,
    /// The configuration in force there. `None` if no entry or snapshot has changed it since the cluster was formed.
    pub configuration: Option<Configuration>,
}

/// Makes the state durable in the state machine's store. A closure is a job of one step.
pub trait CheckpointJob: Send {
    /// Does the next step. The last one returns the last entry that is then durable. The others return roughly how many
    /// bytes they have written. If the store is slower than the log, the node applies entries at that pace.
    ///
    /// A state machine without a store does nothing and also returns the last entry of the checkpoint. After a restart
    /// it recovers from the newest snapshot and the log, which is kept from there.
    ///
    /// # Errors
    /// The store failed.
    fn step(&mut self) -> Result<ControlFlow<LogId, u64>, StateMachineError>;

    /// Whether a step that has just failed with `StorageFull` can be tried again. It is not offered to other programs.
    #[doc(hidden)]
    fn can_repeat_step(&self) -> bool {
        false
    }

    /// Does all steps.
    ///
    /// # Errors
    /// The store failed.
    fn run(&mut self) -> Result<LogId, StateMachineError> {
        loop {
            if let ControlFlow::Break(last) = self.step()? {
                return Ok(last);
            }
        }
    }
}

impl<F: FnMut() -> Result<LogId, StateMachineError> + Send> CheckpointJob for F {
    fn step(&mut self) -> Result<ControlFlow<LogId, u64>, StateMachineError> {
        self().map(ControlFlow::Break)
    }
}

/// Removes data from the state machine's store that nobody needs any more, such as old versions of keys.
pub trait Cleanup: Send + Sync {
    /// Does about 1 MiB of work. Returns how many bytes it was, or `None` if there is nothing to do. The node then asks
    /// again after the next checkpoint, or after 100 ticks. The files on disk may grow by `spare_bytes` in the meantime. That can be less than at the last step:
    /// work that does not fit any more must be given up, before the disk is full.
    ///
    /// The node never calls this while a checkpoint is being written.
    ///
    /// # Errors
    /// The store failed.
    fn step(&self, spare_bytes: u64) -> Result<Option<u64>, StateMachineError>;

    /// Whether there is new work that must not wait for the next checkpoint. The node asks at each tick, so it must not block.
    fn is_urgent(&self) -> bool {
        false
    }

    /// The disk space that the store is going to need, if it knows. The node asks on any thread, so it must not block. Like its
    /// result, this method is not offered to other programs.
    #[doc(hidden)]
    fn space_needs(&self) -> Option<crate::internal::SpaceNeeds> {
        None
    }

    /// Before each step, the node says whether its disk space is low. This method must not block. It is not offered to other programs.
    #[doc(hidden)]
    fn set_space_low(&self, _is_low: bool) {}

    /// Roughly the disk space of the store, if it can be [discarded](Self::discard). This method must not block. It is not offered
    /// to other programs.
    #[doc(hidden)]
    fn discardable_bytes(&self) -> Option<u64> {
        None
    }

    /// Durably replaces the store by an empty one. The next steps remove the old files. Only a step may run meanwhile, and the next
    /// call of the state machine installs a snapshot, which may end at the last applied entry. It is not offered to other programs.
    ///
    /// # Errors
    /// The store failed. After `StorageFull` it is unchanged.
    #[doc(hidden)]
    fn discard(&self) -> Result<(), StateMachineError> {
        Ok(())
    }

    /// Whether the store is the empty one that a [discard](Self::discard) has left. It is not offered to other programs.
    #[doc(hidden)]
    fn was_discarded(&self) -> bool {
        false
    }
}

/// Writes the state as bytes that [`StateMachine::install`] can read. A closure is a job of one step.
pub trait SnapshotJob: Send {
    /// Writes the next part, and returns whether there is more.
    ///
    /// # Errors
    /// The store or the writer failed.
    fn step(&mut self, out: &mut dyn Write) -> Result<ControlFlow<()>, StateMachineError>;

    /// What the node calls instead of [`step`](Self::step). It can also [link](SnapshotWriter::link) files of the store.
    ///
    /// # Errors
    /// The store or the writer failed. If the writer refuses a damaged link, or the error is
    /// [`WouldBlock`](std::io::ErrorKind::WouldBlock) because the store waits for a repair, the node keeps its last snapshot and
    /// its log, and tries again later.
    fn step_linking(&mut self, out: &mut SnapshotWriter) -> Result<ControlFlow<()>, StateMachineError> {
        self.step(out)
    }

    /// Does all steps.
    ///
    /// # Errors
    /// The store or the writer failed.
    fn run(&mut self, out: &mut dyn Write) -> Result<(), StateMachineError> {
        while self.step(out)?.is_continue() {}
        Ok(())
    }
}

impl<F: FnMut(&mut dyn Write) -> Result<(), StateMachineError> + Send> SnapshotJob for F {
    fn step(&mut self, out: &mut dyn Write) -> Result<ControlFlow<()>, StateMachineError> {
        self(out).map(ControlFlow::Break)
    }
}

/// Replaces the state of the state machine `S` with that of a snapshot. A closure is a job of one step.
pub trait InstallJob<S>: Send {
    /// Reads the next part of the snapshot, and returns whether there is more to do. Only the last step changes the
    /// state.
    ///
    /// # Errors
    /// As for [`StateMachine::install`].
    fn step(&mut self, machine: &mut S, state: &mut dyn Read) -> Result<ControlFlow<()>, StateMachineError>;

    /// What the node calls instead of [`step`](Self::step). It can also link the snapshot's [files](SnapshotReader::linked_file)
    /// into the store. The node expects that of a state machine whose snapshots link files, and reserves no space for them.
    ///
    /// # Errors
    /// As for [`StateMachine::install`].
    fn step_linking(
        &mut self,
        machine: &mut S,
        state: &mut SnapshotReader,
    ) -> Result<ControlFlow<()>, StateMachineError> {
        self.step(machine, state)
    }

    /// Does all steps.
    ///
    /// # Errors
    /// As for [`StateMachine::install`].
    fn run(&mut self, machine: &mut S, state: &mut dyn Read) -> Result<(), StateMachineError> {
        while self.step(machine, state)?.is_continue() {}
        Ok(())
    }
}

impl<S, F> InstallJob<S> for F
where
    F: FnMut(&mut S, &mut dyn Read) -> Result<(), StateMachineError> + Send,
{
    fn step(&mut self, machine: &mut S, state: &mut dyn Read) -> Result<ControlFlow<()>, StateMachineError> {
        self(machine, state).map(ControlFlow::Break)
    }
}

/// A deterministic state machine with its own store.
///
/// The same entries in the same order must give the same state and the same responses on every node. So it must not use
/// clocks, random numbers, or collections whose order differs between processes (rule 12).
pub trait StateMachine: Send + 'static {
    /// The response to a command.
    type Response: Send + 'static;

    /// The last applied entry. After opening, this is the last entry in the store, and it must be durable. Later entries
    /// are then applied again from the log.
    fn applied(&self) -> Applied;

    /// For a state machine without a store: the last entry that it knows to be committed, or [`LogId::ZERO`]. The node then
    /// installs its newest snapshot and applies its log up to that entry before it starts. Called once, with the last entry in
    /// the log.
    fn replay_through(&mut self, _log_end: LogId) -> Option<LogId> {
        None
    }

    /// Applies consecutive entries, starting after [`applied`](Self::applied), and returns one response per entry. Data
    /// and applied position change together or not at all.
    ///
    /// # Errors
    /// The store failed, or an entry cannot be decoded ([`Unsupported`](std::io::ErrorKind::Unsupported)). Never skip such
    /// an entry: a member with newer code applies it.
    fn apply(&mut self, entries: &[Entry]) -> Result<Vec<Self::Response>, StateMachineError>;

    /// Does the same for entries whose responses nobody reads: another node has proposed them, or they are applied again
    /// after a restart. So a large response need not be complete.
    ///
    /// # Errors
    /// The store failed.
    fn apply_unread(&mut self, entries: &[Entry]) -> Result<(), StateMachineError> {
        self.apply(entries).map(drop)
    }

    /// Whether the last call to apply entries ended early, before an entry that needs a damaged part of the store. That call
    /// returns only the responses of the entries before it.
    ///
    /// The node then goes on replicating and voting, but serves no clients. It passes the remaining entries again from time to
    /// time, while the program repairs the store. If that takes long, it installs another member's snapshot instead.
    fn is_blocked(&self) -> bool {
        false
    }

    /// Whether the state machine verifies the content of the files that its snapshots [link](SnapshotWriter::link), and repairs it.
    /// The node then loads its own snapshot even if such a file is damaged, and passes on what is left of it.
    fn repairs_linked_files(&self) -> bool {
        false
    }

    /// Roughly how many bytes a checkpoint would write now. The node begins one when this exceeds its limit. If it
    /// is always 0, the node begins one after each snapshot.
    fn unsaved_bytes(&self) -> u64;

    /// Freezes the current state and returns a job that makes it durable. The node runs at most one such job at a time.
    fn begin_checkpoint(&mut self) -> Box<dyn CheckpointJob>;

    /// Removes old data from the store, if the state machine does that separately. Called once, at the start.
    fn cleanup(&self) -> Option<Arc<dyn Cleanup>> {
        None
    }

    /// How many more bytes an entry takes in memory when it is applied than in the log, for example because it is compressed.
    /// The node counts them when it decides how far applying may get ahead of the checkpoints. It asks on the thread of consensus.
    fn expansion_bytes(_entry: &Entry) -> u64
    where
        Self: Sized,
    {
        0
    }

    /// Roughly how many bytes a snapshot would have now, without linked files. If this is unknown, the node uses the size of
    /// the last one.
    fn snapshot_bytes(&self) -> Option<u64> {
        None
    }

    /// Roughly how many bytes a snapshot would [link](SnapshotWriter::link) now. When the state has become much smaller than the
    /// last snapshot and the log, the node writes a new snapshot to free their space.
    fn linked_bytes(&self) -> u64 {
        0
    }

    /// How to store a snapshot from another member, if not as it is sent. Called once, at the start.
    fn importer(&self) -> Option<Importer> {
        None
    }

    /// Freezes the current state and returns a job that writes it out. Several may run at a time.
    fn begin_snapshot(&mut self) -> Box<dyn SnapshotJob>;

    /// Replaces the whole state with that of a snapshot, durably and atomically: after a crash there is either the old
    /// state or the new one. Only called with snapshots newer than [`applied`](Self::applied).
    ///
    /// # Errors
    /// The store failed, or the snapshot is invalid. The old state is then still in place.
    fn install(&mut self, meta: &SnapshotMeta, state: &mut dyn Read) -> Result<(), StateMachineError>;

    /// Returns a job that does the same as [`install`](Self::install) in steps. By default, there is one step, which
    /// calls `install`.
    ///
    /// The node applies no entries between the steps. It drops the job if a newer snapshot has arrived. The old state
    /// must then still be in place.
    fn begin_install(&mut self, meta: &SnapshotMeta) -> Box<dyn InstallJob<Self>>
    where
        Self: Sized,
    {
        let meta = meta.clone();
        Box::new(move |machine: &mut Self, state: &mut dyn Read| machine.install(&meta, state))
    }

    /// Hashes of the state, if the state machine keeps any. Nodes compare them, and a node that differs from a quorum
    /// stops. Called once, at the start.
    fn state_hashes(&self) -> Option<Arc<StateHashes>> {
        #[expect(deprecated, reason = "a state machine may implement the method under its old name")]
        self.hash_trail()
    }

    /// Use [`state_hashes`](Self::state_hashes).
    #[deprecated(since = "0.2.0", note = "renamed to `state_hashes`")]
    fn hash_trail(&self) -> Option<Arc<StateHashes>> {
        None
    }

    /// The protocol versions with which other members may connect. A state machine can keep a clone, and refuse older
    /// releases once its log has entries that they do not understand. Called once, at the start.
    fn peer_protocols(&self) -> Protocols {
        Protocols::default()
    }

    /// Marks the state as wrong, durably, so that it is not used after a restart. The node stops right after this call.
    ///
    /// # Errors
    /// The store failed.
    fn condemn(&mut self, _why: &str) -> Result<(), StateMachineError> {
        Ok(())
    }

    /// Whether each start builds the state from a snapshot. If that state is condemned, an older snapshot may be the cause.
    #[doc(hidden)]
    fn starts_from_snapshot(&self) -> bool {
        false
    }

    /// Called last when the node is shut down, but not when it fails or its process ends. Can save what makes the next
    /// start faster. A last checkpoint comes before it, if there are [unsaved bytes](Self::unsaved_bytes).
    fn close(&mut self) {}
}

/// Use [`StateHashes`].
#[deprecated(since = "0.2.0", note = "renamed to `StateHashes`")]
pub type HashTrail = StateHashes;

/// How many hashes are remembered.
const HASHES_MAX: usize = 1 << 16;

/// The hash of everything applied so far, after each of the last entries. Once two hashes differ, all later ones must
/// differ too.
#[derive(Debug, Default)]
pub struct StateHashes {
    hashes: Mutex<Hashes>,
}

#[derive(Debug, Default)]
struct Hashes {
    /// The index of the first value.
    first: u64,
    values: VecDeque<u64>,
}

impl StateHashes {
    fn lock(&self) -> MutexGuard<'_, Hashes> {
        self.hashes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts again at `index`, for example after a snapshot. Earlier hashes are unknown.
    pub fn reset(&self, index: Index, hash: u64) {
        *self.lock() = Hashes { first: index.0, values: VecDeque::from([hash]) };
    }

    /// Adds the hash after the next entry.
    pub fn record(&self, index: Index, hash: u64) {
        let mut hashes = self.lock();
        if hashes.values.is_empty() {
            hashes.first = index.0;
        }
        let next = hashes.first + hashes.values.len() as u64;
        assert_eq!(index.0, next, "the hash of entry {index} is recorded in the place of {next}");
        if hashes.values.len() == crate::drawn!(HASHES_MAX, 8) {
            hashes.values.pop_front();
            hashes.first += 1;
        }
        hashes.values.push_back(hash);
    }

    /// The hash after entry `index`, if it is remembered.
    #[must_use]
    pub fn at(&self, index: Index) -> Option<u64> {
        self.lock().at(index.0)
    }

    /// Some hashes in order: the newest, then others at doubling distances, down to the oldest.
    pub(crate) fn newest(&self) -> Vec<(Index, u64)> {
        let hashes = self.lock();
        let Some(back) = (hashes.values.len() as u64).checked_sub(1) else { return Vec::new() };
        let last = hashes.first + back;
        let distances = (0..63).map(|power| (1_u64 << power) - 1).take_while(|distance| *distance < back);
        let mut points: Vec<_> = distances.chain([back]).map(|distance| last - distance).collect();
        points.reverse();
        points.into_iter().filter_map(|at| Some((Index(at), hashes.at(at)?))).collect()
    }

    /// At most `max` evenly spaced hashes between two indexes, excluding both, in order.
    pub(crate) fn between(&self, from: Index, to: Index, max: usize) -> Vec<(Index, u64)> {
        let hashes = self.lock();
        let first = (from.0 + 1).max(hashes.first);
        let count = to.0.saturating_sub(first);
        let step = count.div_ceil(max as u64).max(1);
        let mut indexes: Vec<u64> = (0..count.div_ceil(step)).map(|n| first + n * step).collect();
        // Always include the hash just before `to`. If all of them agree, the difference is at `to`.
        if let Some(last) = indexes.last_mut() {
            *last = to.0 - 1;
        }
        indexes.into_iter().filter_map(|at| Some((Index(at), hashes.at(at)?))).collect()
    }
}

impl Hashes {
    fn at(&self, index: u64) -> Option<u64> {
        let at = index.checked_sub(self.first)?;
        self.values.get(usize::try_from(at).ok()?).copied()
    }
}
