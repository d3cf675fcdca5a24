//! Asks all members the same question over the peers' port, for operators who want to see the whole cluster.
//!
//! A survey needs no leader and changes nothing. A member answers from its own state.

use std::sync::Weak;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use raft::clock;
use raft::core::NodeId;
use raft::transport::PeerRequest;

use super::{Service, overview};
use crate::server::local::Attached;
use crate::server::usage::Report;
use crate::version::ClusterVersion;

/// The first bytes of a request. The question follows, and its last byte is the format of the answer.
pub(super) const MAGIC: &[u8] = b"raftkv/survey/";

/// How long a member may take to answer.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Asks a member for its obstacles, and for the voters that it does not reach.
pub(super) const OBSTACLES: &[u8] = b"obstacles\x01";

/// Asks a member only for its obstacles. It answers without waiting for others.
pub(super) const OWN_OBSTACLES: &[u8] = b"own obstacles\x01";

/// Asks a member how much disk space it has for deletes.
pub(super) const SPARE_BYTES: &[u8] = b"spare bytes\x01";

/// Why a member has not answered a question.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NoAnswer {
    #[error("it runs an older release")]
    OlderRelease,
    #[error("it cannot be reached")]
    Unreachable,
    #[error("it did not answer within 1 s")]
    Timeout,
}

impl Service {
    /// The answer of each member, this one included, or why there is none. Empty until the node is running.
    pub(crate) async fn survey(&self, question: &'static [u8]) -> Vec<(NodeId, Result<Bytes, NoAnswer>)> {
        let Some(node) = self.local.node() else { return Vec::new() };
        let mut members = node.membership.borrow().configuration.members();
        members.insert(self.local.options.id);
        let ask = |id| async move { (id, self.survey_one(id, question).await) };
        join_all(members.into_iter().map(ask)).await
    }

    /// Asks a single member.
    pub(super) async fn survey_one(&self, id: NodeId, question: &[u8]) -> Result<Bytes, NoAnswer> {
        let node = self.local.node().ok_or(NoAnswer::Unreachable)?;
        let timeout = self.timeout_of(question);
        let answer = clock::timeout(&*self.local.clock, timeout, self.ask_member(node, id, question)).await;
        answer.unwrap_or(Err(NoAnswer::Timeout))
    }

    fn timeout_of(&self, question: &[u8]) -> Duration {
        match self.local.node() {
            // A pause that the election timeout tolerates does not make a member unhealthy.
            Some(node) if question == OBSTACLES => TIMEOUT.max(node.election_timeout),
            _ => TIMEOUT,
        }
    }

    /// Whether another member answers soon enough that this one can still report its obstacles.
    pub(super) async fn answers_ping(&self, node: &Attached, id: NodeId) -> bool {
        let ping = raft::internal::is_ping_answered(&node.raft, id);
        clock::timeout(&*self.local.clock, self.timeout_of(OBSTACLES) / 2, ping).await.unwrap_or(false)
    }

    async fn ask_member(&self, node: &Attached, id: NodeId, question: &[u8]) -> Result<Bytes, NoAnswer> {
        if id == self.local.options.id {
            return Ok(self.answer_question(question).await);
        }
        // 0.1.0 must not get requests that it does not know.
        if node.reader.cluster_version() < ClusterVersion::V3 {
            let supports = node.raft.supports_protocol(id, ClusterVersion::V3.peer_protocol()).await;
            if !supports.map_err(|_| NoAnswer::Unreachable)? {
                return Err(NoAnswer::OlderRelease);
            }
        }
        let answer =
            node.raft.ask(id, [MAGIC, question].concat().into()).await.map_err(|_| NoAnswer::Unreachable)?;
        if answer.is_empty() { Err(NoAnswer::OlderRelease) } else { Ok(answer) }
    }

    /// The answer is empty if this release does not know the question.
    async fn answer_question(&self, question: &[u8]) -> Bytes {
        match question {
            overview::QUESTION => self.encoded_health().await,
            Report::QUESTION => self.usage.report().encode(),
            SPARE_BYTES => self.encoded_spare_bytes(),
            OBSTACLES => self.encoded_obstacles(self.unreached_voters().await),
            OWN_OBSTACLES => self.encoded_obstacles(Vec::new()),
            _ => Bytes::new(),
        }
    }
}

/// Answers another member's request, which begins with [`MAGIC`].
pub(super) async fn answer(service: Weak<Service>, request: PeerRequest) {
    let Some(service) = service.upgrade() else { return };
    let question = request.request.strip_prefix(MAGIC).unwrap_or_default();
    // The other member waits no longer, and requests must not pile up behind a stalled disk.
    let answer = clock::timeout(
        &*service.local.clock,
        service.timeout_of(question),
        service.answer_question(question),
    )
    .await;
    if let Ok(answer) = answer {
        request.answer(answer);
    }
}
