//! Carries out the operations that follow a backup, such as those that etcd has only in its log.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use raft::disk::SharedDisk;
use raft::state_machine::StateMachineError;

use super::range::pair;
use super::{KvOptions, KvStateMachine};
use crate::auth::Auth;
use crate::backup::{State, Version};
use crate::command::{Caller, Operation, Refusal, Response, Revision};
use crate::store::row::Position;
use crate::store::{MemoryDisk, StoreError, StoreKind};

/// A state machine in memory that has only the keys which the operations need.
pub struct Sequel {
    machine: KvStateMachine,
    /// The backup's revision.
    base: Revision,
}

impl Sequel {
    /// Begins at a backup's state, with the current versions of some keys in their order. `scratch` is an empty directory.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn new(
        disk: SharedDisk,
        scratch: &Path,
        state: &State,
        current: Vec<Version>,
    ) -> Result<Self, StateMachineError> {
        let (mut machine, _) =
            KvStateMachine::open(disk, KvOptions::new(scratch, StoreKind::Memory(MemoryDisk::default())))?;
        (machine.meta.revision, machine.meta.compacted, machine.auth) =
            (state.revision, state.compacted, Arc::clone(&state.auth));
        state.leases.iter().for_each(|(lease, ttl_ms)| machine.shared.leases().grant(*lease, *ttl_ms, 0));
        let versions = machine.shared.lock().versions.clone();
        for version in current {
            let mut position = version.position();
            machine.copy_version(&versions, version.kv, &mut position);
        }
        Ok(Self { machine, base: state.revision })
    }

    /// The users and roles now.
    #[must_use]
    pub fn auth(&self) -> &Auth {
        &self.machine.auth
    }

    /// Carries out an operation, unless it is refused.
    ///
    /// # Errors
    /// The store in memory has failed.
    pub fn operate(&mut self, caller: &Caller, operation: Operation) -> Result<(), StoreError> {
        self.operate_or_refuse(caller, operation).map(drop)
    }

    pub(crate) fn operate_or_refuse(
        &mut self,
        caller: &Caller,
        operation: Operation,
    ) -> Result<Option<Refusal>, StoreError> {
        let versions = self.machine.shared.lock().versions.clone();
        match self.machine.operate(&versions, caller, operation, Ok(Default::default()), 0)? {
            (Response::Refused(refusal), _) => Ok(Some(refusal)),
            _ => Ok(None),
        }
    }

    /// Brings the backup's state up to date, and returns the new versions.
    ///
    /// # Errors
    /// The store in memory has failed.
    pub fn finish(self, state: &mut State) -> Result<Vec<Version>, StoreError> {
        let (KvStateMachine { meta, auth, shared, .. }, mut added) = (&self.machine, Vec::new());
        (state.revision, state.compacted, state.auth) = (meta.revision, meta.compacted, Arc::clone(auth));
        state.leases = shared.leases().stored().into_iter().map(|(id, lease)| (id, lease.ttl_ms)).collect();
        let versions = shared.lock().versions.clone();
        let _ = versions.visit_rows(&mut Position::end_of(self.base), meta.revision, |row| {
            let kv = pair(row.key.to_vec().into(), &row.stamp, row.value.to_vec().into());
            added.push(Version { order: row.stamp.order, kv });
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(added)
    }
}
