//! Decides what an operator's command means in each phase, and names the reasons why a cutover does not begin. It has no I/O.

use kv::command::Revision;
use kv::follow::Phase;
use kv::internal::AskError;
use kv::server::FollowView;
use raft::core::NodeId;

use crate::follow::Problem;
use crate::proto::raftkvpb::switch_request::Action;

/// What the leader does for a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    Cut,
    Promote,
    /// Opens a cluster that neither follows nor takes writes.
    Reopen,
    Return,
    /// Ends the way back.
    Finish,
}

/// Why a cutover does not begin. Nothing has changed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("another switch is under way")]
    AnotherSwitch,
    #[error("the leader is changing")]
    LeaderChanges,
    #[error("{0}")]
    NoMajority(String),
    #[error("the phase has changed meanwhile")]
    TurnEnded,
    /// With the problem that keeps it from following.
    #[error("this cluster does not follow its source yet{}", .0.as_ref().map_or(String::new(), |why| format!(": {why}")))]
    NotFollowingYet(Option<String>),
    /// With what the copy or the way back is doing.
    #[error("{0}")]
    CatchingUp(String),
    #[error("the hashes of the two sides are being compared")]
    HashesUnknown,
    #[error("the source's users are being copied")]
    UsersOutdated,
    #[error("the empty source is closed now, and this cluster does not follow it yet")]
    ClosedEmptySource,
    #[error("the leader does not reach the source, but another member does")]
    OtherMemberReachesSource,
    #[error("member {} cannot compare its settings with the source's: {problem}", .member.0)]
    NotCompared { member: NodeId, problem: Problem },
    /// It may be restarting.
    #[error(transparent)]
    SourceDown(Problem),

    #[error("that is not possible now")]
    WrongPhase,
    #[error("the hashes of the two sides differ at revision {0}")]
    HashesDiffer(Revision),
    #[error("a member of this cluster is short of disk space; `raftkv status` says which")]
    ShortOfSpace,
    #[error("the source has the alarm {0}; clear it first")]
    Alarm(&'static str),
    #[error("the leader runs without --front")]
    LeaderHasNoFront,
    #[error(
        "the source advertises {0}, where no front of this cluster answers, so clients could still write to the source; put a \
         front there. If only this cluster cannot reach that address, add --skip-address-check"
    )]
    AddressWithoutFront(String),
    #[error(
        "the source's member {0:x} advertises an address that leads to the front of another one, and no member of this cluster has a front before it, so \
         clients could still write to the source; add a member with a front on its machine, or remove it from the source"
    )]
    MemberWithoutFront(u64),
    #[error(
        "the front at {0} has no member in this cluster, so it would go on passing writes to the source; restart its process as a \
         member, or stop it"
    )]
    StrayFront(String),
    #[error("the way back has changed meanwhile; look at `raftkv status`, and repeat this command")]
    WayBackChanged,
    #[error(
        "a switch needs every member, but member {id} is not ready: {problem}{remedy}. If it is gone for good, make sure that its \
         process stays stopped, and run `raftkv member remove {id}`. If you have not cut yet, also remove a lost etcd of that \
         machine with `etcdctl member remove`. Then repeat this command",
        id = .member.0,
        remedy = remedy(.problem)
    )]
    MemberNotReady { member: NodeId, problem: Problem },
    #[error("member {} differs from the source: {problem}. If the difference is wanted, add --accept-differences", .member.0)]
    SettingsDiffer { member: NodeId, problem: Problem },
    #[error("the source answers, but only raftkv 0.3.0 or later can be closed to writes; use `raftkv cut`")]
    SourceHasNoFence,
    #[error(
        "the source's users have changed since the cut, for example by a restore. Make its users, passwords and roles equal to this \
         cluster's, and add --accept-differences"
    )]
    SourceHasOtherUsers,
    /// With the source's own summary.
    #[error(
        "the source takes no writes itself; if another site does, restart the members with that site first in --source. The source \
        says of itself: {0}"
    )]
    SourceTakesNoWrites(String),
    #[error("the source has a way back itself; run `raftkv cut finish` there first")]
    SourceHasWayBack,
    #[error("the standby that has taken over still answers; wait until this cluster follows it")]
    StandbyAnswers,
    #[error("{0}, and this cluster has only a part of its snapshot; restore a backup")]
    PartialCopy(Problem),
    #[error(transparent)]
    Failed(#[from] Problem),
}

impl Obstacle {
    /// Whether it probably ends by itself. The operator's command waits for that.
    pub(super) const fn is_temporary(&self) -> bool {
        matches!(
            self,
            Self::AnotherSwitch
                | Self::LeaderChanges
                | Self::NoMajority(_)
                | Self::TurnEnded
                | Self::NotFollowingYet(_)
                | Self::CatchingUp(_)
                | Self::HashesUnknown
                | Self::UsersOutdated
                | Self::ClosedEmptySource
                | Self::OtherMemberReachesSource
                | Self::NotCompared { .. }
                | Self::SourceDown(_)
                | Self::Failed(Problem::LoginExpired)
        )
    }
}

/// Other problems name their remedy themselves.
const fn remedy(problem: &Problem) -> &'static str {
    match problem {
        Problem::Member(AskError::NoAgent(_)) => {
            "; restart it with its own --source, and its --front if it had one"
        }
        _ => "",
    }
}

impl Command {
    /// What an action means now. The operator has seen the cluster in `turn`.
    pub(super) fn of(action: Action, turn: u64, view: &FollowView) -> Result<Self, Obstacle> {
        if view.leads.is_none() {
            return Err(Obstacle::LeaderChanges);
        }
        if view.state.turn != turn {
            // `finish` acknowledges why a way back has ended, so the operator must have seen that.
            return Err(if action == Action::Finish {
                Obstacle::WayBackChanged
            } else {
                Obstacle::TurnEnded
            });
        }
        match (action, view.state.phase) {
            (Action::Cut, Phase::Following) => Ok(Self::Cut),
            (Action::Promote, Phase::Following) => Ok(Self::Promote),
            (Action::Promote, _) if view.state.is_closed() => Ok(Self::Reopen),
            (Action::Promote, Phase::Own) if view.revision <= 1 => Ok(Self::Promote),
            (Action::Back, Phase::Mirroring) => Ok(Self::Return),
            (Action::Finish, Phase::Mirroring | Phase::TookOver) => Ok(Self::Finish),
            (Action::Cut, Phase::Own) if view.revision <= 1 => Err(Obstacle::NotFollowingYet(None)),
            (_, Phase::Cutting(_) | Phase::Returning) => Err(Obstacle::AnotherSwitch),
            _ => Err(Obstacle::WrongPhase),
        }
    }
}
