//! Moves the files of a removed member into a folder of its data directory, which may be a mount point.
//!
//! The folder has a temporary name until all files are in it. So a self-healing start after a crash finishes the move, and never finds a log
//! without its identity.

use std::io;
use std::path::{Path, PathBuf};

use crate::core::NodeId;
use crate::datadir::remove::{self, Replacement};
use crate::datadir::{self, QUARANTINE_BEGUN, QUARANTINE_PREFIX, is_quarantine};
use crate::disk::Disk;
use crate::identity;
use crate::node::StartError;
use crate::snapshot::backup::is_operators_file;

/// Sets the files aside, and returns their folder.
pub(super) fn begin(disk: &dyn Disk, dir: &Path) -> Result<PathBuf, StartError> {
    let begin = || disk.create_dir_all(&dir.join(QUARANTINE_BEGUN)).and_then(|()| move_files(disk, dir));
    datadir::using_ballast(disk, dir, begin).map_err(|source| failure(dir, source))
}

/// Does the rest of [`begin`], if that was interrupted.
pub(super) fn finish(disk: &dyn Disk, dir: &Path) -> Result<(), StartError> {
    let finish =
        || if disk.exists(&dir.join(QUARANTINE_BEGUN))? { move_files(disk, dir).map(drop) } else { Ok(()) };
    datadir::using_ballast(disk, dir, finish).map_err(|source| failure(dir, source))
}

fn move_files(disk: &dyn Disk, dir: &Path) -> io::Result<PathBuf> {
    let _lock = disk.lock_dir(dir)?;
    let begun = dir.join(QUARANTINE_BEGUN);
    disk.sync_dir(dir)?;
    if !has_newer_member(disk, dir, &begun)? || crate::mutant!("new-member-set-aside") {
        move_all(disk, dir, &begun)?;
    }
    disk.sync_dir(&begun)?;
    disk.sync_dir(dir)?;
    let owner = owner(disk, &begun);
    if let Some((cluster, _)) = owner {
        remove_earlier(disk, dir, cluster)?;
    }
    let name = format!("{QUARANTINE_PREFIX}{}", owner.map_or(0, |(_, member)| member.0));
    let folder = unused(disk, dir, &name)?;
    disk.rename(&begun, &folder)?;
    disk.sync_dir(dir).map(|()| folder)
}

/// A start without self-healing may have made a new member in `dir`, after all files were moved.
fn has_newer_member(disk: &dyn Disk, dir: &Path, begun: &Path) -> io::Result<bool> {
    let here = identity::load(disk, dir).map_err(io::Error::other)?;
    let moved = identity::load(disk, begun).map_err(io::Error::other)?;
    let (Some(here), Some(moved)) = (here, moved) else { return Ok(false) };
    Ok(here.incarnation != moved.incarnation)
}

fn move_all(disk: &dyn Disk, dir: &Path, begun: &Path) -> io::Result<()> {
    for name in datadir::QUARANTINED {
        if name == datadir::RESTORE && crate::mutant!("backup-left-behind") {
            continue;
        }
        let from = dir.join(name);
        if disk.exists(&from)? {
            // A crash between the syncs of the two folders can keep both names. Removing one of them would empty the folder behind both.
            let target = unused(disk, begun, name)?;
            move_unless_mounted(disk, &from, &target)?;
        }
    }
    Ok(())
}

/// A mount point cannot be renamed. It may stay once the operator has emptied it.
fn move_unless_mounted(disk: &dyn Disk, from: &Path, to: &Path) -> io::Result<()> {
    match disk.rename(from, to) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
            if datadir::is_empty(disk, from)? {
                return Ok(());
            }
            Err(io::Error::other(format!(
                "this member was removed, but its old files in {} cannot be moved aside, because that is a mount point; move all of them \
                 into a folder of that name in {}, and start again",
                from.display(),
                to.parent().unwrap_or(to).display()
            )))
        }
        moved => moved,
    }
}

/// A path in `dir` that does not exist: this name, or it with a number.
fn unused(disk: &dyn Disk, dir: &Path, name: &str) -> io::Result<PathBuf> {
    let (mut path, mut number) = (dir.join(name), 1);
    while disk.exists(&path)? {
        number += 1;
        path = dir.join(format!("{name}.{number}"));
    }
    Ok(path)
}

/// The cluster and the member whose files are in a folder.
fn owner(disk: &dyn Disk, folder: &Path) -> Option<(u128, NodeId)> {
    let identity = identity::load(disk, folder).ok()??;
    Some((identity.cluster?.cluster, identity.member))
}

/// Removes the folders of earlier members of this cluster. That of another cluster may be the only copy of its writes: 0.2.0 set
/// files aside without comparing them.
fn remove_earlier(disk: &dyn Disk, dir: &Path, cluster: u128) -> io::Result<()> {
    for name in disk.list(dir)? {
        let folder = dir.join(&name);
        if is_quarantine(&name)
            && owner(disk, &folder)
                .is_some_and(|(its, member)| its == cluster && datadir::is_quarantine_of(&name, member.0))
        {
            match remove_folder(disk, &folder) {
                // Root may have put something there. It only takes space.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                    tracing::warn!("cannot remove all of {}: {error}", folder.display());
                }
                removed => removed?,
            }
        }
    }
    Ok(())
}

/// Whether an operator keeps files among the snapshots in this folder, as with `--backup-dir`. Nothing has replaced those.
fn has_backups(disk: &dyn Disk, folder: &Path) -> bool {
    let names = disk.list(&folder.join(datadir::SNAPSHOTS)).unwrap_or_default();
    names.iter().any(|name| is_operators_file(name))
}

/// The identity goes last, so that this continues after a crash.
fn remove_folder(disk: &dyn Disk, folder: &Path) -> io::Result<()> {
    if has_backups(disk, folder) {
        tracing::warn!(
            "{} is kept, because it has backups among its snapshots; delete it if you do not need them",
            folder.display()
        );
        return Ok(());
    }
    for name in datadir::QUARANTINED {
        remove::tree(disk, &folder.join(name), Replacement::Cluster)?;
        disk.sync_dir(folder)?;
    }
    remove::tree(disk, folder, Replacement::Cluster)
}

fn failure(dir: &Path, source: io::Error) -> StartError {
    StartError::DataDir { path: dir.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use crate::disk::RealDisk;
    use crate::identity::{ClusterRecord, Identity};

    use super::*;

    #[test]
    fn the_files_of_a_newer_member_are_not_taken_for_second_names() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path();
        for (folder, seed) in [(QUARANTINE_BEGUN, 1), ("", 2)] {
            identity::open(&RealDisk, &dir.join(folder), NodeId(seed), seed).unwrap();
            fs::create_dir_all(dir.join(folder).join("logs/a")).unwrap();
        }
        finish(&RealDisk, dir).unwrap();
        assert!(dir.join("logs/a").exists() && dir.join("removed-0/logs/a").exists());
    }

    #[test]
    fn an_interrupted_move_is_finished_and_other_files_and_clusters_stay() {
        for moved in 0..=datadir::QUARANTINED.len() {
            let temporary = tempfile::tempdir().unwrap();
            let dir = temporary.path();
            for (folder, cluster, member) in [
                ("", 1, 7),
                ("removed-3", 1, 3),
                ("removed-4", 1, 4),
                ("removed-7", 2, 7),
                ("removed-99", 1, 2),
            ] {
                let empty = identity::open(&RealDisk, &dir.join(folder), NodeId(member), 1).unwrap();
                let cluster = Some(ClusterRecord { cluster, members: [].into(), origin: None });
                identity::store(&RealDisk, &dir.join(folder), &Identity { cluster, ..empty }).unwrap();
            }
            for folder in [
                QUARANTINE_BEGUN,
                "removed-3/logs",
                "removed-3/snapshots/links",
                "removed-4/snapshots/backups",
                "removed-by-hand",
                "logs/a",
                "snapshots/a",
                "store/a",
                "restore/a",
            ] {
                fs::create_dir_all(dir.join(folder)).unwrap();
            }
            fs::write(dir.join(datadir::CONFLICT), "").unwrap();
            fs::write(dir.join(datadir::RESTORED_ALONE), "").unwrap();
            fs::write(dir.join(datadir::HISTORY), "").unwrap();
            fs::write(dir.join(datadir::HISTORY_COPY), "").unwrap();
            for name in &datadir::QUARANTINED[..moved] {
                fs::rename(dir.join(name), dir.join(QUARANTINE_BEGUN).join(name)).unwrap();
            }
            finish(&RealDisk, dir).unwrap();
            assert_eq!(
                RealDisk.list(dir).unwrap(),
                ["LOCK", "removed-4", "removed-7", "removed-7.2", "removed-99", "removed-by-hand"]
            );
            assert_eq!(
                RealDisk.list(&dir.join("removed-7.2")).unwrap(),
                [
                    "CONFLICT",
                    "RESTORED",
                    "history",
                    "history.copy",
                    "identity",
                    "identity.copy",
                    "logs",
                    "restore",
                    "snapshots",
                    "store"
                ]
            );
            fs::write(dir.join(datadir::IDENTITY), "new").unwrap();
            finish(&RealDisk, dir).unwrap();
            assert!(dir.join(datadir::IDENTITY).exists(), "a later start moves nothing");
        }
    }
}
