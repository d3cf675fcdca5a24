//! Decides which requests are slow, where their time went, and how many of them are logged.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raft::clock::Monotonic;

use super::lock;
use super::pipeline::{Pipeline, Wait};

/// So many lines may come at once. After them, one comes per [`LINE_INTERVAL`].
const BURST_LINES: u32 = 10;
const LINE_INTERVAL: Duration = Duration::from_secs(1);

/// When a request is logged as slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SlowThresholds {
    /// It has taken longer than this in all.
    pub request: Duration,
    /// It has taken longer than this to apply and to read.
    pub apply: Duration,
}

impl SlowThresholds {
    /// The thresholds of etcd's `--warning-unary-request-duration` and `--warning-apply-duration`.
    #[must_use]
    pub const fn new(request: Duration, apply: Duration) -> Self {
        Self { request, apply }
    }
}

/// What a request is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// It waits for a permit.
    Queue,
    /// It waits for the outcome of its command, or for its read index. A request has this stage at most once.
    Consensus,
    /// Its command is done, but this member has not applied it yet.
    Apply,
    /// It reads the store, or waits for the thread that does.
    Reading,
    /// It waits until its client has taken a part of a large range.
    Sending,
}

/// The stages of one request.
pub(super) struct Stopwatch {
    pub(super) began: Monotonic,
    stage: Stage,
    since: Monotonic,
    consensus_began: Monotonic,
    /// By stage.
    spent_ns: [u64; 5],
}

/// Where the time of a request went.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Breakdown {
    pub(super) queue: Duration,
    pub(super) forwarding: Duration,
    pub(super) disk: Duration,
    pub(super) quorum: Duration,
    pub(super) apply: Duration,
    pub(super) reading: Duration,
    pub(super) sending: Duration,
}

impl Stopwatch {
    pub(super) const fn start(stage: Stage, now: Monotonic) -> Self {
        Self { began: now, stage, since: now, consensus_began: now, spent_ns: [0; 5] }
    }

    pub(super) fn enter(&mut self, stage: Stage, now: Monotonic) {
        self.spent_ns[self.stage as usize] += now.0.saturating_sub(self.since.0);
        (self.stage, self.since) = (stage, now);
        if stage == Stage::Consensus {
            self.consensus_began = now;
        }
    }

    /// Divides the stages that have ended. The wait for consensus is divided as that of the log was.
    pub(super) fn breakdown(&self, pipeline: &Pipeline, is_write: bool) -> Breakdown {
        let spent = |stage: Stage| Duration::from_nanos(self.spent_ns[stage as usize]);
        let log = pipeline.between(self.consensus_began, self.consensus_began + spent(Stage::Consensus));
        let (disk, apply) = (log(Wait::Disk), log(Wait::Apply));
        let rest = spent(Stage::Consensus).saturating_sub(disk + apply);
        // A read is not in the log. It waits for a round of heartbeats.
        let (forwarding, quorum) =
            if is_write { (log(Wait::Leader), log(Wait::Quorum)) } else { (Duration::ZERO, rest) };
        Breakdown {
            queue: spent(Stage::Queue) + rest.saturating_sub(forwarding + quorum),
            forwarding,
            disk,
            quorum,
            apply: apply + spent(Stage::Apply),
            reading: spent(Stage::Reading),
            sending: spent(Stage::Sending),
        }
    }
}

#[derive(Default)]
struct Lines {
    /// When the lines so far are paid for, at one per interval.
    paid_at: Monotonic,
    suppressed: u64,
    slow_requests: u64,
    slow_applies: u64,
}

/// No request is slow until there are thresholds.
pub(crate) struct SlowLog {
    request_ns: AtomicU64,
    apply_ns: AtomicU64,
    lines: Mutex<Lines>,
}

impl Default for SlowLog {
    fn default() -> Self {
        Self { request_ns: u64::MAX.into(), apply_ns: u64::MAX.into(), lines: Mutex::default() }
    }
}

fn exceeds(time: Duration, threshold_ns: &AtomicU64) -> bool {
    time.as_nanos() > threshold_ns.load(Ordering::Relaxed).into()
}

impl SlowLog {
    pub(crate) fn set(&self, thresholds: SlowThresholds) {
        for (threshold_ns, time) in
            [(&self.request_ns, thresholds.request), (&self.apply_ns, thresholds.apply)]
        {
            threshold_ns.store(time.as_nanos().try_into().unwrap_or(u64::MAX), Ordering::Relaxed);
        }
    }

    pub(super) fn may_be_slow(&self, took: Duration) -> bool {
        exceeds(took, &self.request_ns) || exceeds(took, &self.apply_ns)
    }

    /// Counts a request if it is slow. If it gets a line, returns how many got none since the last line.
    pub(super) fn admit(&self, now: Monotonic, took: Duration, parts: &Breakdown) -> Option<u64> {
        let is_slow_apply = exceeds(parts.apply + parts.reading, &self.apply_ns);
        if !is_slow_apply && !exceeds(took, &self.request_ns) {
            return None;
        }
        let mut lines = lock(&self.lines);
        lines.slow_requests += 1;
        lines.slow_applies += u64::from(is_slow_apply);
        let paid_at = lines.paid_at.max(now) + LINE_INTERVAL;
        if paid_at.since(now) > BURST_LINES * LINE_INTERVAL {
            lines.suppressed += 1;
            return None;
        }
        lines.paid_at = paid_at;
        Some(std::mem::take(&mut lines.suppressed))
    }

    /// The slow requests so far, and those of them that were slow to apply or to read.
    pub(super) fn counts(&self) -> (u64, u64) {
        let lines = lock(&self.lines);
        (lines.slow_requests, lines.slow_applies)
    }
}
