//! Takes writes without the consent of the other side. That can lose writes, so the operator must accept a plan first.

use futures_util::future::join_all;
use kv::backup::REVISION_BUMP;
use kv::follow::{Event, Phase, Step};
use kv::internal::cluster_health::Reports;
use kv::internal::health;
use kv::server::{Api, FollowView};
use raft::clock;
use raft::core::NodeId;

use super::machine::PAUSE_MAX;
use super::obstacle::Obstacle;
use super::response;
use crate::follow::upkeep::awaits_source;
use crate::follow::users::may_have_old_passwords;
use crate::follow::{Follower, Message, Problem, Session};
use crate::proto::raftkvpb::switch_response::Outcome;
use crate::proto::raftkvpb::{FenceRequest, SwitchRequest, SwitchResponse};

const OLD_PASSWORDS: &str = "etcd 3.4 does not tell when a password changes, so this cluster has those of its last snapshot of etcd; \
    set each one again that has changed since it began to follow";

const EMPTY_SOURCE: &str = "the source is empty, and waits for a source of its own. If that is this cluster, nothing is lost, and the \
    source follows it from now on. If it is a third store, neither gets its keys";

const NO_AUTHENTICATION: &str = "this cluster has no authentication, even if the other side has enabled it since: whoever reaches a \
    member or a front can then read and write all keys";

const OLD_USERS: &str = "this cluster lacks the other side's later changes of users, passwords and roles: a user that was deleted there \
    works again here, and so does an old password. Repeat those changes";

const WRITES_IN_SOURCE: &str = "to list the writes that only the source has, run `etcdctl watch --prefix '' --rev=REVISION` there. \
    If the source was restored, REVISION is the one with which it started again, plus one. If this cluster was recovered, it is \
    the last one that the recovery kept, plus one";

/// A line of the plan for each member that has not answered.
///
/// A front cannot tell whether the other members are down or have taken over, and in the first case it must pass its clients. So it
/// goes on until it finds the mark, which needs a source that both sides reach.
fn warn_of_silent_members(api: &Api, answers: &Reports) -> Vec<String> {
    let warn = |NodeId(id)| {
        format!(
            "member {id} does not answer. If it has a front, that may pass clients to the source until this cluster reaches either of \
             the two, and their writes are not copied; so stop its process first, and do not start it before the others"
        )
    };
    api.follow().members().into_iter().filter(|member| !answers.contains_key(member)).map(warn).collect()
}

/// Opens a cluster that neither follows nor takes writes. This member may run without the source and the front that others have.
pub(super) async fn reopen(api: &Api, request: SwitchRequest, view: &FollowView) -> SwitchResponse {
    let loss = match view.state.fence {
        Some(fence) => format!(
            "the standby {:x} has closed this cluster to writes at revision {}; all that it has written since is lost here",
            fence.by, view.revision
        ),
        None => format!(
            "this cluster follows no source, because {}; all that it had not copied is lost here",
            view.state.failure
        ),
    };
    let mut plan = vec![loss];
    plan.extend(warn_of_silent_members(api, &kv::internal::health_reports(api).await));
    if view.state.phase == Phase::Stranded {
        plan.push(WRITES_IN_SOURCE.to_owned());
    }
    force(api, request, plan).await
}

/// `plan` says what is lost.
async fn force(api: &Api, request: SwitchRequest, mut plan: Vec<String>) -> SwitchResponse {
    plan.push(format!(
        "the revision jumps by {REVISION_BUMP}, so all watches end and clients read their keys again. If the other side was \
         restored or recovered since the last copy, it has jumped too; then restart its clients"
    ));
    plan.push("the other side is not closed to writes: stop it, or keep its clients away from it".to_owned());
    let is_open_to_all = api.access().auth_of_member().await.is_ok_and(|auth| !auth.is_enabled());
    plan.push(if is_open_to_all { NO_AUTHENTICATION } else { OLD_USERS }.to_owned());
    if api.follow().view().is_some_and(|view| may_have_old_passwords(&view)) {
        plan.push(OLD_PASSWORDS.to_owned());
    }
    if !request.accept_loss {
        return response(Outcome::NeedsConsent, plan);
    }
    if request.dry_run {
        return response(Outcome::Ready, plan);
    }
    match api.follow().submit(Step::InTurn(request.turn, Event::Force)).await {
        Ok(true) => response(Outcome::Done, plan),
        Ok(false) => response(Outcome::Refused, [Obstacle::TurnEnded]),
        Err(why) => response(Outcome::Interrupted, [why]),
    }
}

impl Follower {
    /// Like [`reopen`], for a member with a source.
    pub(super) async fn reopen(
        &self,
        request: SwitchRequest,
        view: &FollowView,
    ) -> Result<SwitchResponse, Obstacle> {
        if let Ok(other) = self.setup.source.session(0).await {
            let is_the_standby = view.state.fence.is_some_and(|fence| fence.by == other.cluster);
            if is_the_standby && other.is_current {
                return Err(Obstacle::StandbyAnswers);
            }
            // A front that starts must not pass clients to the source any more.
            if self.setup.front.is_some() && request.accept_loss && !request.dry_run {
                self.set_mark(&other, request.turn + 1).await?;
            }
        }
        Ok(reopen(&self.api, request, view).await)
    }

    /// Two empty sites that are each other's source wait for each other.
    pub(super) async fn source_that_waits_too(&self) -> Option<Session> {
        if self.view().revision > 1 || raft::mutant!("empty-sites-wait") {
            return None;
        }
        // It would follow that source first, which replaces its users.
        let own = self.api.access().auth_of_member().await.ok()?;
        if own.is_enabled() || !own.users().is_empty() {
            return None;
        }
        let (session, report) = self.empty_source().await?;
        awaits_source(&report).then_some(session)
    }

    /// A source that is closed does not wait any more. This cluster can then follow it, and the command goes on as a usual promotion.
    pub(super) async fn close_empty_source(
        &self,
        source: &Session,
        request: SwitchRequest,
    ) -> Result<SwitchResponse, Obstacle> {
        if !request.accept_loss {
            return Ok(response(Outcome::NeedsConsent, [EMPTY_SOURCE]));
        }
        if request.dry_run {
            return Ok(response(Outcome::Ready, [EMPTY_SOURCE]));
        }
        source.fence(FenceRequest { by: self.cluster(), turn: request.turn + 1, lift: false }).await?;
        Err(Obstacle::ClosedEmptySource)
    }

    /// Promotes a standby whose source does not answer, for the reason `silence`.
    pub(super) async fn promote_alone(
        &self,
        request: SwitchRequest,
        silence: Problem,
    ) -> Result<SwitchResponse, Obstacle> {
        let reaches_source = async |member: NodeId| {
            let asked = self.ask(member, Message::Prepare { renews_leases: false });
            matches!(clock::timeout(&*self.clock, PAUSE_MAX, asked).await, Ok(Ok(_)))
        };
        if join_all(self.api.follow().members().into_iter().map(reaches_source)).await.contains(&true) {
            return Err(Obstacle::OtherMemberReachesSource);
        }
        let answers = kv::internal::health_reports(&self.api).await;
        // Such a member is about to close the copy, which has admitted this command without a user.
        if answers.values().any(|it| it.has(health::Obstacle::AwaitsUsers)) {
            return Err(Obstacle::UsersOutdated);
        }
        let FollowView { state, revision, .. } = self.view();
        if !state.is_whole(revision) {
            return Err(Obstacle::PartialCopy(silence));
        }
        let loss = match self.notes().contact {
            Some((theirs, at)) if theirs <= revision => {
                format!(
                    "it last answered {} s ago, and any later revisions are lost",
                    self.since(at).as_secs()
                )
            }
            Some((theirs, at)) => format!(
                "it last answered {} s ago at revision {theirs}, so at least {} revisions are lost, and all that it wrote since",
                self.since(at).as_secs(),
                theirs - revision
            ),
            None => {
                "it has not answered this leader, so all its later revisions are lost, however many they are"
                    .to_owned()
            }
        };
        let kept = format!("this cluster has the source's writes up to revision {revision}");
        let mut plan = vec![silence.to_string(), kept, loss];
        if let Some((at, false, _)) = self.notes().hashes {
            plan.push(format!(
                "but the hashes DIFFERED at revision {at}, so this cluster may lack earlier writes too"
            ));
        }
        if self.setup.front.is_some() {
            plan.extend(warn_of_silent_members(&self.api, &answers));
        }
        if *self.wants_snapshot.borrow() {
            plan.push("this cluster was waiting for a snapshot, so it may lack the last changes of users and passwords".to_owned());
        }
        Ok(force(&self.api, request, plan).await)
    }
}
