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
use kv::auth::Auth;
use kv::backup::{BackupError, Version};
use kv::client::Consistency;
use kv::command::{KeyRange, Range, Revision};
use kv::follow::{Batch, Change, Event, Phase};
use kv::server::FollowView;
use raft::blocking::{Worker, run_on};
use raft::datadir;
use raft::disk::remove::{self, Replacement};
use raft::disk::{File, OpenMode, SharedDisk};

use super::copy::{Copier, ENTRY_BYTES};
use super::{Follower, Problem, Session, leases};
use crate::database::{Import, key_hash};
use crate::proto::etcdserverpb::SnapshotRequest;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;

/// raftkv reads its whole state before it sends the first part.
const FIRST_PART_TIMEOUT: Duration = Duration::from_secs(600);
const PART_TIMEOUT: Duration = Duration::from_secs(30);
const WRITE_BYTES: usize = 1 << 20;
/// How many of this cluster's keys are read at a time.
const PAGE_KEYS: u64 = 4_096;

impl From<BackupError> for Problem {
    fn from(error: BackupError) -> Self {
        // The cause can name a key, and anyone may read the problems.
        tracing::error!("cannot use the source's snapshot: {}", error.to_string().escape_debug());
        "cannot use the source's snapshot; the leader's log says why".into()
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
        let failed =
            |error| Problem(format!("cannot save the source's snapshot in {}: {error}", path.display()));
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
                    let (total, free) = (total >> 20, free >> 20);
                    return Err(failed(std::io::Error::other(format!(
                        "it has {total} MiB, but only {free} MiB are free"
                    ))));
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

    pub(super) async fn load(&self, session: &Session, view: &FollowView) -> Result<(), Problem> {
        tracing::info!(
            revision = view.revision,
            source = session.revision,
            "loading a snapshot of the source"
        );
        let began = self.clock.now();
        self.remove_snapshot().await;
        self.note_success(super::copy::JOB);
        let loaded = Box::pin(self.download_and_load(session, view)).await;
        self.notes().activity = None;
        self.remove_snapshot().await;
        match &loaded {
            Ok(()) => tracing::info!(revision = self.view().revision, "loaded the snapshot of the source"),
            Err(Problem(why)) => {
                // The source must not spend its time on snapshots that fail for the same reason.
                self.note_problem(super::copy::JOB, why.clone());
                self.sleep(self.since(began).min(Duration::from_secs(60))).await;
            }
        }
        loaded
    }

    async fn download_and_load(&self, session: &Session, view: &FollowView) -> Result<(), Problem> {
        // First, so that a change during the download is noticed.
        let (users, _) = session.users().await?;
        raft::internal::task_step("follow/users-read").await;
        let (disk, path) = (Arc::clone(&self.setup.disk), self.snapshot_path());
        let progress = |bytes: u64, total: u64| {
            self.notes().activity =
                Some(format!("has received {} of {} MiB of the source's snapshot", bytes >> 20, total >> 20));
        };
        session.download((&disk, &path), &*self.worker, progress).await?;
        self.notes().activity = Some("is reading the source's snapshot".to_owned());
        let open = move || Import::open(&disk, &path).and_then(|import| Ok((import.survey()?, import)));
        let (survey, import) = self.on_worker(open).await??;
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

    /// Replaces this cluster's users by the source's, unless it has them already. Each replacement raises their revision, which would
    /// end tokens that the source still accepts.
    async fn copy_users(&self, view: &FollowView, source: &Auth, identity: u64) -> Result<(), Problem> {
        let has_them = view.state.phase == Phase::Following
            && view.state.users == Some(identity)
            && self.api.access().auth_of_member().await.is_ok_and(|own| is_copy(&own, source));
        if !has_them {
            self.decide(view.state.turn, Event::Users(Box::new(source.clone()), identity)).await?;
        }
        self.notes().users_copied = Some(self.clock.now());
        Ok(())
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

/// Whether `own` has the source's users, passwords and roles, and accepts no token that the source has ended.
fn is_copy(own: &Auth, source: &Auth) -> bool {
    let [own_users, source_users] = [own, source]
        .map(|auth| auth.users().iter().map(|(name, user)| (name, user.password(), user.roles())));
    own.is_enabled() == source.is_enabled()
        && own.reported_revision() >= source.reported_revision()
        && own.roles() == source.roles()
        && own_users.eq(source_users)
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
            .map_err(|Problem(why)| why)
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
        let session = self.session(0).await.map_err(|Problem(why)| why)?;
        // For the revision of a compaction, etcd has a hash from before it.
        let found = session.hash(if session.revision == revision { 0 } else { revision }).await.ok();
        Ok((session.revision, found.filter(|it| (it.1, it.2) == (revision, compacted)).map(|it| it.0)))
    }
}
