//! The operator's commands: the cut, the return, the end of the way back, and the promotion of a standby.
//!
//! A switch has the same course in each direction. The leader checks and prepares while clients still write. One entry then stops
//! all writes. The other side gets the last revisions and the leases, and a second entry lets it take writes. If a step fails or takes
//! too long, the second entry calls the switch off instead. A new leader does that too.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use kv::backup::REVISION_BUMP;
use kv::command::Revision;
use kv::follow::{Event, NO_SOURCE, Phase, Step, Via};
use kv::server::{Api, FollowView};
use prost::Message;
use raft::clock;
use raft::core::NodeId;

use super::{COMPARE_TLS, DRAIN, Follower, PREPARE, Problem, SWITCH, Session, leases};
use crate::proto::etcdserverpb::cluster_client::ClusterClient;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::proto::etcdserverpb::{self as pb, alarm_request::AlarmAction};
use crate::proto::raftkvpb::switch_request::Action;
use crate::proto::raftkvpb::switch_response::Outcome;
use crate::proto::raftkvpb::{FenceRequest, SwitchRequest, SwitchResponse};

/// How long clients may have to wait before a switch is called off.
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// The other side must be able to catch up within this time before a switch begins.
const LAG_MAX: Duration = Duration::from_millis(500);
/// etcd 3.4 does not tell when a password changes, so the users must have been copied within this time.
const USERS_AGE_MAX: Duration = Duration::from_secs(30);

const AT_THE_FRONT: [&str; 5] = [
    "connections to the front are closed once, and new ones wait until the switch is over",
    "a request that is under way fails, and may or may not have been done",
    "watches resume without a gap, unless the last revision that they were told of is compacted",
    "no lease ends earlier than it would have",
    "the ids of the cluster and its members change, and clients with a password log in again",
];
const LOCKED_OUT: &str = "this etcd refuses a login that carries an old token, so clients with a password must restart after \
    `raftkv cut back`; etcd 3.5 and later accept it";
const AT_A_STANDBY: [&str; 3] = [
    "the source refuses writes, renewals and linearizable reads from now on, so clients must move to this cluster",
    "watches resume here without a gap, and each lease has its full time again",
    "the ids of the cluster and its members change, and clients with a password log in again",
];

/// Why a switch has not begun.
enum Obstacle {
    Refused(String),
    NotYet(String),
}

impl From<Problem> for Obstacle {
    fn from(Problem(why): Problem) -> Self {
        if why == super::source::TOKEN_EXPIRED { Self::NotYet(why) } else { Self::Refused(why) }
    }
}

fn refuse<T>(why: impl Into<String>) -> Result<T, Obstacle> {
    Err(Obstacle::Refused(why.into()))
}

fn response(outcome: Outcome, lines: impl IntoIterator<Item = impl ToString>) -> SwitchResponse {
    SwitchResponse {
        outcome: outcome.into(),
        lines: lines.into_iter().map(|line| line.to_string()).collect(),
        pause_ms: 0,
    }
}

/// Carries out a command on any member.
pub(crate) async fn switch(api: &Api, request: SwitchRequest) -> SwitchResponse {
    let follow = api.follow();
    if !follow.has_agent() {
        return match follow
            .view()
            .and_then(|view| reopening(&view))
            .filter(|_| request.action() == Action::Promote)
        {
            Some(loss) => force(api, request, vec![loss]).await,
            None => response(Outcome::Refused, ["this member runs without --source"]),
        };
    }
    let answer = follow.ask(None, [vec![SWITCH], request.encode_to_vec()].concat().into()).await;
    let answer = answer.and_then(|answer| SwitchResponse::decode(answer).map_err(|error| error.to_string()));
    answer.unwrap_or_else(|why| {
        response(if why.ends_with(NO_SOURCE) { Outcome::NotYet } else { Outcome::Interrupted }, [why])
    })
}

/// What is lost if a cluster that neither follows nor takes writes is promoted.
fn reopening(view: &FollowView) -> Option<String> {
    match view.state.fence {
        Some(fence) => Some(format!(
            "the standby {:x} has closed this cluster to writes at revision {}; all that it has written since is lost here",
            fence.by, view.revision
        )),
        None => (view.state.phase == Phase::Stranded).then(|| {
            format!(
                "this cluster follows no source, because {}; all that it had not copied is lost here",
                view.state.failure
            )
        }),
    }
}

/// Takes writes without the other side's consent, if the operator accepts the plan.
async fn force(api: &Api, request: SwitchRequest, mut plan: Vec<String>) -> SwitchResponse {
    plan.push(format!(
        "the revision jumps by {REVISION_BUMP}, so all watches end and clients read their keys again"
    ));
    plan.push("the other side is not closed to writes: stop it, or keep its clients away from it".to_owned());
    if !request.accept_loss || request.dry_run {
        return response(if request.accept_loss { Outcome::Ready } else { Outcome::NeedsConsent }, plan);
    }
    match api.follow().submit(Step::InTurn(request.turn, Event::Force)).await {
        Ok(true) => response(Outcome::Done, plan),
        Ok(false) => response(Outcome::Refused, ["the phase has changed meanwhile"]),
        Err(why) => response(Outcome::Interrupted, [why]),
    }
}

impl Follower {
    pub(super) async fn switch(&self, request: SwitchRequest) -> SwitchResponse {
        let Ok(_only) = self.switching.try_lock() else {
            return response(Outcome::NotYet, ["another switch is under way"]);
        };
        match self.check_and_switch(request).await {
            Ok(response) => response,
            Err(Obstacle::Refused(why)) => response(Outcome::Refused, [why]),
            Err(Obstacle::NotYet(why)) => response(Outcome::NotYet, [why]),
        }
    }

    async fn check_and_switch(&self, request: SwitchRequest) -> Result<SwitchResponse, Obstacle> {
        let view = self.api.follow().confirmed().await.map_err(Obstacle::NotYet)?;
        if view.leads.is_none() {
            return Err(Obstacle::NotYet("the leader is changing".to_owned()));
        }
        if view.state.turn != request.turn {
            return refuse("the phase has changed meanwhile");
        }
        match (request.action(), view.state.phase) {
            (Action::Cut, Phase::Following) => Box::pin(self.cut(request, &view)).await,
            (Action::Promote, Phase::Following) => Box::pin(self.promote(request, &view)).await,
            (Action::Promote, _) if reopening(&view).is_some() => match self.setup.source.session(0).await {
                Ok(other)
                    if other.is_current
                        && view.state.fence.is_some_and(|fence| fence.by == other.cluster) =>
                {
                    refuse(
                        "the standby that has taken over still answers; wait until this cluster follows it",
                    )
                }
                other => {
                    if let Some(other) = other
                        .ok()
                        .filter(|_| self.setup.front.is_some() && request.accept_loss && !request.dry_run)
                    {
                        self.set_mark(&other, request.turn + 1).await?;
                    }
                    Ok(force(&self.api, request, Vec::from_iter(reopening(&view))).await)
                }
            },
            (Action::Back, Phase::Mirroring) => Box::pin(self.go_back(request)).await,
            (Action::Finish, Phase::Mirroring | Phase::TookOver) => {
                let lines =
                    ["the source gets no more writes, and `raftkv cut back` is not possible any more"];
                if request.dry_run {
                    return Ok(response(Outcome::Ready, lines));
                }
                Ok(match self.decide(request.turn, Event::Finish(String::new())).await {
                    Ok(()) => response(Outcome::Done, lines),
                    Err(Problem(why)) => response(Outcome::Interrupted, [why]),
                })
            }
            (_, Phase::Cutting(_) | Phase::Returning) => {
                Err(Obstacle::NotYet("another switch is under way".to_owned()))
            }
            _ => refuse("that is not possible now"),
        }
    }

    /// Stops writes with `begin`, and ends the pause with the event that `finish` returns.
    async fn pause(
        &self,
        turn: u64,
        begin: Event,
        finish: impl Future<Output = Result<Event, Problem>>,
        lines: &[&str],
    ) -> SwitchResponse {
        let began = self.clock.now();
        let switched = async {
            raft::internal::task_step("switch/checked").await;
            self.decide(turn, begin).await?;
            raft::internal::task_step("switch/writes-stopped").await;
            let timed_out = || {
                let step = self.notes().step;
                Err(format!("{step} has taken more than {} s", PAUSE_MAX.as_secs()).into())
            };
            let event =
                clock::timeout(&*self.clock, PAUSE_MAX, finish).await.unwrap_or_else(|_| timed_out())?;
            raft::internal::task_step("switch/caught-up").await;
            self.decide(turn + 1, event).await
        };
        let result = Box::pin(switched).await;
        if let Err(Problem(why)) = &result {
            raft::sometimes!("follow/called-off");
            tracing::warn!("the switch is called off: {}", why.escape_debug());
            // If this fails too, the next leader does it.
            let _ = self.decide(turn + 1, Event::CallOff(why.clone())).await;
        }
        let pause_ms = u64::try_from(self.since(began).as_millis()).unwrap_or(u64::MAX);
        match result {
            Ok(()) => SwitchResponse { pause_ms, ..response(Outcome::Done, lines) },
            Err(Problem(why)) => SwitchResponse { pause_ms, ..response(Outcome::Interrupted, [why]) },
        }
    }

    fn begin_step(&self, step: &'static str) {
        tracing::debug!("{step}");
        self.notes().step = step;
    }

    /// Calls off a switch that no command of this leader is carrying out.
    pub(super) async fn call_off_orphan(&self) -> Result<(), Problem> {
        let (_none, state) = (self.switching.lock().await, self.view().state);
        if matches!(state.phase, Phase::Cutting(_) | Phase::Returning) {
            self.decide(state.turn, Event::CallOff("the leader has changed during it".to_owned())).await?;
        }
        Ok(())
    }

    /// Waits briefly until the other side has a revision, and requires equal hashes.
    async fn expect_equal(&self, caught_up: impl Future) -> Result<(), Obstacle> {
        let is_near = clock::timeout(&*self.clock, LAG_MAX, caught_up).await.is_ok();
        let notes = self.notes();
        let waits_for = |what: &str| {
            let detail = notes.activity.as_ref().map(|it| format!("this cluster {it}")).or(notes
                .problems
                .values()
                .next()
                .cloned());
            Err(Obstacle::NotYet(detail.unwrap_or_else(|| what.to_owned())))
        };
        match notes.hashes {
            Some((revision, false, _)) => {
                refuse(format!("the hashes of the two sides differ at revision {revision}"))
            }
            _ if !is_near || notes.activity.is_some() => waits_for("the other side is still catching up"),
            None => waits_for("the hashes of the two sides are being compared"),
            Some(_) => Ok(()),
        }
    }

    /// Checks that this cluster is a current copy of the source.
    async fn expect_copy(&self, session: &Session, view: &FollowView) -> Result<(), Obstacle> {
        self.expect_equal(self.api.follow().until(|view| view.revision >= session.revision)).await?;
        let (users, has_passwords) = session.users().await?;
        let is_fresh =
            has_passwords || self.notes().users_copied.is_some_and(|at| self.since(at) < USERS_AGE_MAX);
        if view.state.users != Some(users) || !is_fresh {
            self.wants_snapshot.send_replace(true);
            return Err(Obstacle::NotYet("the source's users are being copied".to_owned()));
        }
        let space = self.api.monitor().status().await;
        if !crate::services::maintenance::known_alarms(&self.api, &space).is_empty() {
            return refuse("a member of this cluster is short of disk space; `raftkv status` says which");
        }
        Ok(self.copy_leases(session, view.state.turn, false).await?)
    }

    /// Checks that this member could take its part in a switch. With `renews`, it renews the source's leases in advance.
    pub(super) async fn prepare(&self, renews: bool) -> Result<(), Problem> {
        let session = self.own_session().await?;
        let (passed, served_max) = (
            self.setup.front.as_ref().map_or(0, |front| front.passed()),
            self.api.follow().connections_max(),
        );
        if passed > served_max {
            return Err(format!(
                "its front has {passed} clients, but it serves only {served_max}; raise limits.connections"
            )
            .into());
        }
        self.renew(&session, self.due(self.api.follow().leases().into_keys().filter(|_| renews))).await
    }

    /// The member of the source behind this member's front.
    async fn own_session(&self) -> Result<Session, Problem> {
        match self.setup.front {
            Some(_) => self.setup.source.session_at(0, self.view().state.source).await,
            None => self.session().await,
        }
    }

    /// Afterwards, all that this member has sent or passed to the source is in the source's log, and nothing more follows.
    pub(super) async fn drain(&self, turn: u64) -> Result<(), Problem> {
        let abandoned = self.abandoned.lock().await;
        if *abandoned == turn {
            return Err("it has given up on this switch".into());
        }
        let drained = async {
            self.api.follow().until(|view| view.state.turn >= turn).await;
            if let Some(front) = &self.setup.front {
                front.drained(turn).await;
            }
        };
        clock::timeout(&*self.clock, PAUSE_MAX, drained)
            .await
            .map_err(|_| "it has not closed its connections in time")?;
        self.set_mark(&self.own_session().await?, turn).await
    }

    /// A member that is cut off from the others during a switch learns from the source how it has ended. Without a mark there, the
    /// source takes writes, and no cut succeeds before this member has set one.
    pub(super) async fn outlast_switches(&self) -> Infallible {
        loop {
            let turn = self.api.follow().until(super::is_switching).await.state.turn;
            let asking = async {
                loop {
                    self.sleep(PAUSE_MAX).await;
                    let mut abandoned = self.abandoned.lock().await;
                    let found = async { leases::find_mark(&self.session().await?).await }.await;
                    if matches!(found, Ok(None)) && !raft::mutant!("front-holds-for-ever") {
                        raft::sometimes!("follow/abandoned");
                        *abandoned = turn;
                        self.setup.front.iter().for_each(|front| front.abandon(turn));
                        break;
                    }
                }
                std::future::pending().await
            };
            tokio::select! {
                biased;
                _ = self.api.follow().until(|view| view.state.turn != turn) => {}
                () = asking => {}
            }
        }
    }

    /// Sends a message to all members. Returns them.
    async fn ask_all(&self, kind: u8, number: u64) -> Result<Vec<NodeId>, Problem> {
        let members = self.api.follow().members();
        let ask = |member: NodeId| async move {
            let answer = clock::timeout(&*self.clock, 2 * PAUSE_MAX, self.ask(member, kind, number)).await;
            answer.unwrap_or_else(|_| Err("it does not answer".into())).map_err(|Problem(why)| {
                Problem(format!("a switch needs every member, but member {} is not ready: {why}", member.0))
            })
        };
        let own = self.api.monitor().member_state().member;
        let is_asked =
            |member: &&NodeId| kind != DRAIN || member.0 == own || !raft::mutant!("promoted-undrained");
        try_join_all(members.iter().filter(is_asked).map(|member| ask(*member))).await?;
        Ok(members)
    }

    /// Checks that no client reaches the source but through the front of one of these members.
    async fn expect_fronts(
        &self,
        urls: &[String],
        members: &[NodeId],
    ) -> Result<Vec<(NodeId, String)>, Problem> {
        let found = join_all(urls.iter().map(|url| self.front_at(url))).await;
        let check = |(url, member): (&String, Option<u64>)| {
            match member.map(NodeId).filter(|id| members.contains(id)) {
            Some(member) => Ok((member, url.clone())),
            None => Err(format!(
                "the source advertises {url}, where no front of this cluster answers, so clients could still write to the source; \
                 put a front there. If only this cluster cannot reach that address, add --skip-address-check"
            )
            .into()),
        }
        };
        urls.iter().zip(found).map(check).collect()
    }

    /// What clients notice at the fronts.
    async fn notices(&self, session: &Session) -> Vec<&'static str> {
        let locks_out = self.setup.source.refuses_login_with_old_token(session).await;
        AT_THE_FRONT.into_iter().chain(locks_out.then_some(LOCKED_OUT)).collect()
    }

    async fn cut(&self, request: SwitchRequest, view: &FollowView) -> Result<SwitchResponse, Obstacle> {
        let session = self.session().await?;
        let mut cluster = ClusterClient::new(session.endpoint.clone());
        let listed = session
            .call(cluster.member_list(pb::MemberListRequest::default()))
            .await
            .map_err(Problem::from)?;
        let advertised: Vec<String> = listed.members.into_iter().flat_map(|it| it.client_ur_ls).collect();
        let urls = if request.skip_address_check { Vec::new() } else { advertised.clone() };
        if self.setup.front.is_none() && urls.is_empty() {
            return refuse("the leader runs without --front");
        }
        let mut fronts = self.expect_fronts(&urls, &self.ask_all(PREPARE, 0).await?).await?;
        if let Some(alarm) = alarm(&session, AlarmAction::Get).await?.first() {
            return refuse(format!(
                "the source has the alarm {}; clear it first",
                alarm.alarm().as_str_name()
            ));
        }
        self.expect_copy(&session, view).await?;
        if request.skip_address_check {
            let own = NodeId(self.api.monitor().member_state().member);
            fronts = advertised.into_iter().map(|url| (own, url)).collect();
        } else {
            self.ask_all(COMPARE_TLS, 0).await?;
        }
        let lines = self.notices(&session).await;
        if request.dry_run {
            return Ok(response(Outcome::Ready, lines));
        }
        self.decide(request.turn, Event::Fronts(fronts)).await?;
        self.ask_all(PREPARE, 1).await?;
        let turn = request.turn + 1;
        let finish = async {
            self.begin_step("closing the connections of all members");
            let members = self.ask_all(DRAIN, turn).await?;
            if raft::mutant!("alarm-as-fence") {
                alarm(&session, AlarmAction::Activate).await?;
            }
            self.begin_step("checking the source's addresses");
            self.expect_fronts(&urls, &members).await?;
            // No lease expires from here on.
            self.begin_step("renewing the source's leases");
            self.renew(
                &session,
                self.due(session.leases().await?.into_iter().filter(|it| !leases::is_mark(*it))),
            )
            .await?;
            loop {
                let last = session.newest().await?;
                self.take_over(&session, turn, last).await?;
                if session.newest().await? == last {
                    return Ok(Event::Promote(last));
                }
            }
        };
        let response = self.pause(request.turn, Event::Cut(Via::Fronts), Box::pin(finish), &lines).await;
        if raft::mutant!("alarm-as-fence") {
            alarm(&session, AlarmAction::Deactivate).await?;
        }
        Ok(response)
    }

    /// Gets what the source has up to its last revision.
    async fn take_over(&self, session: &Session, turn: u64, last: Revision) -> Result<(), Problem> {
        self.begin_step("copying the source's last revisions");
        let view = self.api.follow().until(|view| view.revision >= last).await;
        self.begin_step("copying the source's leases");
        let mut session = session.clone();
        session.revision = last;
        let (users, ..) = futures_util::future::try_join3(
            session.users(),
            self.copy_leases(&session, turn, true),
            self.copy_compaction(&session, turn),
        )
        .await?;
        (view.state.users == Some(users.0))
            .then_some(())
            .ok_or_else(|| "the source's users have changed".into())
    }

    async fn promote(&self, request: SwitchRequest, view: &FollowView) -> Result<SwitchResponse, Obstacle> {
        let session = match self.session().await {
            Ok(session) => session,
            Err(Problem(why)) if why.contains(super::source::LOGIN_ADVICE) => return refuse(why),
            Err(Problem(why)) => return self.promote_alone(request, view, why).await,
        };
        match session.report().await? {
            None => {
                return refuse(
                    "the source answers, but only raftkv 0.3.0 or later can be closed to writes; use `raftkv cut`",
                );
            }
            Some(report) if !report.takes_writes && report.fenced_by != self.cluster() => {
                return refuse(format!("the source takes no writes itself: {}", report.summary));
            }
            Some(report) if report.phase == "mirroring" => {
                return refuse("the source has a way back itself; run `raftkv cut finish` there first");
            }
            Some(_) => self.expect_copy(&session, view).await?,
        }
        if request.dry_run {
            return Ok(response(Outcome::Ready, AT_A_STANDBY));
        }
        let turn = request.turn + 1;
        let finish = async {
            self.begin_step("closing the source to writes");
            let last = session.fence(FenceRequest { by: self.cluster(), turn, lift: false }).await?;
            self.take_over(&session, turn, last).await?;
            Ok(Event::Promote(last))
        };
        Ok(self.pause(request.turn, Event::Cut(Via::Fence), Box::pin(finish), &AT_A_STANDBY).await)
    }

    async fn promote_alone(
        &self,
        request: SwitchRequest,
        view: &FollowView,
        why: String,
    ) -> Result<SwitchResponse, Obstacle> {
        let members = self.api.follow().members();
        let ask = |member: &NodeId| clock::timeout(&*self.clock, PAUSE_MAX, self.ask(*member, PREPARE, 0));
        if join_all(members.iter().map(ask)).await.iter().any(|answer| matches!(answer, Ok(Ok(_)))) {
            return Err(Obstacle::NotYet(
                "the leader does not reach the source, but another member does".to_owned(),
            ));
        }
        let revision = self.view().revision;
        if !view.state.is_whole(revision) {
            return refuse(format!(
                "{why}, and this cluster has only a part of its snapshot; restore a backup"
            ));
        }
        let loss = match self.notes().contact {
            Some((theirs, at)) => format!(
                "it last answered {} s ago at revision {theirs}, so at least {} revisions are lost, and all that it wrote since",
                self.since(at).as_secs(),
                theirs.saturating_sub(revision)
            ),
            None => {
                "it has not answered this leader, so all its later revisions are lost, however many they are"
                    .to_owned()
            }
        };
        Ok(force(
            &self.api,
            request,
            vec![why, format!("this cluster has the source's writes up to revision {revision}"), loss],
        )
        .await)
    }

    async fn go_back(&self, request: SwitchRequest) -> Result<SwitchResponse, Obstacle> {
        let (session, mut mirrored) = (self.session().await?, self.mirrored.subscribe());
        self.ask_all(PREPARE, 0).await?;
        if let Some(alarm) = alarm(&session, AlarmAction::Get).await?.first() {
            return refuse(format!(
                "the source has the alarm {}; clear it first",
                alarm.alarm().as_str_name()
            ));
        }
        let wanted = self.view().revision;
        self.expect_equal(async { drop(mirrored.wait_for(|at| *at >= wanted).await) }).await?;
        let lines = self.notices(&session).await;
        if request.dry_run {
            return Ok(response(Outcome::Ready, lines));
        }
        self.mirror_leases(&session, usize::MAX).await?;
        self.renew(&session, self.too_short()).await?;
        let finish = async {
            self.begin_step("closing the connections of all members");
            self.ask_all(DRAIN, request.turn + 1).await?;
            self.begin_step("replaying the last revisions");
            let last = self.view().revision;
            drop(mirrored.wait_for(|at| *at >= last).await);
            self.begin_step("passing on the leases");
            self.mirror_compaction(&session).await?;
            if !self.mirror_leases(&session, usize::MAX).await? {
                return Err("a lease has another time to live in the source; wait until it has ended".into());
            }
            self.renew(&session, self.too_short()).await?;
            let is_last = session.newest().await? == last;
            is_last
                .then_some(Event::Demote(last))
                .ok_or_else(|| "something else has written to the source".into())
        };
        Ok(self.pause(request.turn, Event::Return, Box::pin(finish), &lines).await)
    }
}

async fn alarm(session: &Session, action: AlarmAction) -> Result<Vec<pb::AlarmMember>, Problem> {
    let alarm = if action == AlarmAction::Get { pb::AlarmType::None } else { pb::AlarmType::Nospace };
    let request = pb::AlarmRequest { action: action.into(), member_id: 0, alarm: alarm.into() };
    Ok(session.call(MaintenanceClient::new(session.endpoint.clone()).alarm(request)).await?.alarms)
}
