//! Turns a survivor into the only member of a new cluster. Every step can be interrupted.

use std::io;
use std::path::Path;

use raft::core::Member;
use raft::disk::Disk;
use raft::disk::remove::{self, Replacement};
use raft::identity::{self, ClusterRecord, Identity};
use raft::lineage;
use raft::snapshot::{self, NO_CLUSTER, Origin, SnapshotDir, restore_dir, verify_backup};

use super::new_state::NewState;
use super::rebuild::Rebuilt;
use super::survivor::{Survivor, is_unstarted};
use super::{DataDir, Progress, RecoveryError, scratch};
use crate::backup::LOST_AND_FOUND;
use crate::backup::space::expect_space;
use crate::store::values::REMAINS;

/// Returns the id of the new cluster.
pub(super) fn to_new_cluster(
    survivor: &Survivor,
    rebuilt: Rebuilt,
    seed: u64,
    progress: Progress<'_>,
) -> Result<u128, RecoveryError> {
    let (dir, Identity { member, .. }) = (&survivor.dir, &survivor.identity);
    if raft::mutant!("recover-removes-first") {
        remove_old_files(dir)?;
    }
    let origin = write_state(dir, &rebuilt, progress)?;
    let known = rebuilt.configurations.iter().rev().find_map(|it| it.nodes.get(member));
    let known = known.or(survivor.record.members.get(member)).cloned().unwrap_or_default();
    drop(rebuilt);
    // Its votes and its log are gone, as on a new disk.
    let incarnation = lineage::incarnation(seed);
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
fn write_state(dir: &DataDir, rebuilt: &Rebuilt, progress: Progress<'_>) -> Result<Origin, RecoveryError> {
    let (to, state) = (
        restore_dir(&dir.path),
        NewState::of(&rebuilt.reader, rebuilt.follow(), rebuilt.owner == rebuilt.survivor),
    );
    empty(&*dir.disk, &to, Replacement::Source).map_err(dir.failed())?;
    // The first start needs no more than the old files and the temporary store give back.
    expect_space(&*dir.disk, &dir.path, "the new state", state.bytes()?).map_err(dir.failed())?;
    let staged = SnapshotDir::open(dir.disk.clone(), &to, NO_CLUSTER)?;
    Ok(state.write((&dir.disk, &dir.path, &staged), progress)?)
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
    expect_new_state(dir)?;
    remove_old_files(dir).map(|()| true)
}

/// The new state may have been damaged since it was written. The old files then have the only copy.
fn expect_new_state(dir: &DataDir) -> Result<(), RecoveryError> {
    if !dir.disk.exists(&dir.path.join("logs")).map_err(dir.failed())?
        || raft::mutant!("new-state-unverified")
    {
        return Ok(());
    }
    let Some(path) = snapshot::files(&dir.disk, &restore_dir(&dir.path))?.pop() else {
        let text = "the recovered state is missing; keep this directory, and recover from the other members or restore a backup";
        return Err(dir.failed()(io::Error::new(io::ErrorKind::NotFound, text)));
    };
    Ok(verify_backup(&dir.disk, &path).map(drop)?)
}

/// The log goes last. As long as it is there, no node starts, so none can take the old store for its own.
fn remove_old_files(dir: &DataDir) -> Result<(), RecoveryError> {
    let (disk, snapshots, logs) = (&*dir.disk, dir.path.join("snapshots"), dir.path.join("logs"));
    empty(disk, &dir.kv.dir, Replacement::FirstState).map_err(dir.failed())?;
    // An operator may keep backups among them.
    for path in snapshot::files(&dir.disk, &snapshots)? {
        remove::file(disk, &path, Replacement::FirstState).map_err(dir.failed())?;
    }
    remove::tree(disk, &snapshot::links_dir(&snapshots), Replacement::FirstState).map_err(dir.failed())?;
    // Also if there is none: a killed process may have removed it.
    if disk.exists(&snapshots).map_err(dir.failed())? {
        disk.sync_dir(&snapshots).map_err(dir.failed())?;
    }
    empty(disk, &logs, Replacement::FirstState).map_err(dir.failed())?;
    // Without it, the node knows that it founds a cluster. It stays if it is a mount point.
    let _ = remove::empty_dir(disk, &logs);
    disk.sync_dir(&dir.path).map_err(dir.failed())
}

/// Removes the content of a directory, durably. Nothing replaces the remains of lost values, so they stay.
fn empty(disk: &dyn Disk, dir: &Path, by: Replacement) -> io::Result<()> {
    if !disk.exists(dir)? {
        return Ok(());
    }
    let stays = |name: &str| name == LOST_AND_FOUND || (name == REMAINS && !raft::mutant!("remains-removed"));
    for name in disk.list(dir)?.iter().filter(|name| !stays(name)) {
        remove::tree(disk, &dir.join(name), by)?;
    }
    disk.sync_dir(dir)
}
