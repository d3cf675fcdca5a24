//! Commands: their limits, and their way into the log.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raft::clock;
use raft::core::Reason;

use super::limits::{AnswerSize, Budget, CostlyCommands, InFlight, Limiter, Reservation, TINY_BYTES_MAX};
use super::{Api, Running, Service};
use crate::client::{ClientError, ClientReason, Done};
use crate::command::{Command, CommandBody, Operation, OperationResult};
use crate::limits::operation_bytes;
use crate::server::options::ServerLimits;
use crate::server::usage::{Meter, Stage};
use crate::state_machine::KvReader;
use crate::state_machine::copies::Copies;
use crate::state_machine::cost::Cost;
use crate::wire::ServerReason;

/// The memory that a waiting command of an [`Api`] takes, besides its keys and values.
pub(super) const COMMAND_BYTES: u64 = 1024;

/// How long a command's answer waits for this member's own state.
const BEHIND_MAX: Duration = Duration::from_secs(1);

/// The limits and counters of a member's commands.
pub(super) struct Writes {
    /// The commands between this member's log and its store.
    proposals: Limiter,
    /// The memory of the commands that are not costly, whether this member leads or not.
    memory: Arc<Budget>,
    costly: CostlyCommands,
    /// Forwarded commands that wait for their outcome.
    pub(super) pending: AtomicU64,
    /// Forwarded commands that were not done, or whose outcome is unknown.
    pub(super) failed: AtomicU64,
}

impl Writes {
    pub(super) fn new(limits: &ServerLimits) -> Self {
        Self {
            proposals: Limiter::new(limits.proposals_max),
            memory: Budget::new("bytes of commands", limits.proposal_bytes_max),
            costly: CostlyCommands::new(limits.proposal_bytes_max),
            pending: AtomicU64::new(0),
            failed: AtomicU64::new(0),
        }
    }
}

impl Service {
    /// The cost of an operation, if its answer or its effect is much larger than itself. It must then wait for
    /// [permits](Self::acquire_costly).
    pub(crate) fn high_cost(&self, operation: &Operation) -> Option<Cost> {
        let cost = self.local.node()?.reader.cost(operation);
        (cost.answer_bytes > TINY_BYTES_MAX || cost.rewrites > 0).then_some(cost)
    }

    /// Checks a command against the limits, and counts its memory. Commands about sessions have no operation. The front
    /// end needs `overhead_bytes` for the request, besides its keys and values.
    pub(crate) fn admit_command(
        &self,
        operation: Option<&Operation>,
        cost: Option<&Cost>,
        overhead_bytes: u64,
    ) -> Result<Reservation, ServerReason> {
        if let Some(operation) = operation {
            if operation.is_too_deep() {
                return Err(ServerReason::Invalid("transactions are nested too deeply".to_owned()));
            }
            self.local.options.requests.check(operation)?;
        }
        let budget = if cost.is_some() { &self.writes.costly.memory } else { &self.writes.memory };
        budget.take(overhead_bytes + operation.map_or(0, operation_bytes) as u64)
    }

    /// Waits until there is room for the answer and the rows of a costly command. They are counted until the result is dropped.
    pub(crate) async fn acquire_costly(&self, cost: &Cost) -> impl Send + use<> {
        let large = self.writes.costly.permit_for_answer(cost.answer_bytes).await;
        if cost.answer_bytes > TINY_BYTES_MAX {
            self.unread.has_room(AnswerSize::of(cost.answer_bytes)).await;
        }
        let answer = self.unread.count(cost.answer_bytes);
        (large, answer, self.writes.costly.permit_for_rewrites(cost.rewrites).await)
    }

    /// Proposes a command on this member.
    pub(super) fn propose(
        self: &Arc<Self>,
        body: &CommandBody,
        timeout: Duration,
    ) -> Result<Running, ServerReason> {
        let start = |service: &Self, body: &CommandBody, copies: Copies, _permit| {
            let raft = &service.local.ready()?.raft;
            let payload = copies.with(Command::encode_body(service.local.stamp(), body));
            Ok(Running::Proposal { proposed: raft.propose_start(payload, body.growth())?, _permit })
        };
        let must_verify = self.must_verify(body);
        if !must_verify && let Some(permit) = self.writes.proposals.try_acquire() {
            return start(self, body, Copies::default(), permit);
        }
        let (service, body) = (Arc::clone(self), body.clone());
        Ok(Running::new(async move {
            let copies = match must_verify {
                true => service.local.in_time(timeout, service.read_deciding(&body)).await??,
                false => Copies::default(),
            };
            let permit = service.local.in_time(timeout, service.writes.proposals.acquire()).await?;
            start(&service, &body, copies, permit)?.await
        }))
    }
}

impl Api {
    /// Executes an operation exactly once. Afterwards this member's own state includes it, so that serializable reads
    /// and new watches on this member see it.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn operate(&self, operation: Operation) -> Result<Done, ClientError> {
        self.write(operation, false).await
    }

    /// Like [`operate`](Self::operate), but does not end before the outcome is known, unless the server stops or the
    /// cluster has forgotten it.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn operate_until_known(&self, operation: Operation) -> Result<Done, ClientError> {
        self.write(operation, true).await
    }

    async fn write(&self, operation: Operation, until_known: bool) -> Result<Done, ClientError> {
        let mut meter = Meter::of_operation(self.sender(), &operation, true);
        self.check(|_| Ok(())).await?;
        let cost = self.service.high_cost(&operation);
        let memory = self.service.admit_command(Some(&operation), cost.as_ref(), COMMAND_BYTES);
        let memory = memory.map_err(|reason| self.local_error(reason))?;
        let Some(cost) = cost else { return self.forward(operation, until_known, &mut meter).await };
        // Few commands need this, so the others need no space for it.
        Box::pin(async move {
            let permits = (memory, self.service.acquire_costly(&cost).await);
            // A command in the log is applied even if its client gives up, and so it keeps its permits.
            let api = self.clone();
            let forwarded = async move { (api.forward(operation, until_known, &mut meter).await, permits) };
            match tokio::spawn(forwarded).await {
                Ok((done, _permits)) => done,
                Err(_) => Err(ClientError::Unknown(self.service.local.reason(Reason::Stopped))),
            }
        })
        .await
    }

    /// Has the leader execute an operation, and waits until this member has applied it.
    async fn forward(
        &self,
        operation: Operation,
        until_known: bool,
        meter: &mut Meter,
    ) -> Result<Done, ClientError> {
        meter.enter(Stage::Consensus);
        let Service { writes, forwarder, .. } = &*self.service;
        let compacted = if let Operation::Compact { revision } = operation { revision } else { 0 };
        let _in_flight = InFlight::begin(&writes.pending);
        let done =
            forwarder.operate(self.caller.clone(), operation, until_known).await.inspect_err(|error| {
                if !matches!(error.reason(), ClientReason::Refused(_)) {
                    writes.failed.fetch_add(1, Ordering::Relaxed);
                }
            })?;
        let auth = if let OperationResult::AuthChanged { revision } = done.result { revision } else { 0 };
        let is_in = |reader: &KvReader| {
            reader.revision() >= done.revision
                && (compacted == 0 || reader.compacted() >= compacted)
                && (auth == 0 || reader.auth().revision() >= auth)
        };
        meter.enter(Stage::Apply);
        self.wait_until(is_in).await;
        meter.executed(&done.result);
        Ok(done)
    }

    /// Waits until this member's state includes something. Gives up if it is far behind or cut off.
    async fn wait_until(&self, is_in: impl Fn(&KvReader) -> bool) {
        let service = &self.service;
        let Some(node) = service.local.node() else { return };
        let deadline = service.local.clock.now() + BEHIND_MAX;
        while !is_in(&node.reader) && service.local.clock.now() < deadline {
            let mut applied = pin!(node.watches.applied().notified());
            // From here on no notification is missed.
            applied.as_mut().enable();
            if !is_in(&node.reader) {
                let _ = clock::timeout_at(&*service.local.clock, deadline, applied).await;
            }
        }
    }
}
