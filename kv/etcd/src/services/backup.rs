//! Sends a backup in etcd's format, part by part.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use kv::client::ClientReason;
use kv::server::Api;
use kv::server::memory::Pool;
use kv::wire::ServerReason;
use tokio::sync::mpsc;
use tonic::Status;

use super::pool;
use super::resources::Resources;
use crate::STORAGE_VERSION;
use crate::database::Export;
use crate::messages::error::{Error, status};
use crate::proto::etcdserverpb::SnapshotResponse;

/// The memory that a backup takes for its blocks and pages.
const BACKUP_BYTES: usize = 32 << 20;

/// A backup that is not read for this long ends.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// The parts of a backup that has everything which was acknowledged before. It ends if the caller loses the role `root`.
pub(super) async fn stream(
    api: &Api,
    resources: &Arc<Resources>,
) -> Result<BoxStream<'static, Result<SnapshotResponse, Status>>, Status> {
    let room = api.account().reserve(Pool::Backups, BACKUP_BYTES).await;
    let permit = (Arc::clone(&resources.open_backups).acquire_owned().await, room);
    let saved_at_ms = api.monitor().unix_ms();
    let state = api.data().save().await.map_err(|error| match error.reason() {
        ClientReason::Server { reason: ServerReason::BackupUnreadable(why), .. } => {
            Status::failed_precondition(format!("etcdserver: {why}"))
        }
        _ => status(&error),
    })?;
    raft::internal::task_step("etcd-backup/state-chosen").await;
    let export =
        resources.backups.run(move || Export::new(state, saved_at_ms)).await?.map_err(ended_early)?;
    let remaining = export.bytes();
    let (sender, parts) = mpsc::channel(2);
    let reading = read(api.clone(), Arc::clone(resources), export, sender);
    // A task, because the stream is not polled while its client does not read.
    let reading = pool::detach(async move {
        let _permit = permit;
        reading.await
    });
    let parts =
        stream::try_unfold((parts, reading, remaining), move |(mut parts, reading, remaining)| async move {
            let Some(blob) = parts.recv().await else {
                // Only now is it certain that the file is complete.
                return reading.await.map(|()| None);
            };
            let (remaining_bytes, version) = (remaining - blob.len() as u64, STORAGE_VERSION.to_owned());
            // As in etcd, there is no header.
            let part = SnapshotResponse { header: None, remaining_bytes, blob, version };
            Ok(Some((part, (parts, reading, remaining_bytes))))
        });
    let api = api.clone();
    let while_root = move |part: Result<SnapshotResponse, Status>| {
        if !raft::mutant!("backup-keeps-right") {
            api.access().check_here(|rights| rights.root()).map_err(Error::of_auth)?;
        }
        part
    };
    Ok(parts.map(while_root).boxed())
}

/// Reads a part whenever the client has taken one. No worker waits for the client.
async fn read(
    api: Api,
    resources: Arc<Resources>,
    mut export: Export,
    parts: mpsc::Sender<Bytes>,
) -> Result<(), Status> {
    let part_bytes = resources.sizes.backup_part_bytes;
    loop {
        let part;
        (part, export) = resources.backups.run(move || (export.next_part(part_bytes), export)).await?;
        let Some(part) = part.map_err(ended_early)? else { return Ok(()) };
        raft::internal::task_step("etcd-backup/part-read").await;
        let sent = tokio::select! {
            biased;
            sent = parts.send(part.into()) => sent.map_err(|_| "the client has left"),
            () = api.sleep(raft::drawn!(IDLE_MAX, 300)) => Err("the client does not read it"),
        };
        sent.map_err(ended_early)?;
    }
}

fn ended_early(error: impl Display) -> Status {
    tracing::warn!(%error, "a backup has ended early");
    Status::internal(error.to_string())
}
