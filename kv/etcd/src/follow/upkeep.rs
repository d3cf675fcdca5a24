//! What a watch does not tell: when to begin, compactions, changes of users, and whether both histories are equal.

use std::time::Duration;

use futures_util::future::join_all;
use kv::command::Revision;
use kv::follow::{Event, Phase};
use raft::core::NodeId;
use tonic::Code;

use super::{Follower, PREPARE, Problem, Session, leases, mirrors};
use crate::messages::convert::number;
use crate::proto::etcdserverpb::HashKvRequest;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::proto::raftkvpb::follow_client::FollowClient;
use crate::proto::raftkvpb::{FenceRequest, FollowReport, FollowReportRequest};

pub(super) const BEGIN: &str = "begin";
pub(super) const POLL: &str = "poll";
pub(super) const COMPARE: &str = "compare";

const POLL_PAUSE: Duration = Duration::from_secs(1);
/// The leases are listed in one of so many polls.
const LEASE_POLLS: u64 = 5;
/// etcd commits no writes while it hashes. So the pause until the next comparison is this many times as long, within these bounds.
const COMPARE_FACTOR: u32 = 1_000;
const COMPARE_PAUSE: Duration = Duration::from_secs(10);
const COMPARE_PAUSE_MAX: Duration = Duration::from_secs(3_600);
const HASH_TIMEOUT: Duration = Duration::from_secs(600);
/// A leader that has not reached the source for this long looks for a member that does.
const SILENCE_MAX: Duration = Duration::from_secs(10);

impl Session {
    /// `None` unless the source is a cluster of raftkv that can have a standby.
    pub(super) async fn report(&self) -> Result<Option<FollowReport>, Problem> {
        let mut client = FollowClient::new(self.endpoint.clone());
        match self.call(client.report(FollowReportRequest { confirmed: true })).await {
            Err(status) if status.code() == Code::Unimplemented => Ok(None),
            report => Ok(Some(report?)),
        }
    }

    /// Returns the source's revision afterwards.
    pub(super) async fn fence(&self, request: FenceRequest) -> Result<Revision, Problem> {
        match self.call(FollowClient::new(self.endpoint.clone()).fence(request)).await {
            Err(status) if request.lift && status.code() == Code::Unimplemented => Ok(0),
            answer => Ok(answer?.revision),
        }
    }

    /// The hash of the whole history, its newest revision, and its oldest readable one.
    pub(crate) async fn hash(&self, revision: Revision) -> Result<(u32, Revision, Revision), Problem> {
        let (mut client, revision) = (MaintenanceClient::new(self.endpoint.clone()), revision.cast_signed());
        let found = self.within(HASH_TIMEOUT, client.hash_kv(HashKvRequest { revision })).await?;
        // etcd 3.4 has no field for it.
        let hashed = [found.hash_revision, revision, found.header.unwrap_or_default().revision]
            .into_iter()
            .find(|it| *it > 0);
        Ok((found.hash, number(hashed.unwrap_or(0)), number(found.compact_revision)))
    }
}

impl Follower {
    /// An empty cluster follows its source. So does one whose standby has taken over from it.
    pub(super) async fn begin(&self) -> Result<(), Problem> {
        loop {
            let view = self.view();
            if view.state.fence.is_none() && (view.state.phase != Phase::Own || view.revision > 1) {
                self.note_success(BEGIN);
                return Ok(());
            }
            let session = self.setup.source.session(view.state.fence.map_or(0, |fence| fence.by)).await?;
            if session.cluster == self.cluster() {
                return Err("--source names this cluster itself".into());
            }
            let is_due = match (view.state.fence, session.report().await?) {
                // Only then does the standby have every write of this cluster.
                (Some(fence), report) => {
                    report.is_some_and(|it| it.phase == "took_over" && it.turn == fence.turn + 1)
                }
                (None, Some(report)) if report.has_source && report.turn == 0 && report.revision == 1 => {
                    return Err("the source is empty and has a source itself; start the side that is to take writes without --source".into());
                }
                (None, _) => {
                    leases::expect_no_mark(&session).await?;
                    true
                }
            };
            self.note_success(BEGIN);
            if is_due && self.api.cluster().cluster_version() >= Some(kv::version::ClusterVersion::V4) {
                tracing::info!(source = format!("{:x}", session.cluster), "following the source");
                return self.decide(view.state.turn, Event::Follow(session.cluster)).await;
            }
            self.sleep(POLL_PAUSE / 4).await;
        }
    }

    pub(super) async fn poll(&self) -> Result<(), Problem> {
        let state = self.view().state;
        if !state.failure.is_empty() {
            // The request for a fence may have arrived, or may still be on its way.
            self.session()
                .await?
                .fence(FenceRequest { by: self.cluster(), turn: state.turn, lift: true })
                .await?;
        }
        for round in 0.. {
            let (view, session) = (self.view(), self.session().await?);
            self.note_contact(session.revision);
            if view.state.users.is_some() && !view.state.is_loading(view.revision) {
                self.copy_compaction(&session, state.turn).await?;
                if round % LEASE_POLLS == 0 {
                    self.copy_leases(&session, state.turn, false).await?;
                }
                if Some(session.users().await?.0) != self.view().state.users {
                    self.wants_snapshot.send_replace(true);
                }
            }
            if !session.is_current {
                return Err("the source takes no writes itself, so another store may have newer ones".into());
            }
            self.note_success(POLL);
            self.sleep(raft::drawn!(POLL_PAUSE, 100)).await;
        }
        Ok(())
    }

    pub(super) async fn copy_compaction(&self, session: &Session, turn: u64) -> Result<(), Problem> {
        let view = self.view();
        match session.compacted(view.compacted).await? {
            Some(revision) if view.compacted < view.revision => {
                raft::internal::task_step("follow/compaction-found").await;
                self.decide(turn, Event::Compact(revision)).await
            }
            _ => Ok(()),
        }
    }

    pub(super) async fn compare(&self) -> Result<(), Problem> {
        loop {
            let pause = (COMPARE_FACTOR * self.notes().hashing)
                .max(COMPARE_PAUSE)
                .min(raft::drawn!(COMPARE_PAUSE_MAX, 2_000));
            let (view, hashes) = (self.view(), self.notes().hashes);
            let contact = self.notes().contact;
            let is_due = hashes.is_none_or(|(.., at)| self.since(at) >= pause);
            let is_copying = view.state.users.is_none()
                || self.notes().activity.is_some()
                || view.state.is_loading(view.revision);
            if is_due && !is_copying && contact.is_some_and(|(_, at)| self.since(at) < 2 * POLL_PAUSE) {
                let began = self.clock.now();
                if let Err(Problem(why)) = self.compare_now().await {
                    self.note_problem(COMPARE, why);
                }
                // The source must not spend its time on hashes.
                self.sleep((4 * self.since(began)).min(Duration::from_secs(60))).await;
            }
            self.sleep(POLL_PAUSE / 4).await;
        }
    }

    async fn compare_now(&self) -> Result<(), Problem> {
        let (before, session) = (self.view(), self.session().await?);
        if before.compacted > 1 && !session.is_compacted(before.compacted - 1).await? {
            let revision = before.compacted;
            return match mirrors(&before) {
                true => Ok(()),
                false => Err(format!(
                    "cannot compare the hashes until the source is compacted up to revision {revision}"
                )
                .into()),
            };
        }
        let began = self.clock.now();
        let (theirs, revision, compacted) = session.hash(0).await?;
        self.notes().hashing = self.since(began);
        raft::internal::task_step("follow/source-hashed").await;
        let is_there =
            |view: &kv::server::FollowView| view.revision >= revision && view.compacted.max(1) >= compacted;
        let caught_up =
            raft::clock::timeout(&*self.clock, SILENCE_MAX, self.api.follow().until(is_there)).await;
        // A compaction in between only means that the next attempt counts.
        let Some(own) = caught_up.ok().filter(|view| view.compacted.max(1) == compacted.max(1)) else {
            return Ok(());
        };
        let hash = self
            .api
            .data()
            .hash(Some(revision))
            .await
            .map_err(|error| format!("cannot hash this cluster: {error}"))?;
        if hash.compacted != own.compacted || own.state.turn != before.state.turn {
            return Ok(());
        }
        let is_equal = hash.hash == u64::from(theirs);
        self.notes().hashes = Some((revision, is_equal, self.clock.now()));
        self.note_success(COMPARE);
        if !is_equal {
            tracing::error!(
                revision,
                own = hash.hash,
                source = theirs,
                "the hashes of this cluster and its source differ"
            );
        }
        if !is_equal && mirrors(&own) {
            return self.end_way_back(format!("the source has another hash at revision {revision}")).await;
        }
        Ok(())
    }

    /// A leader without a source would neither copy nor replay.
    pub(super) async fn replace_idle_leader(&self) -> Result<(), Problem> {
        loop {
            self.sleep(SILENCE_MAX / 2).await;
            let answer = self.api.follow().ask(None, super::message(super::REPORT, 0)).await;
            if answer.is_err_and(|why| why.ends_with(kv::follow::NO_SOURCE)) {
                tracing::warn!("taking the leadership from a member that {}", kv::follow::NO_SOURCE);
                let _ = self
                    .api
                    .cluster()
                    .transfer_leader(Some(NodeId(self.api.monitor().member_state().member)))
                    .await;
            }
        }
    }

    /// Each member may reach only the member of the source on its own machine.
    pub(super) async fn hand_over(&self) -> Result<(), Problem> {
        loop {
            self.sleep(SILENCE_MAX).await;
            if self.notes().contact.is_some_and(|(_, at)| self.since(at) < SILENCE_MAX)
                || self.session().await.is_ok()
            {
                continue;
            }
            let members = self.api.follow().members();
            let answers = join_all(members.iter().map(|member| self.ask(*member, PREPARE, 0))).await;
            for (member, _) in members.into_iter().zip(answers).filter(|(_, answer)| answer.is_ok()) {
                tracing::warn!(to = member.0, "handing the leadership to a member that reaches the source");
                if self.api.cluster().transfer_leader(Some(member)).await.is_ok() {
                    break;
                }
            }
        }
    }
}
