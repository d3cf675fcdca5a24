//! The members of the cluster.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft::core::{self, Configuration, NodeId};
use serde::{Deserialize, Serialize};

/// A member of the cluster, as far as the answering node knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The id of the member.
    pub id: NodeId,
    /// Its name; empty if it has none, or has not started yet.
    pub name: String,
    /// The address at which it serves clients; empty if unknown.
    pub client: String,
    /// The address at which other members reach it; empty if unknown.
    pub peer: String,
    /// Its role in the configuration.
    pub role: MemberRole,
    /// Whether it is the leader.
    pub leader: bool,
}

/// A member's name and its address for clients.
///
/// It is the member's [context](core::Member::context), as text: the address, and after a space the name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contact {
    /// The address at which it serves clients; empty if it has not started yet.
    pub client: String,
    /// Its name; may be empty.
    pub name: String,
}

impl Contact {
    /// Reads the context of a member.
    #[must_use]
    pub fn of(member: &core::Member) -> Self {
        let text = String::from_utf8_lossy(&member.context);
        let (client, name) = text.split_once(' ').unwrap_or((&text, ""));
        Self { client: client.to_owned(), name: name.to_owned() }
    }

    /// The context of a member.
    #[must_use]
    pub fn to_context(&self) -> Bytes {
        let Self { client, name } = self;
        if name.is_empty() { client.clone().into() } else { format!("{client} {name}").into() }
    }
}

/// The role of a member in a configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberRole {
    /// Votes.
    Voter,
    /// Receives the log but does not vote.
    Learner,
    /// A learner that the leader makes a voter once it has caught up.
    Joining,
    /// Votes only until the joint configuration ends.
    Leaving,
}

impl MemberRole {
    /// The role of `id` in `configuration`, or `None` if it is not a member.
    #[must_use]
    pub fn of(id: NodeId, configuration: &Configuration) -> Option<Self> {
        if configuration.voters.contains(&id) {
            Some(Self::Voter)
        } else if configuration.voters_outgoing.contains(&id) {
            Some(Self::Leaving)
        } else if configuration.joining.contains(&id) {
            Some(Self::Joining)
        } else if configuration.learners.contains(&id) {
            Some(Self::Learner)
        } else {
            None
        }
    }

    /// The role as one word.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Voter => "voter",
            Self::Learner => "learner",
            Self::Joining => "joining",
            Self::Leaving => "leaving",
        }
    }
}

/// A configuration and its position in the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The index of its log entry; 0 for the configuration with which the cluster was formed. Different committed
    /// configurations have different indexes.
    pub index: u64,
    /// Whether it is known to be committed. Until then, a new leader may still undo it.
    pub committed: bool,
    /// The configuration.
    pub configuration: Configuration,
    /// Members whose addresses in the answering node's own configuration file differ from those in `configuration`.
    pub overrides: BTreeMap<NodeId, Addresses>,
}

/// Where a member is reached.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addresses {
    /// By its peers.
    pub peer: String,
    /// By clients.
    pub client: String,
}

impl Membership {
    /// Whether no change is in progress: the configuration is committed and not joint.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.committed && !self.configuration.is_joint()
    }
}
