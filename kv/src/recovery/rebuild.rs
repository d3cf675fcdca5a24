//! A state that a recovery rebuilds, in a temporary store.

use std::io;
use std::sync::Arc;

use raft::core::{Entry, Index, LogId, Payload};
use raft::disk::OpenMode;
use raft::recovery::{Base, Source};
use raft::snapshot::open_despite_damaged_links;
use raft::state_machine::{StateMachine, StateMachineError};

use super::scratch::{self, Scratch};
use super::{DataDir, Point, Progress, RecoveryError};
use crate::backup::DamagedVersion;
use crate::follow::FollowState;
use crate::state_machine::{KvReader, KvStateMachine};
use crate::store::StoreError;

/// A checkpoint is written when this many steps of it are waiting in memory.
const CHECKPOINT_STEPS: u64 = 8;

/// A state in a temporary store.
pub(crate) struct TemporaryState {
    /// The last point that is known to be committed, and comes before all entries that were left out.
    pub(super) safe: Point,
    /// The point before the first entry that needed a lost value.
    before_skip: Option<Point>,
    /// The state at the last entry that is known to be committed, if the cluster took no writes then.
    closed: Option<Arc<FollowState>>,
    pub(super) machine: KvStateMachine,
    pub(super) reader: KvReader,
    /// Dropped last, when the store is closed.
    scratch: Scratch,
}

impl TemporaryState {
    /// Loads a base into a temporary store.
    pub(super) fn load(dir: &DataDir, base: &Base, progress: Progress<'_>) -> Result<Self, RecoveryError> {
        let _on_panic = (base.source == Source::Store).then(|| scratch::note_panic(dir)).transpose()?;
        let scratch = match &base.source {
            Source::Store => Scratch::copy_of(dir, progress)?,
            Source::Empty => Scratch::empty(dir, None)?,
            Source::Snapshot(path) => {
                let own_bytes = dir.disk.open(path, OpenMode::Read).and_then(|file| file.len());
                Scratch::empty(dir, Some(own_bytes.map_err(dir.failed())?))?
            }
        };
        let (mut machine, reader) = KvStateMachine::open(dir.disk.clone(), scratch.options())?;
        if let Some(why) = machine.lost() {
            return Err(StoreError::corrupt(format!("open {}", dir.kv.dir.display()), why).into());
        }
        machine.expect_repairs();
        if let Source::Snapshot(path) = &base.source {
            let (label, mut state) = open_despite_damaged_links(&dir.disk, path)?;
            let mut job = machine.begin_install(&label.meta);
            let in_file = |error: StateMachineError| match error.source.kind() {
                io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
                    StateMachineError { context: format!("load {}", path.display()), ..error }
                }
                _ => error,
            };
            while job.step_linking(&mut machine, &mut state).map_err(in_file)?.is_continue() {
                let read = state.read_bytes();
                progress(format_args!("loading the snapshot: {} of {} MiB", read >> 20, label.bytes >> 20));
            }
        }

        let safe = Point { entry: reader.applied(), revision: reader.revision() };
        Ok(Self { safe, before_skip: None, closed: None, machine, reader, scratch })
    }

    pub(super) fn last(&self) -> Point {
        Point { entry: self.reader.applied(), revision: self.reader.revision() }
    }

    /// Which side takes writes after the recovery. The lost members may have called off a promotion that is not known to be committed.
    pub(super) fn follow(&self) -> FollowState {
        self.closed.clone().unwrap_or_else(|| self.reader.follow().0).recovered()
    }

    /// The keys whose newest value is lost. The history is dropped anyway.
    pub(super) fn lost(&self) -> Result<Vec<DamagedVersion>, StoreError> {
        let (versions, _) = self.reader.versions();
        let lost = crate::repair::survivors::lacking(&self.reader, self.reader.revision())?
            .into_iter()
            .map(|value| value.row);
        let current =
            lost.filter(|row| versions.index.get(&row.key, self.reader.revision()) == Some(row.stamp));
        Ok(current
            .map(|row| DamagedVersion { key: row.key, revision: row.stamp.revision, is_current: true })
            .collect())
    }

    pub(super) fn mark_committed(&mut self) -> LogId {
        self.safe = self.before_skip.unwrap_or_else(|| self.last());
        self.closed = Some(self.reader.follow().0).filter(|state| !state.takes_writes());
        self.safe.entry
    }

    pub(super) fn step_bytes(&self) -> u64 {
        self.scratch.options().step_bytes as u64
    }

    /// Returns the entries that were left out.
    pub(super) fn apply(&mut self, entries: &[Entry]) -> Result<Vec<Index>, StateMachineError> {
        let (step_bytes, mut bytes, mut skipped) = (self.step_bytes(), 0, Vec::new());
        // Compressed entries can expand to far more than a step.
        let ends_step = |entry: &Entry| {
            bytes = if bytes >= step_bytes { 0 } else { bytes } + KvStateMachine::expansion_bytes(entry);
            bytes >= step_bytes
        };
        for entries in entries.split_inclusive(ends_step) {
            self.apply_or_skip(entries, &mut skipped)?;
            if self.machine.unsaved_bytes() >= CHECKPOINT_STEPS * step_bytes {
                self.machine.begin_checkpoint().run()?;
            }
        }
        Ok(skipped)
    }

    /// Applies entries, and leaves out those that wait for a value. None will come.
    fn apply_or_skip(
        &mut self,
        entries: &[Entry],
        skipped: &mut Vec<Index>,
    ) -> Result<(), StateMachineError> {
        let mut rest = entries;
        loop {
            self.machine.apply_unread(rest)?;
            let done = rest.partition_point(|entry| entry.index <= self.reader.applied().index);
            let Some((blocked, later)) = rest.get(done..).and_then(<[_]>::split_first) else { return Ok(()) };
            skipped.push(blocked.index);
            self.before_skip = self.before_skip.or_else(|| Some(self.last()));
            self.machine.apply_unread(&[Entry { payload: Payload::Noop, ..*blocked }])?;
            rest = later;
        }
    }
}
