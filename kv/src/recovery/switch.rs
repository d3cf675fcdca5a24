//! Turns a survivor into the only member of a new cluster. Every step can be interrupted.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::path::Path;

use raft::core::{Member, SplitMix64};
use raft::disk::{Disk, remove_tree};
use raft::identity::{self, ClusterRecord, Identity};
use raft::lineage;
use raft::snapshot::{self, NO_CLUSTER, Origin, SnapshotDir, restore_dir};
use raft::state_machine::{SnapshotJob, StateMachine};

use super::rebuild::Rebuilt;
use super::survivor::{Survivor, is_unstarted};
use super::{DataDir, Progress, RecoveryError, scratch};
use crate::backup::{self, BackupError, LOST_AND_FOUND, REVISION_BUMP, Version};

/// Returns the id of the new cluster.
pub(super) fn to_new_cluster(
    survivor: &Survivor,
    mut rebuilt: Rebuilt,
    seed: u64,
    progress: Progress<'_>,
) -> Result<u128, RecoveryError> {
    let (dir, Identity { member, .. }) = (&survivor.dir, &survivor.identity);
    if raft::mutant!("recover-removes-first") {
        remove_old_files(dir)?;
    }
    let origin = write_state(dir, &mut rebuilt, progress)?;
    let known = rebuilt.configurations.iter().rev().find_map(|it| it.nodes.get(member));
    let known = known.or(survivor.record.members.get(member)).cloned().unwrap_or_default();
    drop(rebuilt);
    // Its votes and its log are gone, as on a new disk. 0 would stand for an unknown one.
    let incarnation = SplitMix64::new(seed).next_u64().max(1);
    let successor = lineage::child(survivor.record.cluster, incarnation);
    let cluster = if raft::mutant!("recover-unfenced") { survivor.record.cluster } else { successor };
    let members = [(*member, Member { incarnation, ..known })].into();
    let record = ClusterRecord { cluster, members, origin: Some(origin) };
    let identity = Identity { member: *member, incarnation, cluster: Some(record), log_created: false };
    identity::store(&*dir.disk, &dir.path, &identity)?;
    remove_old_files(dir)?;
    Ok(cluster)
}

/// Writes the state where a restored backup waits for the first start. The old member would only remove it.
fn write_state(
    dir: &DataDir,
    rebuilt: &mut Rebuilt,
    progress: Progress<'_>,
) -> Result<Origin, RecoveryError> {
    let to = restore_dir(&dir.path);
    empty(&*dir.disk, &to).map_err(dir.failed())?;
    let staged = SnapshotDir::open(dir.disk.clone(), &to, NO_CLUSTER)?;
    let stream = SnapshotStream { job: Some(rebuilt.machine.begin_snapshot()), written: VecDeque::new() };
    let (state, versions) = backup::read(stream)?;
    let (newest, mut bytes) = (state.revision, 0);
    let versions = versions.map(|version| {
        let version = version.map_err(|source| BackupError::State { path: dir.path.clone(), source })?;
        let Version { kv, .. } = &version;
        bytes += kv.key.len() + kv.value.len();
        if bytes >= 1 << 20 {
            bytes = 0;
            progress(format_args!("writing the new state: revision {} of {newest}", kv.mod_revision));
        }
        Ok(version)
    });
    let bump = if raft::mutant!("recover-same-revision") { 0 } else { REVISION_BUMP };
    Ok(backup::write_staged(&staged, &dir.path, state, versions, bump)?.1)
}

/// The bytes of a snapshot, written as they are read.
struct SnapshotStream {
    /// `None` after its last step.
    job: Option<Box<dyn SnapshotJob>>,
    written: VecDeque<u8>,
}

impl Read for SnapshotStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.written.is_empty()
            && let Some(job) = &mut self.job
        {
            if job.step(&mut self.written).map_err(io::Error::other)?.is_break() {
                self.job = None;
            }
        }
        self.written.read(buffer)
    }
}

/// Completes a recovery that a crash has interrupted after it was committed, and removes the temporary files of any other.
/// Call it before a node starts; otherwise the node refuses the old files. Returns whether the node is about to start for the
/// first time as the only member of a new cluster.
///
/// # Errors
/// The directory is in use, or the disk failed.
pub fn finish(dir: &DataDir) -> Result<bool, RecoveryError> {
    let is_due =
        || identity::load(&*dir.disk, &dir.path).map(|found| found.as_ref().is_some_and(is_unstarted));
    if !is_due()? && !dir.disk.exists(&scratch::path(dir)).map_err(dir.failed())? {
        return Ok(false);
    }
    let _lock = dir.lock()?;
    scratch::remove(dir).map_err(dir.failed())?;
    if !is_due()? {
        return Ok(false);
    }
    // The process may have been killed before the new identity was durable.
    dir.disk.sync_dir(&dir.path).map_err(dir.failed())?;
    remove_old_files(dir).map(|()| true)
}

/// The log goes last. As long as it is there, no node starts, so none can take the old store for its own.
fn remove_old_files(dir: &DataDir) -> Result<(), RecoveryError> {
    let (disk, snapshots, logs) = (&*dir.disk, dir.path.join("snapshots"), dir.path.join("logs"));
    empty(disk, &dir.kv.dir).map_err(dir.failed())?;
    // An operator may keep backups among them.
    for path in snapshot::files(&dir.disk, &snapshots)? {
        disk.remove_file(&path).map_err(dir.failed())?;
    }
    remove_tree(disk, &snapshot::links_dir(&snapshots)).map_err(dir.failed())?;
    // Also if there is none: a killed process may have removed it.
    if disk.exists(&snapshots).map_err(dir.failed())? {
        disk.sync_dir(&snapshots).map_err(dir.failed())?;
    }
    empty(disk, &logs).map_err(dir.failed())?;
    // Without it, the node knows that it founds a cluster. It stays if it is a mount point.
    let _ = disk.remove_dir(&logs);
    disk.sync_dir(&dir.path).map_err(dir.failed())
}

/// Removes the content of a directory, durably.
fn empty(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    if !disk.exists(dir)? {
        return Ok(());
    }
    for name in disk.list(dir)?.iter().filter(|name| *name != LOST_AND_FOUND) {
        remove_tree(disk, &dir.join(name))?;
    }
    disk.sync_dir(dir)
}
