//! Inspecting backups, and restoring a new cluster from one.
//!
//! A backup is a snapshot file of a live cluster, as any member writes it. It holds the state at one log entry and
//! includes everything that was acknowledged before the backup was requested. Checksums cover every byte, and no other
//! file is needed. Backups of all earlier releases can be inspected and restored.
//!
//! Restoring creates the data directory of one member of a *new* cluster:
//!
//! - **Keys and cluster time** are restored unchanged.
//! - **The revision** continues from the backup's, by default after a jump. Clients of the lost cluster may have seen
//!   revisions newer than the backup. Those revisions must not be used again, or a compare with one of them could hold
//!   by accident. After a jump, older revisions count as compacted, so that clients notice it and read the keys again.
//! - **Leases** are restored with their keys, and have their full time to live again.
//! - **Users and roles** are restored, and whether authentication is enabled.
//! - **Alarms** are dropped.
//! - **Lost values** are in a backup only by their keys and revisions. Restoring deletes these keys, if the caller accepts that.
//! - **The cluster version** is the newest of this release.
//! - **Sessions** are dropped. A session promises that each of its commands is done exactly once, but the restored
//!   cluster lacks the commands that came after the backup. Its clients get the error that their session has expired,
//!   so they know that they must check what was done.
//! - **The cluster's id, its members and their disks' incarnations** are new. The members form the new cluster at their
//!   first start, and only with members that were restored from the same file.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

mod first_state;
mod losses;
pub(crate) mod space;

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft::core::LogId;
use raft::disk::{DirLock, LOCK_FILE, SharedDisk};
use raft::identity::{self, IDENTITY_FILE};
use raft::snapshot::{
    NO_CLUSTER, Origin, SnapshotDir, SnapshotError, SnapshotReader, open_backup, restore_dir, verify_backup,
};

use crate::auth::Auth;
use crate::command::{KeyValue, LeaseId, Revision};
use crate::limits::KEY_BYTES_MAX;
use crate::migration::{OldBackup, OldSummary};
use crate::state_machine::snapshot::{Head, Part, StateReader};
pub use crate::store::StoreError;
use crate::store::block::Block;
use crate::store::index::IndexBuilder;
use crate::store::row::{Position, RowRef, Stamp};
use crate::timeline::Timeline;
use crate::version::ClusterVersion;
pub(crate) use first_state::FirstState;
pub use losses::DamagedVersion;
use losses::Losses;
pub use space::check_space;

/// By how much restoring raises the revision, by default: more than any cluster writes between two backups.
pub const REVISION_BUMP: u64 = 1_000_000_000;

/// A fresh volume has this directory at its root, and still counts as empty.
pub(crate) const LOST_AND_FOUND: &str = "lost+found";

/// A summary of a backup's content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backup {
    /// The id of the cluster that the backup comes from; [`NO_CLUSTER`] in a file written by [`restore`].
    pub cluster: u128,
    /// The last log entry that the backup includes.
    pub last: LogId,
    /// The members of the cluster at that entry.
    pub members: Vec<u64>,
    /// The newest revision.
    pub revision: Revision,
    /// The oldest readable revision.
    pub compacted: Revision,
    /// Cluster time, in milliseconds.
    pub cluster_time_ms: u64,
    /// The number of keys that have a value.
    pub keys: u64,
    /// The number of versions of keys, including deletions.
    pub versions: u64,
    /// The number of open sessions.
    pub sessions: u64,
    /// The number of leases.
    pub leases: u64,
    /// The length of the file in bytes.
    pub bytes: u64,
    /// The hash over the effects of all entries up to `last`.
    pub state_hash: u64,
}

/// A backup cannot be read or restored. The message is one line for the operator.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The file was read, and is not what was written.
    #[error("the backup {} is damaged at offset {offset} ({reason}); use another copy", .path.display())]
    Damaged {
        /// The backup file.
        path: PathBuf,
        /// Where in the file.
        offset: u64,
        /// What is wrong there.
        reason: String,
    },
    /// The file cannot be opened, or has another format.
    #[error(transparent)]
    Snapshot(SnapshotError),
    /// The state in the backup is malformed, or cannot be read or written.
    #[error("{}: {source}", .path.display())]
    State {
        /// The backup file.
        path: PathBuf,
        /// The cause.
        source: StoreError,
    },
    /// The data directory holds other files.
    #[error("{} is not empty; choose an empty directory to restore into", .path.display())]
    NotEmpty {
        /// The data directory.
        path: PathBuf,
    },
    /// Another process uses the data directory.
    #[error("{} is in use by a node or by another restore; stop it first", .path.display())]
    InUse {
        /// The data directory.
        path: PathBuf,
    },
    /// The directory cannot be used.
    #[error("{}: {source}", .path.display())]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
}

impl BackupError {
    /// Whether the backup file was read and found damaged.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Damaged { .. } => true,
            Self::Snapshot(error) => error.is_damage(),
            Self::State { source, .. } => matches!(
                source.source.kind(),
                std::io::ErrorKind::InvalidData | std::io::ErrorKind::UnexpectedEof
            ),
            Self::NotEmpty { .. } | Self::InUse { .. } | Self::Directory { .. } => false,
        }
    }
}

impl From<SnapshotError> for BackupError {
    fn from(error: SnapshotError) -> Self {
        match error {
            SnapshotError::Corrupt { path, offset, reason } => Self::Damaged { path, offset, reason },
            error => Self::Snapshot(error),
        }
    }
}

/// An error of the state in `path`. Damage that the snapshot reader found below is reported as such.
fn in_state(path: &Path) -> impl Fn(StoreError) -> BackupError {
    move |source| match source.source.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(SnapshotError::Corrupt { path, offset, reason }) => {
            BackupError::Damaged { path: path.clone(), offset: *offset, reason: reason.clone() }
        }
        _ => BackupError::State { path: path.to_owned(), source },
    }
}

/// The state in a backup, except the versions of its keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct State {
    /// The last log entry that the state includes.
    pub last: LogId,
    /// The newest revision.
    pub revision: Revision,
    /// The oldest readable revision.
    pub compacted: Revision,
    /// Cluster time, in milliseconds.
    pub cluster_time_ms: u64,
    /// The hash over the effects of all entries up to `last`.
    pub state_hash: u64,
    /// The leases, and their times to live in milliseconds.
    pub leases: BTreeMap<LeaseId, u64>,
    /// The users and roles.
    pub auth: Arc<Auth>,
}

impl From<Head> for State {
    fn from(Head { meta, leases, auth, .. }: Head) -> Self {
        Self {
            last: meta.applied,
            revision: meta.revision,
            compacted: meta.compacted,
            cluster_time_ms: meta.cluster_time_ms,
            state_hash: meta.chain.0,
            leases: leases.into_iter().map(|(id, lease)| (id, lease.ttl_ms)).collect(),
            auth,
        }
    }
}

/// A version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// The number of changes before this one in the same revision.
    pub order: u32,
    /// The key at `mod_revision`. The version number 0 stands for a deletion.
    pub kv: KeyValue,
}

impl Version {
    pub(crate) const fn position(&self) -> Position {
        Position { revision: self.kv.mod_revision, order: self.order }
    }

    fn row(&self) -> RowRef<'_> {
        let KeyValue { key, value, create_revision, mod_revision, version, lease } = &self.kv;
        let stamp = if *version == 0 {
            Stamp::deletion(self.position())
        } else {
            let (revision, order) = (*mod_revision, self.order);
            let value_bytes = u32::try_from(value.len()).unwrap_or(u32::MAX);
            let (create_revision, version, lease) = (*create_revision, *version, *lease);
            Stamp { revision, order, value_bytes, create_revision, version, lease }
        };
        RowRef { key, stamp, value: if *version == 0 { &[] } else { value } }
    }

    /// Says what is wrong with a version that comes after the one at `last`.
    fn fault(&self, last: Position, newest: Revision) -> Option<String> {
        let KeyValue { key, create_revision, mod_revision, version, .. } = &self.kv;
        let bytes = key.len();
        if !(1..=KEY_BYTES_MAX).contains(&bytes) {
            return Some(format!("a key has {bytes} bytes; keys need 1 to {KEY_BYTES_MAX}"));
        }
        let is_possible = self.position() > last
            && *mod_revision <= newest
            && create_revision <= mod_revision
            && version <= mod_revision;
        (!is_possible).then(|| format!("a version at revision {mod_revision} is out of order"))
    }
}

/// All versions in a state, in the order in which they were written.
pub struct Versions<R> {
    from: R,
    input: StateReader,
    block: std::vec::IntoIter<Version>,
    has_ended: bool,
    /// `None` if a lost value is an error.
    losses: Option<Losses>,
}

/// Reads a state. The content is verified while it is read.
///
/// # Errors
/// The input is not a state, is damaged, or cannot be read.
pub fn read<R: Read>(from: R) -> Result<(State, Versions<R>), StoreError> {
    let (head, versions) = Versions::open(from)?;
    Ok((head.into(), versions))
}

impl<R: Read> Versions<R> {
    fn open(mut from: R) -> Result<(Head, Self), StoreError> {
        let (head, input) = StateReader::open(&mut from)?;
        Ok((head, Self { from, input, block: Vec::new().into_iter(), has_ended: false, losses: None }))
    }

    /// Returns a version whose value is lost as a deletion, instead of an error. [`lost`](Self::lost) lists them.
    #[must_use]
    pub fn despite_loss(self) -> Self {
        Self { losses: Some(Losses::default()), ..self }
    }

    /// Does the same for the values that are damaged in a value file.
    pub(crate) fn despite_damage(mut self) -> Self {
        self.input.accepts_damaged_files = true;
        self.despite_loss()
    }

    /// The versions without a value so far.
    #[must_use]
    pub fn lost(&self) -> &[DamagedVersion] {
        self.losses.as_ref().map_or(&[], |losses| &losses.found)
    }

    /// Whether a value file had the wrong checksum so far.
    pub(crate) const fn has_damaged_files(&self) -> bool {
        self.input.has_damaged_files
    }

    fn of_block(&mut self, block: &Block) -> Result<Vec<Version>, StoreError> {
        let version = |row: RowRef<'_>| {
            let (key, value) = (block.bytes.slice_ref(row.key), self.input.value(block, row));
            match &mut self.losses {
                Some(losses) => losses.add(row, value.is_some()),
                None if value.is_some() => {}
                None => {
                    return Err(is_lost(&DamagedVersion {
                        key,
                        revision: row.stamp.revision,
                        is_current: true,
                    }));
                }
            }
            let stamp = if value.is_some() { row.stamp } else { Stamp::deletion(row.stamp.position()) };
            let kv = KeyValue {
                key,
                value: value.unwrap_or_default(),
                create_revision: stamp.create_revision,
                mod_revision: stamp.revision,
                version: stamp.version,
                lease: stamp.lease,
            };
            Ok(Version { order: stamp.order, kv })
        };
        block.rows().unwrap_or_default().into_iter().map(version).collect()
    }
}

fn is_lost(version: &DamagedVersion) -> StoreError {
    StoreError::corrupt("read a snapshot", format!("{version} is lost"))
}

impl<R: Read> Iterator for Versions<R> {
    type Item = Result<Version, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.has_ended {
            if let Some(version) = self.block.next() {
                return Some(Ok(version));
            }
            let next = match self.input.next_part(&mut self.from, |_| {}) {
                Ok(Some(Part::Block(block))) => self.of_block(&block).map(Some),
                Ok(Some(Part::File(_))) => continue,
                ended => ended.map(|_| None),
            };
            match next {
                Ok(Some(versions)) => self.block = versions.into_iter(),
                Ok(None) => self.has_ended = true,
                Err(error) => {
                    self.has_ended = true;
                    return Some(Err(error));
                }
            }
        }
        None
    }
}

/// Counts the keys and versions in a state.
#[derive(Default)]
struct Counter {
    versions: u64,
    index: IndexBuilder,
}

impl Counter {
    fn add(&mut self, row: RowRef<'_>) {
        self.versions += 1;
        self.index.push(row.key, row.stamp);
    }

    /// Completes the summary of the state.
    fn finish(self, summary: Backup) -> Backup {
        let (index, _) = self.index.finish(summary.compacted);
        Backup { keys: index.keys(summary.revision), versions: self.versions, ..summary }
    }
}

impl Backup {
    /// Summarises a state with these versions, in a file of no cluster.
    ///
    /// # Errors
    /// The first error of `versions`, or [`BackupError::State`] without a path for an impossible version.
    pub fn of(
        state: &State,
        versions: impl IntoIterator<Item = Result<Version, BackupError>>,
    ) -> Result<Self, BackupError> {
        Self::of_file(Path::new(""), state, versions)
    }

    fn of_file(
        path: &Path,
        state: &State,
        versions: impl IntoIterator<Item = Result<Version, BackupError>>,
    ) -> Result<Self, BackupError> {
        let (mut counter, mut last) = (Counter::default(), Position::default());
        for version in versions {
            let version = version?;
            if let Some(fault) = version.fault(last, state.revision) {
                return Err(in_state(path)(StoreError::corrupt("read a backup", fault)));
            }
            last = version.position();
            counter.add(version.row());
        }
        Ok(counter.finish(Self::without_keys(state)))
    }

    fn without_keys(state: &State) -> Self {
        Self {
            cluster: NO_CLUSTER,
            last: state.last,
            members: Vec::new(),
            revision: state.revision,
            compacted: state.compacted,
            cluster_time_ms: state.cluster_time_ms,
            keys: 0,
            versions: 0,
            sessions: 0,
            leases: state.leases.len() as u64,
            bytes: 0,
            state_hash: state.state_hash,
        }
    }
}

/// Reads the part of a backup before the keys. The summary lacks what needs the keys.
fn open(disk: &SharedDisk, path: &Path) -> Result<(Backup, State, Versions<SnapshotReader>), BackupError> {
    let (label, reader) = open_backup(disk, path)?;
    let at = in_state(path);
    let (head, versions) = Versions::open(reader).map_err(&at)?;
    let (sessions, state) = (head.sessions.len() as u64, State::from(head));
    if state.last != label.meta.last {
        let what = format!("its header names entry {}, but its state is at {}", label.meta.last, state.last);
        return Err(at(StoreError::corrupt("read a snapshot", what)));
    }
    let members = label.meta.configuration.members().into_iter().map(|id| id.0).collect();
    let summary = Backup::without_keys(&state);
    Ok((Backup { cluster: label.cluster, members, sessions, bytes: label.bytes, ..summary }, state, versions))
}

/// Does the same for a backup of fc3e643. Returns `None` for one of another format.
fn open_format_1(
    disk: &SharedDisk,
    path: &Path,
) -> Result<Option<(Backup, State, OldBackup<SnapshotReader>)>, BackupError> {
    let (label, reader) = open_backup(disk, path)?;
    let Some(old) = OldBackup::open(reader, label.meta.last).map_err(in_format_1(path))? else {
        return Ok(None);
    };
    let OldSummary { meta, sessions } = old.summary();
    let state =
        State::from(Head { meta, sessions: BTreeMap::new(), leases: BTreeMap::new(), auth: Arc::default() });
    let members = label.meta.configuration.members().into_iter().map(|id| id.0).collect();
    let summary = Backup::without_keys(&state);
    Ok(Some((
        Backup { cluster: label.cluster, members, sessions, bytes: label.bytes, ..summary },
        state,
        old,
    )))
}

fn in_format_1(path: &Path) -> impl Fn(std::io::Error) -> BackupError {
    move |error| in_state(path)(StoreError::io("read a snapshot", error))
}

/// What [`visit`] finds in a backup.
#[non_exhaustive]
pub struct Contents<'a> {
    /// Everything but the keys.
    pub state: State,
    /// The times of its revisions, if its format has them.
    pub timeline: Timeline,
    /// All versions, in the order in which they were written. The last checksum is verified at their end.
    pub versions: &'a mut dyn Iterator<Item = Result<Version, BackupError>>,
}

impl<'a> Contents<'a> {
    /// The contents of a backup without times.
    pub fn new(state: State, versions: &'a mut dyn Iterator<Item = Result<Version, BackupError>>) -> Self {
        Self { state, timeline: Timeline::default(), versions }
    }
}

/// Passes the contents of a backup to `visitor`. Backups of fc3e643 can only be restored.
///
/// # Errors
/// See [`BackupError`].
pub fn visit<T>(
    disk: &SharedDisk,
    path: &Path,
    visitor: impl FnOnce(Contents<'_>) -> T,
) -> Result<T, BackupError> {
    let at = in_state(path);
    let (head, versions) = Versions::open(open_backup(disk, path)?.1).map_err(&at)?;
    let versions = &mut versions.map(|version| version.map_err(&at));
    Ok(visitor(Contents { timeline: head.meta.timeline.clone(), state: head.into(), versions }))
}

/// Reads and verifies a whole backup, and summarises its content.
///
/// # Errors
/// See [`BackupError`].
pub fn inspect(disk: &SharedDisk, path: &Path) -> Result<Backup, BackupError> {
    let (backup, lost) = inspect_despite_loss(disk, path)?;
    lost.first().map_or(Ok(backup), |version| Err(in_state(path)(is_lost(version))))
}

/// Does the same for a backup that may lack values, and lists them. They count as deletions.
///
/// # Errors
/// See [`BackupError`].
pub fn inspect_despite_loss(
    disk: &SharedDisk,
    path: &Path,
) -> Result<(Backup, Vec<DamagedVersion>), BackupError> {
    if let Some((summary, _, old)) = open_format_1(disk, path)? {
        let (keys, versions) = old.count().map_err(in_format_1(path))?;
        return Ok((Backup { keys, versions, ..summary }, Vec::new()));
    }
    let (summary, state, all) = open(disk, path)?;
    let (at, mut all) = (in_state(path), all.despite_loss());
    let Backup { keys, versions, .. } =
        Backup::of_file(path, &state, all.by_ref().map(|it| it.map_err(&at)))?;
    Ok((Backup { keys, versions, ..summary }, all.lost().to_vec()))
}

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
        let sorted = std::iter::once_with(|| old.versions(disk, restore_dir(data_dir).join("values.tmp")));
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
    let (_lock, staged) = stage(disk, data_dir)?;
    let (summary, mut counter, at) = (Backup::without_keys(&state), Counter::default(), in_state(path));
    let mut first =
        FirstState::begin((disk, data_dir, &staged), state, ClusterVersion::NEWEST, bump).map_err(&at)?;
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
    let locked = lock(disk, data_dir)?;
    // The restored member may have another id.
    let unused = data_dir.join(IDENTITY_FILE);
    if disk.exists(&unused).map_err(in_dir)? {
        disk.remove_file(&unused).and_then(|()| disk.sync_dir(data_dir)).map_err(in_dir)?;
    }
    Ok(locked)
}

/// Locks a data directory that holds no data. A node that started there now would remove the unfinished state, and begin
/// with an empty one.
fn lock(disk: &SharedDisk, data_dir: &Path) -> Result<(DirLock, SnapshotDir), BackupError> {
    let (dir, path) = (restore_dir(data_dir), || data_dir.to_owned());
    let in_dir = |source| BackupError::Directory { path: path(), source };
    let check = || {
        let names = disk.list(data_dir).map_err(in_dir)?;
        let is_free = names.iter().all(|name| match name.as_str() {
            LOCK_FILE | LOST_AND_FOUND => true,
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
    let staged = SnapshotDir::open(disk.clone(), &dir, NO_CLUSTER)?;
    if staged.newest().is_some() { Err(BackupError::NotEmpty { path: path() }) } else { Ok((lock, staged)) }
}

#[cfg(test)]
mod tests {
    use raft::disk::{Disk, RealDisk};

    use super::first_state::POSITION_MAX;
    use super::*;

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
            identity::store(&RealDisk, dir.path(), &waiting).unwrap();
            let restored = restore_state(&disk, Path::new("backup"), state(1, 5), [], dir.path(), 0);
            assert_eq!(matches!(restored, Err(BackupError::NotEmpty { .. })), is_member, "{restored:?}");
            assert_eq!(dir.path().join(IDENTITY_FILE).exists(), is_member);
        }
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
