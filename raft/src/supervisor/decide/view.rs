//! The inputs of a [`LifeCycle`](super::LifeCycle).

use std::collections::{BTreeMap, BTreeSet};

use crate::core::{LogId, NodeId};
use crate::history::Outline;
use crate::lineage::{fences, supersedes};

/// The address for peers of each name.
pub type List = BTreeMap<String, String>;

/// The addresses at which something listens but rejects the handshake, each with the error for the operator.
pub(crate) type Rejections = BTreeMap<String, String>;

/// What the operator has set.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct StartOptions {
    /// The member's name in the list.
    pub name: String,
    /// Which cluster it may bootstrap.
    pub founding: Bootstrap,
    /// If set, it only belongs to this cluster or to one that was recovered from it.
    pub cluster: Option<u128>,
    /// For how many rounds it listens before it bootstraps or recovers a cluster. That must be longer than a member pauses between two calls.
    pub quiet_rounds: u32,
    /// Without self-healing, a member never moves its files, and is not followed by another one.
    pub(crate) heals: bool,
}

impl StartOptions {
    /// It bootstraps a cluster with all listed members, after six rounds.
    #[must_use]
    pub const fn new(name: String) -> Self {
        Self { name, founding: Bootstrap::WithAll, cluster: None, quiet_rounds: 6, heals: true }
    }

    /// The options and the list of a member without self-healing, which knows only the addresses of the `others`. These stand for their
    /// names. Its own name and address are empty.
    pub(crate) fn without_names(others: &[String]) -> (Self, List) {
        let own = String::new();
        let list = others.iter().chain([&own]).map(|address| (address.clone(), address.clone())).collect();
        (Self { heals: false, ..Self::new(own) }, list)
    }

    /// The operator says that the cluster exists. An order to restore still holds.
    pub(crate) fn forbid_empty_bootstrap(&mut self) {
        if self.founding != Bootstrap::Restore {
            self.founding = Bootstrap::Never;
        }
    }

    pub(super) fn allows(&self, cluster: u128) -> bool {
        self.cluster.is_none_or(|wanted| is_or_succeeds(cluster, wanted))
    }
}

/// Whether `cluster` is the wanted one, or was recovered from it.
pub(super) fn is_or_succeeds(cluster: u128, wanted: u128) -> bool {
    cluster == wanted || supersedes(cluster, wanted)
}

/// Which cluster a member without one bootstraps if none answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Bootstrap {
    /// One of all listed members.
    WithAll,
    /// The same, but with a backup on its disk one of itself alone.
    Alone,
    /// One of itself alone, from a backup that it restores when all others are empty.
    Restore,
    /// None, unless it has a backup on its disk.
    Never,
    /// Like [`Alone`](Self::Alone), but any sign of a cluster is enough to wait for all listed members instead.
    AloneIfUnopposed,
}

/// What a member knows in one round.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct View {
    /// Its own disk.
    pub own: LocalState,
    /// The operator's list. For a recovery: any names for the addresses that it asks.
    pub list: List,
    /// The nodes that have answered at other addresses than its own.
    pub sights: Vec<ProbedPeer>,
    /// Whether a member of some cluster has tried to reach a member at its address.
    pub is_called: bool,
    /// Whether the list seems to be that of another cluster. While the member runs, that means that it has the address of none of
    /// its cluster's members.
    pub(crate) is_list_foreign: bool,
    /// Before a recovery: the address of another process that answers as this member.
    pub(crate) twin: Option<String>,
    /// The last index of the backup that it would restore, if its program tells that.
    pub(crate) backup_index: Option<u64>,
    pub(crate) rejections: Rejections,
    /// Why nothing has answered at each other address. Only messages use it.
    pub(crate) silences: BTreeMap<String, String>,
}

impl View {
    /// Nobody has called.
    #[must_use]
    pub const fn new(own: LocalState, list: List, sights: Vec<ProbedPeer>) -> Self {
        Self {
            own,
            list,
            sights,
            is_called: false,
            is_list_foreign: false,
            twin: None,
            backup_index: None,
            rejections: Rejections::new(),
            silences: BTreeMap::new(),
        }
    }
}

/// What is on a member's disk.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LocalState {
    /// Nothing that it has promised.
    Empty,
    /// A restored backup, and no cluster yet.
    Backup,
    /// The data of a member.
    Member(MemberState),
    /// The data of one or more members, from which the operator wants a new cluster.
    Recovering(RecoveryClaim),
}

/// A member of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberState {
    /// Its cluster.
    pub cluster: u128,
    /// The cluster from which that was recovered, if that is known.
    pub parent: Option<u128>,
    /// Whether it was the only member at first. It may still be, and then acknowledges writes as soon as it runs.
    pub has_founded_alone: bool,
    /// How many voters its cluster has, if it runs or was the only member at first.
    pub voters: usize,
    /// Whether it has run in this cluster.
    pub has_run: bool,
    /// The [addresses](crate::datadir::HaltMarker::addresses) of its halt marker, if it has one.
    pub hold: Option<Vec<String>>,
    /// Whether it runs.
    pub phase: Phase,
}

/// What a halt marker says.
pub(super) enum Halt<'a> {
    /// The member stays halted until the nodes at all of these addresses have given way.
    Until(&'a [String]),
    /// Nobody can give way: the histories have diverged, the directory is a copy, or the marker is damaged. Only a person ends this.
    ForGood,
}

impl MemberState {
    pub(super) fn halt(&self) -> Option<Halt<'_>> {
        let addresses = self.hold.as_deref()?;
        Some(if addresses.is_empty() { Halt::ForGood } else { Halt::Until(addresses) })
    }

    /// Whether a recovery has made it the only member of a new cluster, in which it has yet to run.
    pub(crate) const fn is_unstarted_recovery(&self) -> bool {
        self.parent.is_some() && self.has_founded_alone && !self.has_run
    }

    /// Whether it may start without waiting for slow answers. The member that has recovered a cluster may not: as soon as it runs, it
    /// stops the members of the old one.
    pub(crate) fn is_ordinary_restart(&self) -> bool {
        let has_recovered = self.has_founded_alone && self.parent.is_some();
        self.has_run && self.phase == Phase::Starting && self.hold.is_none() && !has_recovered
    }
}

/// Whether a member runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Phase {
    /// Not yet.
    #[default]
    Starting,
    /// It does.
    Running {
        /// Whether it knows a leader.
        has_leader: bool,
    },
    /// It has stopped because somebody said that it is removed.
    Left {
        /// Whether its own log confirms that.
        is_removed: bool,
    },
}

/// What a recovery would be made of.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryClaim {
    /// The cluster that it replaces.
    pub cluster: u128,
    /// The members whose data it has.
    pub survivors: BTreeSet<NodeId>,
    /// The last entry that it keeps.
    pub last: LogId,
    /// The voters, and the outgoing ones of a joint configuration.
    pub voters: [BTreeSet<NodeId>; 2],
    /// The members that do not vote.
    pub learners: BTreeSet<NodeId>,
}

/// The origin of a recovered cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Parent {
    /// The cluster that it replaces.
    pub cluster: u128,
    /// The last entry that it took over.
    pub kept: LogId,
}

/// Whether another cluster shows that it has the writes that the member which probes has taken as the only voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoneWrites {
    /// The member has no such writes, or that cluster has neither replaced nor removed it.
    NotCompared,
    /// Both have an equal checksum for one of them.
    Confirmed,
    /// They have none in common, so it may have other entries under the same ids.
    Unconfirmed,
}

/// The node at another address.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ProbedPeer {
    /// That address.
    pub address: String,
    /// Its id.
    pub id: NodeId,
    /// Its cluster, if it is in one.
    pub cluster: Option<u128>,
    /// Whether it has never acknowledged anything.
    pub is_empty: bool,
    /// Whether it is empty, and waits for a cluster that it has seen and that is silent now.
    pub has_seen_cluster: bool,
    /// Whether it has the name that is listed for its address.
    pub has_listed_name: bool,
    /// Whether it knows a leader.
    pub has_leader: bool,
    /// Whether it runs release 0.2.0, which names neither a leader nor a parent.
    pub is_old: bool,
    /// The origin of its cluster, if that is known.
    pub parent: Option<Parent>,
    /// Whether a committed configuration of its cluster has removed the member that probes.
    pub says_removed: bool,
    /// What it has committed, if it says that.
    pub outline: Outline,
    /// Whether that contradicts what the member that probes has committed.
    pub has_other_history: bool,
    /// Whether it has the writes that the member which probes has taken as the only voter.
    pub(crate) lone_writes: LoneWrites,
    /// Whether it says *removed*, and its committed entries end before those of the member that probes.
    pub(crate) has_committed_less: bool,
    /// Whether its cluster was recovered from that of the member that probes, and has all of its writes.
    pub contains_own: bool,
    /// Whether its cluster has begun with the backup of the node that probes, and has no member at that node's address.
    pub(crate) has_begun_with_own_backup: bool,
    /// Whether it is in no cluster, and does not deny that it has a restored backup. Only a member that is set to restore asks.
    pub(crate) may_have_backup: bool,
    /// The last index of the backup that it would restore, if it announces that.
    pub(crate) backup_index: Option<u64>,
    /// Whether it is about to recover its cluster, or to begin one alone from a backup.
    pub is_recovering: bool,
    /// The last entry that a recovery from it would keep. A claimant says that once it knows it, and a running member while it has no leader.
    pub last: Option<LogId>,
}

impl ProbedPeer {
    /// A node that has told nothing else.
    #[must_use]
    pub const fn new(address: String, id: NodeId, cluster: Option<u128>) -> Self {
        Self {
            address,
            id,
            cluster,
            is_empty: cluster.is_none(),
            has_seen_cluster: false,
            has_listed_name: false,
            has_leader: false,
            is_old: false,
            parent: None,
            says_removed: false,
            outline: Outline::empty(),
            has_other_history: false,
            lone_writes: LoneWrites::NotCompared,
            has_committed_less: false,
            contains_own: false,
            is_recovering: false,
            has_begun_with_own_backup: false,
            may_have_backup: false,
            backup_index: None,
            last: None,
        }
    }

    /// Whether its cluster has replaced `cluster`.
    #[must_use]
    pub fn replaces(&self, cluster: u128) -> bool {
        self.cluster.is_some_and(|its| fences(its, self.parent.map(|it| it.cluster), cluster))
    }
}
