//! Collects the members' [journals](raft::why), which explain elections and stalls.

use bytes::Bytes;
use raft::why::{Record, Report, explain};

use super::Service;
use super::parts::Monitor;
use crate::command::Caller;
use crate::wire::Member;

/// Asks a member for its [`Record`].
pub(super) const QUESTION: &[u8] = b"journal\x01";

/// What follows these in an explanation is quoted: the name of a user, or the text of an error.
const BEFORE_QUOTES: [&str; 2] = [" handed over, because ", " stopped: "];

/// Replaces ids such as `n2` in a sentence of a [`Report`] by the names of these members. Other ids stay, and so does quoted text.
/// The names are not escaped.
#[must_use]
pub fn with_member_names(sentence: &str, members: &[Member]) -> String {
    let quote = BEFORE_QUOTES.iter().filter_map(|words| sentence.find(words)).min();
    let (own, quoted) = sentence.split_at(quote.unwrap_or(sentence.len()));
    let is_separator = |character: char| !character.is_alphanumeric();
    let mut named = String::new();
    for part in own.split_inclusive(is_separator) {
        let (word, separator) = part.split_at(part.find(is_separator).unwrap_or(part.len()));
        let member = members.iter().find(|member| !member.name.is_empty() && member.id.to_string() == word);
        named.extend([member.map_or(word, |member| &member.name), separator]);
    }
    named + quoted
}

impl Monitor<'_> {
    /// What this member has seen of elections and stalls, once it is running. Checks no rights.
    #[must_use]
    pub fn journal(self) -> Option<Record> {
        self.service.local.node().map(|node| node.raft.journal().record())
    }

    /// The same of all members that answer within a second, including this one. Needs no leader.
    pub async fn journals(self) -> Vec<Record> {
        let answers = self.service.survey(QUESTION).await;
        answers.into_iter().filter_map(|(_, answer)| Record::decode(&answer.ok()?)).collect()
    }

    /// Explains the recent elections and stalls from the [`journals`](Self::journals).
    pub async fn why(self) -> Report {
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
