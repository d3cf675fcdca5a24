//! The sequence numbers of a session's requests.
//!
//! Each request acknowledges the responses below the oldest open one, so that the servers can drop them. They keep only a
//! limited number, so the open requests form a sliding window.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raft::clock::{Monotonic, SharedClock};
use tokio::sync::Notify;

use crate::command::{Caller, CommandBody, Operation, Refusal, Response, SessionId, SessionStamp};
use crate::wire::RequestBody;

use super::outcome::{ClientError, ClientReason, Done, done};

/// The open requests of a session.
pub struct Window {
    session: SessionId,
    size: u64,
    clock: SharedClock,
    state: Mutex<State>,
    /// Notified when a request ends.
    ended: Notify,
}

struct State {
    next_request: u64,
    /// All earlier requests have ended, and are never sent again.
    open: BTreeSet<u64>,
    used_at: Monotonic,
}

impl Window {
    /// The window of a session that was just opened.
    #[must_use]
    pub fn new(session: SessionId, size: u64, clock: SharedClock) -> Arc<Self> {
        let state = Mutex::new(State { next_request: 1, open: BTreeSet::new(), used_at: clock.now() });
        Arc::new(Self { session, size, clock, state, ended: Notify::new() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The session's id.
    pub const fn session(&self) -> SessionId {
        self.session
    }

    /// When the newest request began, or the session was last [touched](Self::touch).
    pub fn used_at(&self) -> Monotonic {
        self.state().used_at
    }

    /// Records a keep-alive.
    pub fn touch(&self) {
        self.state().used_at = self.clock.now();
    }

    /// Starts a request with the next number. Waits while the window is full.
    pub async fn begin(self: &Arc<Self>) -> OpenRequest {
        loop {
            // From here on no notification is missed.
            let ended = self.ended.notified();
            if let Some(begun) = self.try_begin() {
                return begun;
            }
            ended.await;
        }
    }

    /// Starts a request with the next number, unless the window is full.
    pub fn try_begin(self: &Arc<Self>) -> Option<OpenRequest> {
        let mut state = self.state();
        let request = state.next_request;
        let oldest = state.open.first().copied().unwrap_or(request);
        if request - oldest >= self.size {
            return None;
        }
        state.next_request += 1;
        state.open.insert(request);
        state.used_at = self.clock.now();
        Some(OpenRequest { window: Arc::clone(self), request })
    }
}

/// A request that may still be sent. It ends when it is dropped.
pub struct OpenRequest {
    window: Arc<Window>,
    request: u64,
}

impl OpenRequest {
    /// The request with its stamp.
    #[must_use]
    pub fn body(&self, caller: Caller, operation: Operation) -> Arc<RequestBody> {
        let acked_below = self.window.state().open.first().copied().unwrap_or(self.request);
        let stamp = Some(SessionStamp { session: self.window.session, request: self.request, acked_below });
        Arc::new(RequestBody::Propose(CommandBody::Operate { stamp, caller, operation }))
    }

    /// The same [`body`](Self::body) for a retry. Its number never changes, but it may acknowledge more responses.
    #[must_use]
    pub fn again(&self, body: &RequestBody) -> Arc<RequestBody> {
        let RequestBody::Propose(CommandBody::Operate { caller, operation, .. }) = body else {
            panic!("a session's request is not an operation: {body:?}");
        };
        self.body(caller.clone(), operation.clone())
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.window.state().open.remove(&self.request);
        self.window.ended.notify_waiters();
    }
}

/// Converts the response of `endpoint` to the last attempt of a request. With `maybe_done`, an earlier attempt may have been
/// applied.
///
/// # Errors
/// The operation was refused, or its outcome is unknown.
pub fn result_in_session(
    response: Response,
    endpoint: impl Display,
    maybe_done: bool,
) -> Result<Done, ClientError> {
    match response {
        // An earlier attempt was applied.
        Response::Refused(Refusal::ResponseForgotten { .. }) => {
            Err(ClientError::Unknown(ClientReason::AnswerNotKept { endpoint: endpoint.to_string() }))
        }
        // These refusals concern the session, not the request.
        Response::Refused(refusal @ (Refusal::SessionExpired { .. } | Refusal::SessionFull { .. }))
            if maybe_done =>
        {
            Err(ClientError::Unknown(ClientReason::Refused(refusal)))
        }
        response => done(response),
    }
}
