//! The protocol for sending a snapshot.
//!
//! ```text
//! sender     Begin        Chunk m  Chunk m+1 ..  Chunk n-1  End          (Ping, if there is nothing else to send)
//! receiver          From m         Progress m+1 ..          Delivered    (Progress, also while it works; or Failed)
//! ```
//!
//! The sender gives each transfer a random id, which every frame contains. Chunks are numbered from 0. A frame of
//! another transfer, or in the wrong order, ends the stream (rule 6), so a file never mixes chunks of two snapshots. At
//! most [`WINDOW`] chunks are sent before the receiver has written them to disk. So a transfer goes as fast as the
//! disks and the network allow. While the sender adds entries to its log, it leaves half of the time to them ([`DutyCycle`]). All transfers
//! of a node can also share a rate limit ([`Pace`]).
//!
//! If a stream breaks, the receiver keeps the chunks that it has verified and written. If the same sender then starts
//! with the same file, identified by its [`FileName`], the receiver requests only the rest. Each chunk is verified, and
//! the footer confirms the length and checksum of the whole state, even after several transfers. The receiver forgets
//! the chunks when its process ends, when it has a snapshot that is as new, or after [`KEPT_MAX`].

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::clock::{Clock, Monotonic};
use crate::core::{SnapshotMeta, Term};
use crate::snapshot::SnapshotFile;

/// How many chunks may be sent before the receiver has written them.
pub(super) const WINDOW: u64 = 4;

/// The longest pause for entries. A window that took longer has most likely waited for a stalled node.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// How long an incomplete file is kept.
pub(super) const KEPT_MAX: Duration = Duration::from_secs(300);

/// How many transfers in a row may break without a new chunk before the file is started again.
pub(super) const TRANSFERS_WITHOUT_PROGRESS_MAX: u32 = 3;

/// Identifies a file, even among snapshots of the same entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileName {
    /// The snapshot's last entry and configuration.
    pub(super) meta: SnapshotMeta,
    /// The length of the file.
    pub(super) bytes: u64,
    /// The checksum of its state.
    pub(super) checksum: u32,
}

impl FileName {
    pub(super) fn of(file: &SnapshotFile) -> Self {
        Self { meta: file.meta.clone(), bytes: file.bytes, checksum: file.checksum }
    }
}

/// A frame from the sender.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Frame {
    /// The start of a transfer.
    Begin { transfer: u64, term: Term, file: FileName },
    /// A part of the file, as it is on the sender's disk.
    Chunk { transfer: u64, number: u64, bytes: Bytes },
    /// The end of the file.
    End { transfer: u64, chunks: u64 },
    /// Checks the stream. The receiver answers with [`Reply::Progress`].
    Ping,
}

/// A frame from the receiver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Reply {
    /// Requests the chunks from this one on. The receiver has those before it.
    From { transfer: u64, chunk: u64 },
    /// This many chunks have been verified and written.
    Progress { transfer: u64, chunks: u64 },
    /// The file is complete, verified and durable.
    Delivered { transfer: u64 },
    /// The transfer has failed.
    Failed { transfer: u64, reason: String },
}

/// Makes a transfer yield to clients. After a window of chunks during which the log has grown, the transfer waits until the receiver
/// has written it, and then pauses for as long as it took, up to [`PAUSE_MAX`]. So a fast transfer works for half of the time.
#[derive(Debug)]
pub(super) struct DutyCycle {
    began: Monotonic,
    /// How often the node had added entries then.
    appends: u64,
    /// The time that the window has waited for the rate limit. That was a pause already.
    pub(super) paused: Duration,
}

impl DutyCycle {
    pub(super) const fn begin(now: Monotonic, appends: u64) -> Self {
        Self { began: now, appends, paused: Duration::ZERO }
    }

    /// Whether entries were added during this window.
    pub(super) const fn must_yield(&self, appends: u64) -> bool {
        appends != self.appends
    }

    /// The pause after a window that was written at `now`.
    pub(super) fn pause(&self, now: Monotonic) -> Duration {
        let worked = now.since(self.began).saturating_sub(self.paused);
        worked.saturating_sub(self.paused).min(PAUSE_MAX)
    }
}

/// Limits the rate of all transfers together.
#[derive(Debug)]
pub(super) struct Pace {
    bytes_per_second: u64,
    /// Locked by the transfer that waits until it may send.
    turn: tokio::sync::Mutex<()>,
    /// When the next bytes may be sent.
    free_at: Mutex<Monotonic>,
}

impl Pace {
    /// 0 means no limit.
    pub(super) fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second, turn: tokio::sync::Mutex::default(), free_at: Mutex::default() }
    }

    /// When the next bytes may be sent.
    pub(super) fn free_at(&self) -> Monotonic {
        *self.free_at.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set_free_at(&self, free_at: Monotonic) {
        *self.free_at.lock().unwrap_or_else(PoisonError::into_inner) = free_at;
    }

    /// Waits until `bytes` may be sent, in order of arrival. A transfer that is cancelled while it waits does not delay
    /// the others.
    pub(super) async fn wait(&self, clock: &dyn Clock, bytes: usize) {
        if self.bytes_per_second == 0 {
            return;
        }
        let takes = bytes as u128 * 1_000_000_000 / u128::from(self.bytes_per_second);
        let takes = Duration::from_nanos(u64::try_from(takes).unwrap_or(u64::MAX));
        if crate::mutant!("pace-leak") {
            let free_at = self.free_at();
            self.set_free_at(clock.now().max(free_at) + takes);
            return clock.sleep_until(free_at).await;
        }
        let _turn = self.turn.lock().await;
        let free_at = self.free_at();
        if free_at > clock.now() {
            clock.sleep_until(free_at).await;
        }
        self.set_free_at(clock.now().max(free_at) + takes);
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::super::testing::PausedClock;
    use super::*;
    use crate::clock::timeout;

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_transfer_uses_none_of_the_rate_limit() {
        let (pace, clock) = (Pace::new(1), PausedClock::new());
        let begin = clock.now();
        pace.wait(&*clock, 50).await;
        for _ in 0..100 {
            let given_up = timeout(&*clock, Duration::ZERO, pace.wait(&*clock, 1_000_000)).await;
            assert!(given_up.is_err(), "the first 50 bytes take 50 s");
        }
        let next = timeout(&*clock, Duration::from_secs(100), pace.wait(&*clock, 50)).await;
        assert!(next.is_ok(), "data that was never sent delays the next transfer");
        assert!(clock.now().since(begin) >= Duration::from_secs(50), "the rate limit holds");
    }
}
