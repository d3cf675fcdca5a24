//! Commands: their limits, and their way into the log.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kv_client::quorum_check::NO_OP;
use raft::clock::{self, BoxFuture};
use raft::core::Reason;

use super::expansion::{reserve_expansion, rewrite_disk_bytes};
use super::limits::{Budget, InFlight, Limiter, Permit, Reservation};
use super::parts::Data;
use super::{Api, Running, Service};
use crate::client::{ClientError, ClientReason, Done};
use crate::command::{Command, CommandBody, Operation, OperationResult};
use crate::limits::{LimitError, Limits, operation_bytes};
use crate::server::memory::{Charge, Pool, TINY_BYTES};
use crate::server::options::ServerLimits;
use crate::server::usage::{Meter, Stage};
use crate::state_machine::KvReader;
use crate::state_machine::compressed::Compressed;
use crate::state_machine::copies::Copies;
use crate::state_machine::cost::{Cost, UNKNOWN_BYTES};
use crate::wire::ServerReason;

/// What a command counts toward the limit on commands, besides its keys and values.
const COMMAND_BYTES: u64 = 64;

/// So many values are written again at the same time. Of the largest size, they fit between the log and the store.
const REWRITES_MAX: u8 = 16;

/// How long a command's answer waits for this member's own state.
const BEHIND_MAX: Duration = Duration::from_secs(1);

/// The pause between two looks of a command that waits for a second voter.
const VOTER_PAUSE: Duration = Duration::from_millis(20);

/// The limits and counters of a member's commands.
pub(super) struct Writes {
    /// The commands between this member's log and its store.
    proposals: Limiter,
    /// The size of the running commands, whether this member leads or not.
    memory: Arc<Budget>,
    /// The values that commands write again. Each counts whatever its size, because it may grow until the command is applied.
    rewrites: Limiter,
    /// Forwarded commands that wait for their outcome.
    pub(super) pending: AtomicU64,
    /// Forwarded commands that were not done, or whose outcome is unknown.
    pub(super) failed: AtomicU64,
    /// The cluster time from which a delete that does not fit is logged again.
    pub(super) next_space_warning_ms: AtomicU64,
    /// The same for the search for a leader with the space for an expiry.
    pub(super) next_space_search_ms: AtomicU64,
    /// The same for a transfer to such a leader, after one has failed.
    pub(super) next_space_transfer_ms: AtomicU64,
}

impl Writes {
    pub(super) fn new(limits: &ServerLimits) -> Self {
        Self {
            proposals: Limiter::new(limits.proposals_max),
            memory: Budget::new("bytes of commands", limits.proposal_bytes_max),
            rewrites: Limiter::new(REWRITES_MAX.into()),
            pending: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            next_space_warning_ms: AtomicU64::new(0),
            next_space_search_ms: AtomicU64::new(0),
            next_space_transfer_ms: AtomicU64::new(0),
        }
    }
}

/// What a command holds while it runs.
pub(crate) struct Admitted {
    _memory: Reservation,
    _answer: Option<Charge>,
    _rewrites: Option<Permit>,
}

/// When a command may run.
pub(crate) enum Admission {
    Now(Admitted),
    /// Its connection has no room for the answer, or the answer or the effect is much larger than the command.
    Later(BoxFuture<'static, Result<Admitted, ServerReason>>),
}

impl Service {
    /// Proposes a command on this member.
    pub(super) fn propose(
        self: &Arc<Self>,
        body: &CommandBody,
        compressed: &Compressed,
        timeout: Duration,
    ) -> Result<Running, ServerReason> {
        let start = |service: &Self, body: &CommandBody, compressed: &Compressed, copies: Copies, _permit| {
            let node = service.local.ready()?;
            let rewrite_disk_bytes = rewrite_disk_bytes(node, body);
            let _space = reserve_expansion(node, body, rewrite_disk_bytes)?;
            let payload = copies.with(compressed.with(Command::encode_body(service.local.stamp(), body)));
            let proposed = node.propose(payload, body, rewrite_disk_bytes)?;
            Ok(Running::Proposal { proposed, _permit, _space })
        };
        let must_verify = self.must_verify(body);
        let must_ask = self.concerns_source(body);
        let must_measure = self.may_not_fit(body);
        // The check before a membership change needs its empty command.
        let must_wait = self.holds_writes() && *body != NO_OP;
        if !must_verify
            && !must_wait
            && !must_measure
            && !must_ask
            && let Some(permit) = self.writes.proposals.try_acquire()
        {
            return start(self, body, compressed, Copies::default(), permit);
        }
        let (service, body, compressed) = (Arc::clone(self), body.clone(), compressed.clone());
        Ok(Running::new(async move {
            if must_wait {
                service.until_writes_may_begin(timeout).await?;
            }
            if must_ask {
                service.local.in_time(timeout, service.admit_beside_source(&body)).await??;
            }
            let _space = match must_measure {
                true => service.local.in_time(timeout, service.admit_delete(body.clone())).await??,
                false => None,
            };
            let copies = match must_verify {
                true => service.local.in_time(timeout, service.read_deciding(&body, &compressed)).await??,
                false => Copies::default(),
            };
            let permit = service.local.in_time(timeout, service.writes.proposals.acquire()).await?;
            start(&service, &body, &compressed, copies, permit)?.await
        }))
    }

    pub(super) fn holds_writes(&self) -> bool {
        let Some((target, node)) = self.voter_target.get().zip(self.local.node()) else { return false };
        target.holds_writes(&node.membership.borrow().configuration)
    }

    /// Gives up after half of the client's `timeout`, so that the client learns the reason, and that nothing was done.
    async fn until_writes_may_begin(&self, timeout: Duration) -> Result<(), ServerReason> {
        let clock = &*self.local.clock;
        let deadline = clock.now() + timeout / 2;
        while self.holds_writes() {
            if clock.now() >= deadline {
                let what = "after a restore or with --restore, the only voter takes no writes; start the other members, or take them off the list";
                return Err(ServerReason::Overloaded { what: what.to_owned() });
            }
            clock::sleep(clock, VOTER_PAUSE).await;
        }
        Ok(())
    }
}

/// Checks an operation from which values of `taken_bytes` were taken out.
fn check_limits(limits: Limits, operation: &Operation, taken_bytes: usize) -> Result<(), LimitError> {
    let max = limits.request_bytes_max;
    match (Limits { request_bytes_max: max.saturating_sub(taken_bytes), ..limits }).check(operation) {
        Err(LimitError::RequestTooLarge { bytes, .. }) => {
            Err(LimitError::RequestTooLarge { bytes: bytes.saturating_add(taken_bytes), max })
        }
        checked => checked,
    }
}

impl Data<'_> {
    /// Executes an operation, never twice. Afterwards this member's own state includes it, so that serializable reads
    /// and new watches on this member see it.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn operate(self, operation: Operation) -> Result<Done, ClientError> {
        self.write(operation, false).await
    }

    /// Like [`operate`](Self::operate), but does not end before the outcome is known, unless the server stops or the
    /// cluster has forgotten it.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn operate_until_known(self, operation: Operation) -> Result<Done, ClientError> {
        self.write(operation, true).await
    }
}

impl Api {
    /// Checks a command against the limits. Commands about sessions have no operation. One that is `forwarded` comes with its
    /// compressed values. It has waited on the other member, and does not wait again.
    pub(crate) fn admit_write(
        &self,
        operation: Option<&Operation>,
        forwarded: Option<&Compressed>,
    ) -> Result<Admission, ServerReason> {
        let (service, mut cost) = (&self.service, Cost::default());
        if let Some(operation) = operation {
            if operation.is_too_deep() {
                return Err(ServerReason::Invalid("transactions are nested too deeply".to_owned()));
            }
            check_limits(
                service.local.options.requests,
                operation,
                forwarded.map_or(0, Compressed::original_bytes),
            )?;
            if let Some(node) = service.local.node().filter(|_| forwarded.is_none()) {
                cost = node.reader.cost(operation);
            }
        }
        let compressed_bytes = forwarded.map_or(0, |compressed| compressed.encoded().len());
        let bytes = COMMAND_BYTES + (operation.map_or(0, operation_bytes) + compressed_bytes) as u64;
        let Cost { answer_bytes, rewrites } = cost;
        let bytes_max = self.account().memory().answer_bytes_max();

        let pool = Pool::of_answer(answer_bytes);
        if answer_bytes <= TINY_BYTES && rewrites == 0 {
            let _answer = (answer_bytes > 0).then(|| self.account().try_reserve(pool, answer_bytes));
            if !matches!(_answer, Some(None)) {
                let _memory = service.writes.memory.take(bytes)?;
                return Ok(Admission::Now(Admitted { _memory, _answer: _answer.flatten(), _rewrites: None }));
            }
        }
        let (api, huge) =
            (self.clone(), operation.filter(|_| answer_bytes >= UNKNOWN_BYTES.min(bytes_max)).cloned());
        Ok(Admission::Later(Box::pin(async move {
            let (writes, local, mut answer_bytes) = (&api.service.writes, &api.service.local, answer_bytes);
            if let Some((operation, node)) = huge.zip(local.node()) {
                let (reader, caller) = (node.reader.clone(), api.caller.clone());
                // The room limits how many of these passes wait for a worker.
                let _room = api.account().reserve(Pool::Large, UNKNOWN_BYTES).await;
                answer_bytes = local
                    .range_workers
                    .run(move || reader.answer_bytes(&operation, &caller, bytes_max))
                    .await?;
                if answer_bytes > bytes_max {
                    return Err(ServerReason::AnswerTooLarge);
                }
            }
            let _answer = Some(api.account().reserve(Pool::of_answer(answer_bytes), answer_bytes).await);
            let rewrites = u8::try_from(rewrites).unwrap_or(u8::MAX).min(REWRITES_MAX);
            let _rewrites = Some(writes.rewrites.acquire_many(rewrites.into()).await);
            Ok(Admitted { _memory: writes.memory.take(bytes)?, _answer, _rewrites })
        })))
    }

    async fn write(&self, operation: Operation, until_known: bool) -> Result<Done, ClientError> {
        let mut meter = Meter::of_operation(self.sender(), &operation, true);
        self.access().check(|_| Ok(())).await?;
        let waiting =
            match self.admit_write(Some(&operation), None).map_err(|reason| self.local_error(reason))? {
                Admission::Now(_admitted) => return self.forward(operation, until_known, &mut meter).await,
                Admission::Later(waiting) => waiting,
            };
        // Few commands need this, so the others need no space for it.
        Box::pin(async move {
            let permits = waiting.await.map_err(|reason| self.local_error(reason))?;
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
        let outcome = match operation {
            // It is rare, so the other operations need no space for it.
            Operation::Compact { revision } => {
                Box::pin(forwarder.compact(self.caller.clone(), revision)).await
            }
            operation => forwarder.operate(self.caller.clone(), operation, until_known).await,
        };
        let done = outcome.inspect_err(|error| {
            if !matches!(error.reason(), ClientReason::Refused(_)) {
                writes.failed.fetch_add(1, Ordering::Relaxed);
            }
        })?;
        let auth = if let OperationResult::AuthChanged { revision } = done.result { revision } else { 0 };
        let is_in = |reader: &KvReader| {
            (reader.revision() >= done.revision || raft::mutant!("answer-before-apply"))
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
