//! The leader's part of timers: it writes an entry when the state's deadline has come (`docs/adr/0033`).
//!
//! An entry only says what time it is. Whether the type is called follows from the state, so leaders need not hand anything over, and an
//! entry too many does no harm.
//!
//! The next leader continues with the time of the last entry. So while a deadline is pending, an idle leader also writes the time now and
//! then. Otherwise leaders that change more often than the timer is long would keep it from firing.

use std::sync::Arc;
use std::time::Duration;

use super::calls::{Calls, PAUSE};
use super::switch;
use super::wire::Content;
use crate::clock::{sleep, timeout};

/// An idle leader writes the time again after a quarter of the time that it has led, within these bounds. So most of its term counts.
const MARK_PAUSE_MIN: Duration = Duration::from_millis(250);
const MARK_PAUSE_MAX: Duration = Duration::from_secs(5);

/// Runs until the node has stopped.
pub(super) async fn run(calls: Arc<Calls>) {
    calls.while_leading(|| lead(&calls)).await;
}

async fn lead(calls: &Arc<Calls>) {
    let (clock, shared, began) = (&*calls.clock, &*calls.shared, calls.clock.now());
    let mut mark_pause = MARK_PAUSE_MIN;
    loop {
        let Some(version) = version(calls).await else {
            sleep(clock, MARK_PAUSE_MIN).await;
            continue;
        };
        let Some(deadline_ms) = shared.deadline_ms() else {
            shared.deadline_changed.notified().await;
            continue;
        };

        let mark_ms = shared.time_ms().saturating_add(mark_pause.as_millis() as u64);
        let due_ms =
            if crate::mutant!("machine-timer-time-lost") { deadline_ms } else { deadline_ms.min(mark_ms) };
        let now_ms = calls.stamp_time();
        if now_ms < due_ms
            || (calls.raft.leadership().borrow().term.0 > 1 && crate::mutant!("machine-timer-first-leader"))
        {
            let wait = Duration::from_millis(due_ms.saturating_sub(now_ms).max(1));
            let wait =
                if crate::mutant!("machine-timer-late") { wait + Duration::from_secs(20) } else { wait };
            tracing::debug!(deadline_ms, now_ms, ?wait, "the leader waits for a timer");
            // An error means that the deadline is the same.
            let _ = timeout(clock, wait, shared.deadline_changed.notified()).await;
            continue;
        }
        mark_pause = (clock.now().since(began) / 4).clamp(MARK_PAUSE_MIN, MARK_PAUSE_MAX);
        tracing::debug!(deadline_ms, now_ms, "the leader writes the time for a timer");
        if calls.append(Content::Timer { version }).await.is_err() {
            sleep(clock, PAUSE).await;
        }
    }
}

/// The version for an entry, or `None` to ask again later. If a new cluster has a deadline, that gives it its version, as a first
/// command does.
async fn version(calls: &Arc<Calls>) -> Option<u32> {
    let (shared, versions) = (&*calls.shared, &*calls.shared.versions);
    if shared.version().is_some() || versions.newest().number() == 1 {
        return shared.version().or(Some(1));
    }
    let has_own_deadline = matches!(versions.newest().initial().deadline_ms(), Ok(Some(_)));
    if !has_own_deadline && shared.deadline_ms().is_none() {
        return Some(1);
    }
    // Members on a release without timers count as version 1. Unless that version has a deadline, they must not get an entry.
    let is_first = switch::begin(calls).await.ok()? && versions.oldest().number() == 1;
    shared.version().or((is_first && shared.deadline_ms().is_some()).then_some(1))
}
