//! Leader priorities. The election timeout is `TIMEOUT` ticks.

use raft::core::{Change, Configuration, Member, NodeId};

use super::{Cluster, FAST, SECOND, SEEDS};

const TIMEOUT: u64 = 60;

impl Cluster {
    fn with_priorities(seed: u64, priorities: &[u8]) -> Self {
        let mut cluster = Self::new(seed, &vec![FAST; priorities.len()], 1);
        cluster.set_priorities(priorities);
        cluster
    }

    fn set_priorities(&mut self, priorities: &[u8]) {
        for at in 0..self.hosts.len() {
            self.raft(at).set_priorities((1..).map(NodeId).zip(priorities.iter().copied()).collect());
        }
    }

    fn cut_off(&mut self, those: &[usize]) {
        self.cut = those.iter().map(|at| NodeId(*at as u64 + 1)).collect();
    }

    fn write_for(&mut self, ticks: u64) {
        let end = self.now + ticks;
        while self.now < end {
            self.write();
        }
    }
}

#[test]
#[ignore = "ci tier"]
fn the_highest_priority_leads_and_stays() {
    for seed in 0..SEEDS {
        let mut cluster = Cluster::new(seed, &[FAST; 3], 1);
        cluster.write();
        cluster.set_priorities(&[2, 3, 4]);
        cluster.write_for(12 * TIMEOUT);
        assert_eq!(cluster.leader(), Some(2), "seed {seed}");
        assert!(cluster.led.len() <= 2, "seed {seed}: it went by way of another member");
    }
    let mut cluster = Cluster::with_priorities(1, &[2, 2, 1]);
    cluster.write_for(15 * TIMEOUT);
    assert_eq!(cluster.leader_changes(), 0, "between equals");
}

#[test]
#[ignore = "ci tier"]
fn the_next_priority_follows_a_silent_leader() {
    for seed in 0..SEEDS {
        let mut cluster = Cluster::with_priorities(seed, &[3, 1, 1, 2, 1]);
        cluster.write_for(12 * TIMEOUT);
        cluster.cut_off(&[0]);
        assert!(cluster.write() < 3 * TIMEOUT / 2, "seed {seed}");
        assert_eq!(cluster.leader(), Some(3), "seed {seed}");
    }
}

#[test]
#[ignore = "ci tier"]
fn two_sites_and_a_third_vote_lose_either_site() {
    for seed in 0..SEEDS {
        let mut cluster = Cluster::with_priorities(seed, &[3, 3, 2, 2, 0]);
        for (site, other) in [([0, 1], 2..4), ([2, 3], 0..2)] {
            cluster.write_for(15 * TIMEOUT);
            assert!(cluster.leader().unwrap() < 2, "seed {seed}: not at the preferred site");
            cluster.cut_off(&site);
            let pause = cluster.write();
            assert!(pause < 2 * TIMEOUT, "seed {seed}: {pause} ticks without {site:?}");
            assert!(other.contains(&cluster.leader().unwrap()), "seed {seed}");
            cluster.write_for(3 * TIMEOUT);
            cluster.cut_off(&[]);
        }
    }
}

#[test]
fn the_last_resort_is_not_elected_if_another_can_be() {
    for seed in 0..3 * SEEDS {
        let mut cluster = Cluster::new(seed, &[FAST; 3], 1);
        // It does not hold back by itself.
        [0, 2].into_iter().for_each(|at| cluster.raft(at).set_priorities([(NodeId(2), 0)].into()));
        cluster.write();
        assert_ne!(cluster.leader(), Some(1), "seed {seed}");
    }
}

#[test]
fn the_last_resort_leads_while_only_it_has_the_log() {
    let mut cluster = Cluster::with_priorities(1, &[2, 1, 0]);
    cluster.write_for(15 * TIMEOUT);
    cluster.cut_off(&[1]);
    cluster.write_for(TIMEOUT / 2);
    cluster.cut_off(&[0]);
    assert!(cluster.write() < 3 * TIMEOUT);
    assert_eq!(cluster.leader(), Some(2));
    cluster.write_for(3 * TIMEOUT);
    assert_eq!(cluster.leader(), Some(1));
}

/// Each thinks that the other is the last resort, as during a change of the settings.
#[test]
fn members_that_disagree_about_priorities_elect_a_leader() {
    for seed in 0..SEEDS {
        let mut cluster = Cluster::of(&Configuration::of_voters([1, 2].map(NodeId)), seed, &[FAST; 2], 1);
        cluster.raft(0).set_priorities([(NodeId(2), 0)].into());
        cluster.raft(1).set_priorities([(NodeId(1), 0)].into());
        assert!(cluster.write() < 8 * TIMEOUT, "seed {seed}");
    }
}

#[test]
fn a_member_that_does_not_keep_up_gets_no_leadership() {
    let mut cluster = Cluster::new(1, &[FAST; 3], 1);
    cluster.write();
    let mut priorities = [1; 3];
    let slow = (cluster.leader().unwrap() + 1) % 3;
    (priorities[slow], cluster.hosts[slow].fsync) = (2, (3 * TIMEOUT / 4, 3 * TIMEOUT / 4));
    cluster.set_priorities(&priorities);
    assert_eq!(cluster.leader_changes(), 0);
    cluster.hosts[slow].fsync = FAST;
    cluster.write_for(13 * TIMEOUT);
    assert_eq!(cluster.leader(), Some(slow));
}

#[test]
#[ignore = "ci tier"]
fn a_flapping_member_does_not_make_the_leadership_flap() {
    let mut cluster = Cluster::with_priorities(1, &[2, 1, 1]);
    cluster.write_for(15 * TIMEOUT);
    let before = cluster.led.len();
    for _ in 0..20 {
        cluster.cut_off(&[0]);
        cluster.write_for(3 * TIMEOUT);
        cluster.cut_off(&[]);
        cluster.write_for(15 * TIMEOUT);
    }
    assert_eq!(cluster.led.len() - before, 3, "away, back once, and away");
    while cluster.leader() != Some(0) {
        assert!(cluster.now < 3_000 * TIMEOUT, "it is never forgiven");
        (0..SECOND).for_each(|_| cluster.tick());
    }
}

#[test]
#[ignore = "ci tier"]
fn a_preferred_voter_that_reaches_only_the_leader_is_asked_ever_more_rarely() {
    let mut cluster = Cluster::with_priorities(1, &[3, 2, 1, 1, 1]);
    cluster.cut_links = [3, 4, 5].map(|other| (NodeId(1), NodeId(other))).into();
    cluster.write_for(300 * TIMEOUT);
    assert!((2..=9).contains(&cluster.led.len()), "{:?}", cluster.led);
}

#[test]
fn a_member_that_keeps_dropping_to_priority_0_does_not_make_the_leadership_flap() {
    let mut cluster = Cluster::with_priorities(1, &[2, 1, 1]);
    cluster.write_for(15 * TIMEOUT);
    let before = cluster.led.len();
    for _ in 0..3 {
        cluster.set_priorities(&[0, 1, 1]);
        cluster.write_for(3 * TIMEOUT);
        cluster.set_priorities(&[2, 1, 1]);
        cluster.write_for(15 * TIMEOUT);
    }
    assert_eq!(cluster.led.len() - before, 3, "away, back once, and away");
}

#[test]
fn a_priority_that_is_set_just_after_the_start_counts() {
    for seed in 0..3 * SEEDS {
        let mut cluster = Cluster::new(seed, &[FAST; 3], 1);
        cluster.raft(1).set_priorities([(NodeId(2), 0)].into());
        cluster.write();
        assert_ne!(cluster.leader(), Some(1), "seed {seed}");
    }
}

#[test]
fn a_member_keeps_its_failures_under_a_new_id() {
    let mut voters = Configuration::of_voters([1, 2, 3].map(NodeId));
    voters.nodes.insert(NodeId(1), Member::at("a:1"));
    let mut cluster = Cluster::of(&voters, 1, &[FAST; 4], 1);
    cluster.set_priorities(&[2, 1, 1, 2]);
    for _ in 0..2 {
        cluster.cut_off(&[]);
        cluster.write_for(15 * TIMEOUT);
        assert_eq!(cluster.leader(), Some(0));
        cluster.cut_off(&[0]);
        cluster.write_for(3 * TIMEOUT);
    }
    let leader = cluster.leader().unwrap();
    let join = Change::AddLearner { id: NodeId(4), member: Member::at("a:1"), joining: true };
    cluster.raft(leader).propose_change(&[join]).unwrap();
    cluster.write_for(30 * TIMEOUT);
    assert_eq!(cluster.leader(), Some(leader));
    cluster.write_for(15 * TIMEOUT);
    assert_eq!(cluster.leader(), Some(3));
}
