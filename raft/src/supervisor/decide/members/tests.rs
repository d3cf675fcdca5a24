//! The changes that a leader plans, also by the rules of `successors` and `swapped_volumes`.

use super::super::{Successors, may_replace_a_voter};
use super::*;
use crate::core::SplitMix64;

const NAMING: Naming = Naming {
    read: |context| String::from_utf8_lossy(context).into_owned(),
    write: |name| name.to_owned().into(),
};

/// A configuration from words such as `3c`: the id and the name, then `?` for a learner or `+` for a joining one.
fn configuration(members: &str) -> Configuration {
    let mut configuration = Configuration::default();
    for word in members.split(' ') {
        let id = NodeId(word[..1].parse().unwrap());
        let name = word[1..].trim_end_matches(['?', '+']);
        let member =
            Member { incarnation: id.0, address: format!("{name}:1"), context: (NAMING.write)(name) };
        configuration.nodes.insert(id, member);
        let is_learner = word.ends_with(['?', '+']);
        if is_learner { &mut configuration.learners } else { &mut configuration.voters }.insert(id);
        configuration.joining.extend(word.ends_with('+').then_some(id));
    }
    configuration
}

/// Judges a cluster whose list names a, b and c.
fn judge<T>(configuration: &Configuration, silent: &[u64], behind: &[u64], f: impl Fn(Situation) -> T) -> T {
    let list = ["a", "b", "c"].map(|name| (name.to_owned(), format!("{name}:1"))).into();
    let mut caught_up = configuration.members();
    caught_up.retain(|id| !silent.contains(&id.0) && !behind.contains(&id.0));
    f(Situation {
        configuration,
        list: &list,
        naming: NAMING,
        silent: silent.iter().copied().map(NodeId).collect(),
        caught_up,
    })
}

fn text(changes: Vec<Change>) -> String {
    let word = |change| match change {
        Change::Remove(id) => format!("remove {}", id.0),
        Change::Promote(id) => format!("promote {}", id.0),
        Change::AddLearner { id, joining, .. } => {
            format!("add {}{}", id.0, if joining { "+" } else { "?" })
        }
        other => panic!("{other:?}"),
    };
    changes.into_iter().map(word).collect::<Vec<_>>().join(", ")
}

#[test]
fn only_silent_members_with_a_successor_or_without_a_listed_name_are_removed() {
    let cases: [(&str, &[u64], &[u64], &str); 10] = [
        ("1a 2b 3c", &[3], &[], ""),
        ("1a 2b 3c 4c?", &[3], &[4], ""),
        ("1a 2b 3c 4c?", &[3], &[], "remove 3, promote 4"),
        ("1a 2b 3c 4c?", &[], &[], ""),
        // The former self has returned in time.
        ("1a 2b 3c 4c?", &[4], &[], "remove 4"),
        ("1a 2b 3c? 4c?", &[3], &[], "remove 3"),
        ("1a 2b 3c 4d 5e", &[4, 5], &[], "remove 4, remove 5"),
        ("1a 2b 3c 4d 5e", &[5], &[], "remove 5"),
        ("1a 2b 3c 4", &[4], &[], ""),
        ("1a 2b 3d 4d?", &[3], &[4], ""),
    ];
    for (members, silent, behind, expected) in cases {
        let changes = judge(&configuration(members), silent, behind, |it| it.removals());
        assert_eq!(text(changes), expected, "{members}, silent {silent:?}");
    }
}

#[test]
fn a_joining_learner_that_waits_for_a_silent_voter_is_reported() {
    let reported = |members, silent: &[u64], behind: &[u64]| {
        judge(&configuration(members), silent, behind, |it| it.joiner_beside_missing_voter())
    };
    assert_eq!(reported("1a 2b 3c 4d+", &[3], &[]), Some((NodeId(4), NodeId(3))));
    assert_eq!(reported("1a 2b 3c 4d+", &[], &[3]), Some((NodeId(4), NodeId(3))));
    assert_eq!(reported("1a 2b 3c 4d+", &[], &[]), None);
    assert_eq!(reported("1a 2b 3c 4d+", &[3], &[4]), None);
    assert_eq!(reported("1a 2b 3c 4d 5e+", &[3], &[]), None);
}

#[test]
fn a_foreign_or_misspelt_list_removes_nobody() {
    let removals = |members: &str| {
        let mut configuration = configuration(members);
        configuration.nodes.values_mut().for_each(|member| member.address.make_ascii_lowercase());
        text(judge(&configuration, &[3], &[], |it| it.removals()))
    };
    for members in ["1x 2y 3z", "1A 2B 3C", "1a 2b 3C"] {
        assert_eq!(removals(members), "", "{members}");
    }
    assert_eq!(removals("1a 2b 3C 4c"), "remove 3", "it was renamed, with a new disk");
}

#[test]
fn a_silent_member_without_a_name_is_reported() {
    let reported = |it: Situation| Vec::from_iter(it.silent_without_name().map(|(id, _)| id.0));
    assert_eq!(judge(&configuration("1a 2b 3c 4 5"), &[3, 4], &[], reported), [4]);
}

#[test]
fn a_copied_name_makes_no_successor_and_no_former_self() {
    for address in ["c:1", "unlisted:1"] {
        let mut members = configuration("1a 2b 3b");
        members.nodes.get_mut(&NodeId(3)).unwrap().address = address.to_owned();
        for silent in [2, 3] {
            assert_eq!(text(judge(&members, &[silent], &[], |it| it.removals())), "", "{address}");
        }
    }
}

#[test]
fn a_member_that_moves_neither_is_nor_has_a_successor() {
    // The members; the one that is not at its listed address, and where it is; the silent ones; the changes.
    let cases: [(&str, u64, &str, &[u64], &str); 11] = [
        // c has moved to the address of a. The list does not say so yet.
        ("1a 2b 3c", 3, "a:1", &[1], ""),
        ("1a 2b 3c?", 3, "a:1", &[1], ""),
        // The list says that a has left its address to c.
        ("1a 2b 3c", 1, "c:1", &[1], ""),
        ("1a 2b 3c?", 1, "c:1", &[1], ""),
        // One of them has also lost its disk.
        ("1a 2b 3c 4c?", 1, "c:1", &[1, 3], "remove 3, promote 4"),
        ("1a 2b 3c 4a?", 1, "c:1", &[1], "remove 1, promote 4"),
        // The volume of c is mounted in place of that of a, until c has another member.
        ("1a 2b 3a", 3, "a:1", &[1], ""),
        ("1a 2b 3a 4c+", 3, "a:1", &[1, 4], ""),
        ("1a 2b 3a 4c+", 3, "a:1", &[1], "remove 1"),
        // Besides, a has got a new address.
        ("1a 2b 3a", 1, "former:1", &[1], ""),
        ("1a 2b 3a 4c", 1, "former:1", &[1], "remove 1"),
    ];
    for (members, id, address, silent, expected) in cases {
        let mut configuration = configuration(members);
        configuration.nodes.get_mut(&NodeId(id)).unwrap().address = address.to_owned();
        let changes = judge(&configuration, silent, &[], |it| it.removals());
        assert_eq!(text(changes), expected, "{members}, {id} at {address}");
    }
}

#[test]
fn a_successor_at_another_address_than_the_listed_one_is_probed_first() {
    let mut members = configuration("1a 2b 3c 4c?");
    let misplaced = |it: Situation| Vec::from_iter(it.misplaced_successors().into_iter().map(|(id, ..)| id));
    assert_eq!(judge(&members, &[3], &[], misplaced), []);
    members.nodes.get_mut(&NodeId(4)).unwrap().address = "10.0.0.3:1".to_owned();
    assert_eq!(judge(&members, &[3], &[], misplaced), [NodeId(4)]);
    assert_eq!(judge(&members, &[], &[], misplaced), []);
    assert_eq!(text(judge(&members, &[3], &[], |it| it.removals())), "", "its name may be copied");
}

#[test]
fn a_cluster_admits_nobody_beside_as_many_strangers() {
    let node = |cluster| Probe {
        member: NodeId(1),
        incarnation: 1,
        cluster,
        empty: false,
        joining: false,
        context: Bytes::new(),
    };
    for (members, cluster, expected) in
        [("1a", Some(8), true), ("1a", None, false), ("1a 2b", Some(8), false)]
    {
        assert_eq!(
            judge(&configuration(members), &[], &[], |it| it.is_outnumbered(7, &[&node(cluster)])),
            expected
        );
    }
}

fn admit(configuration: &Configuration, silent: &[u64], node: &Probe) -> String {
    text(judge(configuration, silent, &[], |it| {
        let admission = |(name, address): (&String, &String)| it.admission((name, address), node, NodeId(9));
        it.vacancies().flat_map(admission).collect()
    }))
}

fn waiting() -> Probe {
    let context = bytes::Bytes::new();
    Probe { member: NodeId(0), incarnation: 77, cluster: None, empty: true, joining: true, context }
}

#[test]
fn a_waiting_node_gets_the_role_of_its_former_self() {
    let cases: [(&str, &[u64], &str); 6] = [
        ("1a 2b", &[], "add 9+"),
        ("1a 2b 3c", &[], ""),
        ("1a 2b 3c", &[3], "add 9?"),
        ("1a 2b 3c 4c?", &[3, 4], "remove 4, add 9?"),
        ("1a 2b 3c+", &[3], "remove 3, add 9+"),
        ("1a 2b 3c?", &[3], "remove 3, add 9?"),
    ];
    for (members, silent, expected) in cases {
        assert_eq!(admit(&configuration(members), silent, &waiting()), expected, "{members}");
    }
}

#[test]
fn a_learner_that_was_added_before_a_move_to_tls_is_added_again() {
    for (added, listed, expected) in [
        ("http://c:1", "https://c:1", "remove 4, add 9?"),
        ("https://c:1", "https://c:1", ""),
        ("c:1", "https://c:1", ""),
        ("http://c:1", "c:1", ""),
    ] {
        let mut configuration = configuration("1a 2b 3c 4c?");
        let learner = configuration.nodes.get_mut(&NodeId(4)).unwrap();
        (learner.incarnation, learner.address) = (0, added.to_owned());
        let changes =
            judge(&configuration, &[3, 4], &[], |it| it.admission(("c", listed), &waiting(), NodeId(9)));
        assert_eq!(text(changes), expected, "{added} {listed}");
    }
}

#[test]
fn a_successor_with_another_name_takes_over_the_vote_at_its_address() {
    let renamed = |members| {
        let mut configuration = configuration(members);
        configuration.nodes.values_mut().for_each(|member| member.address.make_ascii_lowercase());
        configuration
    };
    assert_eq!(admit(&renamed("1a 2b 3C"), &[3], &waiting()), "add 9?");
    assert_eq!(text(judge(&renamed("1a 2b 3C 4c?"), &[3], &[], |it| it.removals())), "remove 3, promote 4");
}

#[test]
fn after_a_swap_of_volumes_a_displaced_voter_goes_once_a_new_member_has_caught_up() {
    let cases: [(&str, &[u64], &[u64], &str); 5] = [
        ("1a 2b 3b 4c+", &[3], &[4], ""),
        ("1a 2b 3b 4c+", &[3], &[], "remove 3"),
        // Two names were free, and only one gets a member.
        ("1a 2a 3a 4b+", &[3], &[], "remove 3"),
        // The operator keeps b as a learner.
        ("1a 2d 3d 4b? 5c+", &[3], &[], "remove 3"),
        // The moved volume is behind, so it is not known yet which of the two remains.
        ("1a 2b 3b 4c+", &[3], &[2], ""),
    ];
    for (members, silent, behind, expected) in cases {
        let changes = judge(&configuration(members), silent, behind, |it| it.removals());
        assert_eq!(text(changes), expected, "{members}, behind {behind:?}");
    }
}

#[test]
fn after_a_swap_of_volumes_the_heir_takes_over_the_displaced_vote_in_one_step() {
    let cases: [(&str, &[u64], &[u64], &str); 8] = [
        ("1a 2a 3a 4b", &[3], &[], "remove 3"),
        ("1a 2b 3b 4c?", &[3], &[4], ""),
        ("1a 2b 3b 4c?", &[3], &[], "remove 3, promote 4"),
        ("1a 2b 3b 4c?", &[], &[], ""),
        // Two volumes have displaced others.
        ("1d 2d 3a 4a 5e 6b? 7c?", &[1, 3], &[], "remove 3, promote 7, remove 1, promote 6"),
        // Another member was replaced meanwhile.
        ("1b 2b 4c? 5a", &[1], &[], "remove 1, promote 4"),
        // The operator has promoted a successor by hand, and wants c as a learner.
        ("1a 2b 3c? 4b", &[2], &[], "remove 2"),
        ("1a 2b 3b 4b 5c?", &[3], &[], "remove 3"),
    ];
    for (members, silent, behind, expected) in cases {
        let changes = judge(&configuration(members), silent, behind, |it| it.removals());
        assert_eq!(text(changes), expected, "{members}, silent {silent:?}");
    }
}

#[test]
fn a_learner_knows_whether_it_was_added_to_replace_a_voter() {
    let replaces = |members| may_replace_a_voter(NodeId(4), &configuration(members), NAMING);
    assert!(replaces("1a 2b 3c 4c?") && replaces("1a 2b 3b 4c?"));
    assert!(replaces("1a 2c? 3c 4c?"), "an older learner does not hide the voter");
    assert!(replaces("1a 2b 4c? 5c"), "the voter may be the newer one");
    assert!(!replaces("1a 2b 3c 4d?") && !replaces("1a 2b 3c? 4c?") && !replaces("1a 2 3 4d?"));
}

/// What a leader does that has seen these configurations.
fn promotion_after(seen: &[Configuration]) -> String {
    let mut successors = Successors::default();
    seen.iter().for_each(|configuration| successors.observe(configuration, NAMING));
    text(judge(seen.last().unwrap(), &[], &[], |it| successors.promotions(&it)))
}

#[test]
fn a_successor_gets_the_vote_of_a_member_that_was_removed_by_hand() {
    let cases: [(&[&str], &str); 10] = [
        (&["1a 2b 3c 4c?", "1a 2b 4c?"], "promote 4"),
        (&["1a 2b 3c", "1a 2b 4c?"], "promote 4"),
        // The first successor has lost its disk too.
        (&["1a 2b 3c 4c?", "1a 2b 4c?", "1a 2b 5c?"], "promote 5"),
        (&["1a 2b 3c 4d 5e 6d? 7e?", "1a 2b 3c 6d? 7e?"], "promote 6, promote 7"),
        (&["1a 2b 3c 4d 5c?"], ""),
        // A fourth voter would enlarge the quorum.
        (&["1a 2b 3c 4d 5c?", "1a 2b 4d 5c?"], ""),
        // In these cases, the operator wants a learner.
        (&["1a 2b", "1a 2b 4c?"], ""),
        (&["1a 2b 3c? 4c?", "1a 2b 4c?"], ""),
        (&["1a 2b 3c 4c?", "1a 2b 3c? 4c?", "1a 2b 4c?"], ""),
        (&["1a 2b 3c 4c?", "1a 2b 4c", "1a 2b 4c?"], ""),
    ];
    for (seen, expected) in cases {
        let configurations: Vec<_> = seen.iter().map(|members| configuration(members)).collect();
        assert_eq!(promotion_after(&configurations), expected, "{seen:?}");
    }

    let before = configuration("1a 2b 3c 4c?");
    let after = configuration("1a 2b 4c?");
    let joint = Configuration {
        voters: after.voters.clone(),
        voters_outgoing: before.voters.clone(),
        ..before.clone()
    };
    assert_eq!(promotion_after(&[before, joint, after]), "promote 4");
}

#[test]
fn after_a_swap_the_wait_for_a_free_name_ends() {
    // No node comes for the name c, and voter 1 is silent. The leader has just started, and remembers nothing.
    let cases: [(&str, &[u64], &[u64], &str); 7] = [
        // The members; those that are overdue; those that are behind; the changes.
        ("1a 2a 3d 4b?", &[], &[], ""),
        ("1a 2a 3d 4b?", &[1], &[], "remove 1, promote 4"),
        ("1a 2a 3d 4b?", &[1], &[4], ""),
        ("1a 2a 3d", &[1], &[], ""),
        // The operator keeps b as a learner, and the heir is still catching up.
        ("1a 2a 3d 4b? 5c?", &[1], &[5], ""),
        // A learner that is not listed holds nothing up.
        ("1a 2a 3d 4b? 5x?", &[1], &[5], "remove 1, promote 4"),
        // Without a namesake, a listed voter stays for any time.
        ("1a 2c 3d 4b?", &[1], &[], ""),
    ];
    for (members, overdue, behind, expected) in cases {
        let overdue = overdue.iter().copied().map(NodeId).collect();
        judge(&configuration(members), &[1], behind, |it| {
            assert_eq!(text(it.removals()), "", "{members}");
            assert_eq!(text(it.overdue_replacement(&overdue)), expected, "{members}");
        });
    }
}

#[test]
fn a_learner_is_reported_if_its_vote_would_let_one_more_member_fail() {
    let reported =
        |members| judge(&configuration(members), &[], &[], |it| it.learners_that_would_add_tolerance());
    assert_eq!(reported("1a 2b 4c?"), [NodeId(4)]);
    for members in ["1a 2b 4c+", "1a 2b 4d?", "1a 2b 3d 4c?"] {
        assert_eq!(reported(members), [], "{members}");
    }
}

#[test]
fn a_node_is_added_once_and_only_if_it_waits_for_that() {
    let mut members = configuration("1a 2b 3c 4c?");
    assert_eq!(admit(&members, &[3, 4], &Probe { joining: false, ..waiting() }), "");
    assert_eq!(admit(&members, &[3, 4], &Probe { incarnation: 4, ..waiting() }), "");
    members.nodes.insert(NodeId(4), Member::at("c:1"));
    assert_eq!(admit(&members, &[3, 4], &waiting()), "", "the operator has added its address");
}

#[test]
fn the_successor_of_a_joining_learner_waits_for_its_own_vote() {
    let mut members = configuration("1a 2b 3d 4x+ 5c+");
    members.nodes.get_mut(&NodeId(4)).unwrap().address = "c:1".to_owned();
    assert_eq!(text(judge(&members, &[4], &[], |it| it.removals())), "remove 4");
}

#[test]
fn a_learner_with_the_name_of_one_silent_voter_and_the_address_of_another_is_promoted_once() {
    let mut members = configuration("1a 2b 3c 4x 5d 6c?");
    members.nodes.get_mut(&NodeId(3)).unwrap().address = "former:1".to_owned();
    members.nodes.get_mut(&NodeId(4)).unwrap().address = "c:1".to_owned();
    assert_eq!(text(judge(&members, &[3, 4], &[], |it| it.removals())), "remove 3, promote 6, remove 4");
}

/// Member 1 leads. The others have any name, address, role and state.
#[test]
fn removals_are_always_a_valid_change_that_adds_no_vote() {
    let mut random = SplitMix64::new(1);
    for _ in 0..2_000 {
        let mut pick = |choices: [&'static str; 4]| choices[random.below(4) as usize];
        let names = ["a", "b", "c", "x"];
        let others = (2..=6).map(|id| format!("{id}{}{}", pick(names), pick(["", "", "?", "+"])));
        let words = format!("1a {}", others.collect::<Vec<_>>().join(" "));
        let mut members = configuration(&words);
        let (mut silent, mut behind) = (Vec::new(), Vec::new());
        for (id, member) in members.nodes.range_mut(NodeId(2)..) {
            member.address = format!("{}:1", pick(names));
            match pick(["silent", "behind", "", ""]) {
                "silent" => silent.push(id.0),
                "behind" => behind.push(id.0),
                _ => {}
            }
        }

        let changes = judge(&members, &silent, &behind, |it| it.removals());
        let case =
            format_args!("{words}, {:?}, silent {silent:?}, behind {behind:?}: {changes:?}", members.nodes);
        let mut voters = members.voters.clone();
        for change in &changes {
            match *change {
                Change::Remove(id) => {
                    assert!(silent.contains(&id.0), "{case}");
                    voters.remove(&id);
                }
                Change::Promote(id) => {
                    assert!(!silent.contains(&id.0) && !behind.contains(&id.0), "{case}");
                    assert!(members.learners.contains(&id) && voters.insert(id), "{case}");
                }
                _ => panic!("{case}"),
            }
        }
        assert!(voters.len() <= members.voters.len(), "{case}");
    }
}
