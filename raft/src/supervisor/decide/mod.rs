//! The decisions in the life of a member, without I/O: whether it bootstraps a cluster, joins one, serves, recovers, quarantines its
//! files or halts (`docs/adr/0022`).
//!
//! The flags are judged once. Then the supervisor works in *rounds*, four a second until the member runs. It shows [`LifeCycle`] a [`View`], and
//! carries out the [`Step`] that it gets. A view has the member's own disk, the operator's list, and what the listed addresses answer.
//!
//! # Rules
//!
//! Each rule is a function, whose comment gives the situation that it prevents.
//!
//! | the member has | its rules | in short |
//! |---|---|---|
//! | an empty disk, and self-healing | `bootstrap` | It joins any cluster that answers. It bootstraps only after a stable list and silence. |
//! | an empty disk, and no self-healing | `first_start` | It joins if it is told to, once the operator has added it. Otherwise it bootstraps with all listed members, and ends if a cluster answers. With a list file, it first listens for calls. |
//! | a restored backup | `bootstrap`, `first_start`, `named_restore` | It joins only a cluster that has begun with the same backup. Otherwise it bootstraps, unless an unlisted cluster calls, or it has restored by itself and a cluster has appeared. |
//! | data, also from before a recovery | `with_data` | It quarantines its files only if a cluster has all of its writes. It waits while those who removed it have committed less. In any other dispute it halts, and stays halted. Without self-healing, it ends where it would quarantine or wait. |
//! | a copy of a running member's data | `twins` | It does not start. If the other copy has a leader, it halts for good. The only voter searches again before it leads, and halts beside a member that it has never heard of. Its node does that too if such a member calls (`node/holds.rs`). |
//! | an only voter's data, at a new address | `original` | It starts as a member that has moved, unless the same member answers at the recorded address. |
//! | data, beside another cluster | `split_brain` | The smaller cluster halts. |
//! | the only vote | `write_pause` | After a restore that nobody has forced, it takes no writes until a second member votes. |
//! | an order to recover | `recovery_request`, `preflight` | It acts once, and is refused beside a majority, a running survivor with a newer log, or a node that rejects its handshake. A forced member then exits, and ignores the flag after three refusals. Of several such members, the most up-to-date goes on. |
//!
//! # What the rules rely on
//!
//! - **A wiped disk cannot take its old id.** Each data directory draws a random *incarnation*, and the configuration has that of each
//!   member. The others refuse the id with any other incarnation, and the node's start then fails. With fixed ids, this is the only check.
//! - **A recovered cluster's id shows its ancestry.** It `supersedes` the clusters from which it comes. That function compares only
//!   ids, so it also orders two recoveries of one cluster, arbitrarily. `fences` uses the recorded parent, so such siblings never fence
//!   each other. To *replace* a cluster means to fence it.
//! - **A cluster refuses the connections of one that it fences**, with the answer *removed*. So a member from before a recovery stops as
//!   soon as it reaches a recovered one, also without self-healing and without a probe. `with_data` then decides about its files.
//!
//! # Released names
//!
//! [`lifecycle`](crate::lifecycle) has released these types, so their fields and variants keep their names. In the field's terms:
//!
//! | name | term |
//! |---|---|
//! | [`Step::Form`], `founding` | bootstrap |
//! | [`Step::SetAside`] | quarantine |
//! | [`Conflict`] | split brain |
//! | [`Step::Stop`], [`Step::Stay`], `hold` | halt, stay halted, [halt marker](crate::datadir::HaltMarker) |
//! | `sights`, `outline` | probed peers, log fingerprints |
//! | [`ProbedPeer::is_recovering`] | a *claimant*: it is about to begin a cluster alone, from its log or from a backup |
//!
//! [`Situation`], `successors` and `swapped_volumes` decide which membership changes a leader makes. `tests/lifecycle.rs` explores the
//! rounds of [`LifeCycle`] exhaustively. The rules that are judged once have their tests beside them, and the simulated operator runs
//! all of them.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

mod bootstrap;
mod first_start;
mod members;
mod named_restore;
mod original;
mod preflight;
mod recovery_request;
mod role;
mod split_brain;
mod step;
mod successors;
mod swapped_volumes;
mod twins;
mod view;
mod with_data;
mod write_pause;

use std::collections::BTreeSet;

use crate::core::{LogId, NodeId};
pub(crate) use bootstrap::are_founders_present;
pub use first_start::{
    BackupOrigin, BootstrapIntent, DeadEnd, has_begun_alone, is_restore_outdated, may_start_without_list,
};
pub(crate) use first_start::{
    DiskState, JoinerId, LoneList, LoneOrder, LoneStart, ManualStart, Stage, after_lone_start,
    bootstrap_policy, is_told_to_be_alone, joiner_id, lone_order, lone_start, manual_start,
    probes_before_manual_start, without_restorer, would_hide_quarantine,
};
pub use members::{Naming, Situation};
pub use named_restore::{Founders, LeftOut, NamedRestore};
pub(crate) use original::{OnlyVoter, beside_original};
pub(crate) use recovery_request::{
    AfterRefusal, ExpectedOwner, REFUSALS_MAX, Verdict, after_refusal, after_refused_bootstrap,
    is_bootstrap_given_up, is_forced_to_bootstrap, is_wrong_volume, judge_request, marker_without_request,
    stays_refused,
};
pub use role::NO_ID;
pub(crate) use role::{Kind, Role};
pub(crate) use split_brain::is_foreign_at_start;
pub use step::{Cause, Conflict, Objection, Step, Waiting};
pub(crate) use successors::Successors;
pub use successors::may_replace_a_voter;
pub(crate) use twins::{
    Findings, Twin, TwinVerdict, lead_beside, outdated_only_voter, start_beside, twin_in_the_cluster,
};
pub use view::{
    Bootstrap, List, LocalState, MemberState, Parent, Phase, ProbedPeer, RecoveryClaim, StartOptions, View,
};
pub(crate) use view::{LoneWrites, Rejections};
pub(crate) use with_data::{fence_to_remember, has_replaced};
pub(crate) use write_pause::{WritePause, write_pause};

/// The decisions of one process.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LifeCycle {
    pub(crate) options: StartOptions,
    /// The list of the last round.
    list: List,
    /// The rounds in a row with that list, and without another member that is about to recover.
    rounds_waited: u32,
    has_seen_cluster: bool,
    /// Whether that cluster has answered at a listed address, which explains its calls.
    has_cluster_answered: bool,
    /// Before a recovery: whether another member was about to recover too, in any round.
    has_met_claimant: bool,
    /// With a backup: whether another member had a leader or was about to begin a cluster alone, in any round.
    is_opposed: bool,
    /// The other members that have answered a recovery in any round. One that gives way is silent until it has started.
    met_members: BTreeSet<NodeId>,
    /// The same for the clusters from which this member's was recovered.
    met_ancestors: BTreeSet<NodeId>,
    /// Of the running members whose logs are newer than the recovery's: the last entry, the id and the address of the best one.
    best_survivor: Option<(LogId, NodeId, String)>,
    /// The addresses that have rejected a recovery's probe, and have not answered since.
    rejections: Rejections,
}

impl LifeCycle {
    /// It has seen nothing yet.
    #[must_use]
    pub const fn new(options: StartOptions) -> Self {
        Self {
            options,
            list: List::new(),
            rounds_waited: 0,
            has_seen_cluster: false,
            has_cluster_answered: false,
            has_met_claimant: false,
            is_opposed: false,
            met_members: BTreeSet::new(),
            met_ancestors: BTreeSet::new(),
            best_survivor: None,
            rejections: Rejections::new(),
        }
    }

    /// What the operator has set.
    pub const fn wishes(&mut self) -> &mut StartOptions {
        &mut self.options
    }

    /// Decides one round.
    pub fn step(&mut self, view: &View) -> Step {
        if self.list == view.list {
            self.rounds_waited = self.rounds_before_bootstrap().min(self.rounds_waited + 1);
        } else {
            self.list = view.list.clone();
            self.rounds_waited = 0;
        }
        match &view.own {
            LocalState::Empty | LocalState::Backup if !view.list.contains_key(&self.options.name) => {
                Step::Exit
            }
            LocalState::Empty => self.when_empty(view),
            LocalState::Backup => self.with_backup(view),
            LocalState::Member(member) => {
                self.has_seen_cluster = true;
                self.with_data(member, view)
            }
            LocalState::Recovering(claim) => self.before_recovery(claim, view),
        }
    }

    /// Whether a cluster has answered or called since the process started, or has left quarantined files here.
    #[cfg(feature = "node")]
    pub(crate) const fn has_seen_cluster(&self) -> bool {
        self.has_seen_cluster
    }

    fn is_quiet(&self) -> bool {
        self.rounds_waited >= self.options.quiet_rounds
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lineage::successor;

    /// The step of the member `a` that sees this at `b` and `c`.
    fn step(own: MemberState, others: &[ProbedPeer]) -> Step {
        let list = ["a", "b", "c"].map(|name| (name.to_owned(), name.to_owned())).into();
        let named = |(peer, at): (&ProbedPeer, &str)| ProbedPeer {
            address: at.to_owned(),
            has_listed_name: true,
            ..peer.clone()
        };
        let sights = others.iter().zip(["b", "c"]).map(named).collect();
        LifeCycle::new(StartOptions::new("a".to_owned())).step(&View::new(
            LocalState::Member(own),
            list,
            sights,
        ))
    }

    #[test]
    fn a_recovery_does_not_start_beside_a_majority_of_an_old_release() {
        let own = MemberState { cluster: successor(7, 1), parent: Some(7), ..MemberState::default() };
        let old = ProbedPeer { is_old: true, ..ProbedPeer::new(String::new(), NodeId(2), Some(7)) };
        assert_eq!(step(own.clone(), std::slice::from_ref(&old)), Step::Serve);
        assert!(matches!(step(own, &[old.clone(), old]), Step::Stop(Conflict { cause: Cause::NotLost, .. })));
    }

    #[test]
    fn a_halted_member_remembers_the_silent_nodes_of_the_other_side() {
        let both = vec!["b".to_owned(), "c".to_owned()];
        let own =
            MemberState { cluster: 7, has_run: true, hold: Some(both.clone()), ..MemberState::default() };
        let recovered = ProbedPeer::new(String::new(), NodeId(2), Some(successor(7, 1)));
        assert!(matches!(step(own, &[recovered]), Step::Stop(conflict) if conflict.addresses == both));
    }

    #[test]
    fn a_member_waits_until_those_who_removed_it_have_committed_as_much() {
        let level = ProbedPeer { says_removed: true, ..ProbedPeer::new(String::new(), NodeId(2), Some(7)) };
        let behind = ProbedPeer { has_committed_less: true, ..level.clone() };
        for phase in [Phase::Starting, Phase::Left { is_removed: false }] {
            let own = MemberState { cluster: 7, has_run: true, phase, ..MemberState::default() };
            assert_eq!(step(own.clone(), std::slice::from_ref(&behind)), Step::AwaitProof);
            assert_eq!(step(own, &[behind.clone(), level.clone()]), Step::SetAside);
        }
    }

    #[test]
    fn one_member_that_confirms_the_writes_of_an_only_voter_is_enough() {
        let own = MemberState { cluster: 7, has_run: true, ..MemberState::default() };
        let peer = |lone_writes| ProbedPeer {
            says_removed: true,
            lone_writes,
            ..ProbedPeer::new(String::new(), NodeId(2), Some(7))
        };
        let alone = step(own.clone(), &[peer(LoneWrites::Unconfirmed)]);
        assert!(matches!(alone, Step::Stop(Conflict { cause: Cause::OtherHistory, .. })));
        assert_eq!(step(own, &[peer(LoneWrites::Unconfirmed), peer(LoneWrites::Confirmed)]), Step::SetAside);
    }

    #[test]
    fn without_self_healing_a_removed_member_ends_and_moves_no_file() {
        let (options, list) = StartOptions::without_names(&["b".to_owned()]);
        let peer = ProbedPeer { says_removed: true, ..ProbedPeer::new("b".to_owned(), NodeId(2), Some(7)) };
        for (phase, expected) in [
            (Phase::Starting, Step::Serve),
            (Phase::Running { has_leader: false }, Step::Leave),
            (Phase::Left { is_removed: false }, Step::Exit),
        ] {
            let own = LocalState::Member(MemberState {
                cluster: 7,
                has_run: true,
                phase,
                ..MemberState::default()
            });
            assert_eq!(
                LifeCycle::new(options.clone()).step(&View::new(own, list.clone(), vec![peer.clone()])),
                expected
            );
        }
    }

    #[test]
    fn a_second_recovery_is_refused_beside_the_first_cluster_and_does_not_stop_that() {
        let recovered = successor(7, 1);
        let claim = LocalState::Recovering(RecoveryClaim { cluster: recovered, ..RecoveryClaim::default() });
        let led = ProbedPeer { has_leader: true, ..ProbedPeer::new(String::new(), NodeId(2), Some(7)) };
        let mut life_cycle =
            LifeCycle::new(StartOptions { quiet_rounds: 0, ..StartOptions::new(String::new()) });
        assert!(matches!(life_cycle.step(&View::new(claim, List::new(), vec![led])), Step::Refuse { .. }));

        let own =
            MemberState { cluster: 7, phase: Phase::Running { has_leader: true }, ..MemberState::default() };
        let claimant =
            ProbedPeer { is_recovering: true, ..ProbedPeer::new(String::new(), NodeId(1), Some(recovered)) };
        assert_eq!(step(own, &[claimant]), Step::Serve);
    }

    #[test]
    fn a_second_recovery_is_refused_once_two_members_of_the_first_cluster_have_answered() {
        let claim = RecoveryClaim { cluster: successor(7, 1), ..RecoveryClaim::default() };
        let (options, list) = StartOptions::without_names(&["b".to_owned()]);
        let mut life_cycle = LifeCycle::new(options);
        let steps = [2, 3].map(|id| {
            let old = ProbedPeer::new("b".to_owned(), NodeId(id), Some(7));
            life_cycle.step(&View::new(LocalState::Recovering(claim.clone()), list.clone(), vec![old]))
        });
        assert!(matches!(steps, [Step::Listen, Step::Refuse { is_shared: false, .. }]), "{steps:?}");
    }

    #[test]
    fn a_restored_member_waits_six_seconds_for_a_list_of_one_name_unless_it_is_forced() {
        for (founding, rounds) in
            [(Bootstrap::WithAll, 24), (Bootstrap::AloneIfUnopposed, 24), (Bootstrap::Alone, 6)]
        {
            let (options, list) = StartOptions::without_names(&[]);
            let mut life_cycle = LifeCycle::new(StartOptions { founding, ..options });
            let view = View::new(LocalState::Backup, list, Vec::new());
            assert_eq!((0..99).find(|_| life_cycle.step(&view) != Step::Listen), Some(rounds));
        }
    }

    #[test]
    fn a_restored_member_with_a_list_of_one_name_does_not_begin_alone_if_a_cluster_calls() {
        for (founding, expected) in [
            (Bootstrap::WithAll, Step::Listen),
            (Bootstrap::AloneIfUnopposed, Step::Listen),
            (Bootstrap::Alone, Step::Form { is_alone: false }),
        ] {
            let (options, list) = StartOptions::without_names(&[]);
            let mut life_cycle = LifeCycle::new(StartOptions { founding, quiet_rounds: 0, ..options });
            let view = View { is_called: true, ..View::new(LocalState::Backup, list, Vec::new()) };
            assert_eq!(life_cycle.step(&view), expected);
        }
    }

    #[test]
    fn restored_members_do_not_bootstrap_together_if_an_unlisted_cluster_calls() {
        let empty = ProbedPeer::new("b".to_owned(), NodeId(0), None);
        let old_member = ProbedPeer { cluster: Some(7), ..empty.clone() };
        for (peer_at_first, expected) in
            [(empty.clone(), Step::Listen), (old_member, Step::Form { is_alone: false })]
        {
            let (options, list) = StartOptions::without_names(&["b".to_owned()]);
            let mut life_cycle = LifeCycle::new(StartOptions { quiet_rounds: 1, ..options });
            life_cycle.step(&View::new(LocalState::Backup, list.clone(), vec![peer_at_first]));
            let called = View { is_called: true, ..View::new(LocalState::Backup, list, vec![empty.clone()]) };
            assert_eq!(life_cycle.step(&called), expected);
        }
    }

    #[test]
    fn a_member_that_was_restored_alone_waits_for_all_once_it_has_met_a_rival() {
        let empty = ProbedPeer::new("b".to_owned(), NodeId(0), None);
        for (peer, is_alone) in [
            (ProbedPeer { is_recovering: true, ..empty.clone() }, false),
            (ProbedPeer { cluster: Some(7), ..empty.clone() }, false),
            (empty, true),
        ] {
            let (options, list) = StartOptions::without_names(&["b".to_owned()]);
            let mut life_cycle = LifeCycle::new(StartOptions {
                founding: Bootstrap::AloneIfUnopposed,
                quiet_rounds: 1,
                ..options
            });
            assert_eq!(
                life_cycle.step(&View::new(LocalState::Backup, list.clone(), vec![peer])),
                Step::Listen
            );
            assert_eq!(
                life_cycle.step(&View::new(LocalState::Backup, list, Vec::new())),
                Step::Form { is_alone }
            );
        }
    }

    #[test]
    fn of_two_members_that_have_restored_a_backup_one_forms_a_cluster() {
        let forms = |own: &str, other: &str| {
            let list = ["a", "b"].map(|name| (name.to_owned(), name.to_owned())).into();
            let peer =
                ProbedPeer { is_recovering: true, ..ProbedPeer::new(other.to_owned(), NodeId(0), None) };
            let view = View::new(LocalState::Backup, list, vec![peer]);
            let mut life_cycle = LifeCycle::new(StartOptions {
                founding: Bootstrap::Restore,
                ..StartOptions::new(own.to_owned())
            });
            (0..20).any(|_| life_cycle.step(&view) == Step::Form { is_alone: true })
        };
        assert!(forms("a", "b") && !forms("b", "a"));
    }

    #[test]
    fn a_recovery_counts_a_member_that_has_given_way_and_is_starting() {
        let voters = [(1..=3).map(NodeId).collect(), BTreeSet::new()];
        let own = LocalState::Recovering(RecoveryClaim {
            cluster: 7,
            survivors: [NodeId(1)].into(),
            voters,
            ..RecoveryClaim::default()
        });
        let other = ProbedPeer { is_recovering: true, ..ProbedPeer::new("b".to_owned(), NodeId(2), Some(7)) };
        let view = |sights| View::new(own.clone(), [("b".to_owned(), "b".to_owned())].into(), sights);
        let mut life_cycle = LifeCycle::new(StartOptions::new(String::new()));
        assert_eq!(life_cycle.step(&view(vec![other])), Step::Listen);
        let step = (0..10).map(|_| life_cycle.step(&view(Vec::new()))).find(|step| *step != Step::Listen);
        assert!(matches!(step, Some(Step::Refuse { is_shared: true, .. })), "{step:?}");
    }

    #[test]
    fn a_recovery_remembers_a_better_survivor_unless_it_claims_no_entry() {
        let entry = |index| LogId { index: crate::core::Index(index), ..LogId::ZERO };
        let verdict = |last| {
            let voters = [(1..=5).map(NodeId).collect(), BTreeSet::new()];
            let survivors = [NodeId(1)].into();
            let claim = RecoveryClaim { cluster: 7, survivors, last, voters, ..RecoveryClaim::default() };
            let list: List = [("b".to_owned(), "b".to_owned())].into();
            let view = |sights| View::new(LocalState::Recovering(claim.clone()), list.clone(), sights);
            let other =
                ProbedPeer { last: Some(entry(9)), ..ProbedPeer::new("b".to_owned(), NodeId(2), Some(7)) };
            let mut life_cycle = LifeCycle::new(StartOptions::new(String::new()));
            assert_eq!(life_cycle.step(&view(vec![other])), Step::Listen);
            (0..10).map(|_| life_cycle.step(&view(Vec::new()))).find(|step| *step != Step::Listen).unwrap()
        };
        assert!(matches!(verdict(entry(8)), Step::Refuse { objection: Objection::SurvivorAhead { .. }, .. }));
        assert_eq!([verdict(entry(9)), verdict(LogId::ZERO)], [Step::Recover, Step::Recover]);
    }

    #[test]
    fn an_old_volume_is_not_recovered_beside_members_whose_ids_it_does_not_know() {
        let voters = [(1..=3).map(NodeId).collect(), BTreeSet::new()];
        let claim = RecoveryClaim {
            cluster: 7,
            survivors: [NodeId(1)].into(),
            voters,
            learners: [NodeId(4)].into(),
            ..RecoveryClaim::default()
        };
        let step = |others: &[(u64, bool)]| {
            let peer = |&(id, has_leader)| ProbedPeer {
                has_leader,
                ..ProbedPeer::new(String::new(), NodeId(id), Some(7))
            };
            let view = View::new(
                LocalState::Recovering(claim.clone()),
                List::new(),
                others.iter().map(peer).collect(),
            );
            LifeCycle::new(StartOptions { quiet_rounds: 0, ..StartOptions::new(String::new()) }).step(&view)
        };
        assert!(matches!(
            step(&[(5, false), (6, false)]),
            Step::Refuse { objection: Objection::Majority { .. }, .. }
        ));
        assert!(matches!(step(&[(4, true)]), Step::Refuse { objection: Objection::Led { .. }, .. }));
        assert_eq!(step(&[(4, false)]), Step::Recover, "a learner does not count");
        assert_ne!(step(&[(5, false)]), Step::Recover, "a successor is a majority with the survivor");
        let alone = View::new(LocalState::Recovering(claim), List::new(), Vec::new());
        let first_step = LifeCycle::new(StartOptions::new(String::new())).step(&alone);
        assert_eq!(first_step, Step::Listen, "members that it does not know may still call");
        let called = View { is_called: true, ..alone };
        let mut life_cycle =
            LifeCycle::new(StartOptions { quiet_rounds: 0, ..StartOptions::new(String::new()) });
        assert!(matches!(life_cycle.step(&called), Step::Refuse { objection: Objection::Called, .. }));
    }

    #[test]
    fn a_restored_backup_forms_no_cluster_beside_one_that_answers() {
        let list: List = ["a", "b"].map(|name| (name.to_owned(), name.to_owned())).into();
        let options = StartOptions {
            founding: Bootstrap::Restore,
            quiet_rounds: 0,
            ..StartOptions::new("a".to_owned())
        };
        for (cluster, expected) in [(Some(7), Step::Listen), (None, Step::Form { is_alone: true })] {
            let view = View::new(
                LocalState::Backup,
                list.clone(),
                vec![ProbedPeer::new("b".to_owned(), NodeId(2), cluster)],
            );
            assert_eq!(LifeCycle::new(options.clone()).step(&view), expected);
        }
    }

    #[test]
    fn a_restored_backup_does_not_begin_alone_beside_a_node_that_rejects_it() {
        for founding in [Bootstrap::Alone, Bootstrap::AloneIfUnopposed, Bootstrap::Restore] {
            let (options, list) = StartOptions::without_names(&["b".to_owned()]);
            let mut view = View::new(LocalState::Backup, list, Vec::new());
            view.rejections.insert("b".to_owned(), String::new());
            let mut life_cycle = LifeCycle::new(StartOptions { founding, quiet_rounds: 0, ..options });
            assert_ne!(life_cycle.step(&view), Step::Form { is_alone: true }, "{founding:?}");
            view.rejections.clear();
            assert_eq!(life_cycle.step(&view), Step::Form { is_alone: true }, "{founding:?}");
        }
    }

    #[test]
    fn a_recovered_member_does_not_first_start_beside_a_node_that_rejects_it() {
        for has_run in [false, true] {
            let (options, list) = StartOptions::without_names(&["b".to_owned()]);
            let own = MemberState {
                cluster: successor(7, 1),
                parent: Some(7),
                has_founded_alone: true,
                has_run,
                ..MemberState::default()
            };
            let mut view = View::new(LocalState::Member(own), list, Vec::new());
            view.rejections.insert("b".to_owned(), String::new());
            assert_eq!(LifeCycle::new(options).step(&view) == Step::Serve, has_run);
        }
    }

    #[test]
    fn a_stray_member_stops_no_larger_cluster_whose_other_member_restarts() {
        let own =
            MemberState { cluster: 7, phase: Phase::Running { has_leader: true }, ..MemberState::default() };
        let stray = [ProbedPeer { has_leader: true, ..ProbedPeer::new(String::new(), NodeId(1), Some(9)) }];
        assert_eq!(step(MemberState { voters: 3, ..own.clone() }, &stray), Step::Serve);
        assert!(matches!(step(MemberState { voters: 1, ..own.clone() }, &stray), Step::Stop(_)));
        let lonely = MemberState { voters: 3, phase: Phase::Running { has_leader: false }, ..own };
        assert_eq!(step(lonely.clone(), &stray), Step::Serve);
        assert!(matches!(step(lonely, &[stray[0].clone(), stray[0].clone()]), Step::Stop(_)));
    }
}
