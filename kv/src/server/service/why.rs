//! Collects the members' [journals](raft::why), which explain elections and stalls.

use raft::why::{Record, Report, explain, with_names};

use super::Service;
use super::parts::Monitor;
use crate::command::Caller;
use crate::wire::Member;

/// Replaces ids such as `n2` in a sentence of a [`Report`] by the names of these members. Other ids stay, and so does quoted text.
/// The names are not escaped.
#[must_use]
pub fn with_member_names(sentence: &str, members: &[Member]) -> String {
    with_names(sentence, &members.iter().map(|it| (it.id, it.name.clone())).collect::<Vec<_>>())
}

impl Monitor<'_> {
    /// What this member has seen of elections and stalls, once it is running. Checks no rights.
    #[must_use]
    pub fn journal(self) -> Option<Record> {
        self.service.local.node().map(|node| node.raft.journal().record())
    }

    /// The same of all members that answer within a second, including this one. Needs no leader.
    pub async fn journals(self) -> Vec<Record> {
        let Some(node) = self.service.local.node() else { return Vec::new() };
        node.raft.journals().await
    }

    /// Explains the recent elections and stalls from the [`journals`](Self::journals).
    pub async fn why(self) -> Report {
        let unix_ms = self.unix_ms().unwrap_or(0);
        let members = self.service.members().into_iter().map(|member| member.id).collect();
        explain(&self.journals().await, &members, unix_ms)
    }
}

impl Service {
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

#[cfg(test)]
mod tests {
    use raft::core::NodeId;

    use super::*;
    use crate::wire::MemberRole;

    #[test]
    fn only_the_ids_of_named_members_are_replaced() {
        let members = [(1, "n2"), (2, "b"), (3, "")].map(|(id, name)| Member {
            id: NodeId(id),
            name: name.to_owned(),
            client: String::new(),
            peer: String::new(),
            role: MemberRole::Voter,
            leader: false,
        });
        for (sentence, named) in [
            ("n1's link to n2, n3 and n21", "n2's link to b, n3 and n21"),
            ("n2 handed over, because the user \"n2\" asked", "b handed over, because the user \"n2\" asked"),
            ("n2 stopped: /data/n2/logs", "b stopped: /data/n2/logs"),
        ] {
            assert_eq!(with_member_names(sentence, &members), named);
        }
    }
}
