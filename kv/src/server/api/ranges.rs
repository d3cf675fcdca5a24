//! Reads ranges from this member's own state.

use std::sync::Arc;

use super::{Api, Shared};
use crate::client::{ClientError, ClientReason, Consistency, Done};
use crate::command::{KeyRange, Operation, Range, RangeResult, Refusal, Txn};
use crate::limits::{TXN_RANGES_BYTES_MAX, operation_bytes, range_bytes};
use crate::server::limits::{AnswerSize, Place, TINY_BYTES_MAX, Unread};
use crate::server::service::run_on;
use crate::state_machine::{KvReader, Page};

impl Api {
    /// Reads a whole range from this member's state.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn range(&self, range: Range, consistency: Consistency) -> Result<RangeResult, ClientError> {
        let service = &self.shared.service;
        let here = |reason| self.here(reason);
        service.options.requests.check_read(&range.range).map_err(|limit| here(limit.into()))?;
        let _space = self.space_for_read(range_bytes(&range.range)).map_err(here)?;
        let node = self.up_to_date(consistency).await?;
        let is_single = matches!(range.range, KeyRange::Key(_));
        if is_single {
            // To read the disk here would block all connections.
            let cached = node.reader.cached(&self.caller, &range, &Page::default());
            // Each answer gets its own copy of the value, so a large one must wait like a range.
            let is_tiny =
                |result: &RangeResult| result.kvs.iter().all(|pair| pair.value.len() <= TINY_BYTES_MAX);
            if let Some(result) = cached.map_err(|error| self.read_failed(error))?.filter(is_tiny) {
                return Ok(result);
            }
        }
        // Few reads of a single key need this, so the others need no space for it.
        Box::pin(self.range_from_worker(&node.reader, range, is_single)).await
    }

    async fn range_from_worker(
        &self,
        reader: &KvReader,
        range: Range,
        is_single: bool,
    ) -> Result<RangeResult, ClientError> {
        let mut size = (!is_single).then_some(AnswerSize::Small);
        loop {
            let (_place, bytes_max) = match size {
                Some(size) => (Some(self.place_for_range(size).await), size.bytes_max()),
                None => (None, TINY_BYTES_MAX),
            };
            let (reader, caller, range) = (reader.clone(), self.caller.clone(), range.clone());
            let read = self.shared.service.read_in_steps(reader, caller, (range, Page::default()), bytes_max);
            let read = read.await.map_err(|reason| self.here(reason))?;
            if let Some(result) = read.map_err(|error| self.read_failed(error))? {
                return Ok(result);
            }
            size = Some(size.map_or(AnswerSize::Small, |_| AnswerSize::Large));
        }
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
        let service = &self.shared.service;
        let here = |reason| self.here(reason);
        service.options.requests.check(&operation).map_err(|limit| here(limit.into()))?;
        let _space = self.space_for_read(operation_bytes(&operation)).map_err(here)?;
        let reader = self.up_to_date(consistency).await?.reader.clone();
        let operation = Arc::new(operation);
        let mut size = AnswerSize::Small;
        loop {
            let _place = self.place_for_range(size).await;
            let (reader, caller, operation) = (reader.clone(), self.caller.clone(), Arc::clone(&operation));
            let bytes_max = TXN_RANGES_BYTES_MAX.min(size.bytes_max() as u64);
            let read = move || reader.execute(&caller, &operation, bytes_max);
            let done = run_on(&service.worker, read).await.map_err(here)?;
            if let Some((revision, result)) = done.map_err(|error| self.read_failed(error))? {
                return Ok(Done { revision, result });
            }
            if size == AnswerSize::Large {
                return Err(ClientReason::Refused(Refusal::AnswerTooLarge).into());
            }
            size = AnswerSize::Large;
        }
    }

    /// The large answers that clients have not read yet. A front end counts its own.
    #[must_use]
    pub fn unread(&self) -> &Unread {
        &self.shared.unread
    }

    /// Waits until a range with an answer of this size may be read. Answers are in memory until their clients have read
    /// them.
    pub(super) async fn place_for_range(&self, size: AnswerSize) -> Place {
        let Shared { small_ranges, large_ranges, unread, .. } = &*self.shared;
        let ranges = if size == AnswerSize::Small { small_ranges } else { large_ranges };
        let place = ranges.enter().await;
        unread.has_room(size).await;
        place
    }
}
