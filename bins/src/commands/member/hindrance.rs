//! Why a learner that a command waits for may never get its vote.

use std::fmt;

use kv::wire::MemberRole;
use raft::core::NodeId;

use super::view::View;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Hindrance {
    NoSpace,
    /// The learner does not answer the leader.
    Silent,
    /// This voter does not answer. A self-healing leader then gives no vote that makes the number of voters even.
    SilentVoter(NodeId),
}

impl Hindrance {
    pub(super) fn of(view: &View, learner: NodeId) -> Option<Self> {
        if view.is_short_of_space(learner) {
            return Some(Self::NoSpace);
        }
        let answering = view.health().members;
        if !answering.contains_key(&learner) {
            return Some(Self::Silent);
        }
        let voters = &view.membership.configuration.voters;
        if view.role(learner) != Some(MemberRole::Joining) || voters.len().is_multiple_of(2) {
            return None;
        }
        voters.iter().copied().find(|id| !answering.contains_key(id)).map(Self::SilentVoter)
    }
}

/// Completes a sentence that begins with the learner.
impl fmt::Display for Hindrance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoSpace => write!(f, "is short of disk space; its log says how much it needs"),
            Self::Silent => write!(f, "does not answer the leader; check that it runs"),
            Self::SilentVoter(NodeId(voter)) => write!(
                f,
                "has no vote yet. With self-healing, it gets none while member {voter} does not answer; start, replace or remove that one"
            ),
        }
    }
}
