//! The store's part in a [recovery](raft::recovery).

use std::io;
use std::path::Path;

use raft::core::{Entry, Index, LogId, Payload};
use raft::disk::SharedDisk;
use raft::disk::remove::Replacement;
use raft::recovery::{self, Base, Rebuilt, Recoverable, Source, Survivor};
use raft::snapshot::{NO_CLUSTER, Origin, SnapshotDir};
use raft::state_machine::{Applied, StateMachine};

use super::new_state::NewState;
use super::rebuild::TemporaryState;
use super::{DataDir, Progress, RecoveryError, scratch};
use crate::backup::space::expect_space;
use crate::client::internal::is_acknowledgement;
use crate::command::{Caller, CommandBody, Operation};
use crate::state_machine::compressed;
use crate::store::directory;
use crate::store::panics::OnSledPanic;
use crate::store::values::REMAINS;
use crate::version::ClusterVersion;

/// Keeps the trait's types out of the public interface of [`DataDir`].
#[derive(Clone)]
pub(crate) struct StoreDir(pub(crate) DataDir);

impl AsRef<DataDir> for StoreDir {
    fn as_ref(&self) -> &DataDir {
        &self.0
    }
}

impl Recoverable for StoreDir {
    type Error = RecoveryError;
    type State = TemporaryState;
    type Guard = Option<OnSledPanic>;

    fn disk(&self) -> &SharedDisk {
        &self.0.disk
    }

    fn path(&self) -> &Path {
        &self.0.path
    }

    /// The new cluster ends leases and compacts by itself.
    fn is_write(entry: &Entry) -> bool {
        let Payload::Command(payload) = &entry.payload else { return false };
        match compressed::decode(payload).map(|(command, _)| command.body) {
            Ok(CommandBody::Operate {
                caller: Caller::Cluster,
                operation: Operation::RevokeLease { .. } | Operation::Compact { .. },
                ..
            }) => false,
            body => body
                .is_ok_and(|body| matches!(body, CommandBody::Operate { .. }) && !is_acknowledgement(&body)),
        }
    }

    fn store(&self) -> Result<Option<Result<LogId, String>>, RecoveryError> {
        let found = directory::read(&self.0.disk, &self.0.kv.dir, ClusterVersion::NEWEST)?;
        Ok(found.map(|found| found.map(|current| current.durable)))
    }

    fn load(&self, base: &Base, progress: Progress<'_>) -> Result<TemporaryState, RecoveryError> {
        TemporaryState::load(&self.0, base, progress)
    }

    /// Each damaged value is taken from elsewhere, or is lost.
    fn repair(
        state: &TemporaryState,
        survivors: &mut [Survivor<Self>],
        owner: usize,
        base: &Base,
        progress: Progress<'_>,
    ) -> Result<Option<OnSledPanic>, RecoveryError> {
        let damaged = crate::repair::survivors::repair(&state.reader, survivors, owner, progress)?;
        let Some(owner) = survivors.get_mut(owner) else { return Ok(None) };
        if damaged > 0 {
            owner.note(format!("{} has damaged values: {damaged}", owner.dir.path().display()));
        }
        (base.source == Source::Store).then(|| scratch::note_panic(&owner.dir.0)).transpose()
    }

    fn applied(state: &TemporaryState) -> Applied {
        state.machine.applied()
    }

    fn batch_bytes(state: &TemporaryState) -> u64 {
        state.step_bytes()
    }

    fn apply(state: &mut TemporaryState, entries: &[Entry]) -> Result<Vec<Index>, RecoveryError> {
        Ok(state.apply(entries)?)
    }

    fn mark_committed(state: &mut TemporaryState) -> LogId {
        state.mark_committed()
    }

    fn has_temporary_files(&self) -> io::Result<bool> {
        self.0.disk.exists(&scratch::path(&self.0))
    }

    fn remove_temporary_files(&self) -> io::Result<()> {
        scratch::remove(&self.0)
    }

    /// Nothing replaces the remains of lost values, so they stay.
    fn remove_store(&self) -> io::Result<()> {
        let stays = |name: &str| name == REMAINS && !raft::mutant!("remains-removed");
        recovery::empty(&*self.0.disk, &self.0.kv.dir, Replacement::FirstState, stays)
    }
}

impl StoreDir {
    /// Writes the first state of the new cluster into the folder `staging`.
    pub(super) fn write_state(
        &self,
        rebuilt: &Rebuilt<Self>,
        staging: &Path,
        progress: Progress<'_>,
    ) -> Result<Origin, RecoveryError> {
        let (dir, state) =
            (&self.0, NewState::of(&rebuilt.state.reader, rebuilt.state.follow(), rebuilt.is_local()));
        // The first start needs no more than the old files and the temporary store give back.
        expect_space(&*dir.disk, &dir.path, "the new state", state.bytes()?).map_err(dir.failed())?;
        let staged = SnapshotDir::open(dir.disk.clone(), staging, NO_CLUSTER)?;
        Ok(state.write((&dir.disk, &dir.path, &staged), progress)?)
    }
}
