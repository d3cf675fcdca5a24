//! Client sessions: a command is applied once, however often it is proposed (§6.3).
//!
//! A client opens a session through the log; the index of that entry is its id. Each command carries the session and a
//! request number. The state machine keeps the response to each request, and answers a repeated command with it instead
//! of applying the command again. Clients acknowledge the responses that they have received, which are then discarded.
//!
//! Memory is bounded, and every decision depends only on replicated state: cluster time, which comes with the commands,
//! and log indexes. A session expires when it has been idle for longer than its time to live. It counts as expired from
//! then on, even before it is removed from memory. When there are too many sessions, opening one ends the session that
//! has been idle longest.
//!
//! Commands of an ended session are *refused*, and never applied, because it is no longer known whether they were
//! applied before.
//!
//! The responses are part of the replicated state, so that every later leader can answer a repeated command.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raft::core::Index;
use serde::{Deserialize, Serialize};

use super::range::PAIR_BYTES;
use super::space::KeptResponses;
use crate::command::{KeyValue, OperationResult, Refusal, Response, SessionId, SessionStamp, TxnResult};

/// Expired sessions are removed from memory when cluster time passes a multiple of this.
const SWEEP_EVERY_MS: u64 = 1_000;

/// Limits on the memory for sessions. Which commands are refused depends on them, so they must be the same on every
/// node of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionLimits {
    /// The maximum number of sessions. Opening another one ends the session that has been idle longest.
    pub sessions_max: usize,
    /// The maximum number of responses kept for one session. At the limit, new requests are refused until the client
    /// acknowledges some. The oldest request that the client has not acknowledged is never refused: it may be the reason
    /// why later ones are not acknowledged.
    pub responses_max: usize,
    /// The maximum size in bytes of the responses kept for one session, except small ones. A response that does not fit
    /// is not kept. A retry of its request is told that the request was done, but not its result.
    pub response_bytes_max: u64,
}

impl Default for SessionLimits {
    fn default() -> Self {
        Self { sessions_max: 1_000, responses_max: 4_096, response_bytes_max: 1 << 20 }
    }
}

/// The record of a completed request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Kept {
    Response(Response),
    /// The response did not fit.
    Done,
}

/// One client's session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Session {
    ttl_ms: u64,
    /// The cluster time and the log index of the session's last command.
    active_ms: u64,
    active: Index,
    /// The client has received the responses to all requests below this number. Never decreases.
    acked_below: u64,
    /// By request number. Invariant: every number is at least `acked_below`.
    responses: BTreeMap<u64, Kept>,
    /// The size of `responses`.
    kept_bytes: u64,
}

impl Session {
    fn is_expired(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.active_ms) > self.ttl_ms
    }

    /// What its responses have beyond the size of small ones.
    fn large_bytes(&self) -> u64 {
        self.kept_bytes.saturating_sub(SMALL_RESPONSE_BYTES * self.responses.len() as u64)
    }

    fn acknowledge(&mut self, acked_below: u64) {
        if acked_below <= self.acked_below {
            return;
        }
        self.acked_below = acked_below;
        let (end, mut freed) = (acked_below + u64::from(raft::mutant!("answer-dropped")), 0);
        while let Some(oldest) = self.responses.first_entry().filter(|oldest| *oldest.key() < end) {
            freed += kept_bytes(&oldest.remove());
        }
        assert!(freed <= self.kept_bytes, "{freed} bytes of responses freed of {}", self.kept_bytes);
        self.kept_bytes -= freed;
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        match postcard::to_extend(self, vec![FORMAT]) {
            Ok(bytes) => bytes,
            Err(error) => panic!("a session cannot be encoded: {error}"),
        }
    }

    /// Decodes the output of `encode`. The error says what is wrong.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, String> {
        match bytes.split_first() {
            Some((&FORMAT, body)) => match postcard::take_from_bytes(body) {
                Ok((session, [])) => Ok(session),
                _ => Err("a session is malformed".to_owned()),
            },
            Some((&format, _)) => Err(format!("a session has the unknown format {format}")),
            None => Err("a session is empty".to_owned()),
        }
    }
}

const FORMAT: u8 = 1;

/// The decision about a stamped command.
pub(crate) enum Admission {
    /// Execute it, and pass the response to [`Sessions::keep`].
    Execute,
    /// Return this response without executing the command: it was executed before, or it is refused.
    Answer(Response),
}

/// All open sessions.
#[derive(Default)]
pub(crate) struct Sessions {
    limits: SessionLimits,
    /// Shared with the snapshots and checkpoints that are being written. A session that changes meanwhile is copied.
    open: BTreeMap<SessionId, Arc<Session>>,
    /// The sessions that changed or ended since the last checkpoint began.
    dirty: BTreeSet<SessionId>,
    /// While this is false, counting the large responses needs no pass over the sessions.
    may_have_large: bool,
}

impl Sessions {
    /// Restores the sessions of a store or a snapshot.
    pub(crate) fn restore(limits: SessionLimits, open: BTreeMap<SessionId, Arc<Session>>) -> Self {
        Self { limits, open, dirty: BTreeSet::new(), may_have_large: true }
    }

    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }

    /// Counts the large responses, for the disk space that they take.
    pub(super) fn count_responses(&mut self) -> KeptResponses {
        let mut kept = KeptResponses {
            bytes: 0,
            unsaved_bytes: 0,
            sessions: self.open.len() as u64,
            session_bytes_max: self.limits.response_bytes_max,
        };
        if self.may_have_large {
            for (id, session) in self.open.iter().filter(|(_, session)| session.large_bytes() > 0) {
                kept.bytes += session.large_bytes();
                if self.dirty.contains(id) {
                    kept.unsaved_bytes += session.large_bytes();
                }
            }
            self.may_have_large = kept.bytes > 0;
        }
        kept
    }

    /// Returns all sessions as they are now.
    pub(crate) fn all(&self) -> BTreeMap<SessionId, Arc<Session>> {
        self.open.clone()
    }

    /// Returns the sessions that changed since the last call, with `None` for those that ended.
    pub(crate) fn take_dirty(&mut self) -> Vec<(SessionId, Option<Arc<Session>>)> {
        let dirty = std::mem::take(&mut self.dirty);
        dirty.into_iter().map(|id| (id, self.open.get(&id).cloned())).collect()
    }

    /// Removes expired sessions, if cluster time has passed a multiple of [`SWEEP_EVERY_MS`].
    pub(crate) fn time_passed(&mut self, before_ms: u64, now_ms: u64) {
        if before_ms / raft::drawn!(SWEEP_EVERY_MS) != now_ms / raft::drawn!(SWEEP_EVERY_MS) {
            self.sweep(now_ms);
        }
    }

    fn sweep(&mut self, now_ms: u64) {
        raft::sometimes!("sessions/swept");
        let expired = self.open.extract_if(.., |_, session| session.is_expired(now_ms));
        self.dirty.extend(expired.map(|(id, _)| id));
    }

    /// Opens a session. Its id is the entry's index.
    pub(crate) fn open(&mut self, index: Index, ttl_ms: u64, now_ms: u64) -> SessionId {
        if self.open.len() >= self.limits.sessions_max {
            self.sweep(now_ms);
        }
        while self.open.len() >= self.limits.sessions_max.max(1) {
            let idle_longest = self.open.iter().min_by_key(|(_, session)| session.active).map(|(id, _)| *id);
            let Some(id) = idle_longest else { break };
            raft::sometimes!("sessions/evicted");
            self.open.remove(&id);
            self.dirty.insert(id);
        }
        let id = SessionId(index.0);
        let session = Session {
            ttl_ms,
            active_ms: now_ms,
            active: index,
            acked_below: 0,
            responses: BTreeMap::new(),
            kept_bytes: 0,
        };
        self.open.insert(id, Arc::new(session));
        self.dirty.insert(id);
        id
    }

    /// Returns an open session and marks it as active.
    fn touch(&mut self, id: SessionId, index: Index, now_ms: u64) -> Result<&mut Session, Refusal> {
        let refused = Refusal::SessionExpired { session: id };
        let Some(session) = self.open.get(&id) else { return Err(refused) };
        self.dirty.insert(id);
        if session.is_expired(now_ms) {
            raft::sometimes!("sessions/expired-when-used");
            self.open.remove(&id);
        }
        let Some(session) = self.open.get_mut(&id) else { return Err(refused) };
        let session = Arc::make_mut(session);
        session.active_ms = now_ms;
        session.active = index;
        Ok(session)
    }

    /// Keeps a session open.
    pub(crate) fn keep_alive(&mut self, id: SessionId, index: Index, now_ms: u64) -> Response {
        match self.touch(id, index, now_ms) {
            Ok(_) => Response::Session,
            Err(refusal) => Response::Refused(refusal),
        }
    }

    /// Ends a session.
    pub(crate) fn close(&mut self, id: SessionId, index: Index, now_ms: u64) -> Response {
        let response = self.keep_alive(id, index, now_ms);
        if self.open.remove(&id).is_some() {
            self.dirty.insert(id);
        }
        response
    }

    /// Decides whether to execute a stamped command.
    pub(crate) fn admit(&mut self, stamp: &SessionStamp, index: Index, now_ms: u64) -> Admission {
        let limits = self.limits;
        let session = match self.touch(stamp.session, index, now_ms) {
            Ok(session) => session,
            Err(refusal) => return Admission::Answer(Response::Refused(refusal)),
        };
        session.acknowledge(stamp.acked_below);
        if raft::mutant!("dedup-skip") {
            return Admission::Execute;
        }
        let forgotten = Response::Refused(Refusal::ResponseForgotten { request: stamp.request });
        if stamp.request < session.acked_below {
            let is_acknowledgement = stamp.request < stamp.acked_below;
            if !is_acknowledgement {
                raft::sometimes!("sessions/repeated-after-acknowledgement");
            }
            return Admission::Answer(forgotten);
        }
        match session.responses.get(&stamp.request) {
            Some(Kept::Response(response)) => {
                raft::sometimes!("sessions/repeated");
                return Admission::Answer(response.clone());
            }
            Some(Kept::Done) => return Admission::Answer(forgotten),
            None => {}
        }
        let kept = session.responses.len();
        if kept >= limits.responses_max && stamp.request > session.acked_below {
            raft::sometimes!("sessions/full");
            return Admission::Answer(Response::Refused(Refusal::SessionFull { kept: kept as u64 }));
        }
        Admission::Execute
    }

    /// Keeps the response to a command that [`admit`](Self::admit) let execute. An incomplete one would not fit if it were
    /// complete.
    pub(crate) fn keep(&mut self, stamp: &SessionStamp, response: &Response, is_complete: bool) {
        let Some(session) = self.open.get_mut(&stamp.session) else { return };
        let session = Arc::make_mut(session);
        let bytes = response_bytes(response);
        let fits = session.kept_bytes + bytes <= self.limits.response_bytes_max;
        let is_kept = is_complete && (fits || bytes <= SMALL_RESPONSE_BYTES);
        let kept = if is_kept { Kept::Response(response.clone()) } else { Kept::Done };
        session.kept_bytes += kept_bytes(&kept);
        if let Some(before) = session.responses.insert(stamp.request, kept) {
            session.kept_bytes -= kept_bytes(&before);
        }
        self.may_have_large |= session.large_bytes() > 0;
    }
}

fn kept_bytes(kept: &Kept) -> u64 {
    match kept {
        Kept::Response(response) => response_bytes(response),
        Kept::Done => RESPONSE_OVERHEAD_BYTES,
    }
}

const RESPONSE_OVERHEAD_BYTES: u64 = 16;
/// Responses up to this size are always kept.
pub(super) const SMALL_RESPONSE_BYTES: u64 = 128;

/// The approximate size of a response. It must be the same on every node, because it decides which responses are kept.
fn response_bytes(response: &Response) -> u64 {
    let payload = match response {
        Response::Refused(Refusal::DuplicateKey { key } | Refusal::KeyNotFound { key }) => key.len() as u64,
        Response::SessionOpened { .. } | Response::Session | Response::Refused(_) => 0,
        Response::Done { result, .. } => match result {
            OperationResult::Put { prev_kv } => pairs_bytes(prev_kv.as_slice()),
            OperationResult::Deleted { prev_kvs, .. } => pairs_bytes(prev_kvs),
            OperationResult::Compacted
            | OperationResult::LeaseGranted { .. }
            | OperationResult::LeaseRevoked { .. }
            | OperationResult::AuthChanged { .. }
            | OperationResult::AlarmSet { .. } => 0,
            OperationResult::Txn { results, .. } => results_bytes(results),
        },
    };
    RESPONSE_OVERHEAD_BYTES + payload
}

pub(super) fn pairs_bytes(kvs: &[KeyValue]) -> u64 {
    kvs.iter().map(|kv| (PAIR_BYTES + kv.key.len() + kv.value.len()) as u64).sum()
}

fn results_bytes(results: &[TxnResult]) -> u64 {
    let payload = |result: &TxnResult| match result {
        TxnResult::Put { prev_kv } => pairs_bytes(prev_kv.as_slice()),
        TxnResult::Deleted { prev_kvs, .. } => pairs_bytes(prev_kvs),
        TxnResult::Range(range) => pairs_bytes(&range.kvs),
        TxnResult::Txn { results, .. } => results_bytes(results),
    };
    results.iter().map(|result| RESPONSE_OVERHEAD_BYTES + payload(result)).sum()
}
