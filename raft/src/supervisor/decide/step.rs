//! The outputs of a [`LifeCycle`](super::LifeCycle), each with its reason.

use std::collections::BTreeSet;
use std::fmt;

use super::ProbedPeer;
use crate::core::{LogId, NodeId};
use crate::identity::ClusterId;

/// What a member does until the next round.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Step {
    /// It [answers](crate::formation::ProbeResponder) questions, notes calls, and changes nothing.
    Listen,
    /// It waits without an id until a cluster answers.
    Wait(Waiting),
    /// It [bootstraps](crate::formation) a cluster.
    Form {
        /// Whether it is the only founder. Otherwise all listed members are.
        is_alone: bool,
    },
    /// It asks this cluster for an id and its record.
    Join {
        /// The cluster.
        cluster: u128,
    },
    /// It restores its backup.
    Restore,
    /// It starts, or keeps running. A halt marker is removed.
    Serve,
    /// It stops running, and probes again.
    Leave,
    /// It quarantines its files, and is empty afterwards.
    SetAside,
    /// It halts: it stops with its data in place, and writes a halt marker.
    Stop(Conflict),
    /// It stays halted, so it does not start.
    Stay,
    /// It ends, because the list does not name it, or it was removed and has no self-healing. An empty member that the list has named before
    /// waits instead, because the list may be half-written.
    Exit,
    /// It becomes the only member of a new cluster.
    Recover,
    /// It does not recover, or does not begin the cluster that it has recovered.
    Refuse {
        /// Why not.
        objection: Objection,
        /// Whether another member was told to recover too. It then starts as usual: that one must keep seeing it.
        is_shared: bool,
    },
    /// It waits without a node and with its files in place, while those who say that it is removed have committed less.
    AwaitProof,
}

/// Why an empty member neither bootstraps a cluster nor joins one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Waiting {
    /// The operator has said so.
    NeverForms,
    /// The operator has named a cluster, and that does not answer.
    Pinned {
        /// That cluster.
        wanted: u128,
        /// Another one, which does.
        found: Option<u128>,
    },
    /// A cluster has answered or called before.
    ClusterExists,
    /// Two clusters answer, and are equally strong.
    SeveralClusters,
}

impl fmt::Display for Waiting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NeverForms => "waiting for a cluster to join",
            Self::Pinned { wanted, found } => {
                write!(f, "waiting for a cluster to join: this node is set to cluster {}, ", ClusterId(*wanted))?;
                return match found {
                    Some(found) => write!(f, "but {} answers. Correct --cluster-id or the list", ClusterId(*found)),
                    None => f.write_str(
                        "which does not answer. If all members have lost their data, remove --cluster-id. Then restore a backup, or set --source for a standby",
                    ),
                };
            }
            Self::ClusterExists => {
                "waiting for a cluster to join: one has answered or called since this node started. Check that this node's list \
                 names its members. If it is gone for good, restart this node to form a new one. A folder removed-* in its data directory counts as such a cluster until you move it \
                 elsewhere, and may have the only copy of the data"
            }
            Self::SeveralClusters => {
                "waiting for a cluster to join: several answer at the listed addresses. Stop the nodes with the wrong data, and keep \
                 their files"
            }
        })
    }
}

/// Why a recovery is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Objection {
    /// The cluster needs none.
    Majority {
        /// The survivors, and those that answer.
        members: BTreeSet<NodeId>,
    },
    /// The cluster has a leader, so it needs none.
    Led {
        /// A member that knows it.
        member: NodeId,
        /// Its address.
        address: String,
    },
    /// Another member has recovered the cluster.
    Recovered {
        /// A member of the recovered cluster.
        member: NodeId,
        /// Its address.
        address: String,
    },
    /// Another member is about to, and has at least as much.
    MoreUpToDate {
        /// That member.
        member: NodeId,
        /// Its address.
        address: String,
    },
    /// The cluster from which this one was recovered may have its majority again.
    OldCluster {
        /// Those of its members that answer.
        members: BTreeSet<NodeId>,
    },
    /// A node at another member's address rejects the handshake, usually because of TLS. It may belong to a majority.
    Unidentified {
        /// Its address.
        address: String,
        /// Why the handshake has failed.
        error: String,
    },
    /// A member has tried to reach this one, but none answers at the known addresses.
    Called,
    /// The same member runs, or is about to recover, from another copy of this data directory.
    Twin {
        /// Its address.
        address: String,
    },
    /// Another member, which runs as usual and is no claimant, has a more up-to-date log.
    SurvivorAhead {
        /// That member.
        member: NodeId,
        /// Its address.
        address: String,
    },
}

impl fmt::Display for Objection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Majority { members } => {
                let ids: Vec<String> = members.iter().map(|id| id.0.to_string()).collect();
                write!(
                    f,
                    "members {} are there and are a majority, as far as this directory knows",
                    ids.join(", ")
                )
            }
            Self::OldCluster { members } => {
                let ids: Vec<String> = members.iter().map(|id| id.0.to_string()).collect();
                write!(
                    f,
                    "members {} of the cluster before the last recovery are there, and may be its majority",
                    ids.join(", ")
                )
            }
            Self::Called => f.write_str(
                "a member calls from an address that this one does not know, and may belong to a majority",
            ),
            Self::Unidentified { address, error } => {
                write!(f, "a node at {address} cannot be asked, and may belong to a majority ({error})")
            }
            Self::Led { member, address } => {
                write!(f, "member {} at {address} has a leader, so a majority is there", member.0)
            }
            Self::Recovered { member, address } => {
                write!(f, "member {} at {address} has recovered this cluster already", member.0)
            }
            Self::Twin { address } => {
                write!(f, "the same member runs at {address}, from another copy of this data directory")
            }
            Self::SurvivorAhead { member, address } => write!(
                f,
                "member {} at {address} runs and has a more up-to-date log, whose last writes would be lost",
                member.0
            ),
            Self::MoreUpToDate { member, address } => {
                write!(
                    f,
                    "member {} at {address} recovers this cluster too, and its log is at least as up to date",
                    member.0
                )
            }
        }
    }
}

/// A split brain: two histories, between which a person must choose.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Conflict {
    /// How the other cluster is related to the member's.
    pub cause: Cause,
    /// The other cluster.
    pub cluster: u128,
    /// Where it has answered.
    pub addresses: Vec<String>,
}

/// The kind of a [`Conflict`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// The other cluster was recovered from the member's, and may lack its last writes.
    LaterWrites {
        /// The last entry that the recovery kept.
        kept: LogId,
    },
    /// The other cluster comes from a recovery whose point is unknown.
    Replaced,
    /// The member was recovered from the other cluster, which works.
    NotLost,
    /// Neither cluster has replaced the other.
    SecondCluster,
    /// Those who have removed the member have committed other entries than it has.
    OtherHistory,
    /// The operator has named another cluster than the member's, which is [`Conflict::cluster`]. That needs no halt marker.
    NotWanted,
    /// A recovery has replaced the member's cluster, and the member has ended with its files in place.
    Fenced,
    /// The same member works in the cluster at another address, from another copy of this data directory.
    Copied,
    /// The member takes itself for the only voter, but the cluster has a member that it has never heard of.
    Outdated,
}

impl Conflict {
    pub(super) fn of(cause: Cause, cluster: u128, nodes: &[&ProbedPeer]) -> Self {
        Self { cause, cluster, addresses: nodes.iter().map(|it| it.address.clone()).collect() }
    }
}

impl fmt::Display for Conflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (cluster, at) = (ClusterId(self.cluster), self.addresses.join(" and "));
        match self.cause {
            Cause::LaterWrites { kept } => write!(
                f,
                "cluster {cluster} at {at} was recovered from this member's cluster at entry {}, and this member may have later writes",
                kept.index
            ),
            Cause::Replaced => {
                write!(
                    f,
                    "cluster {cluster} at {at} comes from a recovery, and it is unknown which writes it lacks"
                )
            }
            Cause::NotLost => {
                write!(f, "this member was recovered, but cluster {cluster} at {at} has a majority and works")
            }
            Cause::Fenced => write!(f, "it was removed, because cluster {cluster} at {at} was recovered from its own"),
            Cause::SecondCluster => write!(f, "another cluster, {cluster}, works at {at}"),
            Cause::OtherHistory => f.write_str(
                "the members that have removed or replaced this one have committed other entries, or cannot show that they have its writes. That happens if the disk of another member is \
                 put back to an earlier state, or if two copies of one directory have run",
            ),
            Cause::Copied => write!(
                f,
                "the same member works in the cluster at {at}, from another copy of this data directory. Each may have promised what \
                 the other lacks, so this one must not take its place, even if it fails. A new member needs an empty directory"
            ),
            Cause::Outdated => write!(
                f,
                "this data directory is from a time when its member was the only voter, and the cluster has grown since: it does not know \
                 the member at {at}"
            ),
            Cause::NotWanted => {
                write!(f, "its data belongs to cluster {cluster}, and not to the one that it is set to")
            }
        }
    }
}
