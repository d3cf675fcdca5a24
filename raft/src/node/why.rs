//! Collects the members' [journals](crate::why), over the port for peers.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;

use super::handle::RaftHandle;
use crate::clock::timeout;
use crate::core::NodeId;
use crate::why::{Journal, Record, Report, explain};

/// Asks a member for its [`Record`]. The last byte is the format of the answer.
const QUESTION: &[u8] = b"raftkv/survey/journal\x01";
/// Members with an older protocol must not get requests that they do not know.
const PROTOCOL: u16 = 2;
/// How long a member may take to answer.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The answer of a member, if the request asks for its journal.
pub(super) fn answer(journal: &Journal, request: &[u8]) -> Option<Bytes> {
    (request == QUESTION).then(|| journal.record().encode().into())
}

impl<R: Send + 'static> RaftHandle<R> {
    /// What the members have seen of elections and stalls: this one, and all that answer within a second. Needs no leader.
    pub async fn journals(&self) -> Vec<Record> {
        let others = self.membership.borrow().configuration.members().into_iter().filter(|id| *id != self.id);
        let asked = others.map(|id| timeout(&*self.context.clock, TIMEOUT, self.journal_of(id)));
        let answers = join_all(asked).await.into_iter().flatten().flatten();
        answers.chain([self.journal().record()]).collect()
    }

    async fn journal_of(&self, id: NodeId) -> Option<Record> {
        Record::decode(&self.survey(id, QUESTION).await?)
    }

    /// Asks a member a question that begins with `raftkv/survey/`, unless its release is too old for those.
    pub(super) async fn survey(&self, id: NodeId, question: &[u8]) -> Option<Bytes> {
        let requires_it = self.context.caller.required_protocol() >= Some(PROTOCOL);
        if !requires_it && !self.supports_protocol(id, PROTOCOL).await.ok()? {
            return None;
        }
        self.ask(id, Bytes::copy_from_slice(question)).await.ok()
    }

    /// Explains the recent elections and stalls from the [`journals`](Self::journals). `unix_ms` is the current time.
    pub async fn why(&self, unix_ms: u64) -> Report {
        let members = self.membership.borrow().configuration.members();
        explain(&self.journals().await, &members, unix_ms)
    }
}
