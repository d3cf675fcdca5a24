//! What a watch does not tell: when to begin, compactions, leases, and changes of users. Also finds a leader that reaches the source.

use std::time::Duration;

use futures_util::future::join_all;
use kv::command::Revision;
use kv::follow::{Event, Phase};
use kv::internal::{AskError, Recipient, ask_agent};
use prost::Message as _;
use raft::core::NodeId;
use tonic::Code;

use super::{Follower, Message, Problem, Session, leases};
use crate::proto::raftkvpb::follow_client::FollowClient;
use crate::proto::raftkvpb::{FenceRequest, FollowReport, FollowReportRequest};

pub(super) const BEGIN: &str = "begin";
pub(super) const POLL: &str = "poll";

pub(super) const POLL_PAUSE: Duration = Duration::from_secs(1);
/// The leases are listed in one of so many polls.
const LEASE_POLLS: u64 = 5;
/// A leader that has not reached the source for this long looks for a member that does.
const SILENCE_MAX: Duration = Duration::from_secs(10);

const BOTH_EMPTY: &str = "the source is empty and has a source itself; start the side that is to take writes without --source until it has a key";

const SOURCE_IS_EMPTY_STANDBY: &str = "the source is a standby without a key, and this cluster follows once it has one. If this cluster is \
    its primary, start it without --source until it has a key";

const ADVICE_FOR_OWN_USERS: &str = "If this cluster is the primary, start it without --source until it has a key. If it is to become a copy, \
    start it with empty data directories";

const SOURCE_WAS_CUT: &str = "a cluster of raftkv has taken over from the source, so the source may lack writes; give --source the \
    addresses of that cluster, or of its fronts";

/// Whether a cluster of raftkv is empty, and waits for a source of its own.
pub(super) const fn awaits_source(report: &FollowReport) -> bool {
    report.has_source && report.turn == 0 && report.revision == 1 && report.fenced_by == 0
}

/// Whether a cluster of raftkv follows a source, and has no key yet. Its source may be the empty cluster that asks. If that followed it in
/// turn, neither would ever take a write.
fn is_empty_standby(report: &FollowReport) -> bool {
    report.phase == "following" && report.revision == 1 && !raft::mutant!("empty-standby-followed")
}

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
}

impl Follower {
    /// An empty cluster follows its source. So does one whose standby has taken over from it.
    pub(super) async fn begin(&self) -> Result<(), Problem> {
        // A difference from before a promotion says nothing about the next source.
        self.notes().hashes.take_if(|(_, is_equal, _)| !*is_equal);
        loop {
            let view = self.view();
            if view.state.fence.is_none() && (view.state.phase != Phase::Own || view.revision > 1) {
                self.note_success(BEGIN);
                return Ok(());
            }
            let session = match self.setup.source.session(view.state.fence.map_or(0, |fence| fence.by)).await
            {
                Err(problem)
                    if problem.is_unreachable()
                        && view.state.fence.is_none()
                        && self.empty_source().await.is_some() =>
                {
                    return Err(BOTH_EMPTY.into());
                }
                session => session?,
            };
            if session.cluster == self.cluster() {
                return Err("--source names this cluster itself".into());
            }
            let is_due = match (view.state.fence, session.report().await?) {
                // Only then does the standby have every write of this cluster.
                (Some(fence), report) => {
                    report.is_some_and(|it| it.phase == "took_over" && it.turn == fence.turn + 1)
                }
                (None, Some(report)) if awaits_source(&report) => {
                    return Err(BOTH_EMPTY.into());
                }
                (None, Some(report)) if is_empty_standby(&report) => {
                    return Err(SOURCE_IS_EMPTY_STANDBY.into());
                }
                (None, _) => {
                    leases::expect_no_mark(&session).await?;
                    self.expect_no_loss_of_users(&session).await?;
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

    /// Following replaces this cluster's users by the source's. A primary that gets `--source` before its first key must not lose its users
    /// to an empty site, and no cluster may lose its authentication.
    async fn expect_no_loss_of_users(&self, source: &Session) -> Result<(), Problem> {
        let own = self.api.access().auth_of_member().await.map_err(|error| error.to_string())?;
        let has_users = !own.users().is_empty();
        if has_users && source.revision == 1 && !raft::mutant!("empty-source-erases-users") {
            return Err(
                format!("this cluster has users, and the source has no key. {ADVICE_FOR_OWN_USERS}").into()
            );
        }
        if own.is_enabled() && !source.has_authentication().await? && !raft::mutant!("open-source-unlocks") {
            return Err(format!(
                "this cluster has authentication, and the source has none. {ADVICE_FOR_OWN_USERS}"
            )
            .into());
        }
        Ok(())
    }

    /// A member of a source that is empty, and has a source itself. That may be this cluster. It answers no linearizable read then,
    /// because neither side takes writes.
    pub(super) async fn empty_source(&self) -> Option<(Session, FollowReport)> {
        for session in self.setup.source.unchecked_sessions() {
            if let Ok(report) = session.report().await {
                return report.filter(|it| it.has_source && it.revision == 1).map(|it| (session, it));
            }
        }
        None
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
        let mut was_cut = false;
        for round in 0.. {
            let view = self.view();
            let session = self.session().await?;
            self.note_contact(session.revision);
            self.setup.source.leave_if_not_current(&session);
            if view.state.users.is_some() && !view.state.is_loading(view.revision) {
                self.copy_compaction(&session, state.turn).await?;
                // A closed site lacks the leases that this copy has got from the new one.
                if round % LEASE_POLLS == 0 && session.is_current {
                    was_cut = self.copy_leases(&session, state.turn, false).await?;
                }
                self.poll_users(&session).await?;
            }
            if !session.is_current {
                return Err("the source takes no writes itself, so another store may have newer ones".into());
            }
            if was_cut && !raft::mutant!("cut-source-trusted") {
                self.note_problem(POLL, &SOURCE_WAS_CUT.into());
            } else {
                self.note_success(POLL);
            }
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

    /// A follower learns the result of the last comparison from its leader. It replaces a leader without a source, which would neither
    /// copy nor replay.
    pub(super) async fn check_leader(&self) -> Result<(), Problem> {
        loop {
            self.sleep(SILENCE_MAX / 2).await;
            let answer = ask_agent(&self.api, Recipient::Leader, Message::Report.encode()).await;
            if let Ok(report) = &answer
                && let Ok(FollowReport { turn, hashes: Some(hashes), .. }) = FollowReport::decode(&report[..])
            {
                kv::internal::note_comparison(&self.api, turn, hashes.equal);
            }
            if let Err(idle @ AskError::NoAgent(_)) = answer {
                tracing::warn!("taking the leadership, because {idle}");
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
            let answers = join_all(
                members.iter().map(|member| self.ask(*member, Message::Prepare { renews_leases: false })),
            )
            .await;
            for (member, _) in members.into_iter().zip(answers).filter(|(_, answer)| answer.is_ok()) {
                tracing::warn!(to = member.0, "handing the leadership to a member that reaches the source");
                if self.api.cluster().transfer_leader(Some(member)).await.is_ok() {
                    break;
                }
            }
        }
    }
}
