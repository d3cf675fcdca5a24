//! Runs the state machine on its own worker: applies entries, and starts checkpoints and snapshots.
//!
//! The entries that one Ready commits are one group. Checkpoints and snapshots hold the state between two groups.
//! Workers of their own write them while applying continues.
//!
//! Checkpoints, snapshots, loads and the cleanup run in steps. Each step is a job of its own, so other jobs of the
//! worker can run in between. A load begins after all entries that were passed on before it are applied. The core hands
//! out no more until it has ended.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use tokio::sync::mpsc;

use crate::blocking::{SharedBlocking, Worker};
use crate::core::{Configuration, Entry, Index, LogId, Reason, RequestError, SnapshotMeta};
use crate::snapshot::{SnapshotDir, SnapshotError, SnapshotFile, SnapshotReader, SnapshotWriter};
use crate::state_machine::{
    Applied, CheckpointJob, Cleanup, InstallJob, SnapshotJob, StateMachine, StateMachineError,
};

use super::checkpoint_writing::{CheckpointWriting, checkpoint_shortage, save_all};
use super::completion::{Completion, LoadFault, SnapshotWaiter, StateSizes};
use super::garbage::{StateSize, Survey};
use super::loading::AbortFlag;
use super::space::SpaceCheck;
use super::steps::{failed, in_steps, machine_failed};
use crate::internal::{SpaceNeeds, job_step};
use crate::node::handle::ProposalWaiter;

/// The client that waits for a committed entry, if the entry was proposed here.
pub(crate) type Waiter<R> = Option<ProposalWaiter<R>>;

/// Entries that are applied together, and the waiter for each.
pub(super) type Group<R> = (Vec<Entry>, Vec<Waiter<R>>);

/// Passes work to the state machine.
pub(crate) struct MachineWorker<S: StateMachine> {
    apply: Arc<dyn Worker>,
    checkpoint: Arc<dyn Worker>,
    snapshot: Arc<dyn Worker>,
    machine: Arc<Mutex<S>>,
    /// The groups that have reached the worker and are not applied. Empty between jobs, unless the state machine is blocked.
    backlog: Arc<Mutex<VecDeque<Group<S::Response>>>>,
    /// Why applying or a checkpoint has failed. Work that waits behind it must not be done (rule 2).
    failure: Arc<OnceLock<String>>,
    /// The checkpoint that is being written.
    unfinished: Arc<Mutex<Option<Box<dyn CheckpointJob>>>>,
    cleanup: Option<Arc<dyn Cleanup>>,
    snapshots: Arc<SnapshotDir>,
    /// The size of the snapshot that is being written, so far.
    snapshot_written: Arc<AtomicU64>,
    /// The configuration that the cluster was formed with. Used while `Applied::configuration` is `None`.
    formed: Configuration,
    completions: mpsc::UnboundedSender<Completion>,
}

impl<S: StateMachine> MachineWorker<S> {
    pub(crate) fn new(
        blocking: &SharedBlocking,
        machine: S,
        snapshots: Arc<SnapshotDir>,
        formed: Configuration,
        completions: mpsc::UnboundedSender<Completion>,
    ) -> Self {
        Self {
            apply: blocking.worker("apply"),
            checkpoint: blocking.worker("checkpoint"),
            snapshot: blocking.worker("snapshot"),
            cleanup: machine.cleanup(),
            machine: Arc::new(Mutex::new(machine)),
            backlog: Arc::default(),
            failure: Arc::default(),
            unfinished: Arc::default(),
            snapshots,
            snapshot_written: Arc::default(),
            formed,
            completions,
        }
    }

    /// The size of the snapshot that is being written, so far.
    pub(crate) fn snapshot_written(&self) -> u64 {
        self.snapshot_written.load(Ordering::Relaxed)
    }

    /// Applies `entries`. The completion answers their waiters; there is one place for each entry.
    pub(crate) fn apply(&self, entries: Vec<Entry>, waiters: Vec<Waiter<S::Response>>) {
        assert_eq!(entries.len(), waiters.len(), "one place for a waiter per entry");
        self.work_off(Some((entries, waiters)));
    }

    /// Tries again to apply the entries of a blocked state machine.
    pub(crate) fn retry(&self) {
        self.work_off(None);
    }

    /// Applies the backlog until the state machine is blocked. A new group only joins a backlog that is already there.
    fn work_off(&self, new: Option<Group<S::Response>>) {
        let (machine, completions) = (Arc::clone(&self.machine), self.completions.clone());
        let (backlog, failure) = (Arc::clone(&self.backlog), Arc::clone(&self.failure));
        self.apply.submit(Box::new(move || {
            if failure.get().is_some() {
                return;
            }
            let mut backlog = backlog.lock().unwrap_or_else(PoisonError::into_inner);
            let mut must_wait = new.is_some() && !backlog.is_empty();
            backlog.extend(new);
            while !must_wait && let Some(group) = backlog.pop_front() {
                let applied =
                    apply_group(&mut *machine.lock().unwrap_or_else(PoisonError::into_inner), group);
                match applied {
                    Ok((completion, rest)) => {
                        must_wait = rest.is_some();
                        rest.into_iter().for_each(|rest| backlog.push_front(rest));
                        let _ = completions.send(completion);
                    }
                    // The waiters are dropped, which tells them that the outcome is unknown.
                    Err(error) => {
                        backlog.clear();
                        failure.get_or_init(|| machine_failed(&error));
                        let _ = completions.send(failed(&error));
                    }
                }
            }
        }));
    }

    /// Drops the entries of a blocked state machine, because a snapshot replaces them. Their outcome is unknown.
    pub(crate) fn drop_backlog(&self) {
        let backlog = Arc::clone(&self.backlog);
        self.apply.submit(Box::new(move || {
            let groups = std::mem::take(&mut *backlog.lock().unwrap_or_else(PoisonError::into_inner));
            for waiter in groups.into_iter().flat_map(|(_, waiters)| waiters).flatten() {
                let _ = waiter.send(Err(RequestError::Unknown(Reason::LeadershipLost)));
            }
        }));
    }

    /// Takes a checkpoint and writes it to the store, if it fits.
    pub(crate) fn checkpoint(&self, space: SpaceCheck) {
        let machine = Arc::clone(&self.machine);
        let writing = self.checkpoint_writing(space);
        self.apply.submit(Box::new(move || {
            if writing.failure.get().is_some() {
                return;
            }
            let mut machine = machine.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(shortage) = checkpoint_shortage(writing.store.as_deref(), &writing.space) {
                let unsaved_bytes = machine.unsaved_bytes();
                let _ = writing.completions.send(Completion::CheckpointPostponed { shortage, unsaved_bytes });
                return;
            }
            let job = machine.begin_checkpoint();
            drop(machine);
            *writing.job.lock().unwrap_or_else(PoisonError::into_inner) = Some(job);
            writing.run();
        }));
    }

    /// Continues a checkpoint that has paused, if the rest fits now.
    pub(crate) fn resume_checkpoint(&self, space: SpaceCheck) {
        self.checkpoint_writing(space).run();
    }

    fn checkpoint_writing(&self, space: SpaceCheck) -> CheckpointWriting {
        CheckpointWriting {
            worker: Arc::clone(&self.checkpoint),
            job: Arc::clone(&self.unfinished),
            store: self.cleanup.clone(),
            space,
            failure: Arc::clone(&self.failure),
            completions: self.completions.clone(),
        }
    }

    /// See [`Cleanup::discardable_bytes`].
    pub(crate) fn discardable_bytes(&self) -> Option<u64> {
        self.cleanup.as_ref()?.discardable_bytes()
    }

    /// Removes the store and the snapshots. No snapshot or checkpoint may be running, unless that has paused. The completion says that
    /// the log up to `through` can follow.
    pub(crate) fn discard(&self, through: Index) {
        let Some(store) = self.cleanup.clone() else { return };
        let snapshots = Arc::clone(&self.snapshots);
        let unfinished = Arc::clone(&self.unfinished);
        let completions = self.completions.clone();
        // Loads begin on this worker too, so none can overtake this job.
        self.apply.submit(Box::new(move || {
            unfinished.lock().unwrap_or_else(PoisonError::into_inner).take();
            let _ = completions.send(match discard_files(&*store, &snapshots) {
                Ok(()) => Completion::Discarded { through },
                Err(why) => Completion::Failed(why),
            });
        }));
    }

    /// Whether [`clean_up`](Self::clean_up) can do anything.
    pub(crate) fn has_cleanup(&self) -> bool {
        self.cleanup.is_some()
    }

    pub(crate) fn space_needs(&self) -> SpaceNeeds {
        self.cleanup.as_ref().and_then(|cleanup| cleanup.space_needs()).unwrap_or_default()
    }

    pub(crate) fn is_cleanup_urgent(&self) -> bool {
        self.cleanup.as_ref().is_some_and(|cleanup| cleanup.is_urgent())
    }

    /// Runs a step of the state machine's cleanup.
    pub(crate) fn clean_up(&self, spare_bytes: impl FnOnce() -> u64 + Send + 'static, is_space_low: bool) {
        let Some(cleanup) = self.cleanup.clone() else { return };
        cleanup.set_space_low(is_space_low);
        let completions = self.completions.clone();
        self.checkpoint.submit(Box::new(move || {
            let _ = completions.send(match cleanup.step(spare_bytes()) {
                Ok(bytes) => Completion::CleanedUp { bytes },
                Err(error) => failed(&error),
            });
        }));
    }

    /// Measures the state, and removes the snapshots that nobody uses any more. A state that is being loaded has no size.
    pub(crate) fn survey(&self, is_loading: bool, is_space_low: bool) {
        let (machine, completions) = (Arc::clone(&self.machine), self.completions.clone());
        let (worker, snapshots) = (Arc::clone(&self.snapshot), Arc::clone(&self.snapshots));
        self.apply.submit(Box::new(move || {
            let size = if is_loading {
                None
            } else {
                state_size(&*machine.lock().unwrap_or_else(PoisonError::into_inner))
            };
            worker.submit(Box::new(move || {
                if completions.is_closed() {
                    return;
                }
                let may_have_stale_link = is_space_low && snapshots.may_have_stale_link();
                let survey = size.map(|state| Survey { state, may_have_stale_link });
                let _ = completions.send(match snapshots.remove_unused() {
                    Ok(_) => Completion::Surveyed { survey },
                    Err(error) => Completion::Failed(snapshot_failed(&error)),
                });
            }));
        }));
    }

    /// Takes a snapshot and writes it to a file.
    pub(crate) fn snapshot(&self) {
        let (machine, completions) = (Arc::clone(&self.machine), self.completions.clone());
        let (worker, snapshots, formed) =
            (Arc::clone(&self.snapshot), Arc::clone(&self.snapshots), self.formed.clone());
        let written = Arc::clone(&self.snapshot_written);
        written.store(0, Ordering::Relaxed);
        self.apply.submit(Box::new(move || {
            let mut machine = machine.lock().unwrap_or_else(PoisonError::into_inner);
            let job = machine.begin_snapshot();
            let meta = snapshot_meta(machine.applied(), &formed);
            let size = state_size(&*machine);
            let mut taking = Taking { snapshots, meta, size, job, writer: None, written };
            drop(machine);
            in_steps(worker, completions, move || {
                taking.step().unwrap_or_else(|error| Some(Completion::Failed(error)))
            });
        }));
    }

    /// Reads a snapshot file for a client, so that damage shows before the client gets the file. `read_whole` is sent only if nothing
    /// has failed. Not every failure is damage: the process may be out of file descriptors.
    pub(crate) fn verify(
        &self,
        file: SnapshotFile,
        at_least: Index,
        waiter: SnapshotWaiter,
        mut read_whole: Option<tokio::sync::oneshot::Sender<()>>,
    ) {
        let (snapshots, mut chunks, mut waiter) = (Arc::clone(&self.snapshots), None, Some(waiter));
        in_steps(Arc::clone(&self.snapshot), self.completions.clone(), move || {
            let chunks = chunks.get_or_insert_with(|| snapshots.chunks(&file).ok());
            let next = chunks.as_mut().map(|chunks| chunks.next_chunk());
            if matches!(next, Some(Ok(None)))
                && let Some(read_whole) = read_whole.take()
            {
                let _ = read_whole.send(());
            }
            let has_more = matches!(next, Some(Ok(Some(_))));
            let waiter = waiter.take_if(|waiter| !has_more || waiter.is_closed())?;
            Some(Completion::SnapshotVerified { at_least, waiter })
        });
    }

    /// Durably condemns the state, and all snapshots that contain the entry at `from` or may be the cause. Then reports a failure, which
    /// stops the node.
    pub(crate) fn condemn(&self, from: Index, why: String) {
        let (machine, completions) = (Arc::clone(&self.machine), self.completions.clone());
        let snapshots = Arc::clone(&self.snapshots);
        self.apply.submit(Box::new(move || {
            let mut machine = machine.lock().unwrap_or_else(PoisonError::into_inner);
            let from = if machine.starts_from_snapshot() { Index::ZERO } else { from };
            // The store comes last. If this is interrupted, the next comparison finds the same difference again.
            let done = snapshots.condemn(from).map_err(|e| snapshot_failed(&e));
            let done =
                done.and_then(|()| machine.condemn(&why).map_err(|e| format!("the state machine: {e}")));
            let told = match done {
                Ok(()) => why,
                Err(error) => format!("{why}; but: {error}"),
            };
            let _ = completions.send(Completion::Failed(told));
        }));
    }

    /// Writes a last checkpoint with everything that was passed on before, and closes the state machine. So the next start
    /// applies no entry again. Nobody must wait for completions any more, so that other jobs end. `failed` gets the
    /// error if the checkpoint fails.
    pub(crate) fn close(&self, space: SpaceCheck, failed: mpsc::UnboundedSender<String>) {
        let cleanup = self.cleanup.clone();
        let (machine, checkpoints) = (Arc::clone(&self.machine), Arc::clone(&self.checkpoint));
        let (unfinished, failure) = (Arc::clone(&self.unfinished), Arc::clone(&self.failure));
        self.apply.submit(Box::new(move || {
            checkpoints.submit(Box::new(move || {
                let unfinished = unfinished.lock().unwrap_or_else(PoisonError::into_inner).take();
                let mut machine = machine.lock().unwrap_or_else(PoisonError::into_inner);
                let saved = match failure.get() {
                    Some(why) => Err(why.clone()),
                    // The log has these entries, and the next start applies them again.
                    None if checkpoint_shortage(cleanup.as_deref(), &space).is_some() => Ok(()),
                    None => save_all(&mut *machine, unfinished).map_err(|error| machine_failed(&error)),
                };
                match saved {
                    Ok(()) => machine.close(),
                    Err(why) => _ = failed.send(why),
                }
            }));
        }));
    }

    /// Replaces the state with that of a snapshot file, unless the load is aborted.
    pub(crate) fn load(&self, file: SnapshotFile, abort: AbortFlag) {
        let (machine, completions) = (Arc::clone(&self.machine), self.completions.clone());
        let (worker, snapshots) = (Arc::clone(&self.snapshot), Arc::clone(&self.snapshots));
        self.apply.submit(Box::new(move || {
            let mut begun = None;
            in_steps(worker, completions, move || {
                job_step("load/step-is-due");
                let mut machine = machine.lock().unwrap_or_else(PoisonError::into_inner);
                let result = if abort.is_set() {
                    Err(LoadFault::Aborted)
                } else {
                    match load_step(&mut *machine, &snapshots, &file, &mut begun) {
                        Ok(ControlFlow::Continue(())) => return None,
                        Ok(ControlFlow::Break(())) => Ok(()),
                        Err(error) => Err(load_fault(&error, &snapshots, &file)),
                    }
                };
                drop(machine);
                // An unfinished job removes what it has written.
                begun = None;
                Some(Completion::Loaded { file: file.clone(), abort: abort.clone(), result })
            });
        }));
    }
}

/// Removes the store first, for the reason given in [`discard`](super::discard).
fn discard_files(store: &dyn Cleanup, snapshots: &SnapshotDir) -> Result<(), String> {
    let is_store_gone = !crate::mutant!("discard-store-last") && discard_store(store)?;
    snapshots.discard_all().map_err(|error| snapshot_failed(&error))?;
    if !is_store_gone && !discard_store(store)? {
        tracing::warn!(
            "the disk has no room even for an empty store, so the old one stays until the next discard"
        );
    }
    Ok(())
}

/// Returns false if the empty store that takes its place does not fit on the disk.
fn discard_store(store: &dyn Cleanup) -> Result<bool, String> {
    match store.discard() {
        Ok(()) => Ok(true),
        Err(error) if error.source.kind() == ErrorKind::StorageFull => Ok(false),
        Err(error) => Err(machine_failed(&error)),
    }
}

/// Divides a group into parts that each [expand](StateMachine::expansion_bytes) by about `bytes_max` at most.
pub(super) fn divide<R>(
    (mut entries, mut waiters): Group<R>,
    bytes_max: u64,
    expansion_bytes: impl Fn(&Entry) -> u64,
) -> impl Iterator<Item = Group<R>> {
    let (mut later, mut bytes) = (Vec::new(), 0);
    for at in (1..entries.len()).rev() {
        bytes += expansion_bytes(&entries[at]);
        if bytes >= bytes_max.max(1) && !crate::mutant!("expansion-unbounded") {
            crate::sometimes!("apply/group-divided");
            later.push((entries.split_off(at), waiters.split_off(at)));
            bytes = 0;
        }
    }
    std::iter::once((entries, waiters)).chain(later.into_iter().rev())
}

/// The entries of a group that wait, if the state machine is blocked.
type Rest<R> = Option<Group<R>>;

/// Applies a group as far as possible.
fn apply_group<S: StateMachine>(
    machine: &mut S,
    (mut entries, mut waiters): Group<S::Response>,
) -> Result<(Completion, Rest<S::Response>), StateMachineError> {
    let is_awaited = waiters.iter().any(Option::is_some);
    let responses = if is_awaited {
        machine.apply(&entries)?
    } else {
        machine.apply_unread(&entries).map(|()| Vec::new())?
    };
    let (last, is_blocked) = (machine.applied().last, machine.is_blocked());
    let rest = is_blocked.then(|| {
        let applied = entries.partition_point(|entry| entry.index <= last.index);
        (entries.split_off(applied), waiters.split_off(applied))
    });
    assert!(!is_awaited || responses.len() == entries.len(), "one response per entry");
    let sizes =
        StateSizes { unsaved_bytes: machine.unsaved_bytes(), snapshot_bytes: machine.snapshot_bytes() };
    // Sent from the event loop's thread, because waking its tasks from here would take a system call each.
    let answers = Box::new(move || answer(waiters, responses));
    Ok((Completion::Applied { last, is_blocked, sizes, answers }, rest))
}

fn answer<R>(waiters: Vec<Waiter<R>>, responses: Vec<R>) {
    for (waiter, response) in waiters.into_iter().zip(responses) {
        if let Some(waiter) = waiter {
            // Fails only if the client has gone away.
            let _ = waiter.send(Ok(response));
        }
    }
}

fn state_size(machine: &impl StateMachine) -> Option<StateSize> {
    Some(StateSize { own_bytes: machine.snapshot_bytes()?, linked_bytes: machine.linked_bytes() })
}

/// Describes a snapshot of this state.
fn snapshot_meta(applied: Applied, formed: &Configuration) -> SnapshotMeta {
    let configuration = applied.configuration.unwrap_or_else(|| formed.clone());
    SnapshotMeta { last: applied.last, configuration }
}

/// A snapshot that is being written.
struct Taking {
    snapshots: Arc<SnapshotDir>,
    meta: SnapshotMeta,
    size: Option<StateSize>,
    job: Box<dyn SnapshotJob>,
    writer: Option<SnapshotWriter>,
    written: Arc<AtomicU64>,
}

impl Taking {
    /// Writes the next part. Returns the result when the file is complete or given up: its state turned out to be wrong or
    /// damaged, or something else has used up the disk space.
    fn step(&mut self) -> Result<Option<Completion>, String> {
        let mut writer = match self.writer.take() {
            Some(writer) => writer,
            None => match self.snapshots.create(&self.meta) {
                Err(error) if error.is_out_of_space() => return Ok(Some(given_up(&error))),
                created => created.map_err(|error| snapshot_failed(&error))?,
            },
        };
        let next = match self.job.step_linking(&mut writer) {
            // Dropping the writer removes the file.
            Err(error) if error.source.kind() == ErrorKind::StorageFull => return Ok(Some(given_up(&error))),
            Err(error) if needs_repair(&error.source) => {
                return Ok(Some(Completion::SnapshotDamaged { why: error.to_string() }));
            }
            next => next.map_err(|error| machine_failed(&error))?,
        };
        if next.is_continue() {
            self.written.store(writer.written(), Ordering::Relaxed);
            self.writer = Some(writer);
            job_step("snapshot/part-written");
            return Ok(None);
        }
        job_step("snapshot/all-written");
        writer.set_estimate(self.size.map(StateSize::bytes));
        Ok(Some(match writer.commit() {
            Ok(file) => Completion::SnapshotTaken { file: Some(file) },
            Err(SnapshotError::WrongState { .. }) => Completion::SnapshotTaken { file: None },
            Err(error) if error.is_out_of_space() => given_up(&error),
            Err(error) if error.is_damage() => Completion::SnapshotDamaged { why: error.to_string() },
            Err(error) => return Err(snapshot_failed(&error)),
        }))
    }
}

fn given_up(error: &dyn std::error::Error) -> Completion {
    tracing::warn!(%error, "a snapshot is given up");
    Completion::SnapshotTaken { file: None }
}

/// Whether a snapshot job has failed for damage that the state machine may repair: see [`SnapshotJob::step_linking`].
fn needs_repair(error: &std::io::Error) -> bool {
    let of_writer = error.get_ref().and_then(|cause| cause.downcast_ref());
    error.kind() == ErrorKind::WouldBlock || of_writer.is_some_and(SnapshotError::is_damage)
}

/// A load that has begun: the state machine's job, and the state that it reads.
type Load<S> = (Box<dyn InstallJob<S>>, SnapshotReader);

/// Does the next step of loading `file`. The file's checksums are verified while reading.
fn load_step<S: StateMachine>(
    machine: &mut S,
    snapshots: &SnapshotDir,
    file: &SnapshotFile,
    begun: &mut Option<Load<S>>,
) -> Result<ControlFlow<()>, StateMachineError> {
    let (job, state) = match begun {
        Some(begun) => begun,
        None => {
            let state = if machine.repairs_linked_files() {
                snapshots.reader_despite_damaged_links(file)
            } else {
                snapshots.reader(file)
            };
            let state = state.map_err(|error| StateMachineError {
                context: "open a snapshot".to_owned(),
                source: error.into(),
            })?;
            begun.insert((machine.begin_install(&file.meta), state))
        }
    };
    let next = job.step_linking(machine, state)?;
    if next.is_break() {
        let now: LogId = machine.applied().last;
        assert_eq!(now, file.meta.last, "a loaded state must end at the snapshot's last entry");
    }
    Ok(next)
}

fn load_fault(error: &StateMachineError, snapshots: &SnapshotDir, file: &SnapshotFile) -> LoadFault {
    if error.source.kind() == ErrorKind::StorageFull {
        return LoadFault::NoSpace(error.to_string());
    }
    // Another file helps only if this one is damaged.
    if !is_damaged(snapshots, file) {
        return LoadFault::Failed(machine_failed(error));
    }
    if crate::mutant!("damaged-snapshot-removed") {
        let _ = snapshots.discard(file);
    }
    // The file stays until the next one is committed. Its intact parts may be the last copy.
    LoadFault::Damaged(error.to_string())
}

fn is_damaged(snapshots: &SnapshotDir, file: &SnapshotFile) -> bool {
    let read = snapshots.chunks(file).and_then(|mut chunks| {
        while chunks.next_chunk()?.is_some() {}
        Ok(())
    });
    // Also if it is missing, or if a sector that was bad can be read now.
    read.is_err_and(|error| error.is_damage()) || file.is_damaged()
}

fn snapshot_failed(error: &SnapshotError) -> String {
    format!("the snapshot: {error}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{Payload, Term};
    use crate::node::storage::snapshots::tests::{dir, write};

    #[test]
    fn a_discard_removes_the_store_while_the_snapshot_is_still_there() {
        struct Store(Arc<SnapshotDir>);
        impl Cleanup for Store {
            fn step(&self, _: u64) -> Result<Option<u64>, crate::state_machine::StateMachineError> {
                Ok(None)
            }
            fn discard(&self) -> Result<(), crate::state_machine::StateMachineError> {
                assert!(self.0.newest().is_some(), "a crash now would leave a store without a snapshot");
                Ok(())
            }
        }
        let at = tempfile::tempdir().unwrap();
        let snapshots = dir(&at);
        write(&snapshots, 5, 100);
        discard_files(&Store(Arc::clone(&snapshots)), &snapshots).unwrap();
        assert!(snapshots.newest().is_none());
    }

    #[test]
    fn a_group_that_expands_is_divided_in_order() {
        let divided = |expansion_bytes: u64| -> Vec<Vec<u64>> {
            let entries =
                (1..=7).map(|index| Entry { term: Term(1), index: Index(index), payload: Payload::Noop });
            let group: Group<()> = (entries.collect(), (1..=7).map(|_| None).collect());
            let parts =
                divide(group, 100, |_| expansion_bytes).inspect(|it| assert_eq!(it.0.len(), it.1.len()));
            parts.map(|(entries, _)| entries.iter().map(|entry| entry.index.0).collect()).collect()
        };
        assert_eq!(divided(0), [[1, 2, 3, 4, 5, 6, 7]]);
        assert_eq!(divided(40), [vec![1], vec![2, 3, 4], vec![5, 6, 7]]);
        assert_eq!(divided(100), [[1], [2], [3], [4], [5], [6], [7]]);
    }
}
