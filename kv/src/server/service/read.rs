//! Reads from this member's own state: their limits, their confirmation by a read index (§6.4), and the scan.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft::clock;
use raft::core::Reason;

use super::limits::{AnswerSize, Budget, Limiter, Permit, Reservation, TINY_BYTES_MAX, Unread};
use super::{Api, Service};
use crate::client::{ClientError, ClientReason, Consistency, Done};
use crate::command::{Caller, KeyRange, Operation, Range, RangeResult, Refusal, Revision, Txn};
use crate::limits::{TXN_RANGES_BYTES_MAX, operation_bytes, range_bytes};
use crate::server::local::{Attached, REQUEST_TIMEOUT, run_on, timed_out};
use crate::server::options::ServerLimits;
use crate::server::usage::{Meter, Stage};
use crate::state_machine::reading::Step;
use crate::state_machine::{HistoryHash, KvReader, Page, ReadError};
use crate::wire::ServerReason;

/// The memory that a waiting read takes, besides its keys.
const READ_BYTES: u64 = 1024;

/// The maximum number of small ranges that are read at the same time, and the same for large ones. Further ones wait.
const RANGES_MAX: usize = 8;

/// The pause before a read asks for the leader again.
const PAUSE: Duration = Duration::from_millis(5);

/// Why a read has no result.
pub(crate) enum ReadFailure {
    /// The store refuses it, on every member.
    Refused(Refusal),
    /// This member cannot do it.
    Server(ServerReason),
}

impl From<ServerReason> for ReadFailure {
    fn from(reason: ServerReason) -> Self {
        Self::Server(reason)
    }
}

/// The limits of a member's reads.
pub(super) struct Reads {
    /// The reads that wait for their read index.
    confirming: Limiter,
    memory: Arc<Budget>,
    /// The memory of reads that wait for events. They wait for long, so they do not take that of the others.
    long_polls: Arc<Budget>,
    small_ranges: Limiter,
    large_ranges: Limiter,
}

impl Reads {
    pub(super) fn new(limits: &ServerLimits) -> Self {
        Self {
            confirming: Limiter::new(limits.reads_max),
            memory: Budget::new("bytes of reads", limits.proposal_bytes_max),
            long_polls: Budget::new("bytes of watches", limits.proposal_bytes_max),
            small_ranges: Limiter::new(raft::drawn!(RANGES_MAX)),
            large_ranges: Limiter::new(raft::drawn!(RANGES_MAX)),
        }
    }
}

impl Service {
    /// Counts the memory of a read with this many bytes of keys.
    pub(super) fn reserve_read(&self, bytes: usize) -> Result<Reservation, ServerReason> {
        self.reads.memory.take(READ_BYTES + bytes as u64)
    }

    /// Counts the memory of a read that waits for changes of `keys`.
    pub(crate) fn reserve_long_poll(&self, keys: &KeyRange) -> Result<Reservation, ServerReason> {
        self.reads.long_polls.take(READ_BYTES + range_bytes(keys) as u64)
    }

    /// Waits until another read may ask for its read index.
    pub(super) async fn permit_for_read(&self, timeout: Duration) -> Result<Permit, ServerReason> {
        match self.reads.confirming.try_acquire() {
            Some(permit) => Ok(permit),
            None => Box::pin(self.local.in_time(timeout, self.reads.confirming.acquire())).await,
        }
    }

    /// The node, unless its state is far behind its log.
    fn readable(&self) -> Result<&Attached, ServerReason> {
        // A server that stops answers the requests that have already arrived.
        let node = self.local.node().ok_or(Reason::NotLeader { leader: None })?;
        let is_behind = node.leadership.borrow().state_behind;
        if is_behind { Err(node.behind()) } else { Ok(node) }
    }

    /// Waits until this member may answer a client's read. It fails if the leadership is in doubt.
    pub(crate) async fn confirm(
        &self,
        consistency: Consistency,
        timeout: Duration,
    ) -> Result<&Attached, ServerReason> {
        let node = self.readable()?;
        if consistency == Consistency::Linearizable {
            let _permit = self.permit_for_read(timeout).await?;
            node.catch_up().await.map_err(ServerReason::Raft)?;
        } else {
            node.check_stale_reads()?;
        }
        Ok(node)
    }

    /// Waits until a range with an answer of this size may be read. Answers are in memory until their clients have read
    /// them.
    pub(super) async fn permit_for_range(&self, size: AnswerSize) -> Permit {
        let Reads { small_ranges, large_ranges, .. } = &self.reads;
        let permit = if size == AnswerSize::Small { small_ranges } else { large_ranges }.acquire().await;
        self.unread.has_room(size).await;
        permit
    }

    pub(super) fn read_failure(&self, error: ReadError) -> ReadFailure {
        match error {
            ReadError::Refused(refusal) => ReadFailure::Refused(refusal),
            ReadError::Store(error) => self.local.fail(&error).into(),
        }
    }
}

impl Api {
    /// Reads a whole range from this member's state.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn range(&self, range: Range, consistency: Consistency) -> Result<RangeResult, ClientError> {
        let mut meter = Meter::of_range(self.sender(), &range.range);
        let _memory = self.admit_read(&range.range).map_err(|reason| self.local_error(reason))?;
        let node = self.up_to_date(consistency).await?;
        self.read(&node.reader, range, Page::default(), &mut meter)
            .await
            .map_err(|failure| self.read_error(failure))
    }

    /// Checks a read against the limits, and counts its memory.
    pub(crate) fn admit_read(&self, keys: &KeyRange) -> Result<impl Send + use<>, ServerReason> {
        self.service.local.options.requests.check_read(keys)?;
        self.reserve_read(range_bytes(keys))
    }

    /// Counts the memory of a read that may have to wait, toward the limits of its connection and of the node.
    fn reserve_read(&self, bytes: usize) -> Result<(Option<Reservation>, Reservation), ServerReason> {
        let of_connection = self.connection_reads().map(|reads| reads.take(READ_BYTES + bytes as u64));
        Ok((of_connection.transpose()?, self.service.reserve_read(bytes)?))
    }

    /// Reads a page of a range, after it was admitted and confirmed. The default page is the whole range.
    pub(crate) async fn read(
        &self,
        reader: &KvReader,
        range: Range,
        page: Page,
        meter: &mut Meter,
    ) -> Result<RangeResult, ReadFailure> {
        meter.enter(Stage::Reading);
        if matches!(range.range, KeyRange::Key(_)) {
            // To read the disk here would block all connections.
            let cached = reader.cached(&self.caller, &range, &page);
            // Each answer gets its own copy of the value, so a large one must wait like a range.
            let may_pass = |result: &RangeResult| {
                page.bytes_max.is_some() || result.kvs.iter().all(|pair| pair.value.len() <= TINY_BYTES_MAX)
            };
            if let Some(result) = cached.map_err(|error| self.service.read_failure(error))?.filter(may_pass) {
                meter.found(&result);
                return Ok(result);
            }
        }
        // Few reads of a single key need this, so the others need no space for it.
        Box::pin(self.scan(reader, range, page, meter)).await.inspect(|result| meter.found(result))
    }

    /// Reads on workers, so that a large read does not block the connections. The size of the answer is not known before, so the
    /// read starts again when it outgrows its permit. A page is bounded anyway.
    async fn scan(
        &self,
        reader: &KvReader,
        range: Range,
        page: Page,
        meter: &mut Meter,
    ) -> Result<RangeResult, ReadFailure> {
        let mut size = (!matches!(range.range, KeyRange::Key(_))).then_some(AnswerSize::Small);
        loop {
            meter.enter(Stage::Queue);
            let (_permit, bytes_max) = match size {
                Some(size) => (Some(self.service.permit_for_range(size).await), size.bytes_max()),
                None => (None, TINY_BYTES_MAX),
            };
            meter.enter(Stage::Reading);
            let bytes_max = if page.bytes_max.is_some() { usize::MAX } else { bytes_max };
            if let Some(result) = self.scan_up_to(reader, (range.clone(), page.clone()), bytes_max).await? {
                return Ok(result);
            }
            size = Some(size.map_or(AnswerSize::Small, |_| AnswerSize::Large));
        }
    }

    /// Returns `None` if the result would have more than `bytes_max`. The first step is short, and finishes a single key or a tiny
    /// range. All others run on the workers for ranges, where reads take turns.
    pub(super) async fn scan_up_to(
        &self,
        reader: &KvReader,
        part: (Range, Page),
        bytes_max: usize,
    ) -> Result<Option<RangeResult>, ReadFailure> {
        let (local, part) = (&self.service.local, &part);
        let scan = || async move {
            let (reader, caller, part) = (reader.clone(), self.caller.clone(), part.clone());
            let mut step = run_on(&local.worker, move || reader.begin(&caller, part, bytes_max)).await?;
            loop {
                match step {
                    Ok(Step::Next(reading)) => step = local.range_workers.run(|| reading.step()).await?,
                    Ok(Step::Done(result)) => return Ok(Ok(Some(result))),
                    Ok(Step::TooLarge) => return Ok(Ok(None)),
                    Err(error) => return Ok(Err(error)),
                }
            }
        };
        self.service.after_repairs(scan).await?.map_err(|error| self.service.read_failure(error))
    }

    /// Executes a transaction exactly once. One that changes nothing is a linearizable read, without a log entry.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn txn(&self, txn: Txn) -> Result<Done, ClientError> {
        self.txn_with(txn, Consistency::Linearizable).await
    }

    /// Like [`txn`](Self::txn). One that changes nothing is a read of this consistency.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn txn_with(&self, txn: Txn, consistency: Consistency) -> Result<Done, ClientError> {
        let operation = Operation::Txn(txn);
        if operation.changes() {
            return self.operate(operation).await;
        }
        let mut meter = Meter::of_operation(self.sender(), &operation, false);
        let service = &self.service;
        let local_error = |reason| self.local_error(reason);
        service.local.options.requests.check(&operation).map_err(|limit| local_error(limit.into()))?;
        let _memory = self.reserve_read(operation_bytes(&operation)).map_err(local_error)?;
        let reader = self.up_to_date(consistency).await?.reader.clone();
        let operation = Arc::new(operation);
        let mut size = AnswerSize::Small;
        loop {
            meter.enter(Stage::Queue);
            let _permit = service.permit_for_range(size).await;
            meter.enter(Stage::Reading);
            let bytes_max = TXN_RANGES_BYTES_MAX.min(size.bytes_max() as u64);
            let read = || {
                let (reader, caller, operation) =
                    (reader.clone(), self.caller.clone(), Arc::clone(&operation));
                let read = move || reader.execute(&caller, &operation, bytes_max);
                async move {
                    match size {
                        AnswerSize::Small => run_on(&service.local.worker, read).await,
                        AnswerSize::Large => service.local.range_workers.run(read).await,
                    }
                }
            };
            let done = service.after_repairs(read).await.map_err(local_error)?;
            if let Some((revision, result)) = done.map_err(|error| self.read_failed(error))? {
                meter.executed(&result);
                return Ok(Done { revision, result });
            }
            if size == AnswerSize::Large {
                return Err(ClientReason::Refused(Refusal::AnswerTooLarge).into());
            }
            size = AnswerSize::Large;
        }
    }

    /// Returns a hash over this member's history up to a revision, or up to the newest. Equal on all members.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn hash(&self, revision: Option<Revision>) -> Result<HistoryHash, ClientError> {
        let reader = self.newest().await?.reader.clone();
        let hash = run_on(&self.service.local.slow_worker, move || reader.hash(revision)).await;
        hash.map_err(|reason| self.local_error(reason))?.map_err(|error| self.read_failed(error))
    }

    /// The large answers that clients have not read yet. A front end counts its own.
    #[must_use]
    pub fn unread(&self) -> &Unread {
        &self.service.unread
    }

    pub(super) fn read_failed(&self, error: ReadError) -> ClientError {
        self.read_error(self.service.read_failure(error))
    }

    pub(super) fn read_error(&self, failure: ReadFailure) -> ClientError {
        match failure {
            ReadFailure::Refused(refusal) => ClientReason::Refused(refusal).into(),
            ReadFailure::Server(reason) => self.local_error(reason),
        }
    }

    /// Waits until this member has everything that was acknowledged before. If the majority is lost, there may be nothing
    /// newer than what this member has.
    pub(super) async fn newest(&self) -> Result<&Attached, ClientError> {
        let confirmed = self.up_to_date(Consistency::Linearizable);
        let Some(node) = self.service.local.node() else { return confirmed.await };
        let leaderless = || {
            let now = *node.leadership.borrow();
            now.leader.is_none().then_some(now.term.0)
        };
        if leaderless() != Some(node.leaderless_term.load(Ordering::Relaxed)) {
            // A member that has just started may not know the users yet, so it waits for as long as a request may take.
            let knows_users = node.has_caught_up.load(Ordering::Relaxed);
            tokio::select! {
                biased;
                confirmed = confirmed => if confirmed.is_ok() || leaderless().is_none() { return confirmed },
                () = self.without_leader(), if knows_users => {}
            }
        }
        // The next request need not wait.
        if let Some(term) = leaderless() {
            node.leaderless_term.store(term, Ordering::Relaxed);
        }
        self.up_to_date(Consistency::Serializable).await
    }

    /// Waits until this member may answer a read, also through an election.
    pub(super) async fn up_to_date(&self, consistency: Consistency) -> Result<&Attached, ClientError> {
        let local = &self.service.local;
        let begun = local.clock.now();
        loop {
            let confirmed = match (consistency, &self.caller) {
                // The member's own reads, such as those of probes, need no rights.
                (Consistency::Serializable, Caller::Cluster) => self.service.readable(),
                _ => self.service.confirm(consistency, REQUEST_TIMEOUT).await,
            };
            let reason = match confirmed {
                Ok(node) => return Ok(node),
                Err(reason) => reason,
            };
            if !reason.is_temporary() || local.is_stopping() {
                return Err(local.error(reason));
            }
            if local.clock.now().since(begun) >= REQUEST_TIMEOUT {
                return Err(timed_out(Some(local.reason(reason))).into());
            }
            clock::sleep(&*local.clock, PAUSE).await;
        }
    }
}
