//! Catches up from a snapshot of the source: at first, after a compaction has overtaken the watch, for revisions that are too large for
//! a watch, and when the users change.
//!
//! Only a snapshot has the hashes of passwords, and the position of each old version. Its versions go through the log like those of
//! a watch. Where the source has compacted revisions that this cluster lacks, nothing says which keys they have deleted. Those are
//! the keys whose current version here is not in the snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv::backup::{BackupError, Version};
use kv::client::Consistency;
use kv::command::{KeyRange, Range, Revision};
use kv::follow::{Batch, Change, Event};
use kv::server::FollowView;
use raft::blocking::{Worker, run_on};
use raft::datadir;
use raft::disk::remove::{self, Replacement};
use raft::disk::{File, OpenMode, SharedDisk};

use super::copy::{Copier, ENTRY_BYTES, IF_FULL};
use super::{Follower, Problem, Session, leases};
use crate::database::{Import, Survey, key_hash};
use crate::proto::etcdserverpb::SnapshotRequest;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;

/// raftkv reads its whole state before it sends the first part.
const FIRST_PART_TIMEOUT: Duration = Duration::from_secs(600);
const PART_TIMEOUT: Duration = Duration::from_secs(30);
const WRITE_BYTES: usize = 1 << 20;
/// After a snapshot, the source gets this many times as long without one. So it sends snapshots a fifth of the time at most.
const REST_FACTOR: u32 = 4;
const REST_MAX: Duration = Duration::from_secs(600);
/// How many of this cluster's keys are read at a time.
const PAGE_KEYS: u64 = 4_096;
/// A snapshot and its state never take this many times the size of the snapshot.
const AMPLE_FACTOR: u64 = 8;
const MARGIN_BYTES_MAX: u64 = 1 << 30;

impl From<BackupError> for Problem {
    fn from(error: BackupError) -> Self {
        // The cause can name a key, and anyone may read the problems.
        tracing::error!("cannot use the source's snapshot: {}", error.to_string().escape_debug());
        Self::Uncopyable("the source's snapshot; the leader's log says why".to_owned())
    }
}

impl Session {
    /// Saves a snapshot in a new file. `progress` gets the bytes so far and in all.
    pub(crate) async fn download(
        &self,
        (disk, path): (&SharedDisk, &Path),
        worker: &dyn Worker,
        mut progress: impl FnMut(u64, u64) + Send,
    ) -> Result<(), Problem> {
        let failed = |error| {
            Problem::Other(format!("cannot save the source's snapshot in {}: {error}", path.display()))
        };
        let mut client = MaintenanceClient::new(self.endpoint.clone()).max_decoding_message_size(usize::MAX);
        let mut parts = self.within(FIRST_PART_TIMEOUT, client.snapshot(SnapshotRequest {})).await?;
        let free = disk.free_bytes(path.parent().unwrap_or(path)).map_err(failed)?;
        let file: Arc<dyn File> = disk.open(path, OpenMode::CreateNew).map_err(failed)?.into();
        let (mut written, mut buffer) = (0, Vec::new());
        loop {
            let part = self.wait(PART_TIMEOUT, parts.message()).await?;
            if let Some(part) = &part {
                buffer.extend_from_slice(&part.blob);
                let total = part.remaining_bytes.saturating_add(written + buffer.len() as u64);
                // The member itself must not run out of space.
                if total > free - free / 10 {
                    return Err(Problem::NoRoom {
                        path: path.to_owned(),
                        total_mib: total >> 20,
                        free_mib: free >> 20,
                    });
                }
                progress(written, total);
            }
            if part.is_none() || buffer.len() >= WRITE_BYTES {
                let (file, bytes) = (Arc::clone(&file), std::mem::take(&mut buffer));
                let write = move || file.write_at(&bytes, written).map(|()| written + bytes.len() as u64);
                written = run_on(worker, write).await.ok_or("this process stops")?.map_err(failed)?;
            }
            if part.is_none() {
                return Ok(());
            }
        }
    }
}

impl Follower {
    fn snapshot_path(&self) -> PathBuf {
        self.setup.data_dir.join(datadir::SOURCE_SNAPSHOT)
    }

    pub(super) async fn remove_snapshot(&self) {
        let (disk, path) = (Arc::clone(&self.setup.disk), self.snapshot_path());
        if let Ok(Err(error)) = self.on_worker(move || remove::file(&*disk, &path, Replacement::Source)).await
        {
            tracing::warn!(%error, "cannot remove the copy of the source's snapshot");
        }
    }

    /// Waits until the source has had its rest. There is only one snapshot at a time, until the result is dropped.
    pub(super) async fn wait_for_snapshot_slot(&self) -> tokio::sync::MutexGuard<'_, ()> {
        let only = self.snapshot_file.lock().await;
        let rest = self.notes().rest_ends.map(|end| end.since(self.clock.now()));
        self.sleep(rest.unwrap_or_default()).await;
        only
    }

    /// Removes the snapshot of a job that has ended or was interrupted.
    pub(super) async fn drop_unused_snapshot(&self) {
        let Ok(_unused) = self.snapshot_file.try_lock() else { return };
        if self.notes().activity.take().is_some() {
            self.remove_snapshot().await;
        }
    }

    /// Downloads a snapshot of the source, and opens it.
    pub(super) async fn fetch_snapshot(&self, session: &Session) -> Result<(Survey, Import), Problem> {
        self.notes().activity = Some("is waiting for the source's snapshot".to_owned());
        self.remove_snapshot().await;
        let disk = Arc::clone(&self.setup.disk);
        let path = self.snapshot_path();
        let began = self.clock.now();
        let progress = |bytes: u64, total: u64| {
            self.notes().activity =
                Some(format!("has received {} of {} MiB of the source's snapshot", bytes >> 20, total >> 20));
        };
        let downloaded = session.download((&disk, &path), &*self.worker, progress).await;
        self.notes().rest_ends = Some(self.clock.now() + (REST_FACTOR * self.since(began)).min(REST_MAX));
        downloaded.map_err(|problem| match problem {
            Problem::NoRoom { .. } if self.view().revision == 1 => {
                Problem::Uncopyable(format!("the source ({problem}); enlarge this cluster's disks"))
            }
            Problem::NoRoom { .. } => Problem::Uncopyable(format!("the source ({problem}); {IF_FULL}")),
            other => other,
        })?;
        self.notes().activity = Some("is reading the source's snapshot".to_owned());
        let open = move || Import::open(&disk, &path).and_then(|import| Ok((import.survey()?, import)));
        Ok(self.on_worker(open).await??)
    }

    pub(super) async fn load(&self, session: &Session, view: &FollowView) -> Result<(), Problem> {
        tracing::info!(
            revision = view.revision,
            source = session.revision,
            "loading a snapshot of the source"
        );
        // The source answers again. But a load that has failed may do so again, and stays a problem until one succeeds.
        if !self.notes().has_load_failed {
            self.note_new_attempt(super::copy::JOB);
        }
        let only = self.wait_for_snapshot_slot().await;
        self.notes().passwords.begin_load();
        let loaded = Box::pin(self.download_and_load(session, view)).await;
        drop(only);
        self.drop_unused_snapshot().await;
        self.notes().has_load_failed = loaded.is_err();
        loaded.inspect_err(|_| self.notes().passwords.fail_load())?;
        self.notes().passwords.end_load(self.clock.now());
        tracing::info!(revision = self.view().revision, "loaded the snapshot of the source");
        self.note_success(super::copy::JOB);
        Ok(())
    }

    async fn download_and_load(&self, session: &Session, view: &FollowView) -> Result<(), Problem> {
        // First, so that a change during the download is noticed.
        let users = session.users().await?.identity;
        raft::internal::task_step("follow/users-read").await;
        let quota_bytes = self.quota_of_whole_copy(view).await;
        let (survey, import) = self.fetch_snapshot(session).await?;
        raft::internal::task_step("follow/snapshot-read").await;
        let (state, own) = (survey.state, view.revision);
        if state.revision < own.max(view.state.gap_end) {
            return Err("the source has sent an outdated snapshot".into());
        }
        if own > 1 && view.state.is_whole(own) && survey.blank.is_some_and(|bumped| bumped > own) {
            let why = format!(
                "the source was restored from a backup with a jump in its revisions, after revision {own}"
            );
            self.decide(view.state.turn, Event::Strand(why.clone())).await?;
            return Err(why.into());
        }
        self.copy_users(view, &state.auth, users).await?;
        self.wants_snapshot.send_replace(false);
        let granted = state.leases.into_iter().filter(|(lease, _)| !leases::is_mark(*lease));
        self.propose_leases(view.state.turn, granted.map(|(lease, ttl_ms)| (lease, Some(ttl_ms))).collect())
            .await?;

        let gap_end = Some(state.compacted.max(view.state.gap_end)).filter(|end| *end > own).unwrap_or(0);
        let mut copier =
            Copier::new(self, None, Batch { after: own, gap_end, blank: survey.blank, ..Batch::default() });
        if gap_end > 0 && own > 1 && !raft::mutant!("gap-keeps-keys") {
            raft::sometimes!("follow/overtaken");
            self.expect_room(&import, quota_bytes).await?;
            copier.additions = self.deletions(&import, own, gap_end).await?;
        }
        let mut versions = import.versions()?;
        loop {
            let part;
            (part, versions) = self.on_worker(move || (next_part(&mut versions, own), versions)).await?;
            let part = part?;
            let Some(last) = part.last().map(|last| last.kv.mod_revision) else { break };
            for Version { order, kv } in part {
                copier.add(Some(order), kv).await?;
            }
            self.notes().activity =
                Some(format!("is loading the source's snapshot: revision {last} of {}", state.revision));
        }
        copier.close(Revision::MAX).await?;
        copier.flush(state.revision).await
    }

    /// How much data this member can hold. `None` if it has no state that a failed load could spoil.
    async fn quota_of_whole_copy(&self, view: &FollowView) -> Option<u64> {
        let monitor = self.api.monitor();
        if view.state.is_whole(view.revision) {
            Some(monitor.quota_bytes(&monitor.status().await))
        } else {
            None
        }
    }

    /// A copy that has begun to cross a gap cannot be promoted until it has ended. So it keeps its older state if the new one would not fit.
    async fn expect_room(&self, import: &Import, quota_bytes: Option<u64>) -> Result<(), Problem> {
        let Some(quota_bytes) = quota_bytes.filter(|quota| *quota < AMPLE_FACTOR * import.bytes) else {
            return Ok(());
        };
        let mut versions = import.versions()?;
        let state_bytes = self.on_worker(move || kv::internal::state_bytes(&mut versions)).await??;
        let needed = quota_for_reload(import.bytes, state_bytes);
        if needed <= quota_bytes {
            return Ok(());
        }
        Err(Problem::Uncopyable(format!(
            "the source's snapshot, so this cluster keeps its older state. It needs {} MiB more; {IF_FULL}",
            (needed - quota_bytes).div_ceil(1 << 20)
        )))
    }

    /// Deletes the keys that the source has changed within the gap after revision `own`, in the first revisions of the gap.
    async fn deletions(
        &self,
        import: &Import,
        own: Revision,
        gap_end: Revision,
    ) -> Result<BTreeMap<Revision, Vec<Change>>, Problem> {
        let older =
            import.versions()?.map(|it| it.map(|Version { kv, .. }| (kv.mod_revision, key_hash(&kv.key))));
        let older = older.take_while(move |it| !it.as_ref().is_ok_and(|(revision, _)| *revision > own));
        let kept: BTreeSet<_> = self.on_worker(move || older.collect::<Result<_, _>>()).await??;
        let (mut deletions, mut revision, mut bytes) = (BTreeMap::<_, Vec<_>>::new(), own + 1, 0);
        let mut from = Some(Bytes::from_static(b"\0"));
        while let Some(start) = from {
            let page =
                Range { keys_only: true, limit: raft::drawn!(PAGE_KEYS), ..Range::of(KeyRange::From(start)) };
            let page = self
                .api
                .data()
                .range(page, Consistency::Serializable)
                .await
                .map_err(|error| error.to_string())?;
            from = page.kvs.last().filter(|_| page.more).map(|last| [&last.key[..], b"\0"].concat().into());
            for run in page.kvs.split(|kv| kept.contains(&(kv.mod_revision, key_hash(&kv.key)))) {
                let Some((first, last)) = run.first().zip(run.last()) else { continue };
                let change = Change::delete(first.key.clone(), &last.key, own);
                // A watch may begin at the end of the gap, and must not see these.
                if bytes > raft::drawn!(ENTRY_BYTES, 200) / 2 && revision + 1 < gap_end {
                    (revision, bytes) = (revision + 1, 0);
                }
                bytes += change.bytes();
                deletions.entry(revision).or_default().push(change);
            }
        }
        Ok(deletions)
    }
}

/// The quota in which a snapshot of the source and its state fit. A quota also counts the log, and old data that waits for the next snapshot.
fn quota_for_reload(snapshot_bytes: u64, state_bytes: u64) -> u64 {
    let bytes = snapshot_bytes + state_bytes;
    bytes + (bytes / 3).min(MARGIN_BYTES_MAX)
}

/// The next versions after a revision. Empty at the end.
fn next_part(
    versions: &mut impl Iterator<Item = Result<Version, BackupError>>,
    after: Revision,
) -> Result<Vec<Version>, BackupError> {
    let (mut part, mut bytes) = (Vec::new(), 0);
    while bytes < ENTRY_BYTES
        && let Some(version) = versions.next().transpose()?
    {
        if version.kv.mod_revision > after {
            bytes += size_of::<Version>() + version.kv.key.len() + version.kv.value.len();
            part.push(version);
        }
    }
    Ok(part)
}

impl super::Source {
    /// Saves a snapshot in a new file. `progress` gets the bytes so far and in all.
    ///
    /// # Errors
    /// The source does not answer, or the disk is full.
    pub async fn save(
        &self,
        file: (&SharedDisk, &Path),
        worker: &dyn Worker,
        progress: impl FnMut(u64, u64) + Send,
    ) -> Result<(), String> {
        async { self.session(0).await?.download(file, worker, progress).await }
            .await
            .map_err(|problem| problem.to_string())
    }

    /// The source's newest revision. Also its hash at `revision`, if it is compacted up to `compacted`.
    ///
    /// # Errors
    /// The source does not answer.
    pub async fn hash(
        &self,
        revision: Revision,
        compacted: Revision,
    ) -> Result<(Revision, Option<u32>), String> {
        let session = self.session(0).await.map_err(|problem| problem.to_string())?;
        // For the revision of a compaction, etcd has a hash from before it.
        let found = session.hash(if session.revision == revision { 0 } else { revision }).await.ok();
        let found = found.filter(|it| it.revision == revision && it.compacted == compacted);
        Ok((session.revision, found.map(|it| it.hash)))
    }
}
