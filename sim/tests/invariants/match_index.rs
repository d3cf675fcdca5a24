//! A follower must durably have the entry at its match index.

use raft::core::{Entry, HardState, Index, LogId, NodeId, Payload, ReadyNumber, Term};
use raftkv_sim::invariants::match_index::MatchIndex;

const LEADER: NodeId = NodeId(1);
const FOLLOWER: NodeId = NodeId(2);

fn write(rule: &mut MatchIndex, number: u64, term: u64, indexes: std::ops::RangeInclusive<u64>) {
    let entry = |index| Entry { term: Term(term), index: Index(index), payload: Payload::Noop };
    let entries: Vec<Entry> = indexes.map(entry).collect();
    rule.writes(
        FOLLOWER,
        ReadyNumber(number),
        Some(HardState { term: Term(term), voted_for: None }),
        &entries,
    );
}

fn holds(rule: &mut MatchIndex, leader_term: u64, term: u64, index: u64) -> bool {
    rule.matched(LEADER, Term(leader_term), FOLLOWER, LogId::new(term, index)).is_ok()
}

#[test]
fn only_durable_entries_of_the_same_term_match() {
    let mut rule = MatchIndex::default();
    write(&mut rule, 1, 2, 1..=5);
    assert!(!holds(&mut rule, 2, 2, 5), "the write is not durable");
    rule.durable(FOLLOWER, ReadyNumber(1));
    assert!(holds(&mut rule, 2, 2, 5) && !holds(&mut rule, 2, 2, 6));
    assert!(!holds(&mut rule, 4, 3, 5), "the leader has another entry there");

    write(&mut rule, 2, 3, 4..=4);
    rule.durable(FOLLOWER, ReadyNumber(2));
    assert!(holds(&mut rule, 2, 2, 5), "the leader of term 2 cannot know of the truncation");
    assert!(!holds(&mut rule, 4, 2, 5));
}

#[test]
fn damage_excuses_only_the_entries_that_the_follower_had() {
    let mut rule = MatchIndex::default();
    write(&mut rule, 1, 2, 1..=5);
    rule.durable(FOLLOWER, ReadyNumber(1));
    rule.lost_entries(FOLLOWER);
    rule.restarted(FOLLOWER, &raftkv_sim::invariants::FoundLog::default());
    assert!(holds(&mut rule, 2, 2, 5) && !holds(&mut rule, 2, 2, 6));
    // The log has restarted after the follower's state.
    write(&mut rule, 1, 2, 5..=6);
    rule.durable(FOLLOWER, ReadyNumber(1));
    assert!(holds(&mut rule, 2, 2, 6) && !holds(&mut rule, 2, 2, 7));
}

#[test]
fn a_snapshot_matches_when_the_log_has_durably_restarted() {
    let mut rule = MatchIndex::default();
    rule.restarts_log(FOLLOWER, Index(9));
    write(&mut rule, 1, 2, 10..=10);
    assert!(!holds(&mut rule, 2, 1, 9));
    rule.durable(FOLLOWER, ReadyNumber(1));
    assert!(holds(&mut rule, 2, 1, 9) && holds(&mut rule, 2, 2, 10));
}
