//! Tells the operator what a start waits for, without a line for each round.

use std::time::Duration;

use crate::clock::Monotonic;

/// The time between two equal lines.
const INTERVAL: Duration = Duration::from_secs(10);

/// Why a member does not bootstrap although its list allows that.
pub(super) const CALLED_BY_UNLISTED: &str = "a cluster has called this node, but answers at no listed address. Complete the list; \
                                             or stop the members of that cluster, and restart this node";

/// The last line, and when it was written.
#[derive(Default)]
pub(super) struct WaitingLog(Option<(String, Monotonic)>);

impl WaitingLog {
    pub(super) fn write(&mut self, now: Monotonic, line: &str) {
        if self.0.as_ref().is_none_or(|(last, at)| last != line || now >= *at + INTERVAL) {
            self.0 = Some((line.to_owned(), now));
            tracing::info!("{line}");
        }
    }
}
