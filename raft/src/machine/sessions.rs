//! Sessions: a command is applied once, however often it was sent (§6.3).
//!
//! Each member has one session, which its process opens through the log before its first call. A call carries the
//! session and a request number. The replicated state keeps the answer, and returns it if the call arrives again. With
//! each call, the member also says which answers it has received, so that they can be dropped.
//!
//! There are never more sessions than members. When a process opens one, the session of the member's previous process
//! ends. Its calls are then refused, because nothing shows any more whether they were applied.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::wire::{Reply, Stamp};
use crate::core::{Configuration, Index, NodeId};

/// Longer answers are not kept. A call that is repeated after such an answer was lost has an unknown outcome.
const ANSWER_BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Session {
    id: Index,
    /// Identifies the process that opened it.
    process: u64,
    ended_below: u64,
    /// The answer to each call; `None` if there was none, or it was too long to keep.
    answers: BTreeMap<u64, Option<Bytes>>,
}

/// The sessions of all members.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Sessions(BTreeMap<NodeId, Session>);

impl Sessions {
    /// Opens a session for a process, unless it has one.
    pub(super) fn open(&mut self, member: NodeId, process: u64, index: Index) -> Index {
        let session = Session { id: index, process, ended_below: 0, answers: BTreeMap::new() };
        let open = self.0.entry(member).or_insert_with(|| session.clone());
        if open.process != process {
            *open = session;
        }
        open.id
    }

    /// Ends the sessions of nodes that are no members any more.
    pub(super) fn retain(&mut self, configuration: &Configuration) {
        let members = configuration.members();
        self.0.retain(|id, _| members.contains(id));
    }

    /// The reply to a call that must not be applied, because it was applied before or its session has ended.
    pub(super) fn reply(&mut self, stamp: &Stamp) -> Option<Reply> {
        let open = self.0.get_mut(&stamp.member).filter(|session| session.id == stamp.session);
        let Some(session) = open else { return Some(Reply::SessionEnded) };
        session.ended_below = session.ended_below.max(stamp.ended_below);
        while let Some(first) = session.answers.first_entry()
            && *first.key() < session.ended_below
        {
            first.remove();
        }
        if stamp.request < session.ended_below {
            return Some(Reply::AnswerLost);
        }
        let answer = session.answers.get(&stamp.request)?;
        Some(answer.clone().map_or(Reply::AnswerLost, Reply::Done))
    }

    /// Keeps the answer to a call that was applied; `None` for one that was skipped.
    pub(super) fn keep(&mut self, stamp: &Stamp, answer: Option<&Bytes>) {
        if let Some(session) = self.0.get_mut(&stamp.member) {
            let kept = answer.filter(|answer| answer.len() <= ANSWER_BYTES_MAX).cloned();
            session.answers.insert(stamp.request, kept);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: NodeId = NodeId(1);

    fn stamp(session: Index, request: u64, ended_below: u64) -> Stamp {
        Stamp { member: ONE, session, request, ended_below }
    }

    #[test]
    fn a_repeated_call_gets_its_first_answer_until_the_caller_has_it() {
        let mut sessions = Sessions::default();
        let id = sessions.open(ONE, 7, Index(3));
        assert_eq!(sessions.open(ONE, 7, Index(4)), id, "the request to open it was repeated");
        for request in [1, 2] {
            assert!(sessions.reply(&stamp(id, request, 0)).is_none());
            sessions.keep(&stamp(id, request, 0), Some(&Bytes::from(vec![request as u8])));
        }
        assert!(matches!(sessions.reply(&stamp(id, 1, 0)), Some(Reply::Done(answer)) if answer == [1][..]));
        assert!(sessions.reply(&stamp(id, 3, 2)).is_none());
        assert!(
            matches!(sessions.reply(&stamp(id, 1, 0)), Some(Reply::AnswerLost)),
            "it is never applied again"
        );
        assert!(matches!(sessions.reply(&stamp(id, 2, 2)), Some(Reply::Done(_))));
        assert_eq!(sessions.0[&ONE].answers.len(), 1);
    }

    #[test]
    fn a_new_process_or_a_removal_ends_the_session() {
        let mut sessions = Sessions::default();
        let old = sessions.open(ONE, 7, Index(3));
        let new = sessions.open(ONE, 8, Index(5));
        assert!(matches!(sessions.reply(&stamp(old, 1, 0)), Some(Reply::SessionEnded)));
        assert!(sessions.reply(&stamp(new, 1, 0)).is_none());
        sessions.retain(&Configuration::of_voters([ONE]));
        assert!(sessions.reply(&stamp(new, 1, 0)).is_none());
        sessions.retain(&Configuration::of_voters([NodeId(2)]));
        assert!(matches!(sessions.reply(&stamp(new, 1, 0)), Some(Reply::SessionEnded)));
    }

    #[test]
    fn long_answers_are_not_kept() {
        let mut sessions = Sessions::default();
        let id = sessions.open(ONE, 7, Index(3));
        sessions.keep(&stamp(id, 1, 0), Some(&Bytes::from(vec![0; ANSWER_BYTES_MAX + 1])));
        assert!(matches!(sessions.reply(&stamp(id, 1, 0)), Some(Reply::AnswerLost)));
    }
}
