//! Sends commands to the leader, in this member's session.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use raft::clock;
use raft::core::Reason;

use super::{Api, REQUEST_TIMEOUT};
use crate::client::{ClientError, ClientReason, Done, Session};
use crate::command::{Operation, OperationResult, Refusal};
use crate::limits::operation_bytes;
use crate::server::limits::{AnswerSize, Running, TINY_BYTES_MAX};
use crate::state_machine::KvReader;
use crate::state_machine::cost::Cost;

/// How long the member's session lives after its last command. It is renewed in time while the member runs.
const SESSION_TTL: Duration = Duration::from_secs(600);

/// The memory that a waiting command takes, besides its keys and values.
const COMMAND_BYTES: u64 = 1024;

/// How long a command's answer waits for this member's own state.
const BEHIND_MAX: Duration = Duration::from_secs(1);

impl Api {
    /// Executes an operation exactly once. Afterwards this member's own state includes it, so that serializable reads
    /// and new watches on this member see it.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn operate(&self, operation: Operation) -> Result<Done, ClientError> {
        self.operate_in_turn(operation, false).await
    }

    /// Like [`operate`](Self::operate), but does not end before the outcome is known, unless the server stops or the
    /// cluster has forgotten it.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn operate_until_known(&self, operation: Operation) -> Result<Done, ClientError> {
        self.operate_in_turn(operation, true).await
    }

    async fn operate_in_turn(&self, operation: Operation, until_known: bool) -> Result<Done, ClientError> {
        self.check(|_| Ok(())).await?;
        let cost = self.shared.service.node().map(|node| node.reader.cost(&operation)).unwrap_or_default();
        if cost.answer_bytes <= TINY_BYTES_MAX && cost.rewrites == 0 {
            return self.propose(operation, until_known).await;
        }
        // Few commands need this, so the others need no space for it.
        Box::pin(self.propose_costly(operation, until_known, cost)).await
    }

    /// Waits until there is room for the answer and the rows of a command. They are counted from then on.
    async fn propose_costly(
        &self,
        operation: Operation,
        until_known: bool,
        cost: Cost,
    ) -> Result<Done, ClientError> {
        let (costly, unread) = (&self.shared.service.costly, &self.shared.unread);
        let space = costly.space(operation_bytes(&operation)).map_err(|reason| self.here(reason))?;
        let large = costly.place_for_answer(cost.answer_bytes).await;
        if cost.answer_bytes > TINY_BYTES_MAX {
            unread.has_room(AnswerSize::of(cost.answer_bytes)).await;
        }
        let answer = unread.count(cost.answer_bytes);
        let permits = (space, large, answer, costly.place_for_rewrites(cost.rewrites).await);
        // A command in the log is applied even if its client gives up, and so it keeps its permits.
        let api = self.clone();
        let proposed = tokio::spawn(async move { (api.propose(operation, until_known).await, permits) });
        match proposed.await {
            Ok((done, _permits)) => done,
            Err(_) => Err(ClientError::Unknown(self.reason(Reason::Stopped.into()))),
        }
    }

    /// With `until_known`, this goes on if the outcome is unknown after the usual time.
    async fn propose(&self, operation: Operation, until_known: bool) -> Result<Done, ClientError> {
        let goes_on = || until_known && !self.shared.service.is_stopping();
        let space = self.shared.command_bytes.take(COMMAND_BYTES + operation_bytes(&operation) as u64);
        let _space = space.map_err(|reason| self.here(reason))?;
        let compacted = if let Operation::Compact { revision } = operation { revision } else { 0 };
        let _running = Running::begin(&self.shared.pending);
        loop {
            let session = self.session().await?;
            match session.operate_for(self.caller.clone(), operation.clone(), &goes_on).await {
                Err(ClientError::NotDone(ClientReason::Refused(Refusal::SessionExpired { .. }))) => {
                    self.forget(&session);
                }
                Err(error) => {
                    if !matches!(error.reason(), ClientReason::Refused(_)) {
                        self.shared.failed.fetch_add(1, Ordering::Relaxed);
                    }
                    return Err(error);
                }
                Ok(done) => {
                    let auth = match done.result {
                        OperationResult::AuthChanged { revision } => revision,
                        _ => 0,
                    };
                    let is_in = |reader: &KvReader| {
                        reader.revision() >= done.revision
                            && (compacted == 0 || reader.compacted() >= compacted)
                            && (auth == 0 || reader.auth().revision() >= auth)
                    };
                    self.wait_until(is_in).await;
                    return Ok(done);
                }
            }
        }
    }

    /// Waits until this member's state includes something. Gives up if it is far behind or cut off.
    async fn wait_until(&self, is_in: impl Fn(&KvReader) -> bool) {
        let service = &self.shared.service;
        let Some(node) = service.node() else { return };
        let deadline = service.clock.now() + BEHIND_MAX;
        while !is_in(&node.reader) && service.clock.now() < deadline {
            let mut applied = pin!(node.watches.applied().notified());
            // From here on no notification is missed.
            applied.as_mut().enable();
            if !is_in(&node.reader) {
                let _ = clock::timeout_at(&*service.clock, deadline, applied).await;
            }
        }
    }

    fn current_session(&self) -> std::sync::MutexGuard<'_, Option<Arc<Session>>> {
        self.shared.session.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) async fn session(&self) -> Result<Arc<Session>, ClientError> {
        if let Some(session) = &*self.current_session() {
            return Ok(Arc::clone(session));
        }
        // While there is no leader, requests wait for one another here. All together must not take longer than one.
        let opening = Box::pin(self.open_session());
        let opened = clock::timeout(&*self.shared.service.clock, REQUEST_TIMEOUT, opening).await;
        opened.unwrap_or_else(|clock::Elapsed| {
            let after_ms = u64::try_from(REQUEST_TIMEOUT.as_millis()).unwrap_or(u64::MAX);
            Err(ClientReason::TimedOut { after_ms, last: None }.into())
        })
    }

    async fn open_session(&self) -> Result<Arc<Session>, ClientError> {
        let _one = self.shared.opening.lock().await;
        if let Some(session) = &*self.current_session() {
            return Ok(Arc::clone(session));
        }
        let session = Arc::new(self.shared.client.session(SESSION_TTL).await?);
        *self.current_session() = Some(Arc::clone(&session));
        Ok(session)
    }

    /// The next command opens a new session.
    fn forget(&self, expired: &Arc<Session>) {
        self.current_session().take_if(|session| Arc::ptr_eq(session, expired));
    }
}
