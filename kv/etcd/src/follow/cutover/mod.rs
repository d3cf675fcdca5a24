//! The *cutover*: changes the side that takes writes. The operator's commands are the cut, the return and the promotion of a standby.
//!
//! The leader checks and prepares while clients still write. One entry then stops all writes. The other side gets the last revisions
//! and the leases, and a second entry lets it take writes. If a step fails or takes too long, the second entry calls the cutover off
//! instead. A new leader does that too.
//!
//! | file | job |
//! |---|---|
//! | `obstacle` | what a command means in each phase, and why a cutover does not begin; no I/O |
//! | `checks` | looks for these obstacles |
//! | `machine` | the states of a cutover; no I/O |
//! | `steps` | does the work of each state |
//! | `consent` | the part of each member |
//! | `forced` | takes writes without the other side |

mod checks;
mod consent;
mod forced;
mod machine;
mod obstacle;
mod steps;

use kv::follow::{Event, Phase};
use kv::internal::{AskError, Recipient, ask_agent};
use kv::server::Api;
use prost::Message as _;

use super::{Follower, Message, Problem, Session, is_switching};
use crate::proto::raftkvpb::switch_request::Action;
use crate::proto::raftkvpb::switch_response::Outcome;
use crate::proto::raftkvpb::{SwitchRequest, SwitchResponse};
use machine::Direction;
use obstacle::{Command, Obstacle};
use steps::Cutover;

/// What clients notice.
const AT_THE_FRONT: [&str; 5] = [
    "connections to the front are closed once, and new ones wait until the switch is over",
    "a request that is under way fails, and may or may not have been done",
    "watches resume without a gap, unless the last revision that they were told of is compacted",
    "no lease ends earlier than it would have",
    "the ids of the cluster and its members change, and clients with a password log in again",
];
const AT_A_STANDBY: [&str; 3] = [
    "the source refuses writes, renewals and linearizable reads from now on, so clients must move to this cluster",
    "watches resume here without a gap, and each lease has its full time again",
    "the ids of the cluster and its members change, and clients with a password log in again",
];
const LOCKED_OUT: &str = "this etcd refuses a login that carries an old token, so clients with a password must restart after \
    `raftkv cut back`; etcd 3.5 and later accept it";
const OLD_CERTIFICATES: &str = "unlike etcd, raftkv refuses a client certificate of X.509 version 1, of a CA, with an RSA key \
    below 2048 bits, or with a critical extension such as certificatePolicies; `raftkv status` \
    counts the clients that a front refuses";
const WITHOUT_USER: &str = "a client without a user, or whose certificate names none, is refused everything, also the status and the \
    list of members";
const UNTOLD_PASSWORDS: &str =
    "this etcd does not tell when a password changes, so change none while `raftkv cut` runs";
const UNCOMPARED_PASSWORDS: &str = "this etcd does not tell when a password changes; if it was restored from a backup since the cut, it has the passwords of that time";
const WAY_BACK_ENDS: [&str; 2] = [
    "the source gets no more writes, and `raftkv cut back` is not possible any more",
    "when you remove a front, move its URLs to --listen-client-urls, and the source's to --advertise-client-urls",
];
const NO_COMPACTION: &str = "this cluster does not compact its history by itself. If the source has done that, give this cluster \
    the same --auto-compaction-retention, or its history grows for ever";

fn response(outcome: Outcome, lines: impl IntoIterator<Item = impl ToString>) -> SwitchResponse {
    SwitchResponse {
        outcome: outcome.into(),
        lines: lines.into_iter().map(|line| line.to_string()).collect(),
        pause_ms: 0,
    }
}

/// Carries out a command on any member.
pub(crate) async fn switch(api: &Api, request: SwitchRequest) -> SwitchResponse {
    if !api.follow().has_agent() {
        return match api.follow().view() {
            Some(view) if view.state.is_closed() && request.action() == Action::Promote => {
                forced::reopen(api, request, &view).await
            }
            _ => response(
                Outcome::Refused,
                ["this member runs without --source; start the members with it again for this command"],
            ),
        };
    }
    match ask_agent(api, Recipient::Leader, Message::Switch(request).encode())
        .await
        .map(SwitchResponse::decode)
    {
        Ok(Ok(response)) => response,
        Ok(Err(malformed)) => response(Outcome::Interrupted, [malformed]),
        // A member with a source is about to take the leadership.
        Err(error @ AskError::NoAgent(_)) => response(Outcome::NotYet, [error]),
        Err(error @ AskError::OldVersion(_)) => response(Outcome::NotYet, [error]),
        Err(error @ AskError::Failed(_)) => response(Outcome::Interrupted, [error]),
    }
}

impl Follower {
    /// Carries out a command on the leader.
    pub(super) async fn switch(&self, request: SwitchRequest) -> SwitchResponse {
        self.check_and_switch(request).await.unwrap_or_else(|obstacle| {
            response(if obstacle.is_temporary() { Outcome::NotYet } else { Outcome::Refused }, [obstacle])
        })
    }

    async fn check_and_switch(&self, request: SwitchRequest) -> Result<SwitchResponse, Obstacle> {
        let _only = self.switching.try_lock().map_err(|_| Obstacle::AnotherSwitch)?;
        let view = self.api.follow().confirmed().await.map_err(Obstacle::NoMajority)?;
        let command =
            Command::of(request.action(), request.turn, &view).map_err(|obstacle| match obstacle {
                Obstacle::NotFollowingYet(_) => Obstacle::NotFollowingYet(self.what_holds_up()),
                other => other,
            })?;
        match command {
            Command::Cut => Box::pin(self.cut(request)).await,
            Command::Promote => Box::pin(self.promote(request)).await,
            Command::Reopen => Box::pin(self.reopen(request, &view)).await,
            Command::Return => Box::pin(self.go_back(request)).await,
            Command::Finish => Ok(self.finish(request).await),
        }
    }

    async fn cut(&self, request: SwitchRequest) -> Result<SwitchResponse, Obstacle> {
        let session = match self.session().await {
            Err(problem) if problem.is_unreachable() => return Err(Obstacle::SourceDown(problem)),
            session => session?,
        };
        let fronts = self.check_cut(&session, request).await?;
        let mut notices = self.notices_at_the_front(&session).await;
        if session.endpoint.name().starts_with("https") {
            notices.push(OLD_CERTIFICATES);
        }
        let users = session.users().await?;
        notices.extend(users.is_enabled().then_some(WITHOUT_USER));
        notices.extend((!users.covers_passwords).then_some(UNTOLD_PASSWORDS));
        if request.dry_run {
            return Ok(response(Outcome::Ready, notices));
        }
        let mut cutover = Cutover::new(Direction::Cut, request.turn, session);
        if !request.skip_address_check {
            cutover.checked_urls = fronts.iter().map(|(_, url)| url.clone()).collect();
        }
        self.decide(request.turn, Event::Fronts(fronts)).await?;
        self.expect_members_ready(true).await?;
        Ok(self.carry_out(cutover, &notices).await)
    }

    async fn promote(&self, request: SwitchRequest) -> Result<SwitchResponse, Obstacle> {
        let found = self.session().await;
        if found.is_err()
            && let Some(source) = self.source_that_waits_too().await
        {
            return self.close_empty_source(&source, request).await;
        }
        if self.view().state.phase == Phase::Own {
            return Err(Obstacle::NotFollowingYet(self.what_holds_up()));
        }
        let session = match found {
            Ok(session) => session,
            Err(problem) if problem.is_login_refused() => return Err(problem.into()),
            Err(problem) => return self.promote_alone(request, problem).await,
        };
        self.check_promotion(&session).await?;
        if request.dry_run {
            return Ok(response(Outcome::Ready, AT_A_STANDBY));
        }
        Ok(self.carry_out(Cutover::new(Direction::Promotion, request.turn, session), &AT_A_STANDBY).await)
    }

    async fn go_back(&self, request: SwitchRequest) -> Result<SwitchResponse, Obstacle> {
        let session = self.session().await?;
        self.check_return(&session, request).await?;
        let mut notices = self.notices_at_the_front(&session).await;
        notices.extend((!session.users().await?.covers_passwords).then_some(UNCOMPARED_PASSWORDS));
        if request.dry_run {
            return Ok(response(Outcome::Ready, notices));
        }
        // Little is then left for the pause.
        self.mirror_leases(&session, usize::MAX).await?;
        self.renew(&session, self.too_short()).await?;
        Ok(self.carry_out(Cutover::new(Direction::Return, request.turn, session), &notices).await)
    }

    async fn finish(&self, request: SwitchRequest) -> SwitchResponse {
        let mut notices = WAY_BACK_ENDS.to_vec();
        if !kv::internal::compacts_automatically(&self.api) {
            notices.push(NO_COMPACTION);
        }
        if request.dry_run {
            return response(Outcome::Ready, notices);
        }
        match self.decide(request.turn, Event::Finish(String::new())).await {
            Ok(()) => response(Outcome::Done, notices),
            Err(problem) => response(Outcome::Interrupted, [problem]),
        }
    }

    async fn notices_at_the_front(&self, session: &Session) -> Vec<&'static str> {
        let mut notices = AT_THE_FRONT.to_vec();
        if self.setup.source.refuses_login_with_old_token(session).await {
            notices.push(LOCKED_OUT);
        }
        notices
    }

    /// Calls off a cutover that no command of this leader is carrying out.
    pub(super) async fn call_off_orphan(&self) -> Result<(), Problem> {
        let _none = self.switching.lock().await;
        let view = self.view();
        if is_switching(&view) {
            self.decide(view.state.turn, Event::CallOff("the leader has changed during it".to_owned()))
                .await?;
        }
        Ok(())
    }
}
