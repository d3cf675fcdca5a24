//! Invariants of the whole cluster, which are checked throughout a run. Each file contains one rule and names its
//! source; sections are those of Ongaro's dissertation.
//!
//! The rules receive the nodes' reports as events happen, and remember them across crashes, because promises outlive
//! the process that made them. The first violation ends the run.

pub mod cluster_version;
pub mod durability;
pub mod election_safety;
pub mod exactly_once;
pub mod leader_completeness;
pub mod lease_time;
pub mod log_agreement;
pub mod match_index;
pub mod membership_safety;
pub mod monotonic_indexes;
pub mod stable_storage;
pub mod state_hash;
pub mod wiped_disk;

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use raft::core::{Configuration, Event, Index, LogId, NodeId, RoleName};

pub use exactly_once::ExactlyOnce;
pub use stable_storage::FoundLog;

use super::committed_log::CommittedLog;
use crate::report::{Counts, Failure};

/// All invariants of one cluster. Clones share their state.
#[derive(Clone, Default)]
pub struct Invariants {
    rules: Arc<Mutex<Rules>>,
}

/// The rules, with everything that the nodes have reported to them.
#[derive(Default)]
pub struct Rules {
    pub cluster_versions: cluster_version::ClusterVersions,
    /// What the model of the key-value store replays.
    pub committed_log: CommittedLog,
    pub election_safety: election_safety::ElectionSafety,
    pub monotonic_indexes: monotonic_indexes::MonotonicIndexes,
    pub stable_storage: stable_storage::StableStorage,
    pub leader_completeness: leader_completeness::LeaderCompleteness,
    pub lease_time: lease_time::LeaseTime,
    pub log_agreement: log_agreement::LogAgreement,
    pub membership_safety: membership_safety::MembershipSafety,
    pub(crate) match_index: match_index::MatchIndex,
    pub state_hash: state_hash::StateHash,
    pub wiped_disk: wiped_disk::WipedDisk,
    broken: Option<Failure>,
    /// Whether [`Invariants::take_new`] has already returned `broken`.
    reported: bool,
    /// How many leaders were elected.
    pub elections: u64,
    /// The highest index that any node knows to be committed.
    pub committed: Index,
    /// How many snapshots were installed.
    pub installs: u64,
    /// How often things have happened in the clusters of an operator.
    pub operator_figures: Counts,
    /// The nodes whose files a fault has damaged.
    pub damaged_disks: std::collections::BTreeSet<u8>,
    /// The pairs that side races have reached.
    pub side_pairs: std::collections::BTreeSet<String>,
    /// The nodes that lost their store and newest snapshot, and had an older one. A crash can bring back a removed snapshot
    /// without the files that it linked.
    pub fell_back: std::collections::BTreeSet<u8>,
}

/// Records a violation, unless there was one before.
fn note(broken: &mut Option<Failure>, result: Result<(), Failure>) {
    if let Err(failure) = result {
        broken.get_or_insert_with(|| failure.abridged());
    }
}

impl Invariants {
    /// Gives access to the rules.
    pub fn rules(&self) -> MutexGuard<'_, Rules> {
        self.rules.lock()
    }

    /// Reports an event to one of the rules, and records whether it breaks that rule.
    pub fn check(&self, report: impl FnOnce(&mut Rules) -> Result<(), Failure>) {
        let mut rules = self.rules();
        let result = report(&mut rules);
        note(&mut rules.broken, result);
    }

    /// Records a new process of `node`, which has lost everything that was only in memory.
    pub fn started(&self, node: NodeId) {
        let mut rules = self.rules();
        rules.monotonic_indexes.started(node);
        rules.membership_safety.started(node);
    }

    /// Records the log that the next process of `node` will find, and whether a part of it was damaged on purpose.
    pub fn restarted(&self, node: NodeId, found: &FoundLog, is_damaged: bool) {
        self.rules().match_index.restarted(node, found);
        self.rules().committed_log.restarted(node, &found.entries);
        self.check(|rules| rules.stable_storage.restarted(node, found, is_damaged));
    }

    /// Records that the consensus of `node` is running, with the newest configuration in its log.
    pub fn booted(&self, node: NodeId, index: Index, configuration: &Configuration) {
        self.check(|rules| {
            rules.membership_safety.booted(node, index, configuration);
            rules.stable_storage.booted(node);
            rules.wiped_disk.runs(node)
        });
    }

    /// Records that `node` has lost its disk.
    pub fn wiped(&self, node: NodeId) {
        let mut rules = self.rules();
        rules.wiped_disk.wiped(node);
        rules.stable_storage.wiped(node);
        rules.match_index.lost_entries(node);
    }

    /// Whether `node` was removed by a committed configuration.
    pub fn was_removed(&self, node: NodeId) -> bool {
        let configuration = self.committed_configuration();
        configuration.is_some_and(|configuration| configuration.removed.contains(&node))
    }

    /// The newest configuration that is known to be committed, if the log ever contained one.
    pub fn committed_configuration(&self) -> Option<Configuration> {
        self.rules().membership_safety.newest_committed().cloned()
    }

    /// The newest committed configuration, and all later ones in the log of any node. Every decision uses one of
    /// these.
    pub fn configurations_in_play(&self) -> Vec<Configuration> {
        self.rules().membership_safety.in_play()
    }

    /// Records an event in the core of `node`.
    pub fn event(&self, node: NodeId, event: &Event) {
        let rules = &mut *self.rules();
        let mut note = |result| note(&mut rules.broken, result);
        match event {
            Event::RoleChanged { role, term } => {
                if *role == RoleName::Leader {
                    rules.elections += 1;
                    rules.leader_completeness.elected(node, *term);
                    note(rules.election_safety.elected(node, *term));
                }
                note(rules.membership_safety.role_changed(node, *role, *term));
            }
            Event::ConfigurationChanged { index, configuration } => {
                for (member, since) in rules.membership_safety.caught_up(node, *index, configuration) {
                    if !rules.wiped_disk.is_wiped(member) {
                        note(rules.stable_storage.reaches(member, since));
                    }
                }
                note(rules.membership_safety.changed(node, *index, configuration));
            }
            Event::Committed { last } => {
                rules.committed = rules.committed.max(last.index);
                rules.committed_log.committed(node, last.index);
                note(rules.monotonic_indexes.committed(node, *last));
                // Checked before log agreement, which fails too in this case, because this rule explains the cause.
                note(rules.leader_completeness.committed(node, *last));
                note(rules.log_agreement.committed(node, *last));
                note(rules.membership_safety.committed(node, *last));
            }
            Event::SnapshotAccepted { meta, restarts_log } => {
                rules.installs += 1;
                if *restarts_log {
                    rules.stable_storage.restarts_log(node, meta.last);
                    rules.match_index.restarts_log(node, meta.last.index);
                    rules.membership_safety.restarts_log(node, meta.last.index);
                    note(rules.monotonic_indexes.committed(node, meta.last));
                }
                // A snapshot contains only committed entries.
                note(rules.log_agreement.committed(node, meta.last));
                note(rules.membership_safety.snapshot(node, meta));
            }
            _ => {}
        }
    }

    /// Records that `node` has applied all entries up to `last`, with the hash of its state.
    pub fn applied(&self, node: NodeId, last: LogId, state: Option<(Index, u64)>) {
        let rules = &mut *self.rules();
        let mut note = |result| note(&mut rules.broken, result);
        note(rules.monotonic_indexes.applied(node, last));
        note(rules.log_agreement.committed(node, last));
        note(rules.stable_storage.applied(node, last));
        if let Some((index, hash)) = state {
            note(rules.state_hash.applied(node, index, hash));
        }
    }

    /// Reports another violation.
    pub fn fail(&self, failure: Failure) {
        self.check(|_| Err(failure));
    }

    /// The first violation, if any.
    pub fn broken(&self) -> Option<Failure> {
        self.rules().broken.clone()
    }

    /// The first violation, if it happened since the last call.
    pub fn take_new(&self) -> Option<Failure> {
        let mut rules = self.rules();
        let news = rules.broken.clone().filter(|_| !rules.reported);
        rules.reported |= news.is_some();
        news
    }
}
