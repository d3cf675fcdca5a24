//! Serves backups to clients.
//!
//! A backup is a snapshot file of this node. The node keeps the file while a client reads it, frame by frame. So a slow
//! client costs disk space, but no memory, and it does not delay the removal of compacted history. The number of
//! concurrent backups is limited, and a backup that is not read for a while is released.

use std::sync::Arc;

use bytes::Bytes;
use raft::clock::sleep;
use raft::core::{Entry, Index, Payload, Reason};
use raft::node::RaftHandle;
use raft::snapshot::{ChunkReader, SnapshotError, SnapshotFile, SnapshotReader};

use crate::backup::{State, Versions};
use crate::client::internal::is_acknowledgement;
use crate::command::{Command, CommandBody, Response};
use crate::state_machine::compressed;
use crate::store::StoreError;
use crate::wire::{BackupBegun, ServerReason};

use super::Service;
use super::open_backups::{BACKUPS_MAX, IDLE_MAX};
use super::parts::Data;
use crate::client::ClientError;
use crate::follow::Step;
use crate::server::local::{Attached, run_on};

impl Service {
    /// Releases a backup.
    pub(crate) fn end_backup(&self, backup: u64) {
        self.backups.remove(backup);
    }

    /// Prepares a backup that a client reads frame by frame.
    pub(crate) async fn begin_backup(self: &Arc<Self>) -> Result<BackupBegun, ServerReason> {
        let busy = || ServerReason::Overloaded { what: format!("{BACKUPS_MAX} backups are being read") };
        if self.backups.is_full() || raft::mutant!("backup-always-busy") {
            return Err(busy());
        }
        let node = self.local.ready()?;
        let file = node.raft.snapshot().await.map_err(ServerReason::Raft)?;
        raft::internal::task_step("backup/snapshot-chosen").await;
        let (last, bytes) = (file.meta.last, file.bytes);
        let (raft, counted) = (node.raft.clone(), file.clone());
        let count = move || raft.snapshot_frames(&counted)?.count();
        let frames = run_on(&self.local.worker, count).await?.map_err(|error| unreadable(&error))?;
        let backup = self.backups.insert(file, self.local.clock.now()).ok_or_else(busy)?;
        let service = Arc::downgrade(self);
        let clock = Arc::clone(&self.local.clock);
        raft::internal::spawn(async move {
            loop {
                sleep(&*clock, raft::drawn!(IDLE_MAX, 300)).await;
                let Some(service) = service.upgrade() else { return };
                if service.local.is_stopping() || service.backups.expire(backup, clock.now()) {
                    return;
                }
            }
        });
        tracing::info!(backup, %last, bytes, "a client began to read a backup");
        let (index, term) = (last.index.0, last.term.0);
        Ok(BackupBegun { backup, index, term, bytes, frames })
    }

    /// Refuses a backup that ends at `applied` if the log has later writes. They may have been acknowledged: a member does
    /// not remember across a restart how much of its log is committed.
    async fn expect_no_writes_after(
        &self,
        raft: &RaftHandle<Response>,
        applied: Index,
    ) -> Result<(), ServerReason> {
        let status = raft.status().await.ok_or(ServerReason::Raft(Reason::Stopped))?;
        let (raft, through) = (raft.clone(), status.core.durable);
        if through <= applied
            || !run_on(&self.local.worker, move || has_writes(&raft, applied, through)).await?
        {
            return Ok(());
        }
        Err(ServerReason::BackupUnreadable(
            "this member's log has writes that it cannot apply without a majority, and a backup would lack them; if the \
             majority is lost for good, stop the member and run `raftkv recover`"
                .to_owned(),
        ))
    }

    /// Reads a frame of a backup. It is empty after the last one.
    pub(crate) async fn read_backup(&self, backup: u64, frame: u64) -> Result<Bytes, ServerReason> {
        let file = self.backups.get(backup, self.local.clock.now()).ok_or_else(|| {
            ServerReason::Invalid(format!("backup {backup} does not exist or has expired; begin a new one"))
        })?;
        let raft = self.local.ready()?.raft.clone();
        let read = move || -> Result<Option<Bytes>, SnapshotError> {
            let mut frames = raft.snapshot_frames(&file)?;
            frames.skip(frame)?;
            frames.next_chunk()
        };
        raft::internal::task_step("backup/frame-is-due").await;
        let frame = run_on(&self.local.worker, read).await?.map_err(|error| {
            self.backups.remove(backup);
            unreadable(&error)
        })?;
        Ok(frame.unwrap_or_default())
    }
}

impl Data<'_> {
    /// Saves this member's state, with everything that was acknowledged before the call. Without a majority, it may lack the
    /// newest changes, but none that this member's log has.
    ///
    /// # Errors
    /// See [`ClientError`]. [`ServerReason::BackupUnreadable`] if the log has writes that cannot be applied without a majority.
    pub async fn save(self) -> Result<SavedState, ClientError> {
        let Attached { raft, reader, leadership, .. } = self.newest().await?;
        let (applied, has_leader) = (reader.applied().index, leadership.borrow().leader.is_some());
        if !has_leader {
            self.service
                .expect_no_writes_after(raft, applied)
                .await
                .map_err(|reason| self.local_error(reason))?;
        }
        let file = raft.snapshot_from(applied).await;
        let file = file.map_err(|reason| self.local_error(reason.into()))?;
        Ok(SavedState { raft: raft.clone(), file, blank: reader.follow().0.blank })
    }
}

/// The state of this member in a file, which is kept as long as this exists.
pub struct SavedState {
    raft: RaftHandle<Response>,
    file: SnapshotFile,
    blank: Option<crate::command::Revision>,
}

impl SavedState {
    /// See [`FollowState::blank`](crate::follow::FollowState::blank).
    #[doc(hidden)]
    #[must_use]
    pub const fn blank(&self) -> Option<crate::command::Revision> {
        self.blank
    }

    /// Reads the state from its beginning. This and the versions block, so use them on a thread for such work.
    ///
    /// # Errors
    /// The file is damaged, or the disk failed.
    pub fn read(&self) -> Result<(State, Versions<SnapshotReader>), StoreError> {
        let reader = self.raft.snapshot_frames(&self.file).and_then(ChunkReader::into_state);
        let reader = reader.map_err(|error| StoreError::io("open a snapshot", error.into()))?;
        crate::backup::read_whole(reader)
    }
}

/// Whether the log has an operation after `after`, or cannot be read up to `through`. Blocks.
fn has_writes(raft: &RaftHandle<Response>, mut after: Index, through: Index) -> bool {
    let is_write = |entry: &Entry| match &entry.payload {
        Payload::Command(bytes) => {
            compressed::decode(bytes).is_ok_and(|(Command { body, .. }, _)| {
                matches!(body, CommandBody::Operate { .. }) && !is_acknowledgement(&body)
            }) || matches!(Step::decode(bytes), Some(Step::Copy(_)))
        }
        _ => false,
    };
    while after < through {
        let entries = raft.read_log(after, through, 1 << 20).ok().flatten().unwrap_or_default();
        match entries.last() {
            Some(last) if !entries.iter().any(is_write) => after = last.index,
            _ => return true,
        }
    }
    false
}

fn unreadable(error: &SnapshotError) -> ServerReason {
    tracing::error!(%error, "cannot read a backup");
    ServerReason::BackupUnreadable(error.to_string())
}
