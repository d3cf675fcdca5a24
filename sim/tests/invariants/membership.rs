//! Membership safety.

use std::collections::BTreeSet;

use raft::core::{Configuration, Index, LogId, NodeId, RoleName, SnapshotMeta, Term};
use raftkv_sim::invariants::membership_safety::MembershipSafety;
use raftkv_sim::report::Failure;

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);

fn voters<const N: usize>(ids: [u64; N]) -> BTreeSet<NodeId> {
    ids.map(NodeId).into()
}

fn simple<const N: usize>(ids: [u64; N]) -> Configuration {
    Configuration::of_voters(ids.map(NodeId))
}

fn joint<const N: usize, const M: usize>(incoming: [u64; N], outgoing: [u64; M]) -> Configuration {
    Configuration { voters_outgoing: voters(outgoing), ..simple(incoming) }
}

/// A leads term 2 with three voters, and has committed its first entry at index 1.
fn led() -> MembershipSafety {
    let mut safety = MembershipSafety::default();
    safety.formed(voters([1, 2, 3]));
    safety.started(A);
    safety.booted(A, Index::ZERO, &simple([1, 2, 3]));
    safety.role_changed(A, RoleName::Leader, Term(2)).unwrap();
    safety.committed(A, LogId::new(2, 1)).unwrap();
    safety
}

fn broken(result: Result<(), Failure>, words: &str) {
    let failure = result.unwrap_err();
    assert_eq!(failure.rule, "membership safety");
    assert!(failure.detail.contains(words), "{failure}");
}

#[test]
fn a_change_through_a_joint_configuration_is_allowed() {
    let mut safety = led();
    safety.changed(A, Index(2), &joint([1, 2, 3, 4], [1, 2, 3])).unwrap();
    assert_eq!(safety.in_play().len(), 2);
    safety.committed(A, LogId::new(2, 2)).unwrap();
    safety.changed(A, Index(3), &simple([1, 2, 3, 4])).unwrap();
    safety.committed(A, LogId::new(2, 3)).unwrap();
    let learner = Configuration { learners: voters([5]), ..simple([1, 2, 3, 4]) };
    safety.changed(A, Index(4), &learner).unwrap();
    assert_eq!(safety.newest_committed(), Some(&simple([1, 2, 3, 4])));
}

#[test]
fn detects_voters_that_change_in_one_step() {
    broken(led().changed(A, Index(2), &simple([1, 2])), "in one step");
    broken(led().changed(A, Index(2), &joint([1, 2], [1, 2])), "in one step");
    let mut safety = led();
    safety.changed(A, Index(2), &joint([1, 2, 4], [1, 2, 3])).unwrap();
    safety.committed(A, LogId::new(2, 2)).unwrap();
    broken(safety.changed(A, Index(3), &simple([1, 2, 3])), "in one step");
}

#[test]
fn detects_a_second_change_before_the_first_is_committed() {
    let mut safety = led();
    let learner = Configuration { learners: voters([4]), ..simple([1, 2, 3]) };
    safety.changed(A, Index(2), &learner).unwrap();
    broken(safety.changed(A, Index(3), &simple([1, 2, 3])), "before the one of 2 is committed");
}

#[test]
fn detects_a_change_before_the_leader_committed_an_entry_of_its_term() {
    let mut safety = led();
    safety.role_changed(A, RoleName::Follower, Term(3)).unwrap();
    safety.role_changed(A, RoleName::Leader, Term(4)).unwrap();
    safety.committed(A, LogId::new(3, 2)).unwrap();
    broken(safety.changed(A, Index(4), &joint([1, 2], [1, 2, 3])), "own term");
}

#[test]
fn detects_different_configurations_at_one_index() {
    let mut safety = led();
    safety.changed(A, Index(2), &joint([1, 2], [1, 2, 3])).unwrap();
    safety.committed(A, LogId::new(2, 2)).unwrap();
    safety.booted(B, Index::ZERO, &simple([1, 2, 3]));
    safety.changed(B, Index(2), &joint([1, 3], [1, 2, 3])).unwrap();
    broken(safety.committed(B, LogId::new(2, 2)), "at 2, n2 committed another configuration than n1");
    let forgetful = SnapshotMeta { last: LogId::new(2, 5), configuration: simple([1, 2, 3]) };
    broken(safety.snapshot(B, &forgetful), "the snapshot of 5@2");
}

#[test]
fn configurations_replaced_by_a_snapshot_do_not_count_as_committed() {
    let mut safety = led();
    safety.booted(B, Index(2), &joint([1, 3], [1, 2, 3]));
    safety.changed(A, Index(2), &joint([1, 2], [1, 2, 3])).unwrap();
    safety.committed(A, LogId::new(2, 2)).unwrap();
    let meta = SnapshotMeta { last: LogId::new(2, 2), configuration: joint([1, 2], [1, 2, 3]) };
    safety.snapshot(B, &meta).unwrap();
    safety.started(B);
    safety.booted(B, Index(5), &joint([1, 2], [1, 2, 3]));
    safety.committed(B, LogId::new(2, 6)).unwrap();
}

#[test]
fn detects_a_leader_that_is_not_a_voter() {
    let mut safety = led();
    safety.booted(NodeId(4), Index(1), &simple([1, 2, 3]));
    broken(safety.role_changed(NodeId(4), RoleName::Leader, Term(3)), "does not vote");

    // An uncommitted configuration removes A, which may still be needed to commit it.
    let mut safety = led();
    safety.changed(A, Index(2), &joint([2, 3], [1, 2, 3])).unwrap();
    safety.committed(A, LogId::new(2, 2)).unwrap();
    safety.changed(A, Index(3), &simple([2, 3])).unwrap();
    safety.role_changed(A, RoleName::Leader, Term(3)).unwrap();
    safety.committed(A, LogId::new(3, 3)).unwrap();
    broken(safety.role_changed(A, RoleName::Leader, Term(4)), "does not vote");
}

#[test]
fn a_removed_leader_that_restarts_from_a_snapshot_is_still_needed() {
    let mut safety = led();
    let removal = joint([2, 3], [1, 2, 3]);
    safety.changed(A, Index(2), &removal).unwrap();
    safety.committed(A, LogId::new(2, 2)).unwrap();
    safety.changed(A, Index(3), &simple([2, 3])).unwrap();
    safety.started(A);
    safety.snapshot(A, &SnapshotMeta { last: LogId::new(2, 2), configuration: removal }).unwrap();
    safety.booted(A, Index(3), &simple([2, 3]));
    safety.role_changed(A, RoleName::Leader, Term(3)).unwrap();
}

#[test]
fn configurations_lost_in_a_crash_are_ignored() {
    let mut safety = led();
    safety.changed(A, Index(7), &joint([1, 2], [1, 2, 3])).unwrap();
    safety.started(A);
    safety.booted(A, Index::ZERO, &simple([1, 2, 3]));
    safety.role_changed(A, RoleName::Leader, Term(5)).unwrap();
    safety.committed(A, LogId::new(5, 3)).unwrap();
    safety.changed(A, Index(4), &joint([1, 2], [1, 2, 3])).unwrap();
}
