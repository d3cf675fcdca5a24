//! Messages between nodes, as a trace shows them.

use std::fmt;
use std::hash::{Hash, Hasher};

use raft::core::{Message, MessageBody};

/// A message from one node to another. Its hash covers the fields that identify it, but not the commands in it. So it is
/// equal at both ends. Different messages have different hashes, but repeated ones do not.
#[derive(Clone, Copy, Debug)]
pub struct TracedMessage<'a>(pub &'a Message);

impl Hash for TracedMessage<'_> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Message { from, to, term, body } = self.0;
        (from, to, term).hash(state);
        std::mem::discriminant(body).hash(state);
        match body {
            MessageBody::AppendEntries { prev, entries, commit } => {
                (prev, entries.len(), entries.last().map(|entry| entry.term), commit).hash(state);
            }
            MessageBody::InstallSnapshot { meta } => meta.last.hash(state),
            other => other.hash(state),
        }
    }
}

impl fmt::Display for TracedMessage<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Message { term, body, .. } = self.0;
        write!(f, "{} term={term}", body.name())?;
        match body {
            MessageBody::PreVote { next_term, last } => write!(f, " next_term={next_term} last={last}"),
            MessageBody::PreVoteResponse { next_term, granted } => {
                write!(f, " next_term={next_term} granted={granted}")
            }
            MessageBody::RequestVote { last, leadership_transfer } => {
                write!(f, " last={last}{}", if *leadership_transfer { " asked by the leader" } else { "" })
            }
            MessageBody::VoteResponse { granted } => write!(f, " granted={granted}"),
            MessageBody::AppendEntries { prev, entries, commit } => {
                write!(f, " prev={prev} entries={} commit={commit}", entries.len())
            }
            MessageBody::AppendAccepted { matched } => write!(f, " matched={matched}"),
            MessageBody::AppendRejected { prev_index, hint, .. } => {
                write!(f, " prev={prev_index} hint={hint}")
            }
            MessageBody::Heartbeat { commit, round, lease, .. } => {
                write!(f, " commit={commit} round={round}{}", if *lease { " lease" } else { "" })
            }
            MessageBody::HeartbeatResponse { round, leased, .. } => {
                write!(f, " round={round}{}", if *leased { " leased" } else { "" })
            }
            MessageBody::InstallSnapshot { meta } => write!(f, " last={}", meta.last),
            MessageBody::ReadIndexResponse { index: Some(index), .. } => write!(f, " index={index}"),
            _ => Ok(()),
        }
    }
}
