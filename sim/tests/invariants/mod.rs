//! Each invariant must notice when it is broken, and accept correct runs.

mod cluster_version;
mod durability;
mod match_index;
mod membership;
mod stable_storage;

use raft::core::{Configuration, Event, Index, LogId, NodeId, ReadyNumber, RoleName, SnapshotMeta, Term};
use raftkv_sim::invariants::{ExactlyOnce, Invariants};

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);

fn committed(invariants: &Invariants, node: NodeId, term: u64, index: u64) {
    invariants.event(node, &Event::Committed { last: LogId::new(term, index) });
}

fn elected(invariants: &Invariants, node: NodeId, term: u64) {
    invariants.event(node, &Event::RoleChanged { role: RoleName::Leader, term: Term(term) });
}

fn rule(invariants: &Invariants) -> String {
    invariants.broken().map(|failure| failure.rule).unwrap_or_default()
}

#[test]
fn a_correct_run_breaks_no_rule() {
    let invariants = Invariants::default();
    elected(&invariants, A, 1);
    committed(&invariants, A, 1, 1);
    committed(&invariants, B, 1, 1);
    invariants.applied(A, LogId::new(1, 1), Some((Index(1), 7)));
    invariants.applied(B, LogId::new(1, 1), Some((Index(1), 7)));
    elected(&invariants, B, 2);
    committed(&invariants, B, 2, 3);
    invariants.started(A);
    committed(&invariants, A, 1, 1);
    invariants.applied(A, LogId::new(1, 1), Some((Index(1), 7)));
    assert_eq!(invariants.broken(), None);
    let rules = invariants.rules();
    assert_eq!((rules.elections, rules.committed), (2, Index(3)));
}

#[test]
fn detects_a_node_that_returns_with_an_empty_disk() {
    let invariants = Invariants::default();
    let configuration = Configuration::of_voters([A, B]);
    invariants.booted(A, Index(0), &configuration);
    invariants.wiped(A);
    invariants.booted(B, Index(0), &configuration);
    assert_eq!(invariants.broken(), None);
    invariants.booted(A, Index(0), &configuration);
    assert_eq!(rule(&invariants), "an empty disk is a new identity");
}

#[test]
fn membership_safety_receives_all_events() {
    let invariants = Invariants::default();
    invariants.rules().membership_safety.formed([A, B].into());
    invariants.booted(A, Index(0), &Configuration::of_voters([A, B]));
    elected(&invariants, A, 1);
    committed(&invariants, A, 1, 1);
    let configuration = Configuration::of_voters([A]);
    invariants.event(A, &Event::ConfigurationChanged { index: Index(2), configuration });
    assert_eq!(rule(&invariants), "membership safety");
}

#[test]
fn a_snapshot_of_earlier_entries_must_not_restart_the_log() {
    for restarts_log in [false, true] {
        let invariants = Invariants::default();
        committed(&invariants, A, 4, 56);
        let configuration = Configuration::of_voters([A, B]);
        let meta = SnapshotMeta { last: LogId::new(4, 50), configuration };
        invariants.event(A, &Event::SnapshotAccepted { meta, restarts_log });
        assert_eq!(rule(&invariants), if restarts_log { "monotonic indexes" } else { "" });
    }
}

#[test]
fn two_leaders_of_one_term_break_election_safety() {
    let invariants = Invariants::default();
    elected(&invariants, A, 3);
    elected(&invariants, A, 3);
    assert_eq!(invariants.broken(), None);
    elected(&invariants, B, 3);
    assert_eq!(rule(&invariants), "election safety");
}

#[test]
fn commit_and_applied_decrease_only_at_a_restart() {
    for go_back in [
        |i: &Invariants| committed(i, A, 1, 4),
        |i: &Invariants| i.applied(A, LogId::new(1, 3), None),
        |i: &Invariants| i.applied(A, LogId::new(1, 6), None),
    ] {
        let invariants = Invariants::default();
        committed(&invariants, A, 1, 5);
        invariants.applied(A, LogId::new(1, 4), None);
        go_back(&invariants);
        assert_eq!(rule(&invariants), "monotonic indexes");
    }
    let invariants = Invariants::default();
    committed(&invariants, A, 1, 5);
    invariants.started(A);
    committed(&invariants, A, 1, 4);
    assert_eq!(invariants.broken(), None);
}

#[test]
fn different_entries_at_one_index_or_falling_terms_break_log_agreement() {
    let invariants = Invariants::default();
    committed(&invariants, A, 1, 5);
    committed(&invariants, B, 2, 5);
    assert_eq!(rule(&invariants), "committed logs agree");

    for (term, index) in [(1, 6), (3, 4)] {
        let invariants = Invariants::default();
        committed(&invariants, A, 2, 5);
        committed(&invariants, B, term, index);
        assert_eq!(rule(&invariants), "committed logs agree", "{term} {index}");
    }
}

#[test]
fn a_leader_without_a_committed_entry_breaks_leader_completeness() {
    let invariants = Invariants::default();
    elected(&invariants, A, 1);
    committed(&invariants, A, 1, 5);
    elected(&invariants, B, 2);
    committed(&invariants, B, 2, 4);
    assert_eq!(rule(&invariants), "leader completeness");
}

#[test]
fn a_lease_must_not_end_before_the_promised_time() {
    let invariants = Invariants::default();
    invariants.rules().lease_time.promised(7, 1_000);
    invariants.check(|rules| rules.lease_time.ended(7, 1_000));
    assert_eq!(invariants.broken(), None);
    invariants.rules().lease_time.promised(7, 2_000);
    invariants.rules().lease_time.clock_changed();
    invariants.check(|rules| rules.lease_time.ended(7, 1_500));
    assert_eq!(invariants.broken(), None);
    let invariants = Invariants::default();
    invariants.rules().lease_time.promised(7, 2_000);
    invariants.check(|rules| rules.lease_time.ended(7, 1_500));
    assert_eq!(rule(&invariants), "leases live as long as promised");
}

#[test]
fn different_states_at_one_index_break_state_machine_safety() {
    let invariants = Invariants::default();
    committed(&invariants, A, 1, 1);
    committed(&invariants, B, 1, 1);
    invariants.applied(A, LogId::new(1, 1), Some((Index(1), 7)));
    invariants.applied(B, LogId::new(1, 1), Some((Index(1), 8)));
    assert_eq!(rule(&invariants), "state machine safety");
}

#[test]
fn a_duplicated_write_breaks_exactly_once() {
    let mut exactly_once = ExactlyOnce::default();
    assert!(exactly_once.found(3, 10, "k0").is_ok());
    assert!(exactly_once.found(3, 10, "k0").is_ok());
    assert_eq!(exactly_once.revision_of(3), Some(10));
    assert_eq!(exactly_once.revision_of(4), None);
    assert_eq!(exactly_once.found(3, 12, "k0").unwrap_err().rule, "exactly once");
}

#[test]
fn a_learner_must_catch_up_before_it_becomes_a_voter_by_itself() {
    let learner = NodeId(4);
    let joining = || Configuration {
        learners: [learner].into(),
        joining: [learner].into(),
        ..Configuration::of_voters([A, B])
    };
    let joint =
        || Configuration { voters_outgoing: [A, B].into(), ..Configuration::of_voters([A, B, learner]) };
    let run = |reached: u64, is_requested: bool| {
        let invariants = Invariants::default();
        invariants.rules().membership_safety.formed([A, B].into());
        invariants.booted(A, Index(0), &Configuration::of_voters([A, B]));
        elected(&invariants, A, 1);
        committed(&invariants, A, 1, 1);
        let changed = |index, configuration| {
            invariants.event(A, &Event::ConfigurationChanged { index: Index(index), configuration });
        };
        changed(2, joining());
        committed(&invariants, A, 1, 2);
        {
            let storage = &mut invariants.rules().stable_storage;
            storage.restarts_log(learner, LogId::new(1, reached));
            storage.writes(learner, ReadyNumber(1), None, &[]);
            storage.durable(learner, ReadyNumber(1));
        }
        if is_requested {
            invariants.rules().membership_safety.requested(learner);
        }
        changed(3, joint());
        rule(&invariants)
    };
    assert_eq!(run(2, false), "");
    assert_eq!(run(1, true), "", "an operator may promote it at any time");
    assert_eq!(run(1, false), "learners catch up before they vote");
}

#[test]
fn a_transfer_must_name_a_leader_of_a_later_term() {
    let invariants = Invariants::default();
    elected(&invariants, B, 1);
    elected(&invariants, A, 2);
    let rules = invariants.rules();
    rules.election_safety.led_after(A, Term(1)).unwrap();
    assert!(rules.election_safety.led_after(B, Term(1)).is_err(), "B led only before");
}

#[test]
fn an_index_and_a_term_have_one_content() {
    use raft::core::{Entry, Payload};
    let entry = |term, text: &'static str| {
        [Entry { term: Term(term), index: Index(1), payload: Payload::Command(text.into()) }]
    };
    let mut log = raftkv_sim::check::committed_log::CommittedLog::default();
    log.writes(A, &entry(1, "a"));
    for _ in ["written", "committed"] {
        assert!(log.compare(B, &entry(1, "a")).is_ok() && log.compare(B, &entry(2, "b")).is_ok());
        assert_eq!(log.compare(B, &entry(1, "b")).unwrap_err().rule, "committed logs agree");
        log.committed(A, Index(1));
    }
}
