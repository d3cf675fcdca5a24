//! The reasons why a node refuses a stream.

use serde::{Deserialize, Serialize};

use super::UNKNOWN_PEERS_MAX;
use crate::core::NodeId;
use crate::identity::ClusterId;

/// Why a node refuses a stream.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Refusal {
    /// There is no common protocol version.
    Version {
        /// The oldest version that the refusing node supports.
        min: u16,
        /// The newest version that it supports.
        max: u16,
    },
    /// The refusing node's cluster is not formed yet.
    NotFormed,
    /// The refusing node is in another cluster.
    WrongCluster {
        /// The cluster of the refusing node.
        cluster: u128,
    },
    /// The refusing node is not the member that the sender wants to reach.
    WrongMember {
        /// The id of the refusing node.
        member: NodeId,
    },
    /// The refusing node does not know the sender as a member.
    UnknownMember,
    /// The sender's id belongs to another disk.
    WrongIncarnation {
        /// The incarnation of that disk.
        expected: u64,
    },
    /// A committed configuration has removed the sender. Every later one will contain that too.
    Removed,
    /// The refusing node does not know the sender, and already accepts the maximum number of such nodes.
    TooManyUnknown,
    /// The refusing node waits to be added to a cluster, and does not form one.
    Joining,
}

impl Refusal {
    /// A short name without details.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Version { .. } => "version",
            Self::NotFormed => "not formed",
            Self::WrongCluster { .. } => "wrong cluster",
            Self::WrongMember { .. } => "wrong member",
            Self::UnknownMember => "unknown member",
            Self::WrongIncarnation { .. } => "wrong incarnation",
            Self::Removed => "removed",
            Self::TooManyUnknown => "too many unknown nodes",
            Self::Joining => "joining",
        }
    }

    /// Explains in one sentence what happened and how to fix it, for the log of either end. `from` was refused by `to`.
    #[must_use]
    pub fn explain(&self, from: NodeId, to: NodeId) -> String {
        match self {
            Self::Version { min, max } => format!(
                "{to} supports protocol versions {min} to {max}, but {from} does not: upgrade the older program"
            ),
            Self::NotFormed => {
                format!(
                    "{to} is in no cluster yet, or has not started: it waits for all listed members, for disk space or for a recovery, as its log says"
                )
            }
            Self::WrongCluster { cluster } => format!(
                "{to} is in cluster {}, but {from} is not: one of them uses an address or data directory of \
                 another cluster",
                ClusterId(*cluster)
            ),
            Self::WrongMember { member: NodeId(0) } => {
                format!("the node at the address of {to} has no data, and waits to be added as a new member")
            }
            Self::WrongMember { member } => format!(
                "{from} tried to reach {to}, but {member} is at that address: correct the address of {to} in the \
                 configuration of {from}, unless {member} is replacing it"
            ),
            Self::UnknownMember => format!(
                "{from} is not a member of the cluster of {to}: add it as a new member, or correct its id or its peers"
            ),
            Self::WrongIncarnation { expected } => format!(
                "{from} does not have the disk that it joined with (incarnation {expected:016x}): restore its data \
                 directory, or remove {from} from the cluster and add a new member with another id"
            ),
            Self::Removed => format!(
                "{from} was removed from the cluster of {to}: stop it, or add it as a new member, with a new id and \
                 another data directory. Keep its old files if the cluster was recovered"
            ),
            Self::TooManyUnknown => format!(
                "{to} does not know {from}, and is already connected to {UNKNOWN_PEERS_MAX} other nodes that it does not \
                 know: stop those that are not members"
            ),
            Self::Joining => format!(
                "{to} waits to be added to a cluster, and does not form one: start it without joining, or remove it \
                 from the list of {from} and add it later"
            ),
        }
    }
}
