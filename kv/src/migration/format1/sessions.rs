//! Sessions decide which commands in the log are retries, and which were refused.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::command::{self, RESPONSE_BYTES, Response, SessionStamp};
use crate::state_machine::SessionLimits;

/// The default limits, which the server always used.
pub(in crate::migration) const LIMITS: SessionLimits =
    SessionLimits { sessions_max: 10_000, responses_max: 128, response_bytes_max: 64 << 10 };

/// The index of a command's entry, and the cluster time there in milliseconds.
type At = (u64, u64);

pub(in crate::migration) struct Session {
    ttl_ms: u64,
    /// Its last command.
    active: At,
    acked_below: u64,
    /// The size of the kept response to each request.
    responses: BTreeMap<u64, u64>,
}

#[derive(Deserialize)]
struct Encoded {
    ttl_ms: u64,
    active_ms: u64,
    active_index: u64,
    acked_below: u64,
    responses: BTreeMap<u64, Kept>,
    _kept_bytes: u64,
}

#[derive(Deserialize)]
enum Kept {
    Response(Response),
    /// The response was too large to keep.
    Done,
}

impl Session {
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let Encoded { ttl_ms, active_ms, active_index, acked_below, responses, .. } = command::decode(bytes)?;
        let size = |(request, kept)| match kept {
            Kept::Response(response) => (request, response.bytes()),
            Kept::Done => (request, RESPONSE_BYTES),
        };
        let responses = responses.into_iter().map(size).collect();
        Some(Self { ttl_ms, active: (active_index, active_ms), acked_below, responses })
    }

    const fn is_expired(&self, (_, now_ms): At) -> bool {
        now_ms.saturating_sub(self.active.1) > self.ttl_ms
    }
}

/// The sessions by id. Expired ones stay until their room is needed: that changes no decision.
pub(super) struct Sessions {
    limits: SessionLimits,
    open: BTreeMap<u64, Session>,
}

impl Sessions {
    pub(super) const fn new(limits: SessionLimits, open: BTreeMap<u64, Session>) -> Self {
        Self { limits, open }
    }

    /// Opens a session. If there are too many, ends the one that has been idle longest.
    pub(super) fn open(&mut self, ttl_ms: u64, at: At) {
        if self.open.len() >= self.limits.sessions_max {
            self.open.retain(|_, session| !session.is_expired(at));
        }
        while self.open.len() >= self.limits.sessions_max
            && let Some((&idle, _)) = self.open.iter().min_by_key(|(_, session)| session.active)
        {
            self.open.remove(&idle);
        }
        self.open.insert(at.0, Session { ttl_ms, active: at, acked_below: 0, responses: BTreeMap::new() });
    }

    fn touch(&mut self, id: u64, at: At) -> Option<&mut Session> {
        let session = self.open.get_mut(&id).filter(|session| !session.is_expired(at))?;
        session.active = at;
        Some(session)
    }

    pub(super) fn keep_alive(&mut self, id: u64, at: At) {
        self.touch(id, at);
    }

    pub(super) fn close(&mut self, id: u64) {
        self.open.remove(&id);
    }

    /// Whether to execute a command: its session is open and not full, and it is no retry.
    pub(super) fn admit(&mut self, stamp: SessionStamp, at: At) -> bool {
        let limits = self.limits;
        let Some(session) = self.touch(stamp.session, at) else { return false };
        if stamp.acked_below > session.acked_below {
            session.acked_below = stamp.acked_below;
            session.responses = session.responses.split_off(&stamp.acked_below);
        }
        stamp.request >= session.acked_below
            && !session.responses.contains_key(&stamp.request)
            && session.responses.len() < limits.responses_max
            && session.responses.values().sum::<u64>() < limits.response_bytes_max
    }

    /// Records that a command was executed.
    pub(super) fn keep(&mut self, stamp: SessionStamp, response_bytes: u64) {
        let bytes =
            if response_bytes > self.limits.response_bytes_max { RESPONSE_BYTES } else { response_bytes };
        if let Some(session) = self.open.get_mut(&stamp.session) {
            session.responses.insert(stamp.request, bytes);
        }
    }
}
