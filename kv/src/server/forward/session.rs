//! The member's session. A retry of an operation in it is applied once (§6.3), so clients do not notice a change of leader.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use raft::clock::{self, Monotonic};
use raft::core::Reason;

use crate::client::internal::{OpenRequest, Window, result_in_session};
use crate::client::{ClientError, ClientReason, Done};
use crate::command::{Caller, CommandBody, Operation, Refusal, Response, Revision};
use crate::server::local::{REQUEST_TIMEOUT, timed_out};
use crate::state_machine::cost::returns_pairs;
use crate::wire::{Reply, RequestBody, ServerReason};

use super::{Forwarder, Request, wrong_answer};

/// How long the session lives after its last command, in milliseconds. It is kept alive while the member runs.
const TTL_MS: u64 = 600_000;

/// The maximum number of commands under way. The servers keep the responses of twice as many.
const WINDOW: u64 = 2_048;

#[derive(Default)]
pub(super) struct MemberSession {
    current: Mutex<Option<Arc<Window>>>,
    /// Held while a session is opened.
    opening: Arc<tokio::sync::Mutex<()>>,
}

impl MemberSession {
    fn current(&self) -> MutexGuard<'_, Option<Arc<Window>>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The next command opens a new session.
    fn forget(&self, expired: &Arc<Window>) {
        self.current().take_if(|current| Arc::ptr_eq(current, expired));
    }
}

impl Forwarder {
    /// Executes an operation of `caller` in the session, if the disk has space for its response.
    /// With `until_known`, this does not time out while the outcome is unknown.
    pub(crate) async fn operate(
        self: &Arc<Self>,
        caller: Caller,
        mut operation: Operation,
        until_known: bool,
    ) -> Result<Done, ClientError> {
        let mut compressed =
            self.local.node().map(|node| node.reader.compress(&mut operation)).unwrap_or_default();
        let deadline = self.local.clock.now() + REQUEST_TIMEOUT;
        // Without a session, the outcome can stay unknown.
        let is_session_optional =
            !until_known && returns_pairs(&operation) && !raft::mutant!("session-required");
        let (mut window, mut open) = self.begin(deadline).await?;
        let mut body = open.body(caller, operation);
        loop {
            let mut request =
                Request { body, compressed, open: Some(&open), deadline, until_known, maybe_done: false };
            let reply = match self.run(&mut request).await {
                Err(ClientError::NotDone(reason)) if is_session_optional && is_no_space(&reason) => {
                    Box::pin(self.run_without_session(&mut request)).await?
                }
                reply => reply?,
            };
            let Reply::Command(response) = reply else { return Err(wrong_answer()) };
            if let Some(open) = request.open {
                open.answered(&response);
            }
            match result_in_session(response, "the leader", request.maybe_done) {
                Err(ClientError::NotDone(ClientReason::Refused(Refusal::SessionExpired { .. }))) => {}
                result => return result,
            }
            raft::sometimes!("forward/session-expired");
            self.session.forget(&window);
            let refused = request.body;
            compressed =
                if raft::mutant!("retry-without-values") { Default::default() } else { request.compressed };
            (window, open) = self.begin(deadline).await?;
            body = open.again(&refused);
        }
    }

    /// Like [`operate`](Self::operate), for a compaction. That is the way out of full disks, and they may refuse to open a session.
    pub(crate) async fn compact(
        self: &Arc<Self>,
        caller: Caller,
        revision: Revision,
    ) -> Result<Done, ClientError> {
        let operation = Operation::Compact { revision };
        match self.operate(caller.clone(), operation.clone(), false).await {
            Err(ClientError::NotDone(reason))
                if is_no_space(&reason) && !raft::mutant!("compaction-needs-session") => {}
            result => return result,
        }
        // Full disks admit only a compaction that discards something. Any other one must not be told that the way out is closed.
        if let Some(refusal) =
            self.why_no_compaction(revision).await.map_err(|reason| self.local.error(reason))?
        {
            return Err(ClientReason::Refused(refusal).into());
        }
        let command = CommandBody::Operate { caller, stamp: None, operation };
        let Reply::Command(response) = self.call(RequestBody::Propose(command)).await? else {
            return Err(wrong_answer());
        };
        result_in_session(response, "the leader", false)
    }

    /// What the state machine would answer, if the history cannot be compacted to this revision.
    async fn why_no_compaction(&self, requested: Revision) -> Result<Option<Refusal>, ServerReason> {
        let node = self.local.ready()?;
        self.local.in_time(REQUEST_TIMEOUT, node.catch_up()).await??;
        let compacted = node.reader.compacted();
        if requested <= compacted {
            return Ok(Some(Refusal::AlreadyCompacted { requested, compacted }));
        }
        let newest = node.reader.revision();
        Ok((requested > newest).then_some(Refusal::RevisionInFuture { requested, newest }))
    }

    /// Sends an operation again that was not done for lack of disk space. Perhaps only its response did not fit, and without a
    /// session nobody keeps that. The operation is then not retried after a change of leader.
    async fn run_without_session(&self, request: &mut Request<'_>) -> Result<Reply, ClientError> {
        if let RequestBody::Propose(CommandBody::Operate { stamp, .. }) = Arc::make_mut(&mut request.body) {
            *stamp = None;
        }
        request.open = None;
        self.run(request).await
    }

    /// Takes the next number of the session.
    async fn begin(self: &Arc<Self>, deadline: Monotonic) -> Result<(Arc<Window>, OpenRequest), ClientError> {
        let current = self.session.current().clone();
        if let Some(window) = current
            && let Some(open) = window.try_begin()
        {
            return Ok((window, open));
        }
        // Few commands wait, so the others need no space for it.
        let begun = Box::pin(clock::timeout_at(&*self.local.clock, deadline, async {
            let window = self.open_session().await?;
            let open = window.begin().await;
            Ok((window, open))
        }));
        begun.await.unwrap_or_else(|clock::Elapsed| Err(timed_out(None).into()))
    }

    /// Opens the session, unless it is open. That goes on if the caller gives up.
    pub(crate) async fn open_session(self: &Arc<Self>) -> Result<Arc<Window>, ClientError> {
        let opening = Arc::clone(&self.session.opening).lock_owned().await;
        let current = self.session.current().clone();
        if let Some(window) = current {
            return Ok(window);
        }
        let forwarder = Arc::clone(self);
        let opened = raft::internal::spawn(async move {
            let _opening = opening;
            // A retry may open a second session; the first one then expires.
            let reply = forwarder
                .call(RequestBody::Propose(CommandBody::OpenSession { ttl_ms: raft::drawn!(TTL_MS, 2_000) }))
                .await;
            // Whatever has become of the session, the caller's operation was not sent.
            let window = match reply.map_err(|error| ClientError::NotDone(error.reason().clone()))? {
                Reply::Command(Response::SessionOpened { session }) => {
                    Window::new(session, raft::drawn!(WINDOW, 2), Arc::clone(&forwarder.local.clock))
                }
                Reply::Command(Response::Refused(refusal)) => {
                    return Err(ClientReason::Refused(refusal).into());
                }
                _ => return Err(wrong_answer()),
            };
            *forwarder.session.current() = Some(Arc::clone(&window));
            raft::internal::spawn(keep_alive(Arc::downgrade(&forwarder), Arc::clone(&window)));
            Ok(window)
        });
        opened.await.unwrap_or_else(|_| Err(self.local.error(Reason::Stopped)))
    }
}

fn is_no_space(reason: &ClientReason) -> bool {
    matches!(reason.raft(), Some(Reason::NoSpace { .. }))
}

/// Sends a keep-alive whenever the session was unused for a third of its time to live, and acknowledges large responses.
async fn keep_alive(forwarder: Weak<Forwarder>, window: Arc<Window>) {
    loop {
        let command = window.next_upkeep(Duration::from_millis(raft::drawn!(TTL_MS, 2_000) / 3)).await;
        let Some(forwarder) = forwarder.upgrade() else { return };
        if !forwarder.session.current().as_ref().is_some_and(|current| Arc::ptr_eq(current, &window)) {
            return;
        }
        // If the session has expired, the next operation finds that out.
        let reply = forwarder.call(RequestBody::Propose(command.clone())).await;
        window.upkeep_ended(&command, reply.is_ok());
    }
}
