//! Compares the history of this cluster with the source's, by the number that `HashKV` gives on each side.

use std::time::Duration;

use kv::command::Revision;
use kv::server::FollowView;

use super::upkeep::POLL_PAUSE;
use super::{Follower, Problem, Session, mirrors};
use crate::messages::convert::number;
use crate::proto::etcdserverpb::HashKvRequest;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;

pub(super) const JOB: &str = "compare";

/// etcd commits no writes while it hashes. So the pause until the next comparison is this many times as long, within these bounds.
const PAUSE_FACTOR: u32 = 1_000;
const PAUSE_MIN: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(3_600);
const HASH_TIMEOUT: Duration = Duration::from_secs(600);
/// How long this cluster may take to reach the revision that the source has hashed.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// The hash of a whole history.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HistoryHash {
    pub(crate) hash: u32,
    /// Its newest revision.
    pub(crate) revision: Revision,
    /// Its oldest readable revision.
    pub(crate) compacted: Revision,
}

impl Session {
    /// The hash at `revision`, or at the newest one for 0.
    pub(crate) async fn hash(&self, revision: Revision) -> Result<HistoryHash, Problem> {
        let mut client = MaintenanceClient::new(self.endpoint.clone());
        let revision = revision.cast_signed();
        let found = self.within(HASH_TIMEOUT, client.hash_kv(HashKvRequest { revision })).await?;
        // etcd 3.4 has no field for it.
        let candidates = [found.hash_revision, revision, found.header.unwrap_or_default().revision];
        let hashed = candidates.into_iter().find(|it| *it > 0).unwrap_or(0);
        Ok(HistoryHash {
            hash: found.hash,
            revision: number(hashed),
            compacted: number(found.compact_revision),
        })
    }
}

fn pause_after(hashing: Duration) -> Duration {
    (PAUSE_FACTOR * hashing).max(PAUSE_MIN).min(raft::drawn!(PAUSE_MAX, 2_000))
}

impl Follower {
    pub(super) async fn compare(&self) -> Result<(), Problem> {
        loop {
            if self.is_comparison_due() {
                let began = self.clock.now();
                if let Err(problem) = Box::pin(self.compare_now()).await {
                    self.note_problem(JOB, &problem);
                }
                // The source must not spend its time on hashes.
                self.sleep((4 * self.since(began)).min(Duration::from_secs(60))).await;
            }
            self.sleep(POLL_PAUSE / 4).await;
        }
    }

    fn is_comparison_due(&self) -> bool {
        let view = self.view();
        let notes = self.notes();
        let pause = pause_after(notes.hashing);
        let is_copying =
            view.state.users.is_none() || notes.activity.is_some() || view.state.is_loading(view.revision);
        let source_answers = notes.contact.is_some_and(|(_, at)| self.since(at) < 2 * POLL_PAUSE);
        notes.hashes.is_none_or(|(.., at)| self.since(at) >= pause) && !is_copying && source_answers
    }

    async fn compare_now(&self) -> Result<(), Problem> {
        let before = self.view();
        let session = self.session().await?;
        if before.compacted > 1 && !session.is_compacted(before.compacted - 1).await? {
            // The way back is about to compact the source.
            if mirrors(&before) {
                return Ok(());
            }
            let revision = before.compacted;
            return Err(format!(
                "cannot compare the hashes until the source is compacted up to revision {revision}"
            )
            .into());
        }
        let began = self.clock.now();
        let mut theirs = session.hash(0).await?;
        self.notes().hashing = self.since(began);
        raft::internal::task_step("follow/source-hashed").await;
        let Some(mut own) = self.own_hash(theirs, &before).await? else { return Ok(()) };
        if own != u64::from(theirs.hash)
            && let Some(as_copied) = Box::pin(self.hash_as_copied(&session)).await?
        {
            self.notes().hashing = self.since(began);
            let Some(again) = self.own_hash(as_copied, &before).await? else { return Ok(()) };
            (own, theirs) = (again, as_copied);
        }
        let revision = theirs.revision;
        let is_equal = own == u64::from(theirs.hash);
        self.notes().hashes = Some((revision, is_equal, self.clock.now()));
        kv::internal::note_comparison(&self.api, before.state.turn, is_equal);
        self.note_success(JOB);
        if is_equal {
            return Ok(());
        }
        tracing::error!(
            revision,
            own,
            source = theirs.hash,
            "the hashes of this cluster and its source differ"
        );
        if mirrors(&before) {
            self.end_way_back(format!("the source has another hash at revision {revision}")).await?;
        }
        Ok(())
    }

    /// This cluster's hash of the same revisions. `None` if a compaction or a switch has come between; the next attempt counts then.
    async fn own_hash(&self, theirs: HistoryHash, before: &FollowView) -> Result<Option<u64>, Problem> {
        let is_there =
            |view: &FollowView| view.revision >= theirs.revision && view.compacted.max(1) >= theirs.compacted;
        let caught_up =
            raft::clock::timeout(&*self.clock, CATCH_UP_TIMEOUT, self.api.follow().until(is_there)).await;
        let Ok(view) = caught_up else { return Ok(None) };
        if view.compacted.max(1) != theirs.compacted.max(1) {
            return Ok(None);
        }
        let own = self.api.data().hash(Some(theirs.revision)).await;
        let own = own.map_err(|error| format!("cannot hash this cluster: {error}"))?;
        Ok((own.compacted == view.compacted && view.state.turn == before.state.turn).then_some(own.hash))
    }

    /// etcd can change a key twice in one revision, and a copy keeps only the last change. So etcd's hash differs until that revision
    /// is compacted. Returns the hash that a true copy has, from a snapshot, or `None` if no snapshot is needed to know that the two differ.
    async fn hash_as_copied(&self, session: &Session) -> Result<Option<HistoryHash>, Problem> {
        // Hashes that differ stay so, and raftkv as the source has no such revisions.
        let is_known = self.notes().hashes.is_some_and(|(_, is_equal, _)| !is_equal);
        if is_known || session.report().await?.is_some() {
            return Ok(None);
        }
        // No cutover may rely on the last comparison any more.
        self.notes().hashes = None;
        let only = self.wait_for_snapshot_slot().await;
        let hashed = async {
            let (survey, import) = self.fetch_snapshot(session).await?;
            let (revision, compacted) = (survey.state.revision, survey.state.compacted);
            let hash = self.on_worker(move || import.hash(&survey)).await??;
            Ok(Some(HistoryHash { hash, revision, compacted }))
        };
        let hashed = hashed.await;
        drop(only);
        self.drop_unused_snapshot().await;
        if let Err(problem) = &hashed {
            // The next attempt costs the source another hash, and may fail alike.
            self.note_problem(JOB, problem);
            let hashing = self.notes().hashing;
            self.sleep(pause_after(hashing) / 10).await;
        }
        hashed
    }
}
