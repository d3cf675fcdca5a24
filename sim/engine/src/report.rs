//! The result of a simulated run.

use std::collections::BTreeMap;
use std::fmt;

use raft::core::{Index, NodeId, Term};
use serde::{Deserialize, Serialize};

/// The longest message of a failure. Of a longer one, the first lines stay, and so many last ones.
const LINES_MAX: usize = 19;
const LAST_LINES: usize = 4;
const LINE_CHARS_MAX: usize = 400;

/// The result of one run, as its process prints it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The rule that was broken, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<Failure>,
    /// How much virtual time passed.
    pub virtual_ns: u64,
    /// The number of events in the trace.
    pub events: u64,
    /// The hash of the trace, equal in every run of the same seed.
    pub trace_hash: String,
    /// How often things happened, such as crashes and elections.
    pub figures: Counts,
    /// The coverage points that the run hit.
    #[serde(default)]
    pub coverage: Counts,
    /// The [pairs](crate::plan::race) of a step and an event that the run reached.
    #[serde(default, skip_serializing_if = "Counts::is_empty")]
    pub pairs: Counts,
}

/// Counts by name, of one run or of many.
pub type Counts = BTreeMap<String, u64>;

/// A broken rule.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Failure {
    /// The name of the rule.
    pub rule: String,
    /// How it was broken, in a few lines.
    pub detail: String,
    /// The reason, if a rule can be broken for several reasons and this one was found.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The events that show the violation.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub witnesses: Vec<Witness>,
}

/// An event that shows a violation, described by its content, because rules do not refer to traces.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(tag = "what", rename_all = "snake_case")]
pub enum Witness {
    /// A node was elected.
    Elected { node: u8, term: u64 },
    /// A node knew that all entries up to this index were committed.
    Committed { node: u8, index: u64 },
    /// A node had applied all entries up to this index.
    Applied { node: u8, index: u64 },
    /// A node loaded a snapshot, for the last time before the violation.
    Snapshot { node: u8 },
    /// A client's operation, by its number in the plan.
    Operation { number: u32 },
    /// A snapshot transfer from one node to another that began at this time.
    Transfer { node: u8, to: u8, at_ns: u64 },
    /// The last event of a node.
    Node { node: u8 },
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule, self.detail)
    }
}

impl Witness {
    /// The node's number in the simulation.
    pub fn node_number(node: NodeId) -> u8 {
        u8::try_from(node.0).unwrap_or(u8::MAX)
    }

    /// [`Witness::Elected`].
    pub fn elected(node: NodeId, term: Term) -> Self {
        Self::Elected { node: Self::node_number(node), term: term.0 }
    }

    /// [`Witness::Committed`].
    pub fn committed(node: NodeId, index: Index) -> Self {
        Self::Committed { node: Self::node_number(node), index: index.0 }
    }

    /// [`Witness::Applied`].
    pub fn applied(node: NodeId, index: Index) -> Self {
        Self::Applied { node: Self::node_number(node), index: index.0 }
    }

    /// [`Witness::Node`].
    pub fn last_of(node: NodeId) -> Self {
        Self::Node { node: Self::node_number(node) }
    }
}

/// Keeps the start and the end of a long line.
fn abridged_line(line: &str) -> String {
    let chars: Vec<char> = line.chars().collect();
    if chars.len() <= LINE_CHARS_MAX {
        return line.to_owned();
    }
    let start = String::from_iter(&chars[..LINE_CHARS_MAX * 2 / 3]);
    let end = String::from_iter(&chars[chars.len() - LINE_CHARS_MAX / 4..]);
    format!("{start} … {end}")
}

impl Failure {
    pub fn new(rule: impl Into<String>, detail: impl Into<String>) -> Self {
        Self { rule: rule.into(), detail: detail.into(), reason: None, witnesses: Vec::new() }
    }

    /// Shortens a message that nobody would read. The sites at its end stay.
    pub(crate) fn abridged(mut self) -> Self {
        let mut lines: Vec<String> = self.detail.lines().map(abridged_line).collect();
        if lines.len() > LINES_MAX {
            let left_out = LINES_MAX - LAST_LINES - 1..lines.len() - LAST_LINES;
            let count = left_out.len();
            lines.splice(left_out, [format!("  … {count} more lines")]);
        }
        self.detail = lines.join("\n");
        self
    }

    /// Adds the reason.
    pub fn because(mut self, reason: impl Into<String>) -> Self {
        self.reason = Some(reason.into());
        self
    }

    /// Adds the events that show the failure.
    pub fn seen_in(mut self, witnesses: impl IntoIterator<Item = Witness>) -> Self {
        self.witnesses.extend(witnesses);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_message_keeps_its_start_and_its_site() {
        let detail = format!("first\n{}on n2", format!("{}\n", "x".repeat(1_000)).repeat(40));
        let short = Failure::new("rule", detail).abridged();
        assert_eq!(short.detail.lines().count(), LINES_MAX);
        assert!(
            short.detail.starts_with("first\n")
                && short.detail.ends_with("\non n2")
                && short.detail.len() < 8_000
        );
        assert_eq!(short.clone().abridged(), short);
    }
}
