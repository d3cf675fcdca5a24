//! Formats events as lines of a timeline, with the state of their nodes.

use std::collections::BTreeMap;

use raft::core::{Event as CoreEvent, Index, RoleName, Term};

use super::{Fact, Record, Source};

/// The state of one node, according to the events so far.
#[derive(Clone, Copy, Default)]
struct NodeStatus {
    /// `None` after a start, until an event names the term. A crash may have lost the one before.
    term: Option<Term>,
    role: RoleName,
    commit: Index,
}

/// The state of all nodes, according to the events so far.
#[derive(Default)]
pub struct NodeStatuses {
    nodes: BTreeMap<Source, NodeStatus>,
}

impl NodeStatuses {
    /// Formats the next event. The columns are the time, the source and, for a node, its term, role and commit index.
    pub fn line(&mut self, Record { at_ns, source, fact, text }: &Record) -> String {
        let mut column = String::new();
        if let Source::Node(_) = source {
            let node = self.nodes.entry(*source).or_default();
            match fact {
                Fact::Started => *node = NodeStatus::default(),
                Fact::Core(CoreEvent::RoleChanged { role, term }) => {
                    node.role = *role;
                    node.term = Some(*term);
                }
                Fact::Core(CoreEvent::LeaderChanged { term, .. } | CoreEvent::VoteGranted { term, .. }) => {
                    node.term = Some(*term);
                }
                fact => node.commit = fact.commit().unwrap_or(node.commit),
            }
            let role = match node.role {
                RoleName::Leader => "LEADER",
                RoleName::Candidate => "candidat",
                RoleName::PreCandidate => "pre-cand",
                RoleName::Follower => "follower",
            };
            let term = node.term.map_or_else(|| "?".to_owned(), |term| term.to_string());
            column = format!("t{term:<3} {role:<8} c{}", node.commit);
        }
        let (seconds, nanos) = (at_ns / 1_000_000_000, at_ns % 1_000_000_000);
        format!("{seconds:>4}.{nanos:09} {source:<6} {column:<20} {text}")
    }
}

/// Formats all events of a run.
pub fn lines(records: &[Record]) -> Vec<String> {
    let mut statuses = NodeStatuses::default();
    records.iter().map(|record| statuses.line(record)).collect()
}
