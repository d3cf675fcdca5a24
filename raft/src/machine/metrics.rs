//! The figures of one member, for monitoring.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::shared::Shared;
use crate::core::{RequestError, RoleName};
use crate::node::NodeStatus;

/// The figures of one member at one moment. `Display` writes them in Prometheus's text format.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Metrics {
    /// Whether this member leads.
    pub is_leader: bool,
    /// Whether it knows a leader.
    pub has_leader: bool,
    /// Its term, which rises with each election.
    pub term: u64,
    /// The last entry that it knows to be committed.
    pub commit_index: u64,
    /// The last entry that it has applied.
    pub applied_index: u64,
    /// The last entry in its newest snapshot. A start applies the log from there.
    pub snapshot_index: u64,
    /// The size of that snapshot.
    pub snapshot_bytes: u64,
    /// The size of the log on disk.
    pub log_bytes: u64,
    /// The members that vote.
    pub voters: u64,
    /// The members that do not vote yet.
    pub learners: u64,
    /// The [version](super::Machine::VERSION) of its state; 0 before the first command.
    pub state_version: u32,
    /// The version of its type.
    pub program_version: u32,
    /// The calls on this member that have succeeded, since its start.
    pub calls_done: u64,
    /// Those that were not done.
    pub calls_not_done: u64,
    /// Those with an unknown outcome.
    pub calls_unknown: u64,
    /// The time that all these calls have taken.
    pub calls_time: Duration,
    /// The commands that were [skipped](super::Machine::SKIPS_PANICS) since its start.
    pub skipped_commands: u64,
    /// Whether this member leads, and has found in its last comparison that members have different states.
    pub states_differ: bool,
}

/// Counts the calls of this process.
#[derive(Default)]
pub(super) struct CallCounters {
    done: AtomicU64,
    not_done: AtomicU64,
    unknown: AtomicU64,
    time_us: AtomicU64,
}

impl CallCounters {
    pub(super) fn count<T>(&self, result: &Result<T, RequestError>, took: Duration) {
        let counter = match result {
            Ok(_) => &self.done,
            Err(RequestError::NotDone(_)) => &self.not_done,
            Err(RequestError::Unknown(_)) => &self.unknown,
        };
        counter.fetch_add(1, Ordering::Relaxed);
        self.time_us.fetch_add(u64::try_from(took.as_micros()).unwrap_or(0), Ordering::Relaxed);
    }
}

impl Metrics {
    pub(super) fn new(status: &NodeStatus, shared: &Shared, calls: &CallCounters) -> Self {
        let (snapshot, snapshot_bytes) = status.snapshot.unwrap_or_default();
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Self {
            is_leader: status.core.role == RoleName::Leader,
            has_leader: status.core.leader.is_some(),
            term: status.core.term.0,
            commit_index: status.core.commit.0,
            applied_index: status.core.applied.0,
            snapshot_index: snapshot.index.0,
            snapshot_bytes,
            log_bytes: status.wal_bytes,
            voters: status.configuration.voters.len() as u64,
            learners: status.configuration.learners.len() as u64,
            state_version: shared.version().unwrap_or(0),
            program_version: shared.versions.newest().number(),
            calls_done: read(&calls.done),
            calls_not_done: read(&calls.not_done),
            calls_unknown: read(&calls.unknown),
            calls_time: Duration::from_micros(read(&calls.time_us)),
            skipped_commands: read(&shared.skipped_commands),
            states_differ: status.core.role == RoleName::Leader
                && shared.comparison.states_differ.load(Ordering::Relaxed),
        }
    }
}

impl fmt::Display for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let gauges = [
            ("is_leader", self.is_leader.into()),
            ("has_leader", self.has_leader.into()),
            ("term", self.term),
            ("commit_index", self.commit_index),
            ("applied_index", self.applied_index),
            ("snapshot_index", self.snapshot_index),
            ("snapshot_bytes", self.snapshot_bytes),
            ("log_bytes", self.log_bytes),
            ("voters", self.voters),
            ("learners", self.learners),
            ("state_version", self.state_version.into()),
            ("program_version", self.program_version.into()),
            ("states_differ", self.states_differ.into()),
        ];
        for (name, value) in gauges {
            writeln!(f, "# TYPE raft_{name} gauge\nraft_{name} {value}")?;
        }
        writeln!(f, "# TYPE raft_calls_total counter")?;
        let calls =
            [("done", self.calls_done), ("not_done", self.calls_not_done), ("unknown", self.calls_unknown)];
        for (outcome, count) in calls {
            writeln!(f, "raft_calls_total{{outcome=\"{outcome}\"}} {count}")?;
        }
        let counters = [
            ("call_seconds", self.calls_time.as_secs_f64()),
            ("skipped_commands", self.skipped_commands as f64),
        ];
        for (name, value) in counters {
            writeln!(f, "# TYPE raft_{name}_total counter\nraft_{name}_total {value}")?;
        }
        Ok(())
    }
}
