use kv::wire::{Addresses, Membership, NodeReport, PeerReport};
use raft::core::Configuration;

use super::*;
use change::Rounds;
use raft::clock::Monotonic;
use view::{dry_run_json, dry_run_text};

fn member_at(n: u64) -> Member {
    Member { incarnation: n, address: format!("h:{n}1"), context: format!("h:{n}0").into() }
}

fn flag(n: u64) -> MemberFlag {
    format!("{n}=h:{n}1,h:{n}0").parse().unwrap()
}

/// Three voters, of which the second leads and the third is silent, and a learner that is behind.
fn view() -> View {
    let mut configuration = Configuration::of_voters([1, 2, 3].map(NodeId));
    configuration.learners.insert(NodeId(4));
    configuration.nodes = (1..=4).map(|n| (NodeId(n), member_at(n))).collect();
    configuration.removed.insert(NodeId(9));
    let peer = |id, matched, answers| PeerReport {
        id,
        matched,
        next: matched + 1,
        silent_ticks: 0,
        space: Default::default(),
        answers,
    };
    let leader = NodeReport {
        id: 2,
        last: 20,
        peers: vec![peer(1, 20, true), peer(3, 7, false), peer(4, 12, true)],
        ..NodeReport::default()
    };
    View {
        membership: Membership { index: 5, committed: true, configuration, ..Membership::default() },
        leader,
        etcd_cluster: None,
        reports: None,
    }
}

#[test]
fn a_member_with_urls_is_recognised_by_its_plain_addresses() {
    let mut view = view();
    let learner =
        Member { address: "http://h:41".to_owned(), context: "http://h:40 d".into(), ..member_at(4) };
    view.membership.configuration.nodes.insert(NodeId(4), learner);
    assert!(check_new(&view, &flag(4)).is_ok());
    assert!(check_new(&view, &"4=h:51,h:50".parse().unwrap()).is_err());
}

#[test]
fn an_address_is_taken_only_by_a_member_that_answers_and_has_not_moved() {
    let mut view = view();
    let owners = |view: &View, peer| Vec::from_iter(view.answering_at(peer).map(|id| id.0));
    assert_eq!(owners(&view, "h:11"), [1]);
    assert!(owners(&view, "h:31").is_empty(), "member 3 is silent");
    view.membership.configuration.nodes.insert(NodeId(1), member_at(7));
    view.membership
        .overrides
        .insert(NodeId(1), Addresses { peer: "h:11".to_owned(), client: "h:10".to_owned() });
    assert!(owners(&view, "h:11").is_empty(), "only the leader's file still has member 1 there");
    assert_eq!(owners(&view, "h:71"), [1]);
}

#[test]
fn a_learner_that_still_starts_does_not_speak_against_a_replacement_that_waits_for_it() {
    use kv::internal::health::{Health, Obstacle};
    let old = NodeId(2);
    let new = NodeId(4);
    let mut view = view();
    view.membership.configuration.voters = [old].into();
    view.reports = Some([(old, Health::default()), (new, Obstacle::Starting.into())].into());
    let changes = steps(&view, old, new);
    let danger =
        |awaited| view.expected_health(awaited).predict(&view.membership.configuration, &changes).danger;
    assert!(danger(None).is_some());
    assert_eq!(danger(Some(new)), None);
}

#[test]
fn the_list_shows_roles_and_progress() {
    let mut view = view();
    assert_eq!(
        view.table(),
        "id  role           peer  client  answers  log\n\
         1   voter          h:11  h:10    yes      20\n\
         2   voter, leader  h:21  h:20    yes      20\n\
         3   voter          h:31  h:30    no       7 of 20\n\
         4   learner        h:41  h:40    yes      12 of 20\n"
    );
    let configuration = &mut view.membership.configuration;
    configuration.joining.insert(NodeId(4));
    configuration.voters.remove(&NodeId(3));
    configuration.voters_outgoing = [1, 2, 3].map(NodeId).into();
    configuration.lease = Some(Lease { duration_ms: 500, drift_ppm: 100 });
    view.leader.transferring = Some(1);
    let text = view.table();
    for expected in [
        "3   leaving",
        "4   joining",
        "the voters are being changed: 2 voters (1 and 2) and, until the change under way ends, 1, 2 and 3; 2 needed, 2 answer: none may fail",
        "leadership is being transferred to 1",
        "reads by lease: on, with leases of 500 ms; safe if no clock runs more than 100 millionths faster than another",
    ] {
        assert!(text.contains(expected), "{expected} is not in\n{text}");
    }
}

#[test]
fn the_list_shows_unknown_values_of_a_new_leader() {
    let mut view = view();
    view.leader.peers[0].matched = 0;
    view.membership.configuration.nodes.remove(&NodeId(3));
    let moved = Addresses { peer: "new:41".into(), client: "new:40".into() };
    view.membership.overrides.insert(NodeId(4), moved);
    assert_eq!(
        view.table(),
        "id  role           peer     client   answers  log\n\
         1   voter          h:11     h:10     unknown  unknown\n\
         2   voter, leader  h:21     h:20     yes      20\n\
         3   voter          unknown  unknown  no       7 of 20\n\
         4   learner        new:41   new:40   yes      12 of 20\n\
         member 4 has new:41,new:40 in the leader's configuration file and h:41,h:40 in the cluster's list: \
         correct the file and restart the leader, or run raftkv member update 4=new:41,new:40\n"
    );
    let json = &view.json()["members"];
    assert_eq!((&json[0]["answers"], &json[0]["matched"]), (&json!(null), &json!(null)));
    assert_eq!(json[3]["client"], "new:40");
}

#[test]
fn the_list_in_json_has_the_same_content() {
    let json = view().json();
    assert_eq!((&json["index"], &json["joint"], &json["may_fail"]), (&json!(5), &json!(false), &json!(0)));
    assert_eq!(
        json["members"][2],
        json!({
            "id": 3, "role": "voter", "leader": false, "peer": "h:31", "client": "h:30", "incarnation": "0000000000000003",
            "answers": false, "matched": 7, "name": null, "etcd_id": null,
        })
    );
    assert_eq!((&json["removed"], &json["lease"]), (&json!([9]), &json!(null)));
}

#[test]
fn a_dry_run_says_if_fewer_failures_are_tolerated() {
    let view = view();
    let plan = |changes: &[Change]| view.health().predict(&view.membership.configuration, changes);
    let remove = plan(&[Change::Remove(NodeId(3))]);
    assert_eq!(
        dry_run_text(&remove),
        "now:        3 voters (1, 2 and 3); 2 needed, 2 answer: none may fail\n\
         afterwards: 2 voters (1 and 2); 2 needed, 2 answer: none may fail\n\
         with all voters up, the cluster tolerates fewer failures than before\n"
    );
    assert_eq!(dry_run_json(&remove)["danger"], json!(null));
    let stop = plan(&[Change::Remove(NodeId(1))]);
    let json = dry_run_json(&stop);
    assert_eq!((&json["before"]["may_fail"], &json["after"]["may_fail"]), (&json!(0), &json!(null)));
    assert!(json["danger"].as_str().unwrap().contains("bring back 3 first"), "{json}");
}

#[test]
fn one_change_removes_the_old_voter_and_adds_the_new_one() {
    let mut view = view();
    let (one, four) = (NodeId(1), NodeId(4));
    assert_eq!(steps(&view, one, four), [Change::Remove(one), Change::Promote(four)]);
    // If the new member already has the role of the old one, only the old one is removed.
    assert_eq!(steps(&view, four, NodeId(5)), [Change::Remove(four)]);
    view.membership.configuration.voters.insert(four);
    assert_eq!(steps(&view, one, four), [Change::Remove(one)]);
}

#[test]
fn a_new_member_needs_an_unused_id() {
    let view = view();
    assert!(check_new(&view, &flag(5)).is_ok());
    assert!(check_new(&view, &flag(4)).is_ok(), "the same command can be repeated");
    let elsewhere = MemberFlag { id: 4, ..flag(5) };
    let error = check_new(&view, &elsewhere).unwrap_err().to_string();
    assert!(error.contains("member 4 is in the cluster already"), "{error}");
    let error = check_new(&view, &flag(9)).unwrap_err().to_string();
    assert!(error.contains("member 9 was removed"), "{error}");
}

#[test]
fn a_learner_has_caught_up_after_a_quick_round() {
    let at = |ms: u64| Monotonic(ms * 1_000_000);
    let mut rounds = Rounds::default();
    assert!(!rounds.is_quick(None, 100, at(0)), "the leader has not heard from it yet");
    assert!(!rounds.is_quick(Some(90), 150, at(1_500)));
    // It has reached 100, where the log ended when the round started. But the round took two seconds, which is too
    // long.
    assert!(!rounds.is_quick(Some(120), 200, at(2_000)));
    assert!(!rounds.is_quick(Some(199), 205, at(2_400)));
    assert!(
        rounds.is_quick(Some(200), 206, at(2_600)),
        "the round was quick, although the log has grown since"
    );
}

#[test]
fn a_new_member_is_told_of_a_silent_voter_only_if_it_would_make_the_voters_even() {
    let mut view = view();
    assert!(view.missing_voter_notice(NodeId(4)).unwrap().starts_with("member 3 is silent"));
    assert_eq!(view.missing_voter_notice(NodeId(1)), None);
    view.membership.configuration.voters.remove(&NodeId(1));
    assert_eq!(view.missing_voter_notice(NodeId(4)), None);
}
