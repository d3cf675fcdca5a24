//! The Raft algorithm, without I/O.
//!
//! The core has no clock, disk, socket, thread or runtime. The caller reports events: a tick passed, a message arrived,
//! a write is durable. The core answers with a [`Ready`]: what to write, what to send, what to apply. So the same code
//! runs in unit tests, in randomized tests with thousands of schedules a minute, and in a server, and it is
//! deterministic. [`Raft`] is `Clone + Eq + Hash`, so that a model checker can explore its states.
//!
//! # Structure
//!
//! [`Raft`] consists of the state that all roles share, and of one role with its own data. Each file implements one
//! group of rules and cites the sections of Ongaro's dissertation ("Consensus: Bridging Theory and Practice", 2014)
//! that they come from:
//!
//! | file | rules |
//! |---|---|
//! | `step` | validates messages and applies the term rule (§3.3) |
//! | `election` | timeouts and votes (§3.4, §3.6.1), pre-vote (§9.6), stickiness (§4.2.3), check-quorum (§6.2) |
//! | `timeout` | longer election timeouts for slow disks and links |
//! | `replication` | the leader's pipeline (§3.5, §10.2.1) and the commit rule (§3.6.2) |
//! | `append` | the follower's side of replication (§3.5) |
//! | `apply` | passes committed entries to the state machine, from memory or from the log on disk |
//! | `failover` | elections before the timeout, after a broken connection or when a connected quorum has no leader |
//! | `membership`, `confchange` | joint consensus (§4.3), joining and leaving members (§4.2.1, §4.2.2) |
//! | `transfer` | leadership transfer (§3.10): on request, when the leader is removed, or when its disk stalls |
//! | `priority` | prefers some voters as leaders |
//! | `read_index` | linearizable reads without log entries, on any member (§6.4) |
//! | `lease` | reads without a round of heartbeats, if clock drift is bounded (§6.4.1) |
//! | `space` | refuses proposals while a quorum is low on disk space |
//! | `install` | snapshots for members whose log or state is too far behind (§5.3) |
//! | `damage` | how a node votes after its disk lost acknowledged entries (§3.6.1) |
//! | `durability` | from [`Ready`] to [`Raft::persisted`]: nothing counts before it is on disk (§3.8, §10.2.1) |
//! | `log`, `terms`, `configuration`, `progress`, `latency`, `quorum`, `clock` | data structures, each tested against a simple model |
//! | [`invariants`] | checked after every input in tests and in the simulator |
//!
//! # Use
//!
//! Pass in inputs, then take a [`Ready`] while [`Raft::has_ready`]. [`Ready`] documents the order in which to carry it
//! out. Several inputs can precede one Ready: then proposals share one AppendEntries per follower, and reads share one
//! round.
//!
//! A complete loop, for three members whose disks and state machines are vectors:
//!
//! ```
//! use bytes::Bytes;
//! use raft::core::{Boot, Config, Configuration, Entry, HardState, LogId, Message, NodeId, Payload, Raft};
//!
//! struct Member {
//!     raft: Raft,
//!     disk: (HardState, Vec<Entry>),
//!     state: Vec<Bytes>,
//! }
//!
//! impl Member {
//!     fn new(id: NodeId, configuration: &Configuration) -> Self {
//!         let boot = Boot::new(configuration.clone());
//!         let raft = Raft::new(Config::new(id), boot).expect("the defaults are in range");
//!         Self { raft, disk: Default::default(), state: Vec::new() }
//!     }
//!
//!     /// Carries out what the core asks for. Messages go to `network`.
//!     fn carry_out(&mut self, network: &mut Vec<Message>) {
//!         while self.raft.has_ready() {
//!             let ready = self.raft.ready();
//!             // 1. These messages promise nothing about this node's disk: send them at once.
//!             network.extend(ready.messages);
//!             // 2. Write, then acknowledge. A real disk is synced here.
//!             if let Some(hard_state) = ready.hard_state {
//!                 self.disk.0 = hard_state;
//!             }
//!             if let Some(first) = ready.entries.first() {
//!                 self.disk.1.retain(|entry| entry.index < first.index);
//!                 self.disk.1.extend(ready.entries);
//!             }
//!             network.extend(ready.messages_after_persist);
//!             self.raft.persisted(ready.number);
//!             // 3. Apply committed entries.
//!             for entry in ready.committed {
//!                 if let Payload::Command(command) = entry.payload {
//!                     self.state.push(command);
//!                 }
//!                 self.raft.applied(entry.index);
//!             }
//!         }
//!     }
//! }
//!
//! let configuration = Configuration::of_voters([1, 2, 3].map(NodeId));
//! let mut members = [1, 2, 3].map(|id| Member::new(NodeId(id), &configuration));
//! let mut network = Vec::new();
//! let mut proposed = false;
//! // A real member ticks by a clock and waits for messages in between.
//! while members.iter().any(|member| member.state.is_empty()) {
//!     for member in &mut members {
//!         member.raft.tick();
//!         // Fails on members that do not lead.
//!         proposed = proposed || member.raft.propose(Bytes::from_static(b"hello")).is_ok();
//!         member.carry_out(&mut network);
//!     }
//!     for message in std::mem::take(&mut network) {
//!         let to = message.to.0 as usize - 1;
//!         members[to].raft.step(message).expect("a message of a correct peer");
//!     }
//! }
//! assert!(members.iter().all(|member| member.state == [Bytes::from_static(b"hello")]));
//! ```
//!
//! # What it does not do
//!
//! - No synchronous mode: a leader replicates while it writes its own log, and counts itself when that write is
//!   durable.
//! - No timer per message: the answers to the next heartbeat reveal lost messages.
//! - No message only for a new commit index: it travels with the next append or heartbeat, or at the next tick.
//!   [`Raft::announce_commit`] sends it earlier.
//! - The commit index is not persisted. After a restart, the leader sends it again, and the state machine knows what it
//!   has applied.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

mod append;
mod apply;
mod change;
mod clock;
mod confchange;
mod config;
mod configuration;
mod damage;
mod durability;
mod election;
mod error;
mod failover;
mod install;
pub mod invariants;
mod latency;
mod lease;
mod log;
mod membership;
mod message;
mod model;
mod outcome;
mod priority;
mod progress;
mod quorum;
mod read_index;
mod ready;
mod replication;
mod rng;
mod role;
mod shared;
mod space;
mod status;
mod step;
mod terms;
mod timeout;
mod transfer;
mod types;

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

pub use change::Change;
pub use config::{Boot, Config, ConfigError, OlderLog};
pub use damage::Damage;
pub use error::StepError;
pub use message::*;
pub use outcome::{Reason, RequestError};
pub use priority::DEFAULT_PRIORITY;
pub use progress::ProgressState;
pub use quorum::majority;
pub use ready::*;
pub use rng::SplitMix64;
pub use status::{PeerStatus, Status};
pub use terms::Terms;
pub use types::*;

use clock::Clock;
use configuration::Configurations;
use log::Log;
use priority::Priorities;
use role::{Follower, Role};
use shared::{Outbox, ReadBack, Shared};

/// One member's Raft state. See the [module documentation](self).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Raft {
    shared: Shared,
    role: Role,
}

impl Raft {
    /// Starts as a follower from the node's durable state.
    ///
    /// # Errors
    /// A setting is out of range, or hard state, log and applied position contradict each other.
    pub fn new(config: Config, boot: Boot) -> Result<Self, ConfigError> {
        config.check()?;
        boot.check()?;
        let start = boot.start();
        let applied = boot.applied.index;
        let is_current = applied >= start.index;
        // The log starts after committed entries only.
        let commit = applied.max(start.index);
        let mut configurations = Configurations::new(commit, boot.configuration);
        let mut log = Log::new(boot.prev, boot.entries);
        if let Some(OlderLog { prev, terms, configurations: older }) = boot.older {
            log = log.with_older(prev, terms);
            let released = log.released();
            for (index, configuration) in
                older.into_iter().filter(|(at, _)| (commit < *at) && *at <= released)
            {
                configurations.push(index, configuration);
            }
        }
        for entry in log.entries().filter(|entry| entry.index > commit) {
            configurations.appended(entry);
        }
        let forgotten_ms = boot.damage.map_or(0, |damage| damage.lease_ms);
        let lease_ms_max = configurations.lease_ms_max(log.last_index()).max(forgotten_ms);
        let mut rng = SplitMix64::of_node(config.seed, config.id);
        let next_read_request = rng.next_u64();
        let mut shared = Shared {
            rng,
            config,
            hard_state: boot.hard_state,
            hard_state_offered: boot.hard_state,
            hard_state_durable: boot.hard_state,
            leaderless_terms: 0,
            log,
            damage: None,
            configurations,
            machine: if is_current { MachineState::Current } else { MachineState::NeedsSnapshot },
            is_blocked: false,
            is_discarded: false,
            commit,
            applying: commit,
            applied,
            read_back: ReadBack::default(),
            clock: Clock::new(lease_ms_max),
            connected: BTreeSet::new(),
            next_read_request,
            space: Space::Ample,
            is_unmeasured: false,
            is_self_healing: false,
            priorities: Priorities::default(),
            ready_number: ReadyNumber(0),
            writes: VecDeque::new(),
            outbox: Outbox::default(),
        };
        let timer = shared.draw_timer();
        let mut raft = Self { shared, role: Role::Follower(Follower::new(None, timer)) };
        raft.begin_damaged(boot.damage);
        raft.begin_early();
        invariants::check(&raft);
        Ok(raft)
    }

    /// One tick of the clock passed.
    pub fn tick(&mut self) {
        self.input(Self::on_tick);
    }

    /// Handles a message from another member.
    ///
    /// # Errors
    /// No correct peer sends such a message. The core is unchanged.
    pub fn step(&mut self, message: Message) -> Result<(), StepError> {
        self.input(|raft| raft.on_message(message))
    }

    /// Appends a command to the log if this node leads. The command is committed when an entry with the returned id
    /// appears in [`Ready::committed`]. If another entry appears at its index, the command will never be committed.
    ///
    /// The command is assumed to make the state grow; see [`propose_as`](Self::propose_as).
    ///
    /// # Errors
    /// This node does not lead, or a limit is reached. Nothing was appended.
    pub fn propose(&mut self, command: Bytes) -> Result<LogId, Reason> {
        self.propose_as(command, Growth::Grows)
    }

    /// Like [`propose`](Self::propose), for a command whose effect on the size of the state is known.
    ///
    /// # Errors
    /// As for [`propose`](Self::propose).
    pub fn propose_as(&mut self, command: Bytes, growth: Growth) -> Result<LogId, Reason> {
        self.input(|raft| raft.on_propose(command, space::SpaceCheck::For(growth)))
    }

    /// Starts a membership change if this node leads. It can change several members at once, and uses a joint
    /// configuration if the voters change (§4.3). The leader ends the joint configuration automatically.
    ///
    /// The change is complete when a configuration that is not joint is committed at or after the returned entry. If
    /// another entry is committed at that index, the change never started.
    ///
    /// # Errors
    /// This node does not lead, another change is in progress, or a step is invalid. Nothing was appended.
    pub fn propose_change(&mut self, changes: &[Change]) -> Result<LogId, Reason> {
        self.input(|raft| raft.on_propose_change(changes))
    }

    /// Starts a leadership transfer (§3.10) to `to`, or to the voter with the longest matching log. Returns the target.
    /// Proposals are refused until another node leads, or until [`Event::TransferFailed`] after an election timeout and the
    /// usual time of the target's writes. A target that was slower than that may still take over.
    ///
    /// # Errors
    /// This node does not lead, or the target cannot lead. No transfer was started.
    pub fn transfer_leader(&mut self, to: Option<NodeId>) -> Result<NodeId, Reason> {
        self.input(|raft| raft.on_transfer_leader(to))
    }

    /// Sets the time: this node's monotonic clock in nanoseconds, including time for which the machine was suspended.
    /// Only leases use it (§6.4.1).
    ///
    /// Read the clock *after* an input has arrived and before passing it in. Otherwise a read that arrived while the
    /// process was suspended could be answered with the time from before. A time earlier than the last one is ignored.
    /// Until a node is told the time, it promises no lease, relies on none, and keeps any promise that it may have made
    /// before its start.
    pub fn observe_time(&mut self, now_ns: u64) {
        // Called on every turn of the event loop. It cannot break an invariant, so none is checked.
        self.on_observe_time(now_ns);
    }

    /// Messages can now be delivered to `peer`. If there is no leader, a voter that is connected to a quorum does not
    /// wait for the election timeout (`failover`).
    pub fn report_connected(&mut self, peer: NodeId) {
        self.input(|raft| raft.on_connected(peer));
    }

    /// The connection to `peer` broke. If `peer` leads and leases are off, a voter does not wait for the election
    /// timeout, and no longer rejects other candidates (`failover`).
    pub fn report_disconnected(&mut self, peer: NodeId) {
        self.input(|raft| raft.on_disconnected(peer));
    }

    /// Starts a linearizable read (§6.4). A follower asks the leader. The result is a [`ReadState`] with the same
    /// context.
    ///
    /// # Errors
    /// No leader is known, or too many reads are waiting. There will be no [`ReadState`].
    pub fn read_index(&mut self, context: u64) -> Result<(), Reason> {
        self.input(|raft| raft.on_read_index(context))
    }

    /// All Readies up to and including `number` are durable.
    pub fn persisted(&mut self, number: ReadyNumber) {
        self.input(|raft| raft.on_persisted(number));
    }

    /// The durable log now starts after `through`, which must be applied. Followers that need earlier entries get a
    /// snapshot, so there should be one that reaches at least to `through`.
    pub fn compact(&mut self, through: Index) {
        if through <= self.shared.log.prev().index {
            return;
        }
        self.input(|raft| {
            let applied = raft.shared.applied;
            assert!(through <= applied, "compacting through {through}, applied is {applied}");
            raft.shared.log.compact(through);
            raft.shared.configurations.compacted(through);
        });
    }

    /// Delivers entries that a Ready requested ([`Ready::log_reads`]); `None` if the log on disk no longer has them.
    pub fn log_read(&mut self, read: &LogRead, entries: Option<Vec<Entry>>) {
        self.input(|raft| match read.reader {
            LogReader::StateMachine => raft.shared.read_back(read.after, entries.unwrap_or_default()),
            LogReader::Follower(peer) => raft.on_log_read(peer, read, entries.unwrap_or_default()),
        });
    }

    /// Offers a complete snapshot file that this node already has. It is used if it is needed.
    pub fn offer_snapshot(&mut self, meta: SnapshotMeta) {
        self.input(|raft| {
            // A member may have sent it in a later term, before a crash.
            if meta.last.term > raft.shared.term() {
                raft.become_follower(meta.last.term, None);
            }
            raft.accept_snapshot(meta);
        });
    }

    /// Messages to `peer` may have been lost.
    pub fn report_unreachable(&mut self, peer: NodeId) {
        self.input(|raft| raft.on_unreachable(peer));
    }

    /// The snapshot transfer that [`Ready::send_snapshots`] requested has ended. `last` is the snapshot's last entry.
    pub fn report_snapshot(&mut self, peer: NodeId, outcome: SnapshotOutcome, last: Index) {
        self.input(|raft| raft.on_snapshot_report(peer, outcome, last));
    }

    /// Starts an election as if the timeout had passed. Does nothing on a leader or a node that cannot vote.
    pub fn campaign(&mut self) {
        self.input(Self::on_campaign);
    }

    /// Replaces the random election timeout of the current role, for tests and models. The next role draws a new one. A
    /// timeout that was already shortened (`failover`) stays.
    pub fn set_election_timeout(&mut self, ticks: u32) {
        if let Some(timer) = self.role.timer().filter(|timer| !timer.is_shortened) {
            timer.timeout = ticks;
        }
    }

    /// Whether [`Raft::ready`] would return anything to do.
    #[must_use]
    pub fn has_ready(&self) -> bool {
        self.wants_ready()
    }

    /// Returns what to do now. See [`Ready`] for the contract.
    pub fn ready(&mut self) -> Ready {
        self.input(Self::take_ready)
    }

    /// The leader of the current term, if known.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        match &self.role {
            Role::Follower(follower) => follower.leader,
            Role::PreCandidate(_) | Role::Candidate(_) => None,
            Role::Leader(_) => Some(self.shared.id()),
        }
    }

    /// The current role.
    #[must_use]
    pub fn role(&self) -> RoleName {
        self.role.name()
    }

    /// The current term and vote, durable or not.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        self.shared.hard_state
    }

    /// The commit index.
    #[must_use]
    pub fn commit(&self) -> Index {
        self.shared.commit
    }

    /// The first index of the durable log. If the log is empty, the index of its next entry.
    #[must_use]
    pub fn first_index(&self) -> Index {
        self.shared.log.first_index()
    }

    /// The last entry of the log.
    #[must_use]
    pub fn last_log_id(&self) -> LogId {
        self.shared.log.last()
    }

    /// The size of the log in memory.
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        self.shared.log.bytes()
    }

    /// The term of the entry at `index`, from the compaction point to the end of the log.
    #[must_use]
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.shared.log.term_at(index)
    }

    /// The configuration in force: the newest in the log, committed or not (§4.1).
    #[must_use]
    pub fn configuration(&self) -> &Configuration {
        self.shared.configurations.current()
    }

    /// The index of the entry that contains the configuration in force. The configuration is committed when the commit
    /// index reaches it.
    #[must_use]
    pub fn configuration_index(&self) -> Index {
        self.shared.configurations.newest().0
    }

    /// Former members that still receive messages from this leader until they know that they were removed. Keep the
    /// connections to them open.
    #[must_use]
    pub fn leaving(&self) -> BTreeSet<NodeId> {
        match &self.role {
            Role::Leader(leader) => leader.leaving.keys().copied().collect(),
            _ => BTreeSet::new(),
        }
    }

    /// The configuration in force at `index`, which a snapshot taken there must contain. `None` before the compaction
    /// point, or before the applied position at the start.
    #[must_use]
    pub fn configuration_at(&self, index: Index) -> Option<&Configuration> {
        self.shared.configurations.at(index)
    }

    /// All inputs pass through here, so that the invariants are checked after each.
    fn input<T>(&mut self, change: impl FnOnce(&mut Self) -> T) -> T {
        if !cfg!(any(debug_assertions, madsim)) {
            return change(self);
        }
        let before = invariants::Before::of(self);
        let answer = change(self);
        before.check(self);
        answer
    }
}
