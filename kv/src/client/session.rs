//! Sessions: their commands can be retried and are applied exactly once (§6.3).

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use raft::clock::{self, Monotonic};
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use crate::command::{Caller, CommandBody, Operation, Refusal, Response, SessionId, SessionStamp};
use crate::wire::{Reply, RequestBody};

use super::call::Kind;
use super::outcome::wrong_answer;
use super::{Client, ClientError, ClientReason, Done, Inner, Writer, done};

/// A session. It is kept alive in the background. If it is dropped without [`close`](Self::close), it expires.
///
/// An expired session refuses every command ([`Refusal::SessionExpired`]): open a new one. A command is never applied
/// twice because its session expired.
pub struct Session {
    shared: Arc<Shared>,
    keeper: JoinHandle<()>,
}

struct Shared {
    inner: Arc<Inner>,
    id: SessionId,
    state: Mutex<State>,
    /// Notified when a request ends.
    ended: Notify,
}

struct State {
    next_request: u64,
    /// The open requests. All earlier ones have ended and are never sent again.
    open: BTreeSet<u64>,
    used_at: Monotonic,
}

impl Shared {
    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a request with the next number. Waits while the oldest open request is too far behind.
    async fn begin(self: &Arc<Self>) -> Open {
        let mut ended = std::pin::pin!(self.ended.notified());
        loop {
            // From here on no notification is missed.
            ended.as_mut().enable();
            if let Some(begun) = self.try_begin() {
                return begun;
            }
            ended.as_mut().await;
            ended.set(self.ended.notified());
        }
    }

    fn try_begin(self: &Arc<Self>) -> Option<Open> {
        let mut state = self.state();
        let request = state.next_request;
        let oldest = state.open.first().copied().unwrap_or(request);
        if request - oldest >= self.inner.options.session_window_max {
            return None;
        }
        state.next_request += 1;
        state.open.insert(request);
        state.used_at = self.inner.clock.now();
        Some(Open { shared: Arc::clone(self), request })
    }
}

/// An open request. Ends when dropped.
struct Open {
    shared: Arc<Shared>,
    request: u64,
}

impl Open {
    /// The request's stamp. Its number never changes, but the acknowledgement of older requests may.
    fn stamp(&self) -> SessionStamp {
        let acked_below = self.shared.state().open.first().copied().unwrap_or(self.request);
        SessionStamp { session: self.shared.id, request: self.request, acked_below }
    }

    fn body(&self, caller: Caller, operation: Operation) -> Arc<RequestBody> {
        let stamp = Some(self.stamp());
        Arc::new(RequestBody::Propose(CommandBody::Operate { stamp, caller, operation }))
    }

    /// The same request with a current stamp.
    fn again(&self, body: &RequestBody) -> Arc<RequestBody> {
        let RequestBody::Propose(CommandBody::Operate { caller, operation, .. }) = body else {
            panic!("a session's request is not an operation: {body:?}");
        };
        self.body(caller.clone(), operation.clone())
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.shared.state().open.remove(&self.request);
        self.shared.ended.notify_waiters();
    }
}

impl Session {
    pub(super) async fn open(client: &Client, ttl: Duration) -> Result<Self, ClientError> {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        // A retry may open a second session; the first one then expires.
        let response = client.propose(CommandBody::OpenSession { ttl_ms }, Kind::IdempotentWrite).await?;
        let id = match response {
            Response::SessionOpened { session } => session,
            Response::Refused(refusal) => return Err(ClientReason::Refused(refusal).into()),
            Response::Session | Response::Done { .. } => return Err(wrong_answer("the leader")),
        };
        let inner = Arc::clone(&client.inner);
        let state = State { next_request: 1, open: BTreeSet::new(), used_at: inner.clock.now() };
        let shared = Arc::new(Shared { inner, id, state: Mutex::new(state), ended: Notify::new() });
        let keeper = tokio::spawn(keep_alive(Arc::downgrade(&shared), ttl / 3));
        Ok(Self { shared, keeper })
    }

    /// The session's id.
    #[must_use]
    pub fn id(&self) -> SessionId {
        self.shared.id
    }

    /// Closes the session, so that the servers can drop it at once.
    ///
    /// # Errors
    /// See [`ClientError`]. The session then expires.
    pub async fn close(self) -> Result<(), ClientError> {
        let client = Client { inner: Arc::clone(&self.shared.inner) };
        let body = CommandBody::CloseSession { session: self.shared.id };
        match client.propose(body, Kind::IdempotentWrite).await? {
            // The session had expired, or an earlier attempt closed it.
            Response::Session | Response::Refused(Refusal::SessionExpired { .. }) => Ok(()),
            Response::Refused(refusal) => Err(ClientReason::Refused(refusal).into()),
            Response::SessionOpened { .. } | Response::Done { .. } => Err(wrong_answer("the leader")),
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.keeper.abort();
    }
}

impl Writer for Session {
    async fn operate(&self, operation: Operation) -> Result<Done, ClientError> {
        self.operate_for(Caller::Anonymous, operation, || false).await
    }
}

impl Session {
    /// Executes an operation of `caller`. Servers believe that only if they know that the client is a member. If the
    /// outcome is unknown after the usual time, this goes on as long as `goes_on` returns true.
    pub(crate) async fn operate_for(
        &self,
        caller: Caller,
        operation: Operation,
        goes_on: impl Fn() -> bool,
    ) -> Result<Done, ClientError> {
        let inner = &self.shared.inner;
        let begun = inner.clock.now();
        let mut deadline = begun + inner.options.request_timeout;
        let Ok(open) = clock::timeout_at(&*inner.clock, deadline, self.shared.begin()).await else {
            let after_ms = u64::try_from(inner.clock.now().since(begun).as_millis()).unwrap_or(u64::MAX);
            return Err(ClientReason::TimedOut { after_ms, last: None }.into());
        };
        let kind = if raft::mutant!("client-retry") { Kind::Write } else { Kind::IdempotentWrite };
        let mut body = open.body(caller, operation);
        let mut maybe_done = false;
        loop {
            let called = match inner.call_until(Arc::clone(&body), kind, deadline).await {
                Err(ClientError::Unknown(_)) if raft::mutant!("client-retry") => {
                    body = self.shared.begin().await.again(&body);
                    continue;
                }
                Ok(called) => called,
                Err(ClientError::NotDone(reason)) if !maybe_done => return Err(reason.into()),
                Err(_) if inner.clock.now() >= deadline && goes_on() => {
                    maybe_done = true;
                    deadline = inner.clock.now() + inner.options.request_timeout;
                    continue;
                }
                Err(ClientError::NotDone(reason) | ClientError::Unknown(reason)) => {
                    return Err(ClientError::Unknown(reason));
                }
            };
            maybe_done |= called.maybe_done_before;
            let endpoint = called.endpoint;
            let response = match called.reply {
                Reply::Command(response) => response,
                _ => return Err(wrong_answer(&endpoint)),
            };
            match response {
                // The next stamp acknowledges answered requests, which frees space.
                Response::Refused(Refusal::SessionFull { .. }) if inner.clock.now() < deadline => {
                    clock::sleep(&*inner.clock, inner.options.backoff_min).await;
                    body = open.again(&body);
                }
                // An earlier attempt was applied.
                Response::Refused(Refusal::ResponseForgotten { .. }) => {
                    return Err(ClientError::Unknown(ClientReason::AnswerNotKept {
                        endpoint: endpoint.to_string(),
                    }));
                }
                // These refusals concern the session, not the request: an earlier attempt may have been applied.
                Response::Refused(
                    refusal @ (Refusal::SessionExpired { .. } | Refusal::SessionFull { .. }),
                ) if maybe_done => {
                    return Err(ClientError::Unknown(ClientReason::Refused(refusal)));
                }
                response => return done(response),
            }
        }
    }
}

/// Sends a keep-alive whenever the session was unused for `pause`. Ends with the session.
async fn keep_alive(session: Weak<Shared>, pause: Duration) {
    loop {
        let Some(shared) = session.upgrade() else { return };
        let clock = Arc::clone(&shared.inner.clock);
        let due = shared.state().used_at + pause;
        if clock.now() >= due {
            let body = RequestBody::Propose(CommandBody::KeepAlive { session: shared.id });
            // After an error the session may still live, so the loop continues.
            let answer = shared.inner.call(body, Kind::IdempotentWrite).await;
            shared.state().used_at = clock.now();
            if answer.is_ok_and(|called| matches!(called.reply, Reply::Command(Response::Refused(_)))) {
                return;
            }
            continue;
        }
        drop(shared);
        clock.sleep_until(due).await;
    }
}
