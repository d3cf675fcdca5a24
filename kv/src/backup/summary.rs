//! Opens a backup of any release, verifies it and summarises its content.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use raft::core::LogId;
use raft::disk::SharedDisk;
use raft::snapshot::{NO_CLUSTER, SnapshotReader, open_backup};

use super::error::{BackupError, in_state};
use super::losses::DamagedVersion;
use super::state::{State, Version, Versions, is_lost};
use crate::command::Revision;
use crate::migration::{OldBackup, OldSummary};
use crate::state_machine::snapshot::Head;
use crate::store::StoreError;
use crate::store::index::IndexBuilder;
use crate::store::row::{Position, RowRef};
use crate::timeline::Timeline;

/// A summary of a backup's content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backup {
    /// The id of the cluster that the backup comes from; [`NO_CLUSTER`] in a file written by [`restore`](super::restore).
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

/// Counts the keys and versions in a state.
#[derive(Default)]
pub(super) struct Counter {
    versions: u64,
    index: IndexBuilder,
}

impl Counter {
    pub(super) fn add(&mut self, row: RowRef<'_>) {
        self.versions += 1;
        self.index.push(row.key, row.stamp);
    }

    /// Completes the summary of the state.
    pub(super) fn finish(self, summary: Backup) -> Backup {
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

    pub(super) fn without_keys(state: &State) -> Self {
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
pub(super) fn open(
    disk: &SharedDisk,
    path: &Path,
) -> Result<(Backup, State, Versions<SnapshotReader>), BackupError> {
    let (label, reader) = open_backup(disk, path)?;
    let at = in_state(path);
    let (head, versions) = Versions::open_whole(reader).map_err(&at)?;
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
pub(super) fn open_format_1(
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

pub(super) fn in_format_1(path: &Path) -> impl Fn(std::io::Error) -> BackupError {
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
    let (head, versions) = Versions::open_whole(open_backup(disk, path)?.1).map_err(&at)?;
    let versions = &mut versions.map(|version| version.map_err(&at));
    Ok(visitor(Contents { timeline: head.meta.timeline.clone(), state: head.into(), versions }))
}

/// Like [`visit`], for a backup that may lack values. They count as deletions, and are listed.
///
/// # Errors
/// See [`BackupError`].
pub fn visit_despite_loss<T>(
    disk: &SharedDisk,
    path: &Path,
    visitor: impl FnOnce(Contents<'_>) -> T,
) -> Result<(T, Vec<DamagedVersion>), BackupError> {
    let at = in_state(path);
    let (head, all) = Versions::open_whole(open_backup(disk, path)?.1).map_err(&at)?;
    let mut all = all.despite_loss();
    let versions = &mut all.by_ref().map(|version| version.map_err(&at));
    let visited = visitor(Contents { timeline: head.meta.timeline.clone(), state: head.into(), versions });
    Ok((visited, all.lost().to_vec()))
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
