//! The sequence numbers of a session's requests.
//!
//! Each request acknowledges the responses below the oldest open one, so that the servers can drop them. They keep only a
//! limited number, so the open requests form a sliding window.
//!
//! Kept responses take disk space, and can use up the room for the very write that would acknowledge them. So a command of its own
//! acknowledges large ones.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use raft::clock::{self, Monotonic, SharedClock};
use tokio::sync::Notify;

use crate::command::{Caller, CommandBody, Operation, Refusal, Response, SessionId, SessionStamp, Txn};
use crate::wire::RequestBody;

use super::outcome::{ClientError, ClientReason, Done, done};

/// Responses up to this encoded size are not counted.
const UNCOUNTED_BYTES_MAX: u64 = 128;

/// Once so many bytes of responses are not known to be acknowledged, the session does not wait for its next request.
const UNACKNOWLEDGED_BYTES_MAX: u64 = 16 << 10;

/// The time that a request gets to acknowledge them first.
const ACKNOWLEDGEMENT_DELAY: Duration = Duration::from_secs(1);

/// The open requests of a session.
pub struct Window {
    session: SessionId,
    size: u64,
    clock: SharedClock,
    state: Mutex<State>,
    /// Notified when a request ends.
    ended: Notify,
    /// Notified when an acknowledgement becomes due.
    acknowledgement_due: Notify,
}

struct State {
    next_request: u64,
    /// All earlier requests have ended, and are never sent again.
    open: BTreeSet<u64>,
    used_at: Monotonic,
    unacknowledged: Unacknowledged,
    /// Whether the last upkeep was an acknowledgement that has failed. A plain keep-alive may still work then.
    has_acknowledgement_failed: bool,
}

/// The large responses that the servers may still keep.
#[derive(Default)]
struct Unacknowledged {
    bytes_by_request: BTreeMap<u64, u64>,
    bytes: u64,
    /// The responses below this number are acknowledged. Later ones may be large although they are not counted, if they never arrived.
    acked_below: u64,
}

impl Unacknowledged {
    fn add(&mut self, request: u64, bytes: u64) {
        if bytes > UNCOUNTED_BYTES_MAX {
            *self.bytes_by_request.entry(request).or_default() += bytes;
            self.bytes += bytes;
        }
    }

    fn remove_below(&mut self, request: u64) {
        self.acked_below = self.acked_below.max(request);
        while let Some(oldest) = self.bytes_by_request.first_entry()
            && *oldest.key() < request
        {
            self.bytes -= oldest.remove();
        }
    }

    fn is_due(&self) -> bool {
        self.bytes >= UNACKNOWLEDGED_BYTES_MAX && !raft::mutant!("response-unacknowledged")
    }
}

impl Window {
    /// The window of a session that was just opened.
    #[must_use]
    pub fn new(session: SessionId, size: u64, clock: SharedClock) -> Arc<Self> {
        let state = Mutex::new(State {
            next_request: 1,
            open: BTreeSet::new(),
            used_at: clock.now(),
            unacknowledged: Unacknowledged { acked_below: 1, ..Unacknowledged::default() },
            has_acknowledgement_failed: false,
        });
        Arc::new(Self {
            session,
            size,
            clock,
            state,
            ended: Notify::new(),
            acknowledgement_due: Notify::new(),
        })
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

    /// Waits until the session needs a command of its own: an acknowledgement, or a keep-alive after `idle_max` without a request.
    /// Report its end to [`upkeep_ended`](Self::upkeep_ended).
    pub async fn next_upkeep(&self, idle_max: Duration) -> CommandBody {
        loop {
            let idle_until = self.used_at() + idle_max;
            if self.clock.now() >= idle_until {
                return self.keep_alive();
            }
            if self.state().unacknowledged.is_due() {
                self.clock.sleep_until(idle_until.min(self.clock.now() + ACKNOWLEDGEMENT_DELAY)).await;
                if self.state().unacknowledged.is_due() {
                    return self.acknowledgement();
                }
            } else {
                let _ =
                    clock::timeout_at(&*self.clock, idle_until, self.acknowledgement_due.notified()).await;
            }
        }
    }

    /// An acknowledgement keeps the session alive too, so it takes the place of the first keep-alive after a request.
    fn keep_alive(&self) -> CommandBody {
        let state = self.state();
        let acknowledges =
            state.unacknowledged.acked_below < state.next_request && !state.has_acknowledgement_failed;
        drop(state);
        if acknowledges { self.acknowledgement() } else { CommandBody::KeepAlive { session: self.session } }
    }

    /// A keep-alive cannot carry `acked_below`, so this is an operation with the number 0. Every release takes it for a late copy of an
    /// acknowledged request: it reads the stamp, and executes nothing.
    fn acknowledgement(&self) -> CommandBody {
        let state = self.state();
        let acked_below = state.open.first().copied().unwrap_or(state.next_request);
        CommandBody::Operate {
            stamp: Some(SessionStamp { session: self.session, request: 0, acked_below }),
            caller: Caller::Anonymous,
            operation: Operation::Txn(Txn { compares: Vec::new(), success: Vec::new(), failure: Vec::new() }),
        }
    }

    /// Records the end of a command from [`next_upkeep`](Self::next_upkeep).
    pub fn upkeep_ended(&self, command: &CommandBody, is_applied: bool) {
        let mut state = self.state();
        state.has_acknowledgement_failed = is_acknowledgement(command) && !is_applied;
        if state.has_acknowledgement_failed {
            return;
        }
        if let CommandBody::Operate { stamp: Some(stamp), .. } = command {
            state.unacknowledged.remove_below(stamp.acked_below);
        }
        drop(state);
        self.touch();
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
        Some(OpenRequest { window: Arc::clone(self), request, acked_below: oldest })
    }
}

/// A request that may still be sent. It ends when it is dropped.
pub struct OpenRequest {
    window: Arc<Window>,
    request: u64,
    /// Each of its attempts acknowledges at least the responses below this number.
    acked_below: u64,
}

impl OpenRequest {
    /// Records that the request was applied with its stamp.
    pub fn answered(&self, response: &Response) {
        let bytes = postcard::experimental::serialized_size(response).unwrap_or_default();
        let unacknowledged = &mut self.window.state().unacknowledged;
        unacknowledged.remove_below(self.acked_below);
        unacknowledged.add(self.request, bytes as u64);
        if unacknowledged.is_due() {
            self.window.acknowledgement_due.notify_one();
        }
    }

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

/// Whether a command only acknowledges responses. Its operation is never executed, because its own number is among them.
#[must_use]
pub const fn is_acknowledgement(command: &CommandBody) -> bool {
    matches!(command, CommandBody::Operate { stamp: Some(stamp), .. } if stamp.request < stamp.acked_below)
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
