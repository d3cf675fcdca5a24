//! Saves backups on a schedule.
//!
//! The directory is the only state. A backup is due when the newest one of this cluster there is older than the interval, and
//! whoever holds the directory's lock saves it. So a restart does not shift the schedule, and members that share a directory
//! save one backup per interval together, whichever of them run.
//!
//! Only files that a schedule of this cluster has written are counted and removed. A cluster that starts empty after a
//! disaster must not push out the backups of the lost one. For the same reason, a backup that lacks a value removes none, and an
//! only voter that a backup shows to be on an old disk saves none ([`is_ahead`]).

use std::convert::Infallible;
use std::io::ErrorKind;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use jiff::Timestamp;
use kv::backup::DamagedVersion;
use kv::command::{Response, Revision};
use kv::server::{BackupState, Node};
use raft::blocking::{Blocking, RealBlocking, Worker, run_on};
use raft::clock::{self, Clock, Monotonic, RealClock};
use raft::core::{Configuration, SnapshotMeta};
use raft::datadir;
use raft::disk::remove::{self, Replacement};
use raft::disk::{Disk, RealDisk, SharedDisk};
use raft::identity::ClusterId;
use raft::node::RaftHandle;
use raft::snapshot::{SnapshotFile, open_backup};

use crate::commands::snapshot::part::{PART_SUFFIX, Part, at};
use crate::commands::snapshot::{BackupFile, saved_at};
use crate::commands::status::size;
use crate::config::{BackupSchedule, NodeConfig};
use crate::failure::Failure;

/// The pause after a failure doubles between these. The directory is read at least as often, for the metric.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Another member may hold the lock for an interval while a backup is due, but within these limits. Then that counts as a failure.
const LOCKED_MIN: Duration = Duration::from_secs(5);
const LOCKED_MAX: Duration = Duration::from_secs(600);

/// A backup from further in the future was saved with a wrong clock, and must not delay the next one.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

/// The scheduled backups of one member.
pub(super) struct Backups {
    schedule: BackupSchedule,
    data_disk: DataDisk,
    /// When the newest backup was saved, in ms since the Unix epoch; 0 if there is none.
    newest_ms: Arc<AtomicI64>,
    /// Whether the last attempt has failed.
    is_failing: Arc<AtomicBool>,
    count_failure: Box<dyn Fn() + Send + Sync>,
    worker: Arc<dyn Worker>,
}

/// The disk of the member's data, which the backups may share.
#[derive(Clone)]
struct DataDisk {
    dir: PathBuf,
    /// What a backup leaves free for writes, beside the cleanup reserve and above the critical limit.
    write_room_bytes: u64,
}

fn failed(error: impl ToString) -> Failure {
    Failure::NotDone(error.to_string())
}

fn age(saved_at: Timestamp) -> Duration {
    Timestamp::now().duration_since(saved_at).try_into().unwrap_or_default()
}

fn newest(newest_ms: &AtomicI64) -> Option<Timestamp> {
    Some(newest_ms.load(Ordering::Relaxed))
        .filter(|ms| *ms != 0)
        .and_then(|ms| Timestamp::from_millisecond(ms).ok())
}

/// Follows the schedule, if there is one.
pub(super) async fn run(backups: Option<&Backups>, node: &Node) -> Infallible {
    match backups.zip(node.raft().cluster()) {
        Some((backups, cluster)) => {
            let (interval, newest_ms) = (backups.schedule.interval, Arc::clone(&backups.newest_ms));
            let is_failing = Arc::clone(&backups.is_failing);
            node.set_backup_state(move || {
                let mut state = BackupState::new(interval, newest(&newest_ms).map(age));
                state.is_failing = is_failing.load(Ordering::Relaxed);
                state
            });
            backups.run(node.raft().clone(), cluster).await
        }
        None => std::future::pending().await,
    }
}

/// An absolute path without links, also if its end does not exist yet.
fn resolved(path: &Path) -> PathBuf {
    let mut resolved = PathBuf::new();
    for part in std::path::absolute(path).unwrap_or_else(|_| path.to_owned()).components() {
        if part == Component::ParentDir {
            resolved.pop();
        } else {
            resolved.push(part);
            resolved = resolved.canonicalize().unwrap_or(resolved);
        }
    }
    resolved
}

/// Checks that backups can be saved into `dir`.
fn check_dir(dir: &Path, data_dir: &Path, is_member: bool) -> Result<(), Failure> {
    let unusable =
        |why: &str| failed(format!("cannot save backups into {} (--backup-dir): {why}", dir.display()));
    if let Ok(below) = resolved(dir).strip_prefix(resolved(data_dir)) {
        let advice = "choose a directory on another disk";
        match below.iter().next().map(|folder| folder.to_str().unwrap_or_default()) {
            None => return Err(unusable(&format!("it is the data directory; {advice}"))),
            Some(folder) if datadir::USED_BY_RECOVERY.contains(&folder) => {
                let why =
                    format!("a recovery or a removal empties `{folder}` in the data directory; {advice}");
                if !is_member {
                    return Err(unusable(&why));
                }
                tracing::warn!("the backups in {} are in danger: {why}", dir.display());
            }
            Some(datadir::SNAPSHOTS) => tracing::warn!(
                "the backups in {} are among the member's own files, and move with them into removed-ID when it is replaced; {advice}",
                dir.display()
            ),
            Some(_) => {}
        }
        // The first start and a restore need a data directory without other files. The first backup creates the folder.
        if !is_member {
            return Ok(());
        }
    }
    std::fs::create_dir_all(dir).map_err(|error| unusable(&error.to_string()))?;
    match RealDisk.lock_dir(dir) {
        Err(error) if error.kind() != ErrorKind::WouldBlock => Err(unusable(&error.to_string())),
        _ => Ok(()),
    }
}

impl Backups {
    /// Checks that the directory can be used, and adds the metrics.
    pub(super) fn new(
        config: &NodeConfig,
        is_member: bool,
        metrics: &etcd::Metrics,
    ) -> Result<Option<Self>, Failure> {
        let Some(schedule) = config.backups.clone() else { return Ok(None) };
        check_dir(&schedule.dir, &config.data_dir, is_member)?;
        let newest_ms = Arc::new(AtomicI64::new(0));
        let (shown, started) = (Arc::clone(&newest_ms), Timestamp::now());
        let help = "The age of the newest backup of this cluster in the backup directory, or the time since the start.";
        metrics.add_gauge("raftkv_backup_age_seconds", help, move || {
            age(newest(&shown).unwrap_or(started)).as_secs_f64()
        });
        let help = "The number of scheduled backups that have failed.";
        let count_failure = Box::new(metrics.add_counter("raftkv_backup_failures_total", help));
        // Writes are refused at the low limit. As much again stays free, so that they do not reach it right after a backup.
        // The spare bytes already exclude the critical limit.
        let write_room_bytes =
            config.disk.free_low_bytes.saturating_mul(2).saturating_sub(config.disk.free_critical_bytes);
        Ok(Some(Self {
            schedule,
            data_disk: DataDisk { dir: config.data_dir.clone(), write_room_bytes },
            newest_ms,
            is_failing: Arc::default(),
            count_failure,
            worker: RealBlocking.worker("backups"),
        }))
    }

    async fn run(&self, raft: RaftHandle<Response>, cluster: u128) -> Infallible {
        let (folder, mut pause) = (Folder { dir: self.schedule.dir.clone(), cluster }, PAUSE_MIN);
        let mut locked_since = None;
        loop {
            let saved = self.save_if_due(&raft, &folder, &mut locked_since).await;
            self.is_failing.store(saved.is_err(), Ordering::Relaxed);
            let wait = match saved {
                Ok(wait) => {
                    pause = PAUSE_MIN;
                    wait
                }
                Err(error) => {
                    tracing::error!(%error, "a scheduled backup has failed");
                    (self.count_failure)();
                    pause = (2 * pause).min(self.schedule.interval).min(PAUSE_MAX);
                    pause
                }
            };
            clock::sleep(&RealClock, wait.min(PAUSE_MAX)).await;
        }
    }

    /// Returns when to look again. `locked_since`: for how long a backup has been due while another process had the lock.
    async fn save_if_due(
        &self,
        raft: &RaftHandle<Response>,
        folder: &Folder,
        locked_since: &mut Option<Monotonic>,
    ) -> Result<Duration, Failure> {
        let since = locked_since.take().unwrap_or_else(|| RealClock.now());
        let wait = self.until_due(folder).await?;
        if !wait.is_zero() {
            return Ok(wait);
        }
        // Without a leader, nobody knows what the backup must contain.
        if raft.leadership().borrow().leader.is_none() {
            return Ok(PAUSE_MIN);
        }
        if *raft::internal::stranded(raft).borrow() {
            return Err(failed(
                "this member is behind the cluster, or was removed; `raftkv status` says why",
            ));
        }
        let Some(_lock) = self.on_worker(folder, Folder::lock).await? else {
            *locked_since = Some(since);
            let waited = RealClock.now().since(since);
            if waited < self.schedule.interval.clamp(LOCKED_MIN, LOCKED_MAX) {
                return Ok(PAUSE_MIN);
            }
            let (lock, seconds) = (folder.dir.join(raft::disk::LOCK_FILE), waited.as_secs());
            return Err(failed(format!(
                "another process has held {} for {seconds} s without saving a backup; check the members that share the directory",
                lock.display()
            )));
        };
        // Another member may have just saved one.
        if self.until_due(folder).await?.is_zero() {
            let (saved_at, keep) = (Timestamp::now(), self.schedule.keep);
            let (file, raft) = (raft.snapshot().await.map_err(failed)?, raft.clone());
            let data_disk = self.data_disk.clone();
            let save = move |folder: &Folder| {
                folder.expect_none_ahead_of(&file.meta)?;
                folder.expect_room_for_writes(&data_disk, &raft, file.bytes)?;
                let (path, Verified { revision, lost }) = folder.save(&raft, &file, saved_at)?;
                tracing::info!(file = %path.display(), revision, "saved a backup");
                for version in &lost {
                    tracing::error!(
                        "the backup lacks {version}; older backups may have it, so none is removed"
                    );
                }
                if lost.is_empty() { folder.remove_oldest(keep, &path) } else { Ok(()) }
            };
            self.on_worker(folder, save).await?;
        }
        self.until_due(folder).await.map(|wait| wait.max(PAUSE_MIN))
    }

    /// Also updates the metric.
    async fn until_due(&self, folder: &Folder) -> Result<Duration, Failure> {
        let (saved, latest) =
            (self.on_worker(folder, Folder::list).await?, Timestamp::now() + CLOCK_SKEW_MAX);
        let Some((newest, _)) = saved.into_iter().rfind(|(saved_at, _)| *saved_at <= latest) else {
            return Ok(Duration::ZERO);
        };
        self.newest_ms.store(newest.as_millisecond(), Ordering::Relaxed);
        Ok(self.schedule.interval.saturating_sub(age(newest)))
    }

    async fn on_worker<T: Send + 'static>(
        &self,
        folder: &Folder,
        job: impl FnOnce(&Folder) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let folder = folder.clone();
        run_on(&*self.worker, move || job(&folder)).await.ok_or_else(|| failed("its thread has ended"))?
    }
}

/// The time in the name of a backup.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";

/// A backup in the folder of the schedule.
pub(super) struct Named {
    pub(super) path: PathBuf,
    pub(super) cluster: u128,
    pub(super) saved_at: Timestamp,
}

/// The newest backup in `dir` that is not from one of the `ignored` clusters. A damaged or packed one is known by its name, and a
/// renamed one by its header.
pub(super) fn newest_of_any_cluster(dir: &Path, ignored: &[u128]) -> Result<Option<Named>, Failure> {
    let parse = |name: &String| {
        let (stem, end) = name.strip_prefix("raftkv-")?.split_once(".snap")?;
        ["", ".gz", ".zip", ".zlib", ".zst"].contains(&end).then_some(())?;
        let (time, cluster) = stem.split_once('-')?;
        let time = jiff::civil::DateTime::strptime(TIME_FORMAT, time).ok()?;
        let saved_at = jiff::tz::Offset::UTC.to_timestamp(time).ok()?;
        Some(Named { path: dir.join(name), cluster: u128::from_str_radix(cluster, 16).ok()?, saved_at })
    };
    let names = match RealDisk.list(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        names => names.map_err(at(dir))?,
    };
    let backups = names.iter().filter_map(|name| parse(name).or_else(|| read_header(&dir.join(name))));
    Ok(backups.filter(|backup| !ignored.contains(&backup.cluster)).max_by_key(|backup| backup.saved_at))
}

fn read_header(path: &Path) -> Option<Named> {
    // Opening a pipe would block. An unfinished file cannot be restored.
    if !path.is_file() || path.to_string_lossy().ends_with(PART_SUFFIX) {
        return None;
    }
    let file = BackupFile::plain(path);
    let (label, _) = open_backup(&file.disk, path).ok()?;
    let saved_at = saved_at(&file).unwrap_or(Timestamp::UNIX_EPOCH);
    Some(Named { path: path.to_owned(), cluster: label.cluster, saved_at })
}

/// The backups of one cluster in a directory. All methods block.
#[derive(Clone)]
struct Folder {
    dir: PathBuf,
    cluster: u128,
}

impl Folder {
    fn name_end(&self) -> String {
        format!("-{}.snap", ClusterId(self.cluster))
    }

    fn path(&self, saved_at: Timestamp) -> PathBuf {
        self.dir.join(format!("raftkv-{}{}", saved_at.strftime(TIME_FORMAT), self.name_end()))
    }

    /// Creates the directory again if somebody has removed it.
    fn names(&self) -> Result<Vec<String>, Failure> {
        std::fs::create_dir_all(&self.dir).and_then(|()| RealDisk.list(&self.dir)).map_err(at(&self.dir))
    }

    /// The backups and their times, oldest first. One that was renamed, or whose header is damaged, does not count.
    fn list(&self) -> Result<Vec<(Timestamp, PathBuf)>, Failure> {
        let (disk, end) = (Arc::new(RealDisk) as SharedDisk, self.name_end());
        let backup = |name: String| {
            let path = self.dir.join(name);
            let saved_at_ms = open_backup(&disk, &path).ok()?.0.saved_at_ms()?;
            let saved_at = Timestamp::from_millisecond(saved_at_ms.try_into().ok()?).ok()?;
            (path == self.path(saved_at)).then_some((saved_at, path))
        };
        Ok(self.names()?.into_iter().filter(|name| name.ends_with(&end)).filter_map(backup).collect())
    }

    /// Returns `None` if another member has the lock. Removes what a killed one has left.
    fn lock(&self) -> Result<Option<raft::disk::DirLock>, Failure> {
        let lock = match RealDisk.lock_dir(&self.dir) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
            lock => lock.map_err(at(&self.dir))?,
        };
        for name in
            self.names()?.iter().filter(|name| name.contains(&self.name_end()) && name.ends_with(PART_SUFFIX))
        {
            let path = self.dir.join(name);
            remove::file(&RealDisk, &path, Replacement::Source).map_err(at(&path))?;
        }
        Ok(Some(lock))
    }

    /// An only voter cannot notice by itself that it runs on an old disk. Its backups would push out those with the newer writes.
    fn expect_none_ahead_of(&self, own: &SnapshotMeta) -> Result<(), Failure> {
        if own.configuration.voters.len() > 1 || raft::mutant!("old-disk-evicts-backups") {
            return Ok(());
        }
        let disk = Arc::new(RealDisk) as SharedDisk;
        for (_, path) in self.list()?.into_iter().rev() {
            if open_backup(&disk, &path).is_ok_and(|(backup, _)| is_ahead(&backup.meta, own)) {
                return Err(failed(format!(
                    "{} has entries that this member lacks, so it probably runs on an old disk. If its cluster runs elsewhere, stop this \
                     member. To go on with its data instead, move the backups to another directory",
                    path.display()
                )));
            }
        }
        Ok(())
    }

    /// On the disk of the data, a backup must not take the space that writes and deletes need.
    fn expect_room_for_writes(
        &self,
        data_disk: &DataDisk,
        raft: &RaftHandle<Response>,
        bytes: u64,
    ) -> Result<(), Failure> {
        let device = |dir: &Path| RealDisk.inode(dir).ok().flatten().map(|(device, _)| device);
        let spare = raft::internal::spare_space(raft);
        let Some(spare_bytes) = spare.measured_bytes() else { return Ok(()) };
        let kept_bytes = spare.cleanup_bytes().saturating_add(data_disk.write_room_bytes);
        if device(&self.dir) != device(&data_disk.dir) || bytes <= spare_bytes.saturating_sub(kept_bytes) {
            return Ok(());
        }
        Err(failed(format!(
            "{} is on the disk of the data, and a backup of {} would take the space that writes need; choose another disk, or move \
             the oldest backups elsewhere and keep fewer",
            self.dir.display(),
            size(bytes)
        )))
    }

    fn save(
        &self,
        raft: &RaftHandle<Response>,
        file: &SnapshotFile,
        saved_at: Timestamp,
    ) -> Result<(PathBuf, Verified), Failure> {
        let free = RealDisk.free_bytes(&self.dir).map_err(at(&self.dir))?;
        if free < file.bytes {
            let (dir, needed, free) = (self.dir.display(), size(file.bytes), size(free));
            return Err(failed(format!(
                "{dir} is full: a backup needs {needed}, and {free} are free. An old one is removed only after a new one is saved; \
                 enlarge the disk, or move the oldest backups elsewhere and keep fewer"
            )));
        }
        let path = self.path(saved_at);
        let (mut part, mut frames) =
            (Part::create(&path, saved_at)?, raft.snapshot_frames(file).map_err(failed)?);
        while let Some(frame) = frames.next_chunk().map_err(failed)? {
            part.write(&frame)?;
        }
        let verified = verify(&part.path)?;
        part.finish()?;
        Ok((path, verified))
    }

    /// Keeps `new` in any case, even if the clock has gone back.
    fn remove_oldest(&self, keep: usize, new: &Path) -> Result<(), Failure> {
        let others = self.list()?.into_iter().rev().filter(|(_, path)| path != new);
        others
            .skip(keep - 1)
            .try_for_each(|(_, path)| remove::file(&RealDisk, &path, Replacement::Backups).map_err(at(&path)))
    }
}

/// Whether a backup has entries that a new snapshot of its cluster lacks. The indexes show that only until the old disk has taken enough
/// writes. A voter that the snapshot has never known shows it for good.
fn is_ahead(backup: &SnapshotMeta, snapshot: &SnapshotMeta) -> bool {
    let Configuration { nodes, removed, .. } = &snapshot.configuration;
    backup.last.index > snapshot.last.index
        || backup
            .configuration
            .voters
            .iter()
            .any(|voter| !nodes.contains_key(voter) && !removed.contains(voter))
}

struct Verified {
    revision: Revision,
    /// The keys whose current values the backup lacks.
    lost: Vec<DamagedVersion>,
}

/// Reads every version back from the file. Unlike `snapshot status`, it needs no memory for an index.
fn verify(path: &Path) -> Result<Verified, Failure> {
    let in_file = |error| failed(format!("{}: {error}", path.display()));
    let (_, reader) = open_backup(&(Arc::new(RealDisk) as SharedDisk), path).map_err(failed)?;
    let (state, versions) = kv::backup::read_whole(reader).map_err(in_file)?;
    let mut versions = versions.despite_loss();
    versions.try_for_each(|version| version.map(drop)).map_err(in_file)?;
    let lost = versions.lost().iter().filter(|version| version.is_current).cloned().collect();
    Ok(Verified { revision: state.revision, lost })
}

#[cfg(test)]
mod tests {
    use raft::core::{Index, LogId, Member, NodeId, Term};

    use super::*;

    fn meta(index: u64, voters: &[u64], removed: &[u64]) -> SnapshotMeta {
        let configuration = Configuration {
            voters: voters.iter().copied().map(NodeId).collect(),
            nodes: voters.iter().map(|id| (NodeId(*id), Member::at("peer"))).collect(),
            removed: removed.iter().copied().map(NodeId).collect(),
            ..Configuration::default()
        };
        SnapshotMeta { last: LogId { index: Index(index), term: Term(1) }, configuration }
    }

    #[test]
    fn a_backup_is_ahead_if_it_has_a_later_entry_or_an_unknown_voter() {
        assert!(is_ahead(&meta(11, &[1], &[]), &meta(10, &[1], &[])));
        assert!(!is_ahead(&meta(10, &[1], &[]), &meta(10, &[1], &[])));
        let of_three = meta(50, &[1, 2, 3], &[]);
        assert!(is_ahead(&of_three, &meta(99, &[1], &[])), "the old disk has taken writes");
        assert!(!is_ahead(&of_three, &meta(99, &[1], &[2, 3])), "the cluster has shrunk");
    }
}
