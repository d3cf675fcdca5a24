//! One member's copy of the state, as the [`StateMachine`] that a node runs.

use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::encoding::StateDigest;
use super::position::PositionFile;
use super::shared::Shared;
use super::state::{AppliedCommand, Effect, Fault, Mode, State, Unreadable};
use super::versions::Instance;
use super::wire::{Content, Reply, Unpacked, unpack_entry};
use crate::core::{Entry, Index, LogId, Payload, SnapshotMeta};
use crate::datadir::HaltMarker;
use crate::disk::{Disk, SharedDisk};
use crate::identity;
use crate::state_machine::{
    Applied, CheckpointJob, SnapshotJob, StateHashes, StateMachine, StateMachineError,
};

/// Like [`Observer`](super::Observer), for states of any version.
pub trait RawObserver: Send + Sync + 'static {
    /// A command was applied, or the type was called at its deadline.
    fn applied(&self, command: &AppliedCommand, after: &Instance);

    /// The state was converted to a newer version, or a new cluster has begun at one.
    fn switched(&self, applied: &Applied, after: &Instance);

    /// The state was replaced by that of a snapshot; `None` if no command was applied before that.
    fn restored(&self, last: Index, after: Option<&Instance>);

    /// The type has panicked at this command, or without one at its deadline. The member stops.
    fn panicked(&self, _index: Index, _command: Option<&[u8]>, _before: &Instance) {}
}

/// Applies the log. The state is only in memory: a start rebuilds it from the newest snapshot and the log.
pub(super) struct Replica {
    shared: Arc<Shared>,
    hashes: Arc<StateHashes>,
    observer: Option<Arc<dyn RawObserver>>,
    /// The file, and the entry that it had at the start.
    position: Option<(PositionFile, Option<LogId>)>,
    /// The disk and the data directory of a member that runs; `None` in a recovery.
    dir: Option<(SharedDisk, PathBuf)>,
    /// The last entry in the log at the start.
    log_end: LogId,
    /// The state at the last snapshot, or `None` for the initial one, and the entries since. They undo a command that panics.
    base: Option<Arc<State>>,
    journal: Vec<Entry>,
}

/// An error that another program can resolve, and that says so.
fn unsupported(context: String, why: String) -> StateMachineError {
    StateMachineError { context, source: io::Error::new(ErrorKind::Unsupported, why) }
}

fn is_sample(entry: &Entry) -> bool {
    let Payload::Command(bytes) = &entry.payload else { return false };
    matches!(unpack_entry(bytes), Some(Unpacked { content: Content::Sample, .. }))
}

fn store_marker(marker: &HaltMarker, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    let identity = identity::load(disk, dir).map_err(io::Error::other)?;
    marker.store(disk, dir, identity.map_or(0, |identity| identity.incarnation))
}

impl Replica {
    pub(super) fn new(
        shared: Arc<Shared>,
        observer: Option<Arc<dyn RawObserver>>,
        position: Option<(PositionFile, Option<LogId>)>,
    ) -> Self {
        let hashes = Arc::new(StateHashes::default());
        hashes.reset(Index::ZERO, 0);
        // A member that has given up its files begins again.
        shared.change(|state| {
            if std::mem::replace(state, State::new(&shared.versions)).applied.last != LogId::ZERO {
                shared.publish_state();
            }
        });
        shared.publish_deadline();
        Self {
            shared,
            hashes,
            observer,
            position,
            dir: None,
            log_end: LogId::ZERO,
            base: None,
            journal: Vec::new(),
        }
    }

    /// Makes it the replica of the member that runs in `dir`.
    pub(super) fn running_in(self, disk: SharedDisk, dir: PathBuf) -> Self {
        Self { dir: Some((disk, dir)), ..self }
    }

    /// `later` are the entries that follow in the same batch.
    fn apply_entry(&mut self, entry: &Entry, later: &[Entry]) -> Result<Reply, StateMachineError> {
        let (shared, index) = (&*self.shared, entry.index);
        let mut is_skipped = false;
        let culprit = || match &entry.payload {
            Payload::Command(bytes)
                if matches!(unpack_entry(bytes), Some(Unpacked { content: Content::Timer { .. }, .. })) =>
            {
                "`on_deadline`"
            }
            _ => "`apply`",
        };
        let applied = shared.change(|state| {
            let mut result = state.apply(&shared.versions, entry, Mode::Apply);
            if let Err(Fault::Panicked(panic)) = &result
                && self.undo(state)
                && shared.versions.skips_panics
            {
                tracing::error!(%index, "a command is skipped, because {} panicked: {panic}", culprit());
                is_skipped = true;
                result = state.apply(&shared.versions, entry, Mode::Skip(panic));
            }
            let (reply, effect) = result?;
            self.hashes.record(index, state.hash);
            match &effect {
                Effect::None | Effect::Sample | Effect::Verdict { .. } => {}
                Effect::Command(command) => shared.publish(command, self.is_replay(entry)),
                Effect::Switch => shared.publish_state(),
            }
            Ok((reply, effect))
        });
        if let Err(Fault::Panicked(_)) = &applied {
            self.observe_panic(entry);
        }
        let (reply, effect) = applied.map_err(|fault| match fault {
            Fault::Unsupported(why) => unsupported(format!("cannot apply the entry at {index}"), why),
            // The other members will panic at the same entry.
            Fault::Panicked(panic) => unsupported(
                format!("{} panicked at {index}", culprit()),
                format!("{panic}; correct it or set `Machine::SKIPS_PANICS`, and start all members again"),
            ),
        })?;
        self.compare(entry, &effect, later)?;
        self.observe(&effect);
        self.journal.push(entry.clone());
        if is_skipped {
            self.shared.skipped_commands.fetch_add(1, Ordering::Relaxed);
            self.rebase();
        }
        // The next program may lack the old version, or the panic.
        if is_skipped || matches!(effect, Effect::Switch) {
            self.shared.snapshot_wanted.notify_one();
        }
        Ok(reply)
    }

    /// Whether the log had this entry at the start.
    fn is_replay(&self, entry: &Entry) -> bool {
        entry.term <= self.log_end.term && entry.index <= self.log_end.index
    }

    /// Does this member's part in a [comparison](super::calls::compare) of the states.
    fn compare(&self, entry: &Entry, effect: &Effect, later: &[Entry]) -> Result<(), StateMachineError> {
        let comparison = &self.shared.comparison;
        match *effect {
            Effect::Sample if self.may_be_asked_for(entry, later) => {
                comparison.take_sample(entry.index, &self.shared.live().state.machine);
            }
            Effect::Verdict { sample, digest } if comparison.differs(sample, StateDigest(digest)) => {
                return Err(self.halt(sample));
            }
            _ => {}
        }
        Ok(())
    }

    /// The leader asks only for its newest sample. A recovery, or a member that catches up, would clone its state for each old one.
    fn may_be_asked_for(&self, sample: &Entry, later: &[Entry]) -> bool {
        self.dir.is_some() && !self.is_replay(sample) && !later.iter().any(is_sample)
    }

    /// Keeps this member stopped, because its state at `sample` is wrong. Its snapshots may have that state. If it started again, it
    /// could become the leader, and send one of them to an empty member.
    fn halt(&self, sample: Index) -> StateMachineError {
        let marker = HaltMarker::for_good(format!(
            "this member's state at {sample} differs from that of a quorum. The type breaks a rule of `Machine`, or was changed \
             without a new `Machine::VERSION`. Replace this member by an empty one, unless you know that its state is the right one"
        ));
        let context = "comparing the states".to_owned();
        if let Some((disk, dir)) = &self.dir
            && !crate::mutant!("machine-verdict-forgotten")
            && let Err(error) = store_marker(&marker, &**disk, dir)
        {
            return unsupported(context, format!("{}. Do not start it again: {error}", marker.reason));
        }
        unsupported(context, marker.reason)
    }

    fn observe(&self, effect: &Effect) {
        if let (Effect::Switch, Some(version)) = (effect, self.shared.version()) {
            tracing::info!(version, "the state has a new version");
        }
        let Some(observer) = &self.observer else { return };
        let state = &self.shared.live().state;
        match effect {
            Effect::None | Effect::Sample | Effect::Verdict { .. } => {}
            Effect::Command(command) => observer.applied(command, &state.machine),
            Effect::Switch => {
                let applied = Applied { last: state.visible_id(state.applied.last), ..state.applied.clone() };
                observer.switched(&applied, &state.machine);
            }
        }
    }

    fn observe_panic(&self, entry: &Entry) {
        let (Some(observer), Payload::Command(bytes)) = (&self.observer, &entry.payload) else { return };
        let command =
            unpack_entry(bytes).and_then(|entry| entry.content.command()).map(|(_, command)| command);
        observer.panicked(entry.index, command, &self.shared.live().state.machine);
    }

    /// Rebuilds the state as it was before the current entry. If `apply` is not deterministic, that may fail: the state is then
    /// older, but whole.
    fn undo(&self, state: &mut State) -> bool {
        let versions = &self.shared.versions;
        let base = || self.base.as_deref().map_or_else(|| State::new(versions), State::clone);
        *state = base();
        let is_rebuilt = self.journal.iter().all(|entry| state.apply(versions, entry, Mode::Apply).is_ok());
        if !is_rebuilt {
            *state = base();
        }
        is_rebuilt
    }

    /// Clones the state.
    fn rebase(&mut self) -> Arc<State> {
        // First, so that there are at most two copies.
        (self.base, self.journal) = (None, Vec::new());
        Arc::clone(self.base.insert(Arc::new(self.shared.live().state.clone())))
    }
}

impl StateMachine for Replica {
    type Response = Reply;

    fn applied(&self) -> Applied {
        self.shared.live().state.applied.clone()
    }

    fn starts_from_snapshot(&self) -> bool {
        true
    }

    fn replay_through(&mut self, log_end: LogId) -> Option<LogId> {
        self.log_end = log_end;
        Some(self.position.as_ref().and_then(|(_, last)| *last).unwrap_or(LogId::ZERO))
    }

    fn apply(&mut self, entries: &[Entry]) -> Result<Vec<Reply>, StateMachineError> {
        if let (Some((file, before)), Some(last)) = (&self.position, entries.last().map(Entry::log_id))
            && Some(last) > *before
        {
            let context = || "writing the file `applied`".to_owned();
            file.write(last).map_err(|source| StateMachineError { context: context(), source })?;
        }
        let replies =
            (0..entries.len()).map(|at| self.apply_entry(&entries[at], &entries[at + 1..])).collect();
        self.shared.publish_deadline();
        replies
    }

    fn unsaved_bytes(&self) -> u64 {
        0
    }

    fn begin_checkpoint(&mut self) -> Box<dyn CheckpointJob> {
        let last = self.shared.live().state.applied.last;
        Box::new(move || Ok(last))
    }

    /// Clones the state, and encodes the clone while more commands are applied.
    fn begin_snapshot(&mut self) -> Box<dyn SnapshotJob> {
        let state = self.rebase();
        Box::new(move |out: &mut dyn Write| {
            state.write_to(out).map_err(|error| {
                let source = match error.downcast::<Unreadable>() {
                    // The node then keeps its last snapshot and its log, and tries again later.
                    Ok(unreadable) => io::Error::new(ErrorKind::WouldBlock, unreadable),
                    Err(of_disk) => of_disk,
                };
                StateMachineError { context: "writing a snapshot".to_owned(), source }
            })
        })
    }

    fn install(&mut self, meta: &SnapshotMeta, state: &mut dyn Read) -> Result<(), StateMachineError> {
        let context = || format!("reading the snapshot at {}", meta.last);
        let mut bytes = Vec::new();
        state.read_to_end(&mut bytes).map_err(|source| StateMachineError { context: context(), source })?;
        let applied = Applied { last: meta.last, configuration: Some(meta.configuration.clone()) };
        let loaded =
            State::read(&self.shared.versions, applied, &bytes).map_err(|why| unsupported(context(), why))?;
        drop(bytes);
        self.hashes.reset(meta.last.index, loaded.hash);
        self.shared.change(|state| {
            *state = loaded;
            self.shared.publish_state();
        });
        self.rebase();
        self.shared.publish_deadline();
        if let Some(observer) = &self.observer {
            let state = &self.shared.live().state;
            observer.restored(state.visible_id(meta.last).index, state.version().map(|_| &state.machine));
        }
        Ok(())
    }

    fn state_hashes(&self) -> Option<Arc<StateHashes>> {
        Some(Arc::clone(&self.hashes))
    }
}

#[cfg(test)]
mod tests;
