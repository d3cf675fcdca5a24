//! Explanations, for people and programs.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::core::{NodeId, Term};

/// The result of [`explain`](super::explain).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// The newest elections and stalls, oldest first.
    pub explanations: Vec<Explanation>,
    /// The members whose records were used.
    pub answered: Vec<NodeId>,
    /// The members without a record.
    pub silent: Vec<NodeId>,
}

/// A line for each explanation, oldest first, with its evidence indented below it.
impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Explanation { term, summary, evidence, .. } in &self.explanations {
            writeln!(f, "term {term}: {summary}")?;
            evidence.iter().try_for_each(|line| writeln!(f, "  {line}"))?;
        }
        self.silent.iter().try_for_each(|id| writeln!(f, "member {} has not answered", id.0))
    }
}

/// What follows these in an explanation is quoted: the name of a user, or the text of an error.
const BEFORE_QUOTES: [&str; 2] = [" handed over, because ", " stopped: "];

/// Replaces ids such as `n2` in a sentence of a [`Report`] by the names of these members. Other ids stay, and so does quoted text.
/// The names are not escaped.
#[doc(hidden)]
#[must_use]
pub fn with_names(sentence: &str, names: &[(NodeId, String)]) -> String {
    let quote = BEFORE_QUOTES.iter().filter_map(|words| sentence.find(words)).min();
    let (own, quoted) = sentence.split_at(quote.unwrap_or(sentence.len()));
    let is_separator = |character: char| !character.is_alphanumeric();
    let mut named = String::new();
    for part in own.split_inclusive(is_separator) {
        let (word, separator) = part.split_at(part.find(is_separator).unwrap_or(part.len()));
        let member = names.iter().find(|(id, name)| !name.is_empty() && id.to_string() == word);
        named.extend([member.map_or(word, |(_, name)| name), separator]);
    }
    named + quoted
}

/// An election or a stall, with its cause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Explanation {
    /// What happened.
    pub kind: Kind,
    /// When it ended, in milliseconds since 1970 by the clock of whoever collected the records.
    pub unix_ms: u64,
    /// The term of `leader`, or else of `previous`.
    pub term: Term,
    /// The leader afterwards.
    pub leader: Option<NodeId>,
    /// The leader before.
    pub previous: Option<NodeId>,
    /// How long the cluster was stalled or without a leader; 0 if no member has measured it.
    pub duration_ms: u64,
    /// Why it happened.
    pub cause: Cause,
    /// All of that in one sentence. It can contain the name of a user.
    pub summary: String,
    /// What single members saw, one sentence each.
    pub evidence: Vec<String>,
}

/// What an [`Explanation`] is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Kind {
    /// A leader was elected.
    Election,
    /// A leader made no progress for half an election timeout or longer, but stayed the leader.
    Stall,
    /// No member that answers knows a leader now.
    NoLeader,
}

/// The cause of an election or a stall. `member` is the one that it happened to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
#[non_exhaustive]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Cause {
    /// The members had just started, and know of no earlier leader.
    Start,
    /// The leader handed over on request. `by` describes the client.
    Transfer { member: NodeId, by: Option<String> },
    /// The member was asked to stop.
    Shutdown { member: NodeId },
    /// Its process or machine ended without a shutdown.
    Crash { member: NodeId },
    /// Its process did not run: it was stopped, swapped out, or got no processor time.
    Pause { member: NodeId },
    /// Its clock stood still, as that of a frozen virtual machine does.
    Clock { member: NodeId },
    /// A write of its log took long.
    SlowDisk { member: NodeId },
    /// It was short of disk space.
    FullDisk { member: NodeId },
    /// It stopped, because its disk or store failed.
    DiskFailure { member: NodeId },
    /// Its state was too far behind its log to serve clients.
    CatchingUp { member: NodeId },
    /// It was removed or made a learner.
    Membership { member: NodeId },
    /// Messages between the leader and `member` were lost or late, although both ran.
    Link { leader: NodeId, member: NodeId, direction: Direction },
    /// The evidence is not enough.
    Unknown,
    /// It handed over to a voter with a higher leader priority.
    Priority { member: NodeId },
}

/// The direction in which a link is known to have failed. The other one may have failed unnoticed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Direction {
    /// From the leader to the member.
    FromLeader,
    /// From the member to the leader.
    ToLeader,
    /// Both.
    Both,
    /// At least one.
    Unknown,
}

impl Cause {
    /// The word for it in JSON.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Start => "start",
            Self::Transfer { .. } => "transfer",
            Self::Shutdown { .. } => "shutdown",
            Self::Crash { .. } => "crash",
            Self::Pause { .. } => "pause",
            Self::Clock { .. } => "clock",
            Self::SlowDisk { .. } => "slow_disk",
            Self::FullDisk { .. } => "full_disk",
            Self::DiskFailure { .. } => "disk_failure",
            Self::CatchingUp { .. } => "catching_up",
            Self::Membership { .. } => "membership",
            Self::Link { .. } => "link",
            Self::Unknown => "unknown",
            Self::Priority { .. } => "priority",
        }
    }
}
