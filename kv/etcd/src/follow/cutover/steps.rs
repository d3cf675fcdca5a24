//! Drives the [state machine](super::machine) of a cutover, and does the work of each state.

use kv::command::Revision;
use kv::follow::Event;
use raft::clock::{self, Monotonic};
use raft::core::NodeId;
use raft::internal::task_step;

use super::machine::{Abort, Direction, Finding, Next, PAUSE_MAX, State};
use super::obstacle::Obstacle;
use super::response;
use crate::follow::{Follower, Message, Session, leases};
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::raftkvpb::switch_response::Outcome;
use crate::proto::raftkvpb::{FenceRequest, SwitchResponse};

/// A cutover that has passed its checks.
pub(super) struct Cutover {
    direction: Direction,
    /// The turn in which nobody takes writes.
    turn: u64,
    session: Session,
    /// The source's client URLs, at which the checks have found fronts.
    pub(super) checked_urls: Vec<String>,
    /// The members that have closed their connections to the source.
    drained: Vec<NodeId>,
}

impl Cutover {
    /// One that begins in the turn `checked`.
    pub(super) const fn new(direction: Direction, checked: u64, session: Session) -> Self {
        Self { direction, turn: checked + 1, session, checked_urls: Vec::new(), drained: Vec::new() }
    }
}

impl Follower {
    /// `notices` says what clients notice.
    pub(super) async fn carry_out(&self, mut cutover: Cutover, notices: &[&str]) -> SwitchResponse {
        let began = self.clock.now();
        let ended = Box::pin(self.pass_all_states(&mut cutover)).await;
        if let Err(abort) = &ended {
            raft::sometimes!("follow/called-off");
            tracing::warn!("the switch is called off: {}", abort.to_string().escape_debug());
            // If this fails too, the next leader does it.
            let _ = self.decide(cutover.turn, Event::CallOff(abort.to_string())).await;
        }
        if raft::mutant!("alarm-as-fence") {
            let _ = cutover.session.alarm(AlarmAction::Deactivate).await;
        }
        let pause_ms = u64::try_from(self.since(began).as_millis()).unwrap_or(u64::MAX);
        match ended {
            Ok(()) => SwitchResponse { pause_ms, ..response(Outcome::Done, notices) },
            Err(abort) => SwitchResponse { pause_ms, ..response(Outcome::Interrupted, [abort]) },
        }
    }

    async fn pass_all_states(&self, cutover: &mut Cutover) -> Result<(), Abort> {
        let mut state = State::StoppingWrites;
        let mut deadline: Option<Monotonic> = None;
        loop {
            tracing::debug!("{}", state.activity());
            let work = Box::pin(self.work(cutover, state));
            let result = if state.has_deadline() {
                let deadline = *deadline.get_or_insert_with(|| self.clock.now() + PAUSE_MAX);
                clock::timeout_at(&*self.clock, deadline, work).await.unwrap_or(Err(Abort::TimedOut(state)))
            } else {
                work.await
            };
            match cutover.direction.next(state, result) {
                Next::State(next) => state = next,
                Next::CallingOff(abort) => return Err(abort),
                Next::Done => return Ok(()),
            }
        }
    }

    async fn work(&self, cutover: &mut Cutover, state: State) -> Result<Finding, Abort> {
        let Cutover { direction, turn, ref session, .. } = *cutover;
        let is_return = direction == Direction::Return;
        match state {
            State::StoppingWrites => {
                task_step("switch/checked").await;
                self.decide(turn - 1, direction.first_event()).await?;
                task_step("switch/writes-stopped").await;
            }
            State::DrainingFronts => cutover.drained = self.drain_all(session, turn).await?,
            State::CheckingAddresses => {
                _ = self.expect_fronts(&cutover.checked_urls, &cutover.drained).await?
            }
            State::RenewingLeases => {
                let granted = session.leases().await?.into_iter().filter(|lease| !leases::is_mark(*lease));
                self.renew(session, self.due(granted)).await?;
            }
            State::FencingSource => {
                let fence = FenceRequest { by: self.cluster(), turn, lift: false };
                return Ok(Finding::Revision(session.fence(fence).await?));
            }
            State::ReadingLastRevision if is_return => return Ok(Finding::Revision(self.view().revision)),
            State::ReadingLastRevision | State::Confirming(_) => {
                return Ok(Finding::Revision(session.newest().await?));
            }
            State::CatchingUp(last) if is_return => self.until_mirrored(last).await,
            State::CatchingUp(last) => _ = self.api.follow().until(|view| view.revision >= last).await,
            State::HandingOver(_) if is_return => self.hand_over_to_source(session).await?,
            State::HandingOver(last) => self.take_over_from_source(session, turn, last).await?,
            State::Committing(last) => {
                task_step("switch/caught-up").await;
                self.decide(turn, direction.last_event(last)).await?;
            }
        }
        Ok(Finding::Nothing)
    }

    /// Returns the members.
    async fn drain_all(&self, session: &Session, turn: u64) -> Result<Vec<NodeId>, Obstacle> {
        let members = self.api.follow().members();
        let asked = if raft::mutant!("promoted-undrained") { &[self.own_id()][..] } else { &members };
        self.ask_all(asked, Message::Drain { turn })
            .await
            .map_err(|(member, problem)| Obstacle::MemberNotReady { member, problem })?;
        if raft::mutant!("alarm-as-fence") {
            session.alarm(AlarmAction::Activate).await?;
        }
        Ok(members)
    }

    /// Copies the leases and the compaction of a source that has stopped at revision `last`.
    async fn take_over_from_source(&self, session: &Session, turn: u64, last: Revision) -> Result<(), Abort> {
        let mut session = session.clone();
        session.revision = last;
        let copied_users = self.view().state.users;
        let (users, ..) = futures_util::future::try_join3(
            session.users(),
            self.copy_leases(&session, turn, true),
            self.copy_compaction(&session, turn),
        )
        .await?;
        if copied_users == Some(users.identity) { Ok(()) } else { Err(Abort::UsersChanged) }
    }

    async fn hand_over_to_source(&self, session: &Session) -> Result<(), Abort> {
        self.mirror_compaction(session).await?;
        if !self.mirror_leases(session, usize::MAX).await? {
            return Err(Abort::LeaseDiffers);
        }
        Ok(self.renew(session, self.too_short()).await?)
    }
}
