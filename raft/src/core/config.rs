//! Settings and initial state of a core, and the errors that prevent a start.

use super::damage::Damage;
use super::terms::Terms;
use super::types::{Configuration, Entry, HardState, Index, LogId, NodeId};

/// The settings of one core.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Config {
    /// This node.
    pub id: NodeId,
    /// The shortest election timeout in ticks. Each timeout is drawn at random from `n..2n` (§3.4). For `n` ticks after
    /// hearing from a leader, a node also rejects other candidates (§4.2.3), and a leader continues without hearing
    /// from a quorum (§6.2).
    pub election_timeout_ticks: u32,
    /// Ticks between heartbeats. Must be less than the election timeout.
    pub heartbeat_ticks: u32,
    /// The maximum size of the entries in one AppendEntries. A larger entry is sent alone.
    pub append_bytes_max: u64,
    /// The maximum number of unacknowledged AppendEntries per follower.
    pub inflight_messages_max: usize,
    /// The maximum size of unacknowledged entries per follower. One message may exceed it.
    pub inflight_bytes_max: u64,
    /// The maximum size of the log in memory. At this limit, proposals are refused as `Overloaded` until
    /// [`Raft::release_log`](super::Raft::release_log) or [`Raft::compact`](super::Raft::compact) frees memory. The
    /// caller must retain less than this of the applied log. A node lets as many bytes of proposals wait for disk space.
    pub log_bytes_max: u64,
    /// The maximum size of uncommitted entries. At this limit, proposals are refused as `Overloaded`.
    pub uncommitted_bytes_max: u64,
    /// The maximum size of committed entries that this node has not applied. At this limit, proposals are refused as
    /// `Overloaded`.
    pub unapplied_bytes_max: u64,
    /// The maximum delay, in ticks, of an election that does not wait for the timeout, because the connection to the
    /// leader broke or a connected quorum has no leader. The delay is drawn at random from `0..=n`.
    pub failover_ticks: u32,
    /// The maximum number of reads that wait for their round.
    pub reads_pending_max: usize,
    /// Determines the random election timeouts, and the numbers of reads that are forwarded to the leader. Nodes may
    /// share a seed, but each start of a node needs a new one, so that these numbers do not repeat.
    pub seed: u64,
}

/// The durable state that a core starts from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Boot {
    /// The durable term and vote.
    pub hard_state: HardState,
    /// The entry before `entries`.
    pub prev: LogId,
    /// The newest part of the durable log, contiguous after `prev`.
    pub entries: Vec<Entry>,
    /// The part of the durable log before `entries`, which stays on disk; `None` if the log starts with `entries`.
    pub older: Option<OlderLog>,
    /// The last entry that the state machine has applied. It is committed. If the log does not reach back to it, the
    /// state machine needs a snapshot first: see [`MachineState`](super::MachineState).
    pub applied: LogId,
    /// The configuration in force at `applied`, or at the start of the log if that is later.
    pub configuration: Configuration,
    /// The entries after `entries` that the durable log is known to have lost.
    pub damage: Option<Damage>,
}

/// Describes the part of the log that the core does not hold in memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OlderLog {
    /// The entry before the first one on disk.
    pub prev: LogId,
    /// The terms of the whole log, including [`Boot::entries`].
    pub terms: Terms,
    /// The configurations in the log with their indexes, in order. Those of [`Boot::entries`] may be missing.
    pub configurations: Vec<(Index, Configuration)>,
}

/// Why a core cannot start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// A setting is out of its range.
    #[error("bad setting: {0}")]
    Setting(&'static str),
    /// The log has a gap at this entry, or its term is lower than the one before.
    #[error("the log has a gap or a decreasing term at {0}")]
    LogBroken(LogId),
    /// The configuration is invalid, for this reason.
    #[error("the configuration is invalid: {0}")]
    Configuration(&'static str),
    /// The log's last entry has a later term than the hard state.
    #[error("the hard state's term {} is behind the log, which ends at {last}", .hard_state.term)]
    TermBehindLog {
        /// The given hard state.
        hard_state: HardState,
        /// The log's last entry.
        last: LogId,
    },
    /// The state machine's last entry is not in the log.
    #[error("the applied entry {applied} is not in the log, which reaches from {prev} to {last}")]
    AppliedNotInLog {
        /// The state machine's last entry.
        applied: LogId,
        /// The entry before the log.
        prev: LogId,
        /// The log's last entry.
        last: LogId,
    },
}

const MIB: u64 = 1 << 20;

impl Config {
    /// Settings for a server with ticks of 10 ms: elections after 0.6 s, heartbeats every 60 ms, 128 MiB of log.
    #[must_use]
    pub fn new(id: NodeId) -> Self {
        Self {
            id,
            election_timeout_ticks: 60,
            heartbeat_ticks: 6,
            append_bytes_max: MIB,
            inflight_messages_max: 256,
            inflight_bytes_max: 16 * MIB,
            log_bytes_max: 128 * MIB,
            uncommitted_bytes_max: 64 * MIB,
            unapplied_bytes_max: 64 * MIB,
            failover_ticks: 3,
            reads_pending_max: 8192,
            seed: id.0,
        }
    }

    pub(super) fn check(&self) -> Result<(), ConfigError> {
        let rules = [
            (self.id.0 > 0, "id must be at least 1"),
            (self.heartbeat_ticks > 0, "heartbeat_ticks must be at least 1"),
            (
                self.election_timeout_ticks > self.heartbeat_ticks,
                "election_timeout_ticks must exceed heartbeat_ticks",
            ),
            (self.election_timeout_ticks <= u32::MAX / 2, "election_timeout_ticks is too large"),
            (self.inflight_messages_max > 0, "inflight_messages_max must be at least 1"),
            (self.inflight_bytes_max > 0, "inflight_bytes_max must be at least 1"),
            (self.append_bytes_max > 0, "append_bytes_max must be at least 1"),
            (self.uncommitted_bytes_max > 0, "uncommitted_bytes_max must be at least 1"),
            (self.unapplied_bytes_max > 0, "unapplied_bytes_max must be at least 1"),
            (
                self.failover_ticks <= self.election_timeout_ticks,
                "failover_ticks must not exceed election_timeout_ticks",
            ),
        ];
        match rules.iter().find(|(holds, _)| !holds) {
            Some((_, what)) => Err(ConfigError::Setting(what)),
            None => Ok(()),
        }
    }
}

impl Boot {
    /// A node that has never run, in a cluster with this configuration.
    #[must_use]
    pub fn new(configuration: Configuration) -> Self {
        Self {
            hard_state: HardState::default(),
            prev: LogId::ZERO,
            entries: Vec::new(),
            older: None,
            applied: LogId::ZERO,
            configuration,
            damage: None,
        }
    }

    pub(super) fn check(&self) -> Result<(), ConfigError> {
        self.configuration.check().map_err(ConfigError::Configuration)?;
        let mut last = self.prev;
        for entry in &self.entries {
            if entry.index != last.index.next() || entry.term < last.term {
                return Err(ConfigError::LogBroken(entry.log_id()));
            }
            last = entry.log_id();
        }
        let lost = self.damage.map_or(last, |damage| damage.last);
        if self.hard_state.term < last.term.max(lost.term) {
            return Err(ConfigError::TermBehindLog { hard_state: self.hard_state, last: lost.max(last) });
        }
        let start = self.start();
        if self.applied.index >= start.index && !self.holds(self.applied) {
            return Err(ConfigError::AppliedNotInLog { applied: self.applied, prev: start, last });
        }
        Ok(())
    }

    /// The entry before the first one of the durable log.
    pub(super) fn start(&self) -> LogId {
        self.older.as_ref().map_or(self.prev, |older| older.prev)
    }

    /// Whether the log contains exactly this entry, or starts after it.
    fn holds(&self, id: LogId) -> bool {
        if id.index <= self.prev.index {
            let terms = self.older.as_ref().map(|older| &older.terms);
            return terms.map_or(id == self.prev, |terms| terms.at(id.index) == Some(id.term));
        }
        self.entries.iter().any(|entry| entry.log_id() == id)
    }
}
