//! Writes a checkpoint: the frozen rows, the changed sessions, leases and users, and the metadata at one log entry go
//! to the engine.
//!
//! The order of writes makes a checkpoint of any size atomic:
//!
//! 1. Write the rows as new blocks and their large values as new files, and make both durable. Readers still find them in the
//!    frozen table. After a crash, the blocks are removed, because their revisions are above the one that the store has
//!    committed, and the files because they have no table.
//! 2. Write the tables of the files, and the sessions, leases, users and metadata in one small atomic batch, and flush. The
//!    batch contains the applied position, so it commits the checkpoint.
//! 3. Record the position outside the engine, in the store directory.
//!
//! Each of these is at least one [step](CheckpointJob::step). Readers and snapshots can run between two steps.
//!
//! Only sessions, leases, users and metadata change in place, and they are in the batch.
//!
//! A step that finds the disk full can be repeated. The engine cannot go on after a failed write, so its space is
//! [reserved](crate::store::engine::Engine::reserve_for_load) first.

use std::io::ErrorKind;
use std::ops::ControlFlow;
use std::sync::Arc;

use raft::core::LogId;
use raft::internal::job_step;
use raft::state_machine::{CheckpointJob, StateMachineError};

use super::STORAGE;
use super::meta::Meta;
use super::sessions::Session;
use super::view::Shared;
use crate::auth::Auth;
use crate::command::{LeaseId, SessionId};
use crate::store::blocks::{BlockWriter, Blocks};
use crate::store::directory::StoreDir;
use crate::store::recent::Recent;
use crate::store::row::Position;
use crate::store::values::ValueFile;
use crate::store::{RowChange, Store, StoreError, rows, summary};

/// The state at one log entry, to be made durable.
pub(crate) struct Checkpoint {
    pub(crate) store_dir: Arc<StoreDir>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) blocks: Arc<Blocks>,
    pub(crate) frozen: Arc<Recent>,
    pub(crate) sessions: Vec<(SessionId, Option<Arc<Session>>)>,
    pub(crate) leases: Vec<(LeaseId, Option<rows::StoredLease>)>,
    /// The users and roles, if they changed.
    pub(crate) auth: Option<Arc<Auth>>,
    pub(crate) meta: Meta,
    pub(crate) stage: Stage,
}

/// The next step.
pub(crate) enum Stage {
    /// Writes the rows after this position.
    Rows(Box<BlockWriter>, Position),
    /// Commits the checkpoint, which has written these files.
    Commit(Vec<Arc<ValueFile>>),
    /// Records the position.
    Record,
}

impl CheckpointJob for Checkpoint {
    fn step(&mut self) -> Result<ControlFlow<LogId, u64>, StateMachineError> {
        let next = self.next();
        if next.as_ref().is_err_and(|error| error.source.kind() == ErrorKind::StorageFull) {
            // A value file that is half written would take the space of the next attempt.
            while self.store_dir.values.remove_unused()? {}
        }
        Ok(next?)
    }

    fn can_repeat_step(&self) -> bool {
        self.blocks.is_unharmed()
    }
}

impl Checkpoint {
    fn next(&mut self) -> Result<ControlFlow<LogId, u64>, StoreError> {
        let engine = self.blocks.engine();
        if raft::mutant!("applied-split") && matches!(self.stage, Stage::Rows(..)) {
            self.commit(&[]).and_then(|()| self.store_dir.advance(engine, self.meta.applied))?;
        }
        match &mut self.stage {
            Stage::Rows(writer, at) => {
                engine.reserve_for_load(writer.run_rows())?;
                let written = writer.write_run()?;
                job_step("checkpoint/rows-written");
                self.shared.space().checkpoint_written(written);
                if !fill(writer, at, &self.frozen) {
                    engine.flush()?;
                    self.stage = Stage::Commit(std::mem::take(&mut writer.files));
                }
                Ok(ControlFlow::Continue(written))
            }
            Stage::Commit(files) => {
                let files = files.clone();
                self.commit(&files)?;
                self.stage = Stage::Record;
                Ok(ControlFlow::Continue(0))
            }
            Stage::Record => {
                job_step("checkpoint/committed");
                let durable = self.store_dir.advance(engine, self.meta.applied)?;
                job_step("checkpoint/recorded");
                self.publish();
                self.shared.space().checkpoint_ended();
                let (index, revision) = (self.meta.applied.index.0, self.meta.revision);
                tracing::debug!(target: STORAGE, index, revision, "wrote a checkpoint");
                Ok(ControlFlow::Break(durable))
            }
        }
    }

    /// Commits the checkpoint with one atomic batch, and makes it durable.
    fn commit(&self, files: &[Arc<ValueFile>]) -> Result<(), StoreError> {
        let engine = self.blocks.engine();
        let mut batch = Vec::new();
        value_file_rows(engine, &[], files, &mut batch)?;
        for (id, session) in &self.sessions {
            session_rows(engine, *id, session.as_deref(), &mut batch)?;
        }
        batch.extend(self.leases.iter().map(|(id, lease)| rows::lease_row(*id, *lease)));
        if let Some(auth) = &self.auth {
            auth_rows(engine, auth, &mut batch)?;
        }
        meta_rows(engine, &self.meta, &mut batch)?;
        summary::add(&self.blocks, &mut batch)?;
        batch.sort_unstable();
        engine.reserve_for_write(&batch)?;
        engine.write(batch)?;
        if raft::mutant!("store-nosync") { Ok(()) } else { engine.flush() }
    }

    /// From now on, readers find the rows in the blocks.
    fn publish(&self) {
        let versions = &mut self.shared.lock().versions;
        if versions.frozen.as_ref().is_some_and(|frozen| Arc::ptr_eq(frozen, &self.frozen)) {
            versions.frozen = None;
            (versions.saved, versions.saved_floor) = (self.meta.revision, self.meta.compacted);
        }
    }
}

/// Fills blocks with the next rows of `table` after `at`. Returns whether there is something to write.
fn fill(writer: &mut BlockWriter, at: &mut Position, table: &Recent) -> bool {
    let visited = table.visit_after(*at, |row| {
        *at = row.stamp.position();
        writer.push_compressed(row.into(), table.frame(*at).as_deref());
        if writer.is_full() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    visited.is_break() || writer.end()
}

/// Adds a session's rows to a batch, and removes surplus rows of an earlier, longer version. `None` removes the
/// session.
pub(crate) fn session_rows(
    engine: &dyn Store,
    id: SessionId,
    session: Option<&Session>,
    batch: &mut Vec<RowChange>,
) -> Result<(), StoreError> {
    let encoded = session.map(Session::encode).unwrap_or_default();
    rows_of_parts(engine, &encoded, |part| rows::session_key(id.0, part), batch)
}

/// Adds the rows of the tables of value files to a batch, and removes those of others.
pub(crate) fn value_file_rows(
    engine: &dyn Store,
    removed: &[Arc<ValueFile>],
    added: &[Arc<ValueFile>],
    batch: &mut Vec<RowChange>,
) -> Result<(), StoreError> {
    let removed = removed.iter().map(|file| (file.number, Vec::new()));
    for (number, table) in removed.chain(added.iter().map(|file| (file.number, file.table.encode()))) {
        rows_of_parts(engine, &table, |part| rows::value_file_key(number, part), batch)?;
    }
    Ok(())
}

/// Adds the rows of all users and roles to a batch, like [`session_rows`].
pub(crate) fn auth_rows(
    engine: &dyn Store,
    auth: &Auth,
    batch: &mut Vec<RowChange>,
) -> Result<(), StoreError> {
    rows_of_parts(engine, &auth.encode(), rows::auth_key, batch)
}

/// Adds the rows of the metadata to a batch, like [`session_rows`].
pub(crate) fn meta_rows(
    engine: &dyn Store,
    meta: &Meta,
    batch: &mut Vec<RowChange>,
) -> Result<(), StoreError> {
    rows_of_parts(engine, &meta.encode(), rows::meta_key, batch)
}

fn rows_of_parts(
    engine: &dyn Store,
    encoded: &[u8],
    key: impl Fn(u32) -> Vec<u8>,
    batch: &mut Vec<RowChange>,
) -> Result<(), StoreError> {
    let mut parts = 0;
    for chunk in encoded.chunks(engine.row_bytes_max() - rows::PART_KEY_BYTES_MAX) {
        batch.push((key(parts), Some(chunk.to_vec())));
        parts += 1;
    }
    let (from, to) = (key(parts), key(u32::MAX));
    engine.scan(&from, Some(&to), &mut |row, _| {
        batch.push((row.to_vec(), None));
        ControlFlow::Continue(())
    })
}
