//! What one member has seen.
//!
//! These types are stored and sent with postcard. A new fact is a new variant at the end, which older releases skip.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::core::{NodeId, Term};

/// The format of encoded records and of the file.
pub(super) const FORMAT: u8 = 1;

/// How many entries a member keeps.
pub(super) const ENTRIES_MAX: usize = 512;

/// The newest entries of one member's [`Journal`](super::Journal).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub(super) member: NodeId,
    /// The member's clock when it was asked.
    pub(super) now_ms: u64,
    pub(super) election_timeout_ms: u64,
    pub(super) entries: Vec<Entry>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    /// Counts the member's entries. A gap shows that some are lost.
    pub(super) number: u64,
    /// By the member's clock.
    pub(super) at_ms: u64,
    /// The term of the last leader that the member knew.
    pub(super) term: Term,
    /// The last round of heartbeats of that leader that the member had received, or sent.
    pub(super) round: u64,
    pub(super) fact: Fact,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Fact {
    Started,
    /// The member was asked to shut down.
    Stopping,
    /// The member stops, because its disk or store failed.
    Failed {
        reason: String,
    },
    /// The event loop runs again after this long.
    Paused {
        ms: u64,
    },
    /// A write of the log that began in `since_round` has taken this long so far.
    SlowWrite {
        ms: u64,
        since_round: u64,
        is_over: bool,
    },
    /// The member knows a leader, which may be itself.
    Leader {
        id: NodeId,
    },
    /// A follower hears its leader again after this long.
    Silence {
        ms: u64,
    },
    LostLeader(Loss),
    /// The connection to the leader that has just handed over was closed.
    Left {
        id: NodeId,
    },
    /// A client asked this member for a transfer.
    TransferAsked {
        by: String,
    },
    /// This leader began a transfer.
    Transfer(Handover),
    SteppedDown(StepDown),
    /// This leader has had uncommitted entries since `since_round`, and has committed none for this long so far.
    Stalled {
        ms: u64,
        since_round: u64,
        is_over: bool,
        /// The voters that lack the next entry.
        behind: Vec<Follower>,
    },
}

/// How a follower stopped following.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Loss {
    /// The time since the leader's last message.
    pub(crate) silent_ms: u64,
    /// The connection broke after that message.
    pub(crate) is_closed: bool,
    /// The leader asked for the election.
    pub(crate) is_transfer: bool,
    /// Whether the leader is a voter by the follower's configuration.
    pub(crate) is_voter: bool,
}

/// Why a leader began a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Handover {
    Asked,
    NoVoter,
    LowSpace,
    StateBehind,
    SlowWrite { ms: u64 },
    Priority,
}

/// How a leader stopped leading.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StepDown {
    /// It has learnt of a later term. Otherwise it gave up by itself.
    pub(crate) is_outdated: bool,
    /// The election for that term is one that it asked for.
    pub(crate) is_transfer: bool,
    pub(crate) is_voter: bool,
    /// How long its oldest write had taken.
    pub(crate) write_ms: u64,
    pub(crate) voters: Vec<Follower>,
}

/// Another voter, as its leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Follower {
    pub(crate) id: NodeId,
    /// How long the leader has run since its last answer.
    pub(crate) silent_ms: u64,
    /// The last round that it answered.
    pub(crate) round: u64,
}

/// Each entry is encoded by itself, so that an unknown one can be skipped.
type Encoded = (u8, NodeId, u64, u64, Vec<Vec<u8>>);

impl Record {
    /// The member that has seen this.
    #[must_use]
    pub const fn member(&self) -> NodeId {
        self.member
    }

    /// The bytes for [`decode`](Self::decode).
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let entries = self.entries.iter().filter_map(|entry| postcard::to_stdvec(entry).ok()).collect();
        let encoded: Encoded = (FORMAT, self.member, self.now_ms, self.election_timeout_ms, entries);
        postcard::to_stdvec(&encoded).unwrap_or_default()
    }

    /// Returns `None` if the bytes are damaged or of an unknown format.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (format, member, now_ms, election_timeout_ms, entries): Encoded =
            postcard::from_bytes(bytes).ok()?;
        let entries = entries.iter().take(ENTRIES_MAX).filter_map(|entry| postcard::from_bytes(entry).ok());
        (format == FORMAT).then(|| Self { member, now_ms, election_timeout_ms, entries: entries.collect() })
    }

    /// The entries from the one in which the member became the leader of `term`, up to the first gap.
    pub(super) fn since_elected(&self, term: Term) -> Option<&[Entry]> {
        let is_start = |entry: &Entry| entry.term == term && entry.fact == Fact::Leader { id: self.member };
        let rest = &self.entries[self.entries.iter().position(is_start)?..];
        rest.chunk_by(|a, b| a.number.checked_add(1) == Some(b.number)).next()
    }

    /// Where and how the member lost the leader of `term` for the last time.
    pub(super) fn loss(&self, term: Term) -> Option<(usize, Loss)> {
        self.entries.iter().enumerate().rev().find_map(|(at, entry)| match entry.fact {
            Fact::LostLeader(loss) if entry.term == term => Some((at, loss)),
            _ => None,
        })
    }

    /// The time from the entry at `at` until the member knew the leader of `term`, if it ran all that time.
    pub(super) fn time_until_leader(&self, at: usize, term: Term) -> Option<u64> {
        let ends = |entry: &&Entry| matches!(entry.fact, Fact::Leader { .. } | Fact::Started);
        let next = self.entries[at..].iter().find(ends)?;
        (next.term == term && next.fact != Fact::Started)
            .then(|| next.at_ms.saturating_sub(self.entries[at].at_ms))
    }
}

/// Milliseconds, shown as `40 ms` or `3.1 s`.
pub(crate) struct Seconds(pub(crate) u64);

impl fmt::Display for Seconds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            ms @ ..100 => write!(f, "{ms} ms"),
            ms => write!(f, "{:.1} s", ms as f64 / 1000.0),
        }
    }
}
