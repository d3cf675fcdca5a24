//! Turns a survivor into the only member of a new cluster. Every step can be interrupted.

use std::io;
use std::path::Path;

use super::rebuild::Rebuilt;
use super::survivor::{Survivor, is_unstarted};
use super::{Recoverable, RecoveryError, failed, lock};
use crate::core::Member;
use crate::datadir;
use crate::disk::Disk;
use crate::disk::remove::{self, Replacement};
use crate::identity::{self, ClusterRecord, Identity};
use crate::lineage;
use crate::snapshot::backup::is_operators_file;
use crate::snapshot::{self, Origin, restore_dir, verify_backup};

/// Returns the id of the new cluster.
pub(super) fn to_new_cluster<D: Recoverable>(
    survivor: &Survivor<D>,
    rebuilt: Rebuilt<D>,
    seed: u64,
    write: impl FnOnce(&Rebuilt<D>, &D, &Path) -> Result<Origin, D::Error>,
) -> Result<u128, D::Error> {
    let (dir, Identity { member, .. }) = (&survivor.dir, &survivor.identity);
    datadir::expect_no_link(&**dir.disk(), dir.path()).map_err(failed(dir))?;
    if crate::mutant!("recover-removes-first") {
        remove_old_files(dir)?;
    }
    // There, a restored backup waits for the first start. The old member would only remove it.
    let staging = restore_dir(dir.path());
    empty(&**dir.disk(), &staging, Replacement::Source, is_operators_file).map_err(failed(dir))?;
    let origin = write(&rebuilt, dir, &staging)?;
    let known = rebuilt.configurations.iter().rev().find_map(|it| it.nodes.get(member));
    let known = known.or(survivor.record.members.get(member)).cloned().unwrap_or_default();
    let others =
        rebuilt.configurations.last().into_iter().flat_map(|it| &it.nodes).filter(|(id, _)| *id != member);
    let former_peers: Vec<&str> = others.map(|(_, other)| other.address.as_str()).collect();
    datadir::former_peers::store(&**dir.disk(), dir.path(), &former_peers).map_err(failed(dir))?;
    let outline = survivor.outline(rebuilt.last).up_to(rebuilt.last);
    drop(rebuilt);
    // Its votes and its log are gone, as on a new disk.
    let incarnation = lineage::incarnation(seed);
    let successor = lineage::child(survivor.record.cluster, incarnation);
    let cluster = if crate::mutant!("recover-unfenced") { survivor.record.cluster } else { successor };
    let members = [(*member, Member { incarnation, ..known })].into();
    let record = ClusterRecord { cluster, members, origin: Some(origin) };
    let identity = Identity { member: *member, incarnation, cluster: Some(record), log_created: false };
    identity::store(&**dir.disk(), dir.path(), &identity).map_err(RecoveryError::from)?;
    remove_old_files(dir)?;
    // Old members compare their entries with these. Without them, the start goes on with an empty outline.
    if let Err(error) = outline.store(&**dir.disk(), dir.path(), incarnation) {
        tracing::warn!("cannot keep the outline of the recovered entries: {error}");
    }
    // A damaged or empty marker names no incarnation, so it would halt the new member too.
    if !crate::mutant!("empty-halt-outlives-recovery") && !crate::mutant!("hold-outlives-recovery") {
        datadir::HaltMarker::end(&**dir.disk(), dir.path()).map_err(failed(dir))?;
    }
    // A recovered member ignores this file, so its removal need not be durable.
    remove::file(&**dir.disk(), &dir.path().join(datadir::RESTORED_ALONE), Replacement::NoData)
        .map_err(failed(dir))?;
    Ok(cluster)
}

/// Completes a recovery that a crash has interrupted after it was committed, and removes the temporary files of any other.
/// Call it before a node starts; otherwise the node refuses the old files. Returns whether the node is about to start for the
/// first time as the only member of a new cluster.
///
/// # Errors
/// The directory is in use, or the disk failed.
pub fn finish(dir: &impl Recoverable) -> Result<bool, RecoveryError> {
    let is_due =
        || identity::load(&**dir.disk(), dir.path()).map(|found| found.as_ref().is_some_and(is_unstarted));
    if !is_due()? && !dir.has_temporary_files().map_err(failed(dir))? {
        return Ok(false);
    }
    let _lock = lock(dir)?;
    match dir.remove_temporary_files() {
        // An interrupted command of root has left them. An ordinary start does not use them.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            tracing::warn!(
                "cannot remove {} in {}: {error}; delete it as its owner",
                datadir::RECOVERY_STORE,
                dir.path().join(datadir::STORE).display()
            );
        }
        removed => removed.map_err(failed(dir))?,
    }
    if !is_due()? {
        return Ok(false);
    }
    // The process may have been killed before the new identity was durable.
    dir.disk().sync_dir(dir.path()).map_err(failed(dir))?;
    expect_new_state(dir)?;
    remove_old_files(dir).map(|()| true)
}

/// The new state may have been damaged since it was written. The old files then have the only copy.
fn expect_new_state(dir: &impl Recoverable) -> Result<(), RecoveryError> {
    if !dir.disk().exists(&dir.path().join(datadir::LOGS)).map_err(failed(dir))?
        || crate::mutant!("new-state-unverified")
    {
        return Ok(());
    }
    let Some(path) = snapshot::files(dir.disk(), &restore_dir(dir.path()))?.pop() else {
        let text = "the recovered state is missing; keep this directory, and recover from the other members or restore a backup";
        return Err(failed(dir)(io::Error::new(io::ErrorKind::NotFound, text)));
    };
    Ok(verify_backup(dir.disk(), &path).map(drop)?)
}

/// The log goes last. As long as it is there, no node starts, so none can take the old store for its own.
fn remove_old_files(dir: &impl Recoverable) -> Result<(), RecoveryError> {
    let (disk, snapshots, logs) =
        (&**dir.disk(), dir.path().join(datadir::SNAPSHOTS), dir.path().join(datadir::LOGS));
    dir.remove_store().map_err(failed(dir))?;
    // An operator may keep backups among them.
    for path in snapshot::files(dir.disk(), &snapshots)? {
        remove::file(disk, &path, Replacement::FirstState).map_err(failed(dir))?;
    }
    remove::tree(disk, &snapshot::links_dir(&snapshots), Replacement::FirstState).map_err(failed(dir))?;
    // Also if there is none: a killed process may have removed it.
    if disk.exists(&snapshots).map_err(failed(dir))? {
        disk.sync_dir(&snapshots).map_err(failed(dir))?;
    }
    empty(disk, &logs, Replacement::FirstState, |_| false).map_err(failed(dir))?;
    // Without it, the node knows that it founds a cluster. It stays if it is a mount point.
    let _ = remove::empty_dir(disk, &logs);
    disk.sync_dir(dir.path()).map_err(failed(dir))
}

/// Removes the content of a directory, durably, except for the names that `stays` accepts.
///
/// # Errors
/// The disk failed.
pub fn empty(disk: &dyn Disk, dir: &Path, by: Replacement, stays: fn(&str) -> bool) -> io::Result<()> {
    if !disk.exists(dir)? {
        return Ok(());
    }
    for name in disk.list(dir)?.iter().filter(|name| *name != datadir::LOST_AND_FOUND && !stays(name)) {
        remove::tree(disk, &dir.join(name), by)?;
    }
    disk.sync_dir(dir)
}
