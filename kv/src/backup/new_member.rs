//! Creates the data directory of a member of a new cluster.

use std::io::ErrorKind;
use std::path::Path;

use raft::datadir;
use raft::disk::remove::{self, Replacement};
use raft::disk::{DirLock, LOCK_FILE, SharedDisk};
use raft::identity::{self, COPY_FILE, IDENTITY_FILE};
use raft::snapshot::{NO_CLUSTER, Origin, SnapshotDir, restore_dir, verify_backup};

use super::error::{BackupError, in_state};
use super::first_state::FirstState;
use super::losses::DamagedVersion;
use super::space::check_space;
use super::state::{State, Version, is_lost};
use super::summary::{Backup, Counter, in_format_1, open, open_format_1};
use crate::store::StoreError;
use crate::store::row::Position;
use crate::version::ClusterVersion;

/// Creates the data directory of a member of a new cluster that starts from the backup, with its revision raised by
/// `bump`. `data_dir` must be empty. Restore every member from the same file, then start them like new members.
///
/// # Errors
/// See [`BackupError`]. After an error, call again with the same directory, or remove it.
pub fn restore(
    disk: &SharedDisk,
    path: &Path,
    data_dir: &Path,
    bump: u64,
) -> Result<(Backup, Origin), BackupError> {
    restore_despite_loss(disk, path, data_dir, bump, |_| false)
}

/// Does the same for a backup that may lack values. `accept` gets those that the restored cluster would have had, if there are any,
/// and says whether to go on. Their keys are then deleted, and all history is compacted.
///
/// # Errors
/// As for [`restore`].
pub fn restore_despite_loss(
    disk: &SharedDisk,
    path: &Path,
    data_dir: &Path,
    bump: u64,
    accept: impl FnOnce(&[DamagedVersion]) -> bool,
) -> Result<(Backup, Origin), BackupError> {
    // Nothing is written for a damaged backup.
    if let Some((summary, state, old)) = open_format_1(disk, path)? {
        verify_backup(disk, path)?;
        // The versions are sorted when the first one is needed. The directory is locked by then.
        let sorted =
            std::iter::once_with(|| old.versions(disk, restore_dir(data_dir).join(datadir::RESTORED_VALUES)));
        let versions = sorted.flat_map(|sorted| {
            let (versions, error) =
                sorted.map_or_else(|error| (None, Some(Err(error))), |it| (Some(it), None));
            versions.into_iter().flatten().chain(error)
        });
        let versions =
            versions.map(|it| it.map(|(order, kv)| Version { order, kv }).map_err(in_format_1(path)));
        let (Backup { keys, versions, .. }, origin) =
            restore_state(disk, path, state, versions, data_dir, bump)?;
        return Ok((Backup { keys, versions, ..summary }, origin));
    }
    let (at, (summary, mut state, all)) = (&in_state(path), open(disk, path)?);
    let mut all = all.despite_loss();
    all.try_for_each(|version| version.map(drop)).map_err(at)?;
    // A bump compacts the history anyway.
    let lost: Vec<_> = all.lost().iter().filter(|it| it.is_current || bump == 0).cloned().collect();
    if let Some(first) = lost.first() {
        if !accept(&lost) {
            return Err(at(is_lost(first)));
        }
        state.compacted = state.revision;
    }
    let versions = || Ok(open(disk, path)?.2.despite_loss().map(|version| version.map_err(at)));
    check_space(disk, data_dir, summary.bytes, versions)?;
    let (Backup { keys, versions, .. }, origin) =
        restore_state(disk, path, state, versions()?, data_dir, bump)?;
    Ok((Backup { keys, versions, ..summary }, origin))
}

/// Does the same with a state that was read from `path`, whatever the format of that file. All members need the same state.
///
/// # Errors
/// As for [`restore`].
pub fn restore_state(
    disk: &SharedDisk,
    path: &Path,
    state: State,
    versions: impl IntoIterator<Item = Result<Version, BackupError>>,
    data_dir: &Path,
    bump: u64,
) -> Result<(Backup, Origin), BackupError> {
    restore_database(disk, path, (state, None), versions, data_dir, bump)
}

/// Does the same with the state in etcd's database, and its [blank](crate::follow::FollowState::blank).
///
/// # Errors
/// As for [`restore`].
#[doc(hidden)]
pub fn restore_database(
    disk: &SharedDisk,
    path: &Path,
    (state, blank): (State, Option<crate::command::Revision>),
    versions: impl IntoIterator<Item = Result<Version, BackupError>>,
    data_dir: &Path,
    bump: u64,
) -> Result<(Backup, Origin), BackupError> {
    let (_lock, staged) = stage(disk, data_dir)?;
    let (summary, mut counter, at) = (Backup::without_keys(&state), Counter::default(), in_state(path));
    let follow = crate::follow::FollowState::with_blank(blank.filter(|_| bump == 0));
    let mut first =
        FirstState::begin((disk, data_dir, &staged), state, ClusterVersion::NEWEST, (bump, follow))
            .map_err(&at)?;
    let mut last = Position::default();
    for version in versions {
        let version = version?;
        if let Some(fault) = version.fault(last, summary.revision) {
            return Err(at(StoreError::corrupt("restore a backup", fault)));
        }
        last = version.position();
        counter.add(version.row());
        first.push(version.row()).map_err(&at)?;
    }
    Ok((counter.finish(summary), first.commit().map_err(&at)?))
}

/// Checks that `data_dir` is empty or does not exist. Files of an interrupted attempt to restore may be replaced.
///
/// # Errors
/// [`BackupError::NotEmpty`], [`BackupError::InUse`], or the directory cannot be read.
pub fn check_data_dir(disk: &SharedDisk, data_dir: &Path) -> Result<(), BackupError> {
    let in_dir = |source| BackupError::Directory { path: data_dir.to_owned(), source };
    if !disk.exists(data_dir).map_err(in_dir)? || disk.list(data_dir).map_err(in_dir)?.is_empty() {
        return Ok(());
    }
    lock(disk, data_dir).map(drop)
}

/// Creates the directory for a state that is to be restored, and locks the data directory.
fn stage(disk: &SharedDisk, data_dir: &Path) -> Result<(DirLock, SnapshotDir), BackupError> {
    let in_dir = |source| BackupError::Directory { path: data_dir.to_owned(), source };
    disk.create_dir_all(data_dir).map_err(in_dir)?;
    for ancestor in data_dir.ancestors().skip(1).filter(|path| !path.as_os_str().is_empty()) {
        // An ancestor that this process may not open was not created by it, and needs no sync.
        let _ = disk.sync_dir(ancestor);
    }
    let lock = lock(disk, data_dir)?;
    let staged = SnapshotDir::open(disk.clone(), &restore_dir(data_dir), NO_CLUSTER)?;
    // The restored member may have another id.
    for name in [COPY_FILE, IDENTITY_FILE] {
        remove::file(&**disk, &data_dir.join(name), Replacement::NoData).map_err(in_dir)?;
    }
    disk.sync_dir(data_dir).map_err(in_dir)?;
    Ok((lock, staged))
}

/// Locks a data directory that holds no data. A node that started there now would remove the unfinished state, and begin
/// with an empty one. Creates no folder for that state, because a start would take it for an interrupted restore.
fn lock(disk: &SharedDisk, data_dir: &Path) -> Result<DirLock, BackupError> {
    let (dir, path) = (restore_dir(data_dir), || data_dir.to_owned());
    let in_dir = |source| BackupError::Directory { path: path(), source };
    let check = || {
        let names = disk.list(data_dir).map_err(in_dir)?;
        let is_free = names.iter().all(|name| match name.as_str() {
            LOCK_FILE | datadir::LOST_AND_FOUND | COPY_FILE | datadir::FORCED | datadir::FORCED_STAGED => {
                true
            }
            // A start makes its own certificates before it restores.
            datadir::RESTORED_ALONE | datadir::FIXTURES => true,
            // With `--log-outputs`, it has begun its log there.
            name if Path::new(name).extension().is_some_and(|it| it == "log") => {
                !disk.is_symlink(&data_dir.join(name))
            }
            // A node that has only waited for a cluster has promised nothing.
            IDENTITY_FILE => {
                identity::load(&**disk, data_dir).is_ok_and(|it| it.is_some_and(|it| it.cluster.is_none()))
            }
            name => dir.ends_with(name),
        });
        if is_free { Ok(()) } else { Err(BackupError::NotEmpty { path: path() }) }
    };
    // First, because the lock leaves a file.
    check()?;
    let lock = disk.lock_dir(data_dir).map_err(|error| match error.kind() {
        ErrorKind::WouldBlock => BackupError::InUse { path: path() },
        _ => in_dir(error),
    })?;
    // A node may have started and stopped since.
    check()?;
    if raft::snapshot::files(disk, &dir)?.is_empty() {
        Ok(lock)
    } else {
        Err(BackupError::NotEmpty { path: path() })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use raft::core::LogId;
    use raft::disk::{Disk, RealDisk};

    use super::*;
    use crate::backup::first_state::POSITION_MAX;
    use crate::command::{KeyValue, Revision};

    fn state(revision: Revision, index: u64) -> State {
        State {
            last: LogId::new(1, index),
            revision,
            compacted: 0,
            cluster_time_ms: 0,
            state_hash: 0,
            leases: BTreeMap::new(),
            auth: Arc::default(),
        }
    }

    // The restored cluster would crash with the next change, and again with every start.
    #[test]
    fn numbers_that_could_not_grow_are_refused() {
        let version = |mod_revision, version| Version {
            order: 0,
            kv: KeyValue {
                key: "a".into(),
                value: "1".into(),
                create_revision: 1,
                mod_revision,
                version,
                lease: None,
            },
        };
        let restored = |state: State, version, bump| {
            let dir = tempfile::tempdir().unwrap();
            let disk = Arc::new(RealDisk) as SharedDisk;
            restore_state(&disk, Path::new("backup"), state, [Ok(version)], dir.path(), bump).is_ok()
        };
        assert!(restored(state(2, 5), version(2, 2), POSITION_MAX - 2));
        assert!(!restored(state(2, 5), version(2, 2), POSITION_MAX));
        assert!(!restored(state(u64::MAX, 5), version(2, 2), 0));
        assert!(!restored(state(2, u64::MAX), version(2, 2), 0));
        assert!(!restored(state(2, 5), version(2, u64::MAX >> 1), 0));
    }

    #[test]
    fn a_directory_counts_as_empty_until_its_node_is_in_a_cluster() {
        for is_member in [false, true] {
            let (dir, disk) = (tempfile::tempdir().unwrap(), Arc::new(RealDisk) as SharedDisk);
            let mut waiting = identity::open(&RealDisk, dir.path(), raft::core::NodeId(1), 1).unwrap();
            let record = identity::ClusterRecord { cluster: 7, members: BTreeMap::new(), origin: None };
            waiting.cluster = is_member.then_some(record);
            std::fs::write(dir.path().join("etcd.log"), "started").unwrap();
            identity::store(&RealDisk, dir.path(), &waiting).unwrap();
            let restored = restore_state(&disk, Path::new("backup"), state(1, 5), [], dir.path(), 0);
            assert_eq!(matches!(restored, Err(BackupError::NotEmpty { .. })), is_member, "{restored:?}");
            assert_eq!(dir.path().join(IDENTITY_FILE).exists(), is_member);
        }
    }

    #[test]
    fn a_check_leaves_no_trace_of_a_restore_on_a_new_volume() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join(datadir::LOST_AND_FOUND)).unwrap();
        check_data_dir(&(Arc::new(RealDisk) as SharedDisk), dir.path()).unwrap();
        assert!(!restore_dir(dir.path()).exists());
    }

    #[test]
    fn no_node_can_start_while_its_state_is_restored() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, data_dir): (SharedDisk, _) = (Arc::new(RealDisk), dir.path().join("n1"));
        let mut is_locked = false;
        let versions = std::iter::from_fn(|| {
            is_locked = RealDisk.lock_dir(&data_dir).is_err();
            let other = check_data_dir(&disk, &data_dir);
            assert!(matches!(other, Err(BackupError::InUse { .. })), "another restore would remove it too");
            None
        });
        restore_state(&disk, Path::new("backup"), state(1, 5), versions, &data_dir, 0).unwrap();
        assert!(is_locked);
        RealDisk.lock_dir(&data_dir).unwrap();
    }
}
