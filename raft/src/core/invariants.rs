//! Invariants that the core checks after every input in the simulator and in builds with debug assertions, such as tests,
//! not in release servers.
//!
//! These are the invariants that a single node can check. Tests that run whole clusters check the others: Election
//! Safety, Log Matching, Leader Completeness and State Machine Safety (§3.6.3, fig. 3.2).

use std::collections::BTreeSet;

use super::Raft;
use super::progress::{Progress, ProgressState};
use super::ready::MachineState;
use super::role::{Leader, Role};
use super::shared::Shared;
use super::types::{Configuration, Entry, HardState, Index, LogId, NodeId, Payload};

/// How many entries are checked, counted from the end of the log. This covers whole logs in most tests, and does not
/// slow down long simulations.
const ENTRIES_CHECKED_MAX: usize = 128;

/// Panics with the relevant numbers if an invariant does not hold.
pub fn check(raft: &Raft) {
    check_positions(&raft.shared);
    check_log(&raft.shared);
    check_configuration(&raft.shared);
    check_the_rest(raft);
}

fn check_the_rest(raft: &Raft) {
    check_durability(&raft.shared);
    check_damage(raft);
    check_role(raft);
}

/// `applied <= applying <= commit <= last`, and the log starts at or before `applying`. The state machine is current
/// only if it reaches back to the start of the log.
fn check_positions(shared: &Shared) {
    let (applied, applying, commit) = (shared.applied, shared.applying, shared.commit);
    let (prev, last) = (shared.log.prev().index, shared.log.last_index());
    assert!(applied <= applying, "applied {applied} beyond applying {applying}");
    assert!(applying <= commit, "applying {applying} beyond commit {commit}");
    assert!(commit <= last, "commit {commit} beyond last {last}");
    assert!(prev <= applying, "the log begins at {prev}, after applying {applying}");
    let (durable, offered) = (shared.log.durable(), shared.log.offered());
    assert!(durable <= offered, "durable {durable} beyond offered {offered}");
    assert!(offered <= last, "offered {offered} beyond last {last}");
    let released = shared.log.released();
    assert!(prev <= released, "released {released}, before the log's beginning at {prev}");
    if shared.log.is_restarting() {
        assert!(applying == prev, "applying {applying} out of a log whose restart at {prev} is not durable");
    } else {
        // The contract of a Ready lets a load begin only when the log is durable up to the snapshot's end.
        let handed_out =
            if matches!(shared.machine, MachineState::Loading { .. }) { applied } else { applying };
        assert!(handed_out <= durable, "applying {handed_out} beyond durable {durable}");
        assert!(released <= durable, "released {released} beyond durable {durable}");
    }
    match shared.machine {
        MachineState::Current => {
            assert!(prev <= applied, "applied {applied}, before the log's beginning at {prev}")
        }
        MachineState::Loading { through } => {
            assert!(through == applying, "applying {applying} while loading up to {through}")
        }
        MachineState::NeedsSnapshot => {
            assert!(applying == prev.max(applied), "applying {applying} without a state to apply it to")
        }
    }
}

/// The log is contiguous, its terms neither decrease nor exceed the current term, and its size in bytes is correct.
fn check_log(shared: &Shared) {
    let log = &shared.log;
    let term = shared.term();
    let is_whole = log.entries().len() <= ENTRIES_CHECKED_MAX;
    let mut above = None;
    for entry in log.entries().rev().take(ENTRIES_CHECKED_MAX) {
        let id = entry.log_id();
        assert!(id.term <= term, "entry {id} of a term beyond the current one, {term}");
        if let Some(above) = above {
            check_neighbours(entry, above);
        }
        above = Some(entry);
    }
    if let Some(first) = above.filter(|_| is_whole) {
        let released = log.released();
        assert!(first.index == released.next(), "released {released}, then comes {}", first.log_id());
        if let Some(before) = log.id_at(released) {
            assert!(before.term <= first.term, "the term falls from {before} to {}", first.log_id());
        }
    }
    if is_whole {
        let bytes: u64 = log.entries().map(Entry::size_bytes).sum();
        assert!(log.bytes() == bytes, "the log counts {} bytes, but holds {bytes}", log.bytes());
    }
}

fn check_neighbours(entry: &Entry, above: &Entry) {
    let (low, high) = (entry.log_id(), above.log_id());
    assert!(low.index.next() == high.index, "a gap between {low} and {high}");
    assert!(low.term <= high.term, "the term falls from {low} to {high}");
}

/// The configuration in force is the newest in the log (rule 10).
fn check_configuration(shared: &Shared) {
    let (index, current) = shared.configurations.newest();
    let recent = shared.log.entries().rev().take(ENTRIES_CHECKED_MAX);
    let base = shared.configurations.base_index();
    let newest = recent.filter(|entry| entry.index > base).find_map(|entry| match &entry.payload {
        Payload::Configuration(configuration) => Some((entry.index, configuration)),
        Payload::Noop | Payload::Command(_) => None,
    });
    match newest {
        Some((at, configuration)) => {
            assert!(at == *index, "configuration of {index} in force, but {at} is newer");
            assert!(configuration == current, "the configuration in force is not the one at {at}");
        }
        None => {
            let checked_from = shared.log.last_index().0.saturating_sub(ENTRIES_CHECKED_MAX as u64);
            let seen_to = checked_from.max(shared.log.released().0);
            assert!(
                *index <= base || index.0 <= seen_to,
                "configuration of {index} in force, but the log has none there"
            );
        }
    }
    let last = shared.log.last_index();
    assert!(*index <= last, "configuration of {index}, beyond last {last}");
    assert_eq!(current.check(), Ok(()), "{current:?}");
}

/// No write counts for more than was handed out, and the hard state never goes back.
fn check_durability(shared: &Shared) {
    let offered = shared.log.offered();
    let mut number = None;
    for write in &shared.writes {
        assert!(number < Some(write.number), "writes out of order: {number:?}, {:?}", write.number);
        number = Some(write.number);
        if let Some(last) = write.last {
            assert!(last <= offered, "a write stands for {last}, beyond offered {offered}");
        }
    }
    check_later(shared.hard_state_durable, shared.hard_state_offered);
    check_later(shared.hard_state_offered, shared.hard_state);
}

fn check_later(before: HardState, after: HardState) {
    assert!(before.term <= after.term, "the term falls from {} to {}", before.term, after.term);
    if before.term == after.term && before.voted_for.is_some() {
        assert!(
            before.voted_for == after.voted_for,
            "two votes in term {}: {:?}, then {:?}",
            after.term,
            before.voted_for,
            after.voted_for
        );
    }
}

/// A damaged node has not regained all lost entries, and is a follower (`damage`).
fn check_damage(raft: &Raft) {
    let Some(lost) = raft.shared.damage else { return };
    let durable = raft.shared.log.durable();
    if let Some(term) = raft.shared.log.term_at(durable) {
        assert!(
            LogId { term, index: durable } < lost,
            "damaged up to {lost}, but {durable}@{term} is durable"
        );
    }
    assert!(matches!(raft.role, Role::Follower(_)), "damaged up to {lost}, but {:?}", raft.role.name());
}

fn check_role(raft: &Raft) {
    let shared = &raft.shared;
    let (id, HardState { term, voted_for }) = (shared.id(), shared.hard_state);
    match &raft.role {
        Role::Follower(follower) => {
            assert!(follower.leader != Some(id), "{id} follows itself in term {term}");
        }
        Role::PreCandidate(_) => {}
        Role::Candidate(campaign) => {
            assert!(voted_for == Some(id), "{id} stands in term {term}, but voted for {voted_for:?}");
            let counts_itself = campaign.granted().contains(&id);
            let is_durable = shared.hard_state_durable == shared.hard_state;
            assert!(!counts_itself || is_durable, "{id} counts its own vote in {term} before it is durable");
        }
        Role::Leader(leader) => {
            assert!(voted_for == Some(id), "{id} leads term {term}, but voted for {voted_for:?}");
            assert!(!shared.log.is_restarting(), "{id} leads term {term} while its log restarts");
            check_leader(shared, leader);
        }
    }
}

fn check_leader(shared: &Shared, leader: &Leader) {
    let last = shared.log.last();
    assert!(last.term == shared.term(), "the leader of {} ends its log at {last}", shared.term());
    let first = leader.first_index;
    assert!(first <= last.index, "leadership began at {first}, beyond last {last}");
    check_followers(shared, leader);
    check_changes(shared, leader);
    for (&peer, progress) in &leader.progress {
        check_progress(peer, progress, last.index, leader.reads.round);
    }
    let reads = &leader.reads;
    let (round, confirmed) = (reads.round, reads.confirmed);
    assert!(confirmed <= round, "round {confirmed} confirmed, but {round} is the last one begun");
    let mut before = (0, Index::ZERO);
    for read in &reads.pending {
        assert!(read.round > confirmed || read.index > shared.commit, "read {} was decided", read.context);
        assert!(read.round <= round + 1, "read {} waits for {}, after {round}", read.context, read.round);
        assert!(
            before.0 <= read.round && before.1 <= read.index,
            "read {} overtakes {before:?}",
            read.context
        );
        before = (read.round, read.index);
    }
}

/// Membership changes of this leader (§4.3): at most one configuration is uncommitted, and voters change only through a
/// joint configuration. Changes by earlier leaders are not checked, because this leader may not know how far they are
/// committed.
fn check_changes(shared: &Shared, leader: &Leader) {
    let own = shared.configurations.steps().filter(|(_, (index, _))| *index >= leader.first_index);
    let mut uncommitted = 0;
    for (before, (index, after)) in own {
        let same = before.voters == after.voters && before.voters_outgoing == after.voters_outgoing;
        let begins = !before.is_joint() && after.voters_outgoing == before.voters;
        let ends = before.is_joint() && !after.is_joint() && after.voters == before.voters;
        assert!(same || begins || ends, "voters change at {index} from {before:?} to {after:?}");
        uncommitted += usize::from(*index > shared.commit);
    }
    assert!(uncommitted <= 1, "{uncommitted} configurations are not committed, commit is {}", shared.commit);
}

/// The leader tracks all other members, and former members that do not know yet that they were removed (§4.2.2).
fn check_followers(shared: &Shared, leader: &Leader) {
    let (newest, current) = shared.configurations.newest();
    for (id, leaving) in &leader.leaving {
        assert!(!current.contains(*id), "{id} is leaving, but is a member");
        assert!(
            leaving.index <= *newest,
            "{id} leaves at {}, beyond the newest configuration",
            leaving.index
        );
    }
    let Configuration { voters, voters_outgoing, learners, joining, .. } = current;
    // Compared without building the set of all members, because this runs after every input.
    let members = voters.iter().chain(voters_outgoing).chain(learners);
    let expected = members.filter(|id| **id != shared.id()).chain(leader.leaving.keys());
    let is_expected =
        |id: &NodeId| leader.leaving.contains_key(id) || (*id != shared.id() && current.contains(*id));
    assert!(
        expected.clone().all(|id| leader.progress.contains_key(id))
            && leader.progress.keys().all(is_expected),
        "progress of {:?}, but the other members are {:?}",
        leader.progress.keys(),
        expected.collect::<BTreeSet<_>>()
    );
    for id in leader.catching_up.keys() {
        assert!(joining.contains(id), "{id} is catching up, but is not to become a voter");
    }
}

fn check_progress(peer: NodeId, progress: &Progress, last: Index, round: u64) {
    let (matched, next) = (progress.matched, progress.next);
    assert!(matched < next, "{peer}: matched {matched}, next {next}");
    assert!(matched <= last, "{peer}: matched {matched} beyond last {last}");
    assert!(next <= last.next(), "{peer}: next {next}, last {last}");
    let acked = progress.acked_round;
    assert!(acked <= round, "{peer} answered round {acked}, the last one begun is {round}");
    let leased = progress.leased_round;
    assert!(leased <= acked, "{peer} promised in round {leased}, but answered up to {acked}");
    if progress.state != ProgressState::Replicate {
        let messages = progress.inflights.len();
        assert!(messages == 0, "{peer}: {messages} messages in flight while in {:?}", progress.state);
    }
}

/// The state before an input: values that must not decrease, and what the input may have changed.
pub(super) struct Before {
    hard_state: HardState,
    commit: Index,
    applying: Index,
    applied: Index,
    /// The end of the log if this node leads: a leader only appends (§3.5).
    led: Option<(HardState, Index)>,
    /// The last entry that was handed out to be written.
    offered: Index,
    log: Extent,
}

/// Changes whenever entries are appended, truncated or dropped.
#[derive(PartialEq, Eq)]
struct Extent {
    prev: LogId,
    released: Index,
    last: LogId,
    bytes: u64,
    /// The newest and the oldest known configuration.
    configurations: (Index, Index),
}

impl Extent {
    fn of(shared: &Shared) -> Self {
        let (log, configurations) = (&shared.log, &shared.configurations);
        Self {
            prev: log.prev(),
            released: log.released(),
            last: log.last(),
            bytes: log.bytes(),
            configurations: (configurations.newest().0, configurations.base_index()),
        }
    }
}

impl Before {
    pub(super) fn of(raft: &Raft) -> Self {
        let shared = &raft.shared;
        let leads = matches!(raft.role, Role::Leader(_));
        Self {
            hard_state: shared.hard_state,
            commit: shared.commit,
            applying: shared.applying,
            applied: shared.applied,
            led: leads.then_some((shared.hard_state, shared.log.last_index())),
            offered: shared.log.offered(),
            log: Extent::of(shared),
        }
    }

    /// Checks all invariants after the input. Most inputs do not change the log, and it is long, so it is checked only
    /// after those that do.
    pub(super) fn check(&self, raft: &Raft) {
        let shared = &raft.shared;
        // Entries that were replaced by others of the same size must be handed out again.
        if self.log != Extent::of(shared) || shared.log.offered() < self.offered {
            check(raft);
        } else {
            check_positions(shared);
            check_the_rest(raft);
        }
        self.compare(raft);
    }

    fn compare(&self, raft: &Raft) {
        let shared = &raft.shared;
        check_later(self.hard_state, shared.hard_state);
        // An unusable snapshot lowers `applying`, because its entries were never applied.
        let applying =
            if shared.machine == MachineState::NeedsSnapshot { self.applying } else { shared.applying };
        for (what, before, after) in [
            ("commit", self.commit, shared.commit),
            ("applying", self.applying, applying),
            ("applied", self.applied, shared.applied),
        ] {
            assert!(before <= after, "{what} falls from {before} to {after}");
        }
        let Some((hard_state, last)) = self.led else { return };
        if matches!(raft.role, Role::Leader(_)) && shared.hard_state == hard_state {
            let now = shared.log.last_index();
            assert!(last <= now, "the leader's log falls from {last} to {now}");
        }
    }
}

#[cfg(test)]
mod tests;
