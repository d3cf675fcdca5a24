//! Sessions: their commands can be retried and are applied exactly once (§6.3).

use std::sync::Arc;
use std::time::Duration;

use raft::clock;
use tokio::task::JoinHandle;

use crate::command::{Caller, CommandBody, Operation, Refusal, Response, SessionId};
use crate::wire::Reply;

use super::call::Kind;
use super::outcome::wrong_answer;
use super::window::{Window, result_in_session};
use super::{Client, ClientError, ClientReason, Done, Writer};

/// A session. It is kept alive in the background. If it is dropped without [`close`](Self::close), it expires.
///
/// An expired session refuses every command ([`Refusal::SessionExpired`]): open a new one. A command is never applied
/// twice because its session expired.
pub struct Session {
    client: Client,
    window: Arc<Window>,
    keeper: JoinHandle<()>,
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
        let inner = &client.inner;
        let window = Window::new(id, inner.options.session_window_max, Arc::clone(&inner.clock));
        let keeper = raft::internal::spawn(keep_alive(client.clone(), Arc::clone(&window), ttl / 3));
        Ok(Self { client: client.clone(), window, keeper })
    }

    /// The session's id.
    #[must_use]
    pub fn id(&self) -> SessionId {
        self.window.session()
    }

    /// Closes the session, so that the servers can drop it at once.
    ///
    /// # Errors
    /// See [`ClientError`]. The session then expires.
    pub async fn close(self) -> Result<(), ClientError> {
        let body = CommandBody::CloseSession { session: self.window.session() };
        match self.client.propose(body, Kind::IdempotentWrite).await? {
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
        let inner = &self.client.inner;
        let begun = inner.clock.now();
        let deadline = begun + inner.options.request_timeout;
        let Ok(open) = clock::timeout_at(&*inner.clock, deadline, self.window.begin()).await else {
            let after_ms = u64::try_from(inner.clock.now().since(begun).as_millis()).unwrap_or(u64::MAX);
            return Err(ClientReason::TimedOut { after_ms, last: None }.into());
        };
        let kind = if raft::mutant!("client-retry") { Kind::Write } else { Kind::IdempotentWrite };
        let mut body = open.body(Caller::Anonymous, operation);
        let mut maybe_done = false;
        loop {
            let called = match inner
                .call_until(Arc::clone(&body), kind, deadline, inner.options.attempt_timeout)
                .await
            {
                Err(ClientError::Unknown(_)) if raft::mutant!("client-retry") => {
                    body = self.window.begin().await.again(&body);
                    continue;
                }
                Ok(called) => called,
                Err(ClientError::NotDone(reason)) if !maybe_done => return Err(reason.into()),
                Err(ClientError::NotDone(reason) | ClientError::Unknown(reason)) => {
                    return Err(ClientError::Unknown(reason));
                }
            };
            maybe_done |= called.maybe_done_before;
            match called.reply {
                // The next stamp acknowledges answered requests, which frees space.
                Reply::Command(Response::Refused(Refusal::SessionFull { .. }))
                    if inner.clock.now() < deadline =>
                {
                    clock::sleep(&*inner.clock, inner.options.backoff_min).await;
                    body = open.again(&body);
                }
                Reply::Command(response) => {
                    open.answered(&response);
                    return result_in_session(response, &called.endpoint, maybe_done);
                }
                _ => return Err(wrong_answer(&called.endpoint)),
            }
        }
    }
}

/// Sends a keep-alive whenever the session was unused for `pause`, and acknowledges large responses.
async fn keep_alive(client: Client, window: Arc<Window>, pause: Duration) {
    loop {
        let command = window.next_upkeep(pause).await;
        // After an error the session may still live, so the loop continues.
        let response = client.propose(command.clone(), Kind::IdempotentWrite).await;
        if let Ok(Response::Refused(Refusal::SessionExpired { .. })) = response {
            return;
        }
        window.upkeep_ended(&command, response.is_ok());
    }
}
