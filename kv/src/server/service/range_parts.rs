//! Reads a large range in parts whose total size is known first, for protocols that send it as one message.

use std::time::Duration;

use raft::clock::{self, Monotonic};
use raft::core::Reason;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::Api;
use super::parts::Data;
use super::read::{ReadFailure, Room};
use crate::client::{ClientError, ClientReason, Consistency};
use crate::command::{KeyRange, KeyValue, Range, RangeResult, Refusal, Revision};
use crate::server::memory::SMALL_BYTES;
use crate::server::usage::{Meter, Stage};
use crate::state_machine::pinned_range::{EncodedBytes, PinnedRange};
use crate::state_machine::{KvReader, Page};

use crate::wire::ServerReason;

/// How long a range may keep compacted history from being freed. Kubernetes compacts at this interval.
const PIN_MAX: Duration = Duration::from_secs(300);

/// How often a range that has outlasted this looks for a compaction.
const PAUSE: Duration = Duration::from_secs(1);

/// The room of a range in parts: the part that is being sent, the next one, and a share of the state that its revision keeps in
/// memory. This makes it a large answer, so small ones do not wait for it.
const ROOM_BYTES: usize = 8 << 20;

/// The room of a range that is no larger than that. It soon frees its revision, and fits into the part of the pool that long ranges leave.
const PAGE_ROOM_BYTES: usize = 3 << 20;

/// How long a read waits before it fails for a damaged value. Its client retries at once, and fetches all earlier parts again. That
/// should happen after the repair, and seldom while no member has a copy.
const DAMAGE_PAUSE: Duration = Duration::from_secs(1);

/// A part, and the range that it came from.
type Part = (Vec<KeyValue>, Box<PinnedRange>);

/// A task that reads a part, and keeps it until the sender is dropped.
type ReadAhead = (Option<oneshot::Sender<()>>, JoinHandle<Result<Part, ReadFailure>>);

/// The pairs of a large range. A worker reads one part ahead of the caller.
pub struct RangeParts {
    api: Api,
    reader: KvReader,
    revision: Revision,
    bytes: usize,
    part_bytes: usize,
    /// From then on, a compaction ends the read.
    pub(in crate::server) pinned_until: Monotonic,
    next: Option<ReadAhead>,
    meter: Meter,
    _room: Room,
}

impl Data<'_> {
    /// Like [`range`](Self::range). But a range in key order that is larger than `part_bytes` has no pairs in its result: they
    /// follow in parts of about that size, unless they are very many small ones.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn range_in_parts(
        self,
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
            let reader = self.admit_read(&range.range, consistency).await?.clone();
            meter.enter(Stage::Queue);
            let mut room = Room::for_range(self.0).await;
            loop {
                meter.enter(Stage::Reading);
                let whole =
                    self.scan_up_to(&reader, (range.clone(), Page::default()), part_bytes.min(room.bytes()));
                if let Some(whole) = whole.await.map_err(|failure| self.read_error(failure))? {
                    meter.found(&whole);
                    return Ok((whole, None));
                }
                meter.enter(Stage::Queue);
                if room.bytes() >= part_bytes.min(SMALL_BYTES) {
                    break;
                }
                room = room.grow(self.0).await.map_err(|reason| self.local_error(reason))?;
            }
            raft::sometimes!("reads/range-in-parts");
            raft::internal::task_step("range/confirmed").await;
            let room = self.room_for_parts(room, (&reader, &range), encoded_bytes).await?;
            meter.enter(Stage::Reading);
            let (result, bytes, pinned) = self.measure((&reader, &range), encoded_bytes).await?;
            raft::internal::task_step("range/measured").await;
            if pinned.is_scattered() && 2 * bytes <= self.account().memory().answer_bytes_max() {
                drop((room, pinned));
                // In memory, a small pair takes more than on the network.
                let _room = Room::of(self.0, 2 * bytes + ROOM_BYTES).await;
                let found = self.scan_up_to(&reader, (range, Page::default()), usize::MAX).await;
                let found = found.map_err(|failure| self.read_error(failure))?;
                let found = found.ok_or_else(|| self.local_error(ServerReason::AnswerTooLarge))?;
                meter.found(&found);
                return Ok((found, None));
            }
            let mut parts = RangeParts {
                api: self.0.clone(),
                reader,
                revision: result.revision,
                bytes,
                part_bytes,
                pinned_until: self.service.local.clock.now() + raft::drawn!(PIN_MAX, 8),
                next: None,
                meter,
                _room: room,
            };
            parts.read_ahead(pinned);
            Ok((result, Some(parts)))
        })
        .await
    }
}

impl Api {
    /// Exchanges the room of a small answer for that of a range in parts. A page of a list does not wait until long ranges are read.
    async fn room_for_parts(
        &self,
        small: Room,
        range: (&KvReader, &Range),
        encoded_bytes: EncodedBytes,
    ) -> Result<Room, ClientError> {
        if let Some(room) = Room::try_of(self, ROOM_BYTES) {
            return Ok(room);
        }
        let bytes = self.measure(range, encoded_bytes).await?.1;
        drop(small);
        Ok(Room::of(self, if bytes <= ROOM_BYTES { PAGE_ROOM_BYTES } else { ROOM_BYTES }).await)
    }

    async fn measure(
        &self,
        (reader, range): (&KvReader, &Range),
        encoded_bytes: EncodedBytes,
    ) -> Result<(RangeResult, usize, Box<PinnedRange>), ClientError> {
        let mut range =
            Box::new(reader.pin_range(&self.caller, range.clone()).map_err(ClientReason::Refused)?);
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
        let Some((keep, task)) = &mut self.next else { return Ok(None) };
        self.meter.enter(Stage::Reading);
        *keep = None;
        let part = task.await.unwrap_or_else(|_| Err(ServerReason::from(Reason::Stopped).into()));
        self.next = None;
        let (pairs, range) = part.map_err(|failure| self.api.read_error(failure))?;
        self.meter.add_pairs(&pairs);
        self.read_ahead(range);
        Ok(Some(pairs))
    }

    /// The task frees the history in time, also if the caller never asks for the part.
    fn read_ahead(&mut self, mut range: Box<PinnedRange>) {
        if range.is_read() {
            return std::mem::take(&mut self.meter).found(&RangeResult::default());
        }
        self.meter.enter(Stage::Sending);
        let (service, reader) = (self.api.service.clone(), self.reader.clone());
        let (requested, pinned_until, part_bytes) = (self.revision, self.pinned_until, self.part_bytes);
        let read = service.local.range_workers.run(move || (range.read(part_bytes), range));
        let (keep, asked) = oneshot::channel();
        let task = tokio::spawn(async move {
            let (pairs, range) = read.await?;
            let clock = &*service.local.clock;
            let is_damaged = pairs.as_ref().is_err_and(|error| error.damaged_value().is_some());
            let pairs = pairs.map_err(|error| service.read_failure(error.into()));
            if is_damaged && !raft::mutant!("damaged-range-unpaced") {
                clock::sleep(clock, DAMAGE_PAUSE).await;
            }
            let pairs = pairs?;
            let compacted = async {
                if clock.now() < pinned_until {
                    clock.sleep_until(pinned_until).await;
                }
                while reader.compacted() <= requested {
                    clock::sleep(clock, PAUSE).await;
                }
                Refusal::RevisionCompacted { requested, oldest: reader.compacted() }
            };
            tokio::select! {
                biased;
                refusal = compacted => Err(ReadFailure::Refused(refusal)),
                _ = asked => Ok((pairs, range)),
            }
        });
        self.next = Some((Some(keep), task));
    }
}
