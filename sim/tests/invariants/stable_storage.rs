//! A node must find what it had reported as durable.

use raft::core::{Entry, HardState, Index, LogId, NodeId, Payload, ReadyNumber, Term};
use raftkv_sim::invariants::FoundLog;
use raftkv_sim::invariants::stable_storage::StableStorage;

const NODE: NodeId = NodeId(1);

fn entries(term: u64, indexes: std::ops::RangeInclusive<u64>) -> Vec<Entry> {
    indexes.map(|index| Entry { term: Term(term), index: Index(index), payload: Payload::Noop }).collect()
}

fn found(hard_state: HardState, indexes: std::ops::RangeInclusive<u64>) -> FoundLog {
    let entries = entries(2, indexes).iter().map(Entry::log_id).collect();
    FoundLog { hard_state, entries, ..FoundLog::default() }
}

fn hard_state(term: u64, voted_for: Option<u64>) -> HardState {
    HardState { term: Term(term), voted_for: voted_for.map(NodeId) }
}

fn stored() -> StableStorage {
    let mut storage = StableStorage::default();
    storage.writes(NODE, ReadyNumber(1), Some(hard_state(2, Some(3))), &entries(2, 1..=5));
    storage.durable(NODE, ReadyNumber(1));
    storage
}

#[test]
fn a_node_has_what_it_reported_as_durable() {
    let restarted = |log| stored().restarted(NODE, &log, false).is_ok();
    assert!(restarted(found(hard_state(2, Some(3)), 1..=5)));
    assert!(restarted(found(hard_state(3, None), 1..=6)), "an unfinished write may survive");
    assert!(!restarted(found(hard_state(2, Some(3)), 1..=4)), "an entry is lost");
    assert!(!restarted(found(hard_state(2, None), 1..=5)), "the vote is lost");
    assert!(!restarted(found(hard_state(1, None), 1..=5)), "the term is lost");
}

#[test]
fn a_vote_that_was_only_found_is_a_promise_once_the_node_runs() {
    let may_lose_it = |has_run| {
        let mut storage = stored();
        storage.restarted(NODE, &found(hard_state(3, Some(1)), 1..=5), false).unwrap();
        if has_run {
            storage.booted(NODE);
        }
        assert!(storage.holds(NODE, &found(hard_state(2, None), 1..=5), false).is_err());
        storage.holds(NODE, &found(hard_state(2, Some(3)), 1..=5), false).is_ok()
    };
    assert!(may_lose_it(false));
    assert!(!may_lose_it(true));
}

#[test]
fn unfinished_writes_may_replace_entries_or_be_lost() {
    let mut storage = stored();
    storage.writes(NODE, ReadyNumber(2), None, &entries(3, 4..=4));
    storage.restarted(NODE, &found(hard_state(2, Some(3)), 1..=3), false).unwrap();
}

#[test]
fn only_durable_entries_are_applied() {
    let mut storage = stored();
    storage.applied(NODE, LogId::new(2, 5)).unwrap();
    storage.restarts_log(NODE, LogId::new(2, 9));
    storage.writes(NODE, ReadyNumber(2), None, &[]);
    assert!(storage.applied(NODE, LogId::new(2, 9)).is_err(), "the log has not restarted yet");
    storage.durable(NODE, ReadyNumber(2));
    storage.applied(NODE, LogId::new(2, 9)).unwrap();
}

#[test]
fn damage_excuses_a_lost_store_only_until_one_is_opened() {
    let mut rule = StableStorage::default();
    assert!(rule.store_opened(NODE, Some("no CURRENT")).is_err());
    rule.store_damaged(NODE);
    for lost in [Some("no CURRENT"), Some("still none"), None] {
        assert_eq!(rule.store_opened(NODE, lost), Ok(()));
    }
    assert!(rule.store_opened(NODE, Some("no CURRENT")).is_err());
}
