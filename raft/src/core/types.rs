//! Ids, terms, indexes, entries, configurations and disk space.
//!
//! All of them are newtypes, so that a term cannot be passed where an index is expected.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;

/// A member's id. The operator chooses it. Ids start at 1 and are never used again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct NodeId(pub u64);

/// A term, Raft's logical time (dissertation §3.2). 0 is before the first election.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Term(pub u64);

/// A position in the log. The first entry has index 1; 0 is before it.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Index(pub u64);

/// Identifies an entry: two entries with the same term and index are equal (Log Matching, §3.5).
///
/// The order is that of the up-to-date test (§3.6.1): by term, then by index.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LogId {
    /// The term of the leader that created the entry.
    pub term: Term,
    /// The entry's position.
    pub index: Index,
}

impl Term {
    /// The term after this one.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl Index {
    /// The position before the first entry.
    pub const ZERO: Self = Self(0);

    /// The position after this one.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// The position before this one; 0 stays 0.
    #[must_use]
    pub const fn prev(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

impl LogId {
    /// The position before the first entry: term 0, index 0.
    pub const ZERO: Self = Self { term: Term(0), index: Index(0) };

    /// Creates a log id from plain numbers, for tests and tools.
    #[must_use]
    pub const fn new(term: u64, index: u64) -> Self {
        Self { term: Term(term), index: Index(index) }
    }
}

/// The state that must survive a crash besides the log: the current term, and this node's vote in it (§3.4, fig. 3.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct HardState {
    /// The latest term this node has seen.
    pub term: Term,
    /// The candidate that got this node's vote in `term`, if any.
    pub voted_for: Option<NodeId>,
}

/// One entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Entry {
    /// The term of the leader that created the entry.
    pub term: Term,
    /// Its position in the log.
    pub index: Index,
    /// Its content.
    pub payload: Payload,
}

/// The content of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Payload {
    /// Nothing. Each leader starts its term with one, so that it can commit earlier entries (§6.4, rule 7).
    Noop,
    /// A command for the state machine. Raft does not look into it.
    Command(Bytes),
    /// A cluster configuration, in force from the moment it is in the log (§4.1).
    Configuration(Configuration),
}

impl Entry {
    /// The entry's term and index.
    #[must_use]
    pub const fn log_id(&self) -> LogId {
        LogId { term: self.term, index: self.index }
    }

    /// The approximate size of the entry in memory and on the wire. The byte limits use this size.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        const OVERHEAD: u64 = 32;
        OVERHEAD
            + match &self.payload {
                Payload::Noop => 0,
                Payload::Command(bytes) => bytes.len() as u64,
                Payload::Configuration(configuration) => configuration.size_bytes(),
            }
    }
}

/// The members of the cluster, and which of them vote (§4).
///
/// In a joint configuration (§4.3) `voters_outgoing` is not empty. Then every decision needs a majority of `voters`
/// *and* a majority of `voters_outgoing`, counted separately.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Configuration {
    /// The voters; in a joint configuration, those of the new half.
    pub voters: BTreeSet<NodeId>,
    /// The voters of the old half of a joint configuration; otherwise empty.
    pub voters_outgoing: BTreeSet<NodeId>,
    /// Members that receive the log but do not vote (§4.2.1).
    pub learners: BTreeSet<NodeId>,
    /// Voters of the old half that become learners when the joint configuration ends.
    pub learners_next: BTreeSet<NodeId>,
    /// Learners that the leader makes voters when they have caught up with its log (§4.2.1). With self-healing, a promotion to an even
    /// number of voters also waits until all voters answer.
    pub joining: BTreeSet<NodeId>,
    /// The disk and the addresses of each member.
    pub nodes: BTreeMap<NodeId, Member>,
    /// Ids of former members. They are never used again: a node that connects with one is told that it was removed.
    pub removed: BTreeSet<NodeId>,
    /// Lets a leader answer reads without a round (§6.4.1); `None` if leases are off.
    pub lease: Option<Lease>,
}

/// A member's disk and addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Member {
    /// Identifies the member's disk. A wiped disk has another incarnation and is refused (rule 15). 0 if unknown.
    pub incarnation: u64,
    /// The address for other members.
    pub address: String,
    /// Data for the user of the library, such as the address for clients. Raft does not look into it.
    pub context: Bytes,
}

/// Lets a leader answer reads without a round of heartbeats (§6.4.1).
///
/// A follower that answers a heartbeat with this promise votes for no other node for `duration_ms` of its own clock,
/// counted from receipt. The leader relies on a quorum of such promises for `duration_ms` of its own clock, counted
/// from *sending* and shortened by the drift. This is safe while no two clocks run apart by more than `drift_ppm`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Lease {
    /// How long a promise lasts, in milliseconds.
    pub duration_ms: u32,
    /// The maximum difference in speed between two clocks, in millionths.
    pub drift_ppm: u32,
}

impl Member {
    /// A member with only its address known.
    pub fn at(address: impl Into<String>) -> Self {
        Self { address: address.into(), ..Self::default() }
    }
}

impl Configuration {
    /// A configuration with these voters that is not joint.
    pub fn of_voters(voters: impl IntoIterator<Item = NodeId>) -> Self {
        Self { voters: voters.into_iter().collect(), ..Self::default() }
    }

    /// Whether the configuration is joint, so that two majorities must agree.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.voters_outgoing.is_empty()
    }

    /// Whether `id` votes, in either half.
    #[must_use]
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.voters.contains(&id) || self.voters_outgoing.contains(&id)
    }

    /// Whether `id` receives the log.
    #[must_use]
    pub fn contains(&self, id: NodeId) -> bool {
        self.is_voter(id) || self.learners.contains(&id)
    }

    /// Whether `id` is a member, or was one.
    #[cfg(feature = "node")]
    pub(crate) fn has_ever_had(&self, id: NodeId) -> bool {
        self.contains(id) || self.removed.contains(&id)
    }

    /// Checks that the parts fit together.
    ///
    /// # Errors
    /// Says what is invalid.
    pub(super) fn check(&self) -> Result<(), &'static str> {
        let members = self.members();
        let rules = [
            (!self.voters.is_empty(), "there is no voter"),
            (self.learners.iter().all(|id| !self.is_voter(*id)), "a learner is also a voter"),
            (
                self.learners_next.is_subset(&self.voters_outgoing)
                    && self.learners_next.is_disjoint(&self.voters),
                "a voter that becomes a learner is not an outgoing voter",
            ),
            (self.joining.is_subset(&self.learners), "a joining member is not a learner"),
            (self.nodes.keys().all(|id| members.contains(id)), "a node with an address is not a member"),
            (self.removed.is_disjoint(&members), "a removed node is a member"),
        ];
        match rules.iter().find(|(holds, _)| !holds) {
            Some((_, what)) => Err(what),
            None => Ok(()),
        }
    }

    /// The approximate size in bytes.
    fn size_bytes(&self) -> u64 {
        let sets = [
            &self.voters,
            &self.voters_outgoing,
            &self.learners,
            &self.learners_next,
            &self.joining,
            &self.removed,
        ];
        let ids: usize = sets.iter().map(|set| set.len()).sum();
        let texts = self.nodes.values().map(|member| 16 + member.address.len() + member.context.len());
        (8 * ids + texts.sum::<usize>()) as u64
    }

    /// All members, each once, in order.
    #[must_use]
    pub fn members(&self) -> BTreeSet<NodeId> {
        self.voters.iter().chain(&self.voters_outgoing).chain(&self.learners).copied().collect()
    }
}

/// Describes a snapshot: it contains all entries up to and including `last`, and the configuration there (§5.1).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SnapshotMeta {
    /// The last entry that the snapshot includes.
    pub last: LogId,
    /// The configuration in force at that entry.
    pub configuration: Configuration,
}

/// How much free disk space a node has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Space {
    /// Enough.
    #[default]
    Ample,
    /// Too little for a growing state.
    Low,
    /// Too little for any command but a compaction. Space must be freed first.
    Critical,
}

/// How a command affects the size of the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Growth {
    /// It may make the state larger.
    Grows,
    /// It does not make the state larger, like a delete or a compaction.
    Frees,
}

impl Growth {
    /// Whether a node with this much space accepts such a command.
    pub(super) fn fits(self, space: Space) -> bool {
        match self {
            Self::Grows => space == Space::Ample,
            Self::Frees => space < Space::Critical,
        }
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}", self.0)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "t{}", self.0)
    }
}

impl fmt::Display for Index {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for Index {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "i{}", self.0)
    }
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index.0, self.term.0)
    }
}

impl fmt::Debug for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
