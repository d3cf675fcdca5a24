//! Reads from this member's own state: their limits, their confirmation by a read index (§6.4), and the scan.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft::clock;
use raft::core::Reason;

use super::limits::Permit;
use super::parts::{Data, Quotas};
use super::{Api, Service};
use crate::client::{ClientError, ClientReason, Consistency, Done};
use crate::command::{Caller, KeyRange, Operation, Range, RangeResult, Refusal, Revision, Txn};
use crate::limits::TXN_RANGES_BYTES_MAX;
use crate::server::local::{Attached, REQUEST_TIMEOUT, run_on, timed_out};
use crate::server::memory::{Charge, Pool, SMALL_BYTES, TINY_BYTES, Unread};
use crate::server::usage::{Meter, Stage};
use crate::state_machine::reading::Step;
use crate::state_machine::{HistoryHash, KvReader, Page, ReadError};
use crate::wire::ServerReason;

/// A read starts again with this many times the room when its answer has outgrown a small one.
const ROOM_GROWTH: usize = 8;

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

/// Room for an answer whose size is not known before it is read.
pub(super) struct Room(Charge);

impl Room {
    /// Where there is none for a small answer, a tiny one may still pass.
    pub(super) async fn for_range(api: &Api) -> Self {
        match Self::try_of(api, SMALL_BYTES) {
            Some(room) => room,
            None => Self::of(api, TINY_BYTES).await,
        }
    }

    pub(super) fn try_of(api: &Api, bytes: usize) -> Option<Self> {
        api.account().try_reserve(Pool::of_answer(bytes), bytes).map(Self)
    }

    pub(super) async fn of(api: &Api, bytes: usize) -> Self {
        Self(api.account().reserve(Pool::of_answer(bytes), bytes).await)
    }

    pub(super) const fn bytes(&self) -> usize {
        self.0.bytes()
    }

    /// Returns this room, and waits for a larger one.
    pub(super) async fn grow(self, api: &Api) -> Result<Self, ServerReason> {
        let (bytes, bytes_max) = (self.bytes(), api.account().memory().answer_bytes_max());
        drop(self);
        if bytes >= bytes_max {
            return Err(ServerReason::AnswerTooLarge);
        }
        Ok(Self::of(api, bytes.saturating_mul(ROOM_GROWTH).max(SMALL_BYTES).min(bytes_max)).await)
    }
}

impl Service {
    /// Waits until another read may ask for its read index.
    pub(super) async fn permit_for_read(&self, timeout: Duration) -> Result<Permit, ServerReason> {
        match self.confirming.try_acquire() {
            Some(permit) => Ok(permit),
            None => Box::pin(self.local.in_time(timeout, self.confirming.acquire())).await,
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

    pub(super) fn read_failure(&self, error: ReadError) -> ReadFailure {
        match error {
            ReadError::Refused(refusal) => ReadFailure::Refused(refusal),
            ReadError::Store(error) => self.local.fail(&error).into(),
        }
    }
}

impl Data<'_> {
    /// Reads a whole range from this member's state.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn range(self, range: Range, consistency: Consistency) -> Result<RangeResult, ClientError> {
        let mut meter = Meter::of_range(self.sender(), &range.range);
        let reader = self.admit_read(&range.range, consistency).await?;
        self.read(reader, range, Page::default(), &mut meter)
            .await
            .map_err(|failure| self.read_error(failure))
    }

    /// Executes a transaction at most once. One that changes nothing is a linearizable read, without a log entry.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn txn(self, txn: Txn) -> Result<Done, ClientError> {
        self.txn_with(txn, Consistency::Linearizable).await
    }

    /// Like [`txn`](Self::txn). One that changes nothing is a read of this consistency.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn txn_with(self, txn: Txn, consistency: Consistency) -> Result<Done, ClientError> {
        let operation = Operation::Txn(txn);
        if operation.changes() {
            return self.operate(operation).await;
        }
        let mut meter = Meter::of_operation(self.sender(), &operation, false);
        let service = &self.service;
        let local_error = |reason| self.local_error(reason);
        service.local.options.requests.check(&operation).map_err(|limit| local_error(limit.into()))?;

        let reader = self.reader_of_keys(consistency).await?.clone();
        let operation = Arc::new(operation);
        meter.enter(Stage::Queue);
        let mut room = Room::for_range(self.0).await;
        loop {
            meter.enter(Stage::Reading);
            let (bytes_max, is_small) =
                (TXN_RANGES_BYTES_MAX.min(room.bytes() as u64), room.bytes() <= SMALL_BYTES);
            let read = || {
                let (reader, caller, operation) =
                    (reader.clone(), self.caller.clone(), Arc::clone(&operation));
                let read = move || reader.execute(&caller, &operation, bytes_max);
                async move {
                    match is_small {
                        true => run_on(&service.local.worker, read).await,
                        false => service.local.range_workers.run(read).await,
                    }
                }
            };
            let done = service.after_repairs(read).await.map_err(local_error)?;
            if let Some((revision, result)) = done.map_err(|error| self.read_failed(error))? {
                meter.executed(&result);
                return Ok(Done { revision, result });
            }
            if bytes_max == TXN_RANGES_BYTES_MAX {
                return Err(ClientReason::Refused(Refusal::AnswerTooLarge).into());
            }
            meter.enter(Stage::Queue);
            room = room.grow(self.0).await.map_err(local_error)?;
        }
    }

    /// Returns a hash over this member's history up to a revision, or up to the newest. Equal on all members.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn hash(self, revision: Option<Revision>) -> Result<HistoryHash, ClientError> {
        let reader = self.newest().await?.reader.clone();
        raft::internal::task_step("hash/read-confirmed").await;
        // A call that is given up before its turn costs no pass over the store.
        let waits = Arc::new(());
        let caller = Arc::downgrade(&waits);
        let hash =
            run_on(&self.service.local.slow_worker, move || caller.upgrade().map(|_| reader.hash(revision)))
                .await;
        let hash = hash.and_then(|hash| hash.ok_or(Reason::Stopped.into()));
        hash.map_err(|reason| self.local_error(reason))?.map_err(|error| self.read_failed(error))
    }
}

impl Api {
    /// Checks a read against the limits, and waits until this member may answer it.
    pub(super) async fn admit_read(
        &self,
        keys: &KeyRange,
        consistency: Consistency,
    ) -> Result<&KvReader, ClientError> {
        self.service
            .local
            .options
            .requests
            .check_read(keys)
            .map_err(|limit| self.local_error(limit.into()))?;
        self.reader_of_keys(consistency).await
    }

    async fn reader_of_keys(&self, consistency: Consistency) -> Result<&KvReader, ClientError> {
        let node = self.up_to_date(consistency).await?;
        // Health probes must pass on a standby without its source.
        if self.caller != Caller::Cluster {
            let confirmed = self.confirm_with_source(node, consistency, REQUEST_TIMEOUT).await;
            confirmed.map_err(|reason| self.local_error(reason))?;
        }
        Ok(&node.reader)
    }

    /// Reads a page of a range for a client that goes to another member if this one cannot answer now.
    pub(crate) async fn read_at_once(
        &self,
        (range, page): (Range, Page),
        consistency: Consistency,
        timeout: Duration,
        mut meter: Meter,
    ) -> Result<RangeResult, ReadFailure> {
        self.service.local.options.requests.check_read(&range.range).map_err(ServerReason::from)?;
        let node = self.service.confirm(consistency, timeout).await?;
        // Clients of the own protocol run as `Caller::Cluster` too, but are no probes.
        if !raft::mutant!("own-client-reads-copy") {
            self.confirm_with_source(node, consistency, timeout).await?;
        }
        self.read(&node.reader, range, page, &mut meter).await
    }

    /// Reads a page of a range, after it was admitted and confirmed. The default page is the whole range.
    pub(super) async fn read(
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
            // Each answer gets its own copy of the value. Probes read none, and so never wait.
            let may_pass = |result: &RangeResult| {
                let has_room = |bytes| self.account().try_reserve(Pool::of_answer(bytes), bytes).is_some();
                result.kvs.iter().all(|pair| has_room(pair.key.len() + pair.value.len()))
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
    /// read starts again when it outgrows its room.
    async fn scan(
        &self,
        reader: &KvReader,
        range: Range,
        page: Page,
        meter: &mut Meter,
    ) -> Result<RangeResult, ReadFailure> {
        meter.enter(Stage::Queue);
        let mut room = match range.range {
            KeyRange::Key(_) if range.count_only => Room(self.account().charge(Pool::Tiny, TINY_BYTES)),
            KeyRange::Key(_) => Room::of(self, TINY_BYTES).await,
            _ => Room::for_range(self).await,
        };
        loop {
            meter.enter(Stage::Reading);
            // A page is bounded anyway.
            let is_bounded = page.bytes_max.is_some() && room.bytes() >= SMALL_BYTES;
            let bytes_max = if is_bounded { usize::MAX } else { room.bytes() };
            if let Some(result) = self.scan_up_to(reader, (range.clone(), page.clone()), bytes_max).await? {
                return Ok(result);
            }
            meter.enter(Stage::Queue);
            room = room.grow(self).await?;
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
                    Ok(Step::Next(reading)) => {
                        raft::internal::task_step("range/step-done").await;
                        step = local.range_workers.run(|| reading.step()).await?;
                    }
                    Ok(Step::Done(result)) => return Ok(Ok(Some(result))),
                    Ok(Step::TooLarge) => return Ok(Ok(None)),
                    Err(error) => return Ok(Err(error)),
                }
            }
        };
        self.service.after_repairs(scan).await?.map_err(|error| self.service.read_failure(error))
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
            let has_caught_up = node.has_caught_up.load(Ordering::Relaxed);
            tokio::select! {
                biased;
                confirmed = confirmed => if confirmed.is_ok() || leaderless().is_none() { return confirmed },
                () = self.monitor().without_leader(), if has_caught_up => {}
            }
        }
        // A member that was removed or lags may have no leader either, but its cluster has newer data and users.
        if self.service.local.is_stranded() && !raft::mutant!("removed-member-saves-backup") {
            return Err(self.service.local.error(node.behind()));
        }
        // A stop ends the wait early, while an election may still be under way.
        let is_stopping = self.service.local.is_stopping() || node.leadership.has_changed().is_err();
        if is_stopping && !raft::mutant!("stopping-member-saves-backup") {
            return Err(self.service.local.error(Reason::Stopped));
        }
        // The next request need not wait.
        if let Some(term) = leaderless() {
            node.leaderless_term.store(term, Ordering::Relaxed);
        }
        self.up_to_date(Consistency::Serializable).await
    }

    /// Waits until this member may answer a read, also through an election. A stranded member fails at once, so that the client has
    /// time to ask another one.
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
            let is_stranded = local.is_stranded() && !raft::mutant!("stranded-reads-wait");
            if !reason.is_temporary() || local.is_stopping() || is_stranded {
                return Err(local.error(reason));
            }
            if local.clock.now().since(begun) >= REQUEST_TIMEOUT {
                return Err(timed_out(Some(local.reason(reason))).into());
            }
            clock::sleep(&*local.clock, PAUSE).await;
        }
    }
}

impl<'a> Quotas<'a> {
    /// Counts answers on the [account](Api::account) of the requests that have no connection.
    #[must_use]
    pub fn unread(self) -> &'a Unread {
        &self.0.service.unread
    }
}
