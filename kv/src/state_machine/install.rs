//! Replaces the state with that of a snapshot.
//!
//! A new store is filled in steps, while the old one continues to serve reads. When it is complete and durable, the
//! last step makes it the current one. So a crash leaves either the old state or the new one. The new store links the
//! value files of the snapshot, so it needs space only for the rows.

use std::io::Read;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use raft::core::SnapshotMeta;
use raft::snapshot::SnapshotReader;
use raft::state_machine::{InstallJob, StateMachineError};

use super::index_upkeep::reopen_if_due;
use super::open::{Loaded, begin_store};
use super::snapshot::{Head, Part, StateReader};
use super::{KvStateMachine, checkpoint};
use crate::store::blocks::{BlockWriter, Blocks};
use crate::store::engine::Engine;
use crate::store::index::IndexBuilder;
use crate::store::values::ValueDir;
use crate::store::versions::Versions;
use crate::store::{Store, StoreError, rows, summary};

/// An installation in progress.
pub(crate) struct Install {
    meta: SnapshotMeta,
    step_bytes: usize,
    /// The new store, until it is complete. It is removed if the installation ends early.
    incomplete: Option<(Arc<Engine>, Arc<ValueDir>)>,
    stage: Stage,
}

/// The next step.
enum Stage {
    /// Creates a store.
    Begin,
    /// Reads rows and writes them to the store.
    Fill(Box<Filling>),
    /// Writes the sessions, leases and metadata, and makes everything durable.
    Seal(Box<Filling>),
    /// Makes the new store the current one.
    Switch(Box<Loaded>),
}

/// Where the state is read from.
enum Source<'a> {
    Stream(&'a mut dyn Read),
    Snapshot(&'a mut SnapshotReader),
}

impl Source<'_> {
    fn stream(&mut self) -> &mut dyn Read {
        match self {
            Self::Stream(stream) => stream,
            Self::Snapshot(reader) => reader,
        }
    }

    /// See [`SnapshotReader::linked_file`].
    fn linked_file(&self, bytes: u64) -> Option<&Path> {
        match self {
            Self::Stream(_) => None,
            Self::Snapshot(reader) => reader.linked_file(bytes),
        }
    }
}

impl Install {
    pub(crate) const fn new(meta: SnapshotMeta, step_bytes: usize) -> Self {
        Self { meta, step_bytes, incomplete: None, stage: Stage::Begin }
    }

    fn next(
        &mut self,
        machine: &mut KvStateMachine,
        mut state: Source<'_>,
    ) -> Result<ControlFlow<()>, StoreError> {
        self.stage = match std::mem::replace(&mut self.stage, Stage::Begin) {
            Stage::Begin => Stage::Fill(Box::new(self.begin(machine, state.stream())?)),
            Stage::Fill(mut filling) => {
                if filling.fill(state)? {
                    Stage::Fill(filling)
                } else {
                    Stage::Seal(filling)
                }
            }
            Stage::Seal(filling) => Stage::Switch(Box::new(filling.seal()?)),
            Stage::Switch(loaded) => {
                self.incomplete = None;
                return machine.switch(*loaded).map(ControlFlow::Break);
            }
        };
        Ok(ControlFlow::Continue(()))
    }

    fn begin(&mut self, machine: &KvStateMachine, state: &mut dyn Read) -> Result<Filling, StoreError> {
        let engine = Arc::new(machine.store_dir.create()?);
        self.incomplete = Some((engine.clone(), machine.store_dir.values.clone()));
        let (mut head, mut input) = StateReader::open_up_to(machine.mark.supported(), state)?;
        input.accepts_damaged_files = machine.expects_repairs;
        let (found, last) = (head.meta.applied, self.meta.last);
        if found != last {
            let what = format!("its header names entry {last}, but its state is at {found}");
            return Err(StoreError::corrupt("read a snapshot", what));
        }
        // An older release would take the new store for a damaged one.
        machine.mark.set(head.meta.version)?;
        head.meta.configuration = Some(self.meta.configuration.clone());
        let blocks = Arc::new(Blocks::empty(engine, machine.store_dir.values.clone()));
        if raft::mutant!("install-crash") {
            begin_store(&machine.store_dir, &blocks, &head.meta)?;
        }
        let writer = BlockWriter::new(blocks.clone(), self.step_bytes, head.meta.version);
        Ok(Filling { head, input, blocks, writer, index: IndexBuilder::default() })
    }
}

impl InstallJob<KvStateMachine> for Install {
    fn step(
        &mut self,
        machine: &mut KvStateMachine,
        state: &mut dyn Read,
    ) -> Result<ControlFlow<()>, StateMachineError> {
        Ok(self.next(machine, Source::Stream(state))?)
    }

    fn step_linking(
        &mut self,
        machine: &mut KvStateMachine,
        state: &mut SnapshotReader,
    ) -> Result<ControlFlow<()>, StateMachineError> {
        Ok(self.next(machine, Source::Snapshot(state))?)
    }
}

impl Drop for Install {
    fn drop(&mut self) {
        if let Some((engine, values)) = self.incomplete.take() {
            engine.retire();
            self.stage = Stage::Begin;
            // The next attempt needs their space, and no cleanup runs before it. After an error, the next start removes them.
            while let Ok(true) = values.remove_unused() {}
        }
    }
}

/// A store that is being filled.
struct Filling {
    head: Head,
    input: StateReader,
    blocks: Arc<Blocks>,
    writer: BlockWriter,
    index: IndexBuilder,
}

impl Filling {
    /// Reads and writes more rows. Returns false when all are written.
    fn fill(&mut self, mut state: Source<'_>) -> Result<bool, StoreError> {
        while !self.writer.is_full() {
            let mut has_large = false;
            let part = self.input.next_part(state.stream(), |row| {
                has_large |= !row.is_separated() && self.blocks.value_dir().is_large(&row.stamp);
                self.index.push(row.key, row.stamp);
            });
            match part? {
                Some(Part::Block(block)) => self.writer.push_block(block, has_large),
                Some(Part::File(content)) => {
                    self.writer.add_file(content, state.linked_file(content.table.bytes()))?
                }
                None => {
                    self.writer.end();
                    return self.writer.write_run().map(|_| false);
                }
            }
        }
        self.writer.write_run()?;
        // The space for a load includes a margin, which is larger than what this writes.
        reopen_if_due(&self.blocks, u64::MAX)?;
        Ok(true)
    }

    /// Completes the store and makes it durable.
    fn seal(self) -> Result<Loaded, StoreError> {
        if self.input.has_damaged_files {
            self.writer.files.iter().for_each(|file| file.verify(&mut self.blocks.rows()));
        }
        let Self { head: Head { meta, sessions, leases, auth }, blocks, index, writer, .. } = self;
        let (index, dropped) = index.finish(meta.compacted);
        blocks.add_dead(dropped);
        let mut batch = Vec::new();
        checkpoint::value_file_rows(blocks.engine(), &[], &writer.files, &mut batch)?;
        checkpoint::meta_rows(blocks.engine(), &meta, &mut batch)?;
        for (id, session) in &sessions {
            checkpoint::session_rows(blocks.engine(), *id, Some(session), &mut batch)?;
        }
        batch.extend(leases.iter().map(|(id, lease)| rows::lease_row(*id, Some(*lease))));
        checkpoint::auth_rows(blocks.engine(), &auth, &mut batch)?;
        summary::add(&blocks, &mut batch)?;
        // Nothing needs to be atomic here: the store does not count until it is the current one.
        blocks.engine().load(batch)?;
        blocks.engine().seal()?;
        let versions = Versions::new(blocks, index, meta.revision, meta.compacted);
        Ok(Loaded { meta, sessions, leases, auth, versions })
    }
}
