//! Reads a large range in parts whose total size is known first, for protocols that send it as one message.

use std::time::Duration;

use raft::clock::{BoxFuture, Monotonic};

use super::Api;
use super::limits::AnswerSize;
use crate::client::{ClientError, ClientReason, Consistency};
use crate::command::{KeyRange, KeyValue, Range, RangeResult, Refusal, Revision};
use crate::server::usage::{Meter, Stage};
use crate::state_machine::pinned_range::{EncodedBytes, PinnedRange};
use crate::state_machine::{KvReader, Page};
use crate::store::StoreError;
use crate::wire::ServerReason;

/// How long a range may keep compacted history from being freed. Kubernetes compacts at this interval.
const PIN_MAX: Duration = Duration::from_secs(300);

/// A part, and the range that it came from.
type Part = (Result<Vec<KeyValue>, StoreError>, Box<PinnedRange>);

/// The pairs of a large range. A worker reads one part ahead of the caller.
pub struct RangeParts {
    api: Api,
    reader: KvReader,
    revision: Revision,
    bytes: usize,
    part_bytes: usize,
    /// From then on, a compaction ends the read.
    pub(in crate::server) pinned_until: Monotonic,
    next: Option<BoxFuture<'static, Result<Part, ServerReason>>>,
    meter: Meter,
    _memory: Box<dyn Send>,
}

impl Api {
    /// Like [`range`](Self::range). But a range in key order that is larger than `part_bytes` has no pairs in its result: they
    /// follow in parts of about that size, unless they are very many small ones. The caller must count them as [unread](Self::unread), which limits their number.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn range_in_parts(
        &self,
        range: Range,
        consistency: Consistency,
        part_bytes: usize,
        encoded_bytes: EncodedBytes,
    ) -> Result<(RangeResult, Option<RangeParts>), ClientError> {
        if matches!(range.range, KeyRange::Key(_)) || range.count_only || !range.is_plain() {
            return Ok((self.range(range, consistency).await?, None));
        }
        // Reads of a single key need no space for this.
        Box::pin(async move {
            let mut meter = Meter::of_range(self.sender(), &range.range);
            let memory = self.admit_read(&range.range).map_err(|reason| self.local_error(reason))?;
            let reader = self.up_to_date(consistency).await?.reader.clone();
            meter.enter(Stage::Queue);
            let small = self.service.permit_for_range(AnswerSize::Small).await;
            meter.enter(Stage::Reading);
            let bytes_max = part_bytes.min(AnswerSize::Small.bytes_max());
            let whole = self.scan_up_to(&reader, (range.clone(), Page::default()), bytes_max).await;
            if let Some(whole) = whole.map_err(|failure| self.read_error(failure))? {
                meter.found(&whole);
                return Ok((whole, None));
            }
            drop(small);
            raft::sometimes!("reads/range-in-parts");
            meter.enter(Stage::Queue);
            let _large = self.service.permit_for_range(AnswerSize::Large).await;
            meter.enter(Stage::Reading);
            let pinned = reader.pin_range(&self.caller, range.clone()).map_err(ClientReason::Refused)?;
            let (result, bytes, pinned) = self.measure(Box::new(pinned), encoded_bytes).await?;
            if pinned.is_scattered() {
                let whole = self.scan_up_to(&reader, (range, Page::default()), usize::MAX).await;
                if let Some(whole) = whole.map_err(|failure| self.read_error(failure))? {
                    meter.found(&whole);
                    return Ok((whole, None));
                }
            }
            let mut parts = RangeParts {
                api: self.clone(),
                reader,
                revision: result.revision,
                bytes,
                part_bytes,
                pinned_until: self.service.local.clock.now() + raft::drawn!(PIN_MAX, 8),
                next: None,
                meter,
                _memory: Box::new(memory),
            };
            parts.read_ahead(pinned);
            Ok((result, Some(parts)))
        })
        .await
    }

    async fn measure(
        &self,
        mut range: Box<PinnedRange>,
        encoded_bytes: EncodedBytes,
    ) -> Result<(RangeResult, usize, Box<PinnedRange>), ClientError> {
        loop {
            let step = self.service.local.range_workers.run(move || (range.measure(encoded_bytes), range));
            match step.await.map_err(|reason| self.local_error(reason))? {
                (Some((result, bytes)), range) => return Ok((result, bytes, range)),
                (None, rest) => range = rest,
            }
        }
    }
}

impl RangeParts {
    /// The encoded size of all pairs.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the next pairs, or `None` after the last.
    ///
    /// # Errors
    /// See [`ClientError`]. The revision has been compacted, and the read has taken more than five minutes.
    pub async fn next(&mut self) -> Result<Option<Vec<KeyValue>>, ClientError> {
        let Some(next) = &mut self.next else { return Ok(None) };
        self.meter.enter(Stage::Reading);
        let part = next.await;
        self.next = None;
        let (pairs, range) = part.map_err(|reason| self.api.local_error(reason))?;
        let pairs = pairs.map_err(|error| self.api.read_failed(error.into()))?;
        let (requested, oldest) = (self.revision, self.reader.compacted());
        if requested < oldest && self.api.service.local.clock.now() >= self.pinned_until {
            return Err(ClientReason::Refused(Refusal::RevisionCompacted { requested, oldest }).into());
        }
        self.meter.add_pairs(&pairs);
        self.read_ahead(range);
        Ok(Some(pairs))
    }

    fn read_ahead(&mut self, mut range: Box<PinnedRange>) {
        if range.is_read() {
            std::mem::take(&mut self.meter).found(&RangeResult::default());
        } else {
            self.meter.enter(Stage::Sending);
            let (workers, part_bytes) = (&self.api.service.local.range_workers, self.part_bytes);
            self.next = Some(Box::pin(workers.run(move || (range.read(part_bytes), range))));
        }
    }
}
