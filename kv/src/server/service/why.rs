//! Collects the members' [journals](raft::why), which explain elections and stalls.

use bytes::Bytes;
use raft::why::{Record, Report, explain};

use super::{Api, Service};
use crate::command::Caller;

/// Asks a member for its [`Record`].
pub(super) const QUESTION: &[u8] = b"journal\x01";

impl Api {
    /// What this member has seen of elections and stalls, once it is running. Checks no rights.
    #[must_use]
    pub fn journal(&self) -> Option<Record> {
        self.service.local.node().map(|node| node.raft.journal().record())
    }

    /// The same of all members that answer within a second, including this one. Needs no leader.
    pub async fn journals(&self) -> Vec<Record> {
        let answers = self.service.survey(QUESTION).await;
        answers.into_iter().filter_map(|(_, answer)| Record::decode(&answer.ok()?)).collect()
    }

    /// Explains the recent elections and stalls from the [`journals`](Self::journals).
    pub async fn why(&self) -> Report {
        let unix_ms = self.unix_ms().unwrap_or(0);
        let members = self.service.members().into_iter().map(|member| member.id).collect();
        explain(&self.journals().await, &members, unix_ms)
    }
}

impl Service {
    pub(super) fn encoded_journal(&self) -> Bytes {
        self.local.node().map(|node| node.raft.journal().record().encode()).unwrap_or_default().into()
    }

    /// Notes who asks for a transfer of the leadership. `place` says where the request comes from.
    pub(crate) fn note_transfer_request(&self, caller: &Caller, place: &str) {
        let by = match caller {
            Caller::User { name, .. } => format!("the user {name:?} {place}"),
            _ => format!("a client {place}"),
        };
        if let Some(node) = self.local.node() {
            node.raft.journal().note_transfer_request(&by);
        }
    }
}
