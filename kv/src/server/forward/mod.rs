//! Takes requests to the leader, which may be this member.
//!
//! The forwarder knows the leadership from this member's own node. It sends a request to the leader and waits for the answer
//! until another leader is known; then it moves at once. An attempt has no timer, so a slow leader loses no answers. Nothing
//! that a later request needs depends on an earlier caller, who may give up at any time: the [`link`] to the leader and the
//! member's [`session`] are opened by tasks of their own.

mod link;
mod session;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use raft::clock::{self, BoxFuture, Monotonic};
use raft::core::{NodeId, Reason, Term};
use raft::node::Leadership;

use crate::client::internal::OpenRequest;
use crate::client::{ClientError, ClientReason};
use crate::command::{CommandBody, Refusal, Response};
use crate::state_machine::compressed::Compressed;
use crate::wire::{Reply, RequestBody, ServerReason};

use super::local::{Local, REQUEST_TIMEOUT, timed_out};
use link::Links;
use session::MemberSession;

/// The first and the longest pause before a retry at the same leader.
const BACKOFF_MIN: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_millis(100);

/// How long a former leader may take to deliver a response that its successor has not kept.
const LATE_ANSWER_MAX: Duration = Duration::from_secs(1);

/// The pause before the next attempt to open the session in advance.
const PREPARE_PAUSE: Duration = Duration::from_secs(1);

/// One attempt of a request.
pub(crate) type Attempt = BoxFuture<'static, Result<Reply, ClientError>>;

/// Starts an attempt on this member. The duration is how long the caller waits.
pub(crate) type LocalAttempt = Box<dyn Fn(&RequestBody, &Compressed, Duration) -> Attempt + Send + Sync>;

/// Takes this member's requests to the leader.
pub(crate) struct Forwarder {
    local: Arc<Local>,
    attempt_locally: LocalAttempt,
    links: Links,
    session: MemberSession,
}

/// A leader and its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Leader {
    id: NodeId,
    term: Term,
}

impl Leader {
    fn of(leadership: &Leadership) -> Option<Self> {
        leadership.leader.map(|id| Self { id, term: leadership.term })
    }
}

/// What a second attempt of a request would do.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Read,
    /// An operation in a session, or a command about sessions.
    Idempotent,
    /// It is not repeated once it may have been done.
    AtMostOnce,
}

impl Kind {
    const fn of(body: &RequestBody) -> Self {
        match body {
            RequestBody::Propose(CommandBody::Operate { stamp: None, .. }) => Self::AtMostOnce,
            RequestBody::Propose(_) => Self::Idempotent,
            RequestBody::Lease(_) | RequestBody::Membership | RequestBody::LeaderStatus => Self::Read,
            _ => Self::AtMostOnce,
        }
    }
}

/// A request across its attempts.
struct Request<'a> {
    body: Arc<RequestBody>,
    /// The values that were taken out of its command.
    compressed: Compressed,
    /// Its number in the member's session, if it is an operation.
    open: Option<&'a OpenRequest>,
    deadline: Monotonic,
    /// Whether it outlives its deadline while its outcome is unknown.
    until_known: bool,
    /// An attempt may have been applied, or may still be.
    maybe_done: bool,
}

impl Request<'_> {
    fn fail(&self, reason: ClientReason) -> ClientError {
        if self.maybe_done { ClientError::Unknown(reason) } else { ClientError::NotDone(reason) }
    }
}

impl Forwarder {
    pub(crate) fn new(local: Arc<Local>, attempt_locally: LocalAttempt) -> Arc<Self> {
        Arc::new(Self { local, attempt_locally, links: Links::default(), session: MemberSession::default() })
    }

    /// Has the leader answer a request. For operations, see [`operate`](Self::operate).
    pub(crate) async fn call(&self, mut body: RequestBody) -> Result<Reply, ClientError> {
        let compressed = self.local.compress(&mut body);
        let (body, deadline) = (Arc::new(body), self.local.clock.now() + REQUEST_TIMEOUT);
        self.run(&mut Request {
            body,
            compressed,
            open: None,
            deadline,
            until_known: false,
            maybe_done: false,
        })
        .await
    }

    /// Opens the session, and the link to each new leader, before a client needs them. Otherwise its first write would wait for
    /// a second commit and for the round trips of a connection. Ends when the server stops.
    pub(crate) async fn prepare(self: Arc<Self>) {
        let Some(node) = self.local.node() else { return };
        let links = async {
            while node.leadership.has_changed().is_ok() {
                let leader = self.leader();
                if let Some(leader) = leader.filter(|leader| leader.id != self.local.options.id) {
                    self.links.connection(&self.local.clock, node, leader);
                }
                self.replaced(leader).await;
            }
        };
        let session = async {
            loop {
                self.replaced(None).await;
                if self.open_session().await.is_ok() {
                    return std::future::pending().await;
                }
                clock::sleep(&*self.local.clock, PREPARE_PAUSE).await;
            }
        };
        let mut stopping = self.local.stopping();
        tokio::select! {
            biased;
            _ = stopping.wait_for(|stopping| *stopping) => {}
            () = links => {}
            () = session => {}
        }
    }

    /// The retry loop.
    async fn run(&self, request: &mut Request<'_>) -> Result<Reply, ClientError> {
        let (clock, kind) = (&*self.local.clock, Kind::of(&request.body));
        let mut expiry = clock.sleep_until(request.deadline);
        let (mut backoff, mut superseded) = (BACKOFF_MIN, None);
        loop {
            let leader = self.leader();
            let mut attempt = self.attempt(leader, request);
            let result = tokio::select! {
                biased;
                result = &mut attempt => result,
                never = finish(&mut superseded) => match never {},
                () = self.replaced(leader), if kind != Kind::AtMostOnce => {
                    raft::sometimes!("forward/leader-changed");
                    superseded = Some(attempt);
                    Err(ClientError::Unknown(self.local.reason(Reason::LeadershipLost)))
                }
                () = &mut expiry => {
                    expiry = Box::pin(std::future::ready(()));
                    Err(ClientError::Unknown(timed_out(None)))
                }
            };
            let error = match result {
                // The next stamp acknowledges more responses, which frees space.
                Ok(Reply::Command(Response::Refused(full @ Refusal::SessionFull { .. })))
                    if request.open.is_some() =>
                {
                    ClientReason::Refused(full).into()
                }
                Ok(reply @ Reply::Command(Response::Refused(Refusal::ResponseForgotten { .. }))) => {
                    return Ok(Box::pin(self.late_answer(superseded)).await.unwrap_or(reply));
                }
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
            let reason = self.check_retry(request, kind, error)?;
            tokio::select! {
                biased;
                () = &mut expiry => {
                    if !request.until_known || !request.maybe_done || self.local.is_stopping() {
                        return Err(request.fail(timed_out(reason)));
                    }
                    request.deadline = clock.now() + REQUEST_TIMEOUT;
                    expiry = clock.sleep_until(request.deadline);
                }
                () = self.replaced(leader) => backoff = BACKOFF_MIN,
                () = clock::sleep(clock, backoff) => backoff = (2 * backoff).min(BACKOFF_MAX),
            }
            if let Some(open) = request.open {
                request.body = open.again(&request.body);
            }
        }
    }

    /// Records a failed attempt. Fails if the request must not be retried; otherwise returns what a timeout should report.
    fn check_retry(
        &self,
        request: &mut Request<'_>,
        kind: Kind,
        error: ClientError,
    ) -> Result<Option<ClientReason>, ClientError> {
        let (reason, is_final) = match error {
            ClientError::Unknown(reason) => {
                request.maybe_done |= kind != Kind::Read && !raft::mutant!("forward-ambiguous");
                let is_final = kind == Kind::AtMostOnce || reason.damaged_value().is_some();
                (reason, is_final)
            }
            ClientError::NotDone(reason) => {
                let is_final = match &reason {
                    // A member's token is refused only until both members know the newest secret.
                    ClientReason::Server { reason: ServerReason::Auth(_), .. } => false,
                    ClientReason::Server { reason, .. } => !reason.is_temporary(),
                    _ => false,
                };
                (reason, is_final)
            }
        };
        if is_final {
            return Err(request.fail(reason));
        }
        if self.has_stopped() {
            return Err(request.fail(self.local.reason(Reason::Stopped)));
        }
        Ok(Some(reason).filter(|reason| !matches!(reason, ClientReason::TimedOut { .. })))
    }

    fn attempt(&self, leader: Option<Leader>, request: &Request<'_>) -> Attempt {
        let timeout = request.deadline.since(self.local.clock.now());
        match (self.local.node(), leader) {
            (_, Some(leader)) if leader.id == self.local.options.id && !self.links.is_stale() => {
                self.links.close();
                (self.attempt_locally)(&request.body, &request.compressed, timeout)
            }
            (Some(node), Some(leader)) => {
                self.links.send((&self.local.clock, node), leader, request, timeout)
            }
            _ => Box::pin(std::future::ready(Err(self.local.error(Reason::NotLeader { leader: None })))),
        }
    }

    /// The response from a former leader. A session keeps only small responses for a retry.
    async fn late_answer(&self, superseded: Option<Attempt>) -> Option<Reply> {
        let reply = clock::timeout(&*self.local.clock, LATE_ANSWER_MAX, superseded?).await.ok()?.ok()?;
        matches!(reply, Reply::Command(Response::Done { .. })).then_some(reply)
    }

    fn leader(&self) -> Option<Leader> {
        Leader::of(&self.local.node()?.leadership.borrow())
    }

    /// Completes when another leader than `old` is known, or the node has stopped. While none is known, `old` may still answer.
    async fn replaced(&self, old: Option<Leader>) {
        let Some(mut leadership) = self.local.node().map(|node| node.leadership.clone()) else {
            return std::future::pending().await;
        };
        let _ = leadership.wait_for(|now| now.leader.is_some() && Leader::of(now) != old).await;
    }

    /// Whether this member cannot reach a leader any more. One that only drains its requests still forwards them.
    fn has_stopped(&self) -> bool {
        let is_alone = || self.leader().is_none_or(|leader| leader.id == self.local.options.id);
        self.local.node().is_some_and(|node| node.leadership.has_changed().is_err())
            || (self.local.is_stopping() && is_alone())
    }
}

/// Lets the attempt at a former leader run to its end, and keeps its result.
///
/// An attempt on this member holds a permit to propose. If this member is elected again, the next attempt may wait for that permit.
async fn finish(superseded: &mut Option<Attempt>) -> Infallible {
    if let Some(attempt) = superseded
        && !raft::mutant!("superseded-keeps-permit")
    {
        let result = attempt.as_mut().await;
        *attempt = Box::pin(std::future::ready(result));
    }
    std::future::pending().await
}

/// The error for a reply that does not match its request.
pub(crate) fn wrong_answer() -> ClientError {
    ClientReason::WrongAnswer { endpoint: "the leader".to_owned() }.into()
}
