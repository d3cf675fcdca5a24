//! Reads. A range that does not fit into one answer is read page by page, at the same revision.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft::clock::Monotonic;

use crate::command::{KeyRange, KeyValue, Range, RangeResult, Refusal};
use crate::wire::{ReadMode, Reply, RequestBody};

use super::call::Kind;
use super::outcome::wrong_answer;
use super::{Client, ClientError, ClientOptions, ClientReason};

/// How often a read starts again because the revision of its first page cannot be read for the next one: the history was
/// compacted meanwhile, or another node answers, which is behind.
const RESTARTS_MAX: u32 = 4;

/// The most time that a copy of another store gets for one attempt, in multiples of `attempt_timeout`.
const COPY_TIMEOUTS_MAX: u32 = 4;

/// The consistency of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// The read sees everything that was acknowledged before it began. The leader answers, or with
    /// [`ClientOptions::spread_reads`](super::ClientOptions::spread_reads) any member.
    #[default]
    Linearizable,
    /// Any node answers from its own state, which may be stale.
    Serializable,
}

impl Client {
    /// The current key-value pair of `key`, if the key exists.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<KeyValue>, ClientError> {
        let range = Range::of(KeyRange::Key(key.into()));
        Ok(self.range(range, Consistency::Linearizable).await?.kvs.pop())
    }

    /// The key-value pairs of a range, all of them unless it has a limit.
    ///
    /// # Errors
    /// See [`ClientError`]. The timeout applies to each page of a large range.
    pub async fn range(&self, range: Range, consistency: Consistency) -> Result<RangeResult, ClientError> {
        for _ in 0..RESTARTS_MAX {
            match self.pages(range.clone(), consistency).await {
                Err(ClientError::NotDone(ClientReason::Refused(
                    Refusal::RevisionCompacted { .. } | Refusal::RevisionInFuture { .. },
                ))) if range.revision.is_none() => {}
                result => return result,
            }
        }
        self.pages(range, consistency).await
    }

    /// Reads a range page by page, at one revision.
    async fn pages(&self, mut range: Range, consistency: Consistency) -> Result<RangeResult, ClientError> {
        let mut result = self.page(&range, None, consistency).await?;
        let limit = range.limit;
        range.revision = Some(result.revision);
        while result.more
            && (limit == 0 || (result.kvs.len() as u64) < limit)
            && let Some(last) = result.kvs.last()
        {
            range.limit = limit.saturating_sub(result.kvs.len() as u64);
            let page = self.page(&range, Some(last.key.clone()), consistency).await?;
            result.more = page.more;
            result.kvs.extend(page.kvs);
        }
        Ok(result)
    }

    /// A copy of another store waits for its source to confirm a read, but refuses before the attempt times out. It is then asked
    /// again, and gets more time.
    async fn page(
        &self,
        range: &Range,
        after: Option<Bytes>,
        consistency: Consistency,
    ) -> Result<RangeResult, ClientError> {
        let ClientOptions { request_timeout, attempt_timeout, .. } = self.inner.options;
        let deadline = self.inner.clock.now() + request_timeout;
        let mut patience = attempt_timeout;
        loop {
            let asked_at = self.inner.clock.now();
            let result = self.page_until(range, after.clone(), consistency, deadline, patience).await;
            if !result.as_ref().is_err_and(|error| error.reason().refused_because().is_some()) {
                return result;
            }
            let now = self.inner.clock.now();
            let waited = now.since(asked_at);
            // A copy waits for three quarters of an attempt, and for 3 s at most. Other refusals come at once.
            let has_waited_for_source = waited >= (attempt_timeout / 2).min(Duration::from_secs(1));
            let has_time_for_more = deadline.since(now) >= attempt_timeout;
            if !has_waited_for_source || !has_time_for_more {
                return result;
            }
            patience = patience.saturating_mul(2).min(attempt_timeout.saturating_mul(COPY_TIMEOUTS_MAX));
        }
    }

    /// Like [`page`](Self::page) for the first page, but a copy is not asked again.
    pub(super) async fn peek(
        &self,
        range: &Range,
        consistency: Consistency,
    ) -> Result<RangeResult, ClientError> {
        let deadline = self.inner.clock.now() + self.inner.options.request_timeout;
        self.page_until(range, None, consistency, deadline, self.inner.options.attempt_timeout).await
    }

    async fn page_until(
        &self,
        range: &Range,
        after: Option<Bytes>,
        consistency: Consistency,
        deadline: Monotonic,
        patience: Duration,
    ) -> Result<RangeResult, ClientError> {
        let (mode, kind) = match consistency {
            Consistency::Linearizable if self.inner.options.spread_reads => (ReadMode::Any, Kind::SpreadRead),
            Consistency::Linearizable => (ReadMode::Leader, Kind::LeaderRead),
            Consistency::Serializable => (ReadMode::Serializable, Kind::AnyRead),
        };
        let body = Arc::new(RequestBody::Range { range: range.clone(), after, mode });
        let called = self.inner.call_until(body, kind, deadline, patience).await?;
        match called.reply {
            Reply::Range(result) => Ok(result),
            Reply::RangeRefused(refusal) => Err(ClientReason::Refused(refusal).into()),
            _ => Err(wrong_answer(&called.endpoint)),
        }
    }
}
