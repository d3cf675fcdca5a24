//! Slow is not dead: cores with the default settings, on disks and links that take time. A tick stands for 10 ms.

mod priority;

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use raft::core::{Change, Config, Configuration, Lease, Member, Message, NodeId, Raft, RoleName, Term};

use crate::common::{Node, Rng};

const SECOND: u64 = 100;
const SEEDS: u64 = 10;

/// How many ticks an fsync takes: at least and at most.
type Fsync = (u64, u64);
const FAST: Fsync = (0, 0);
const SLOW: Fsync = (2 * SECOND, 2 * SECOND);
const HUNG: Fsync = (1 << 40, 1 << 40);

struct Host {
    node: Node,
    fsync: Fsync,
    /// When the running fsync ends, and how many Readies it covers.
    syncing: Option<(u64, usize)>,
}

struct Cluster {
    hosts: Vec<Host>,
    link_ticks: u64,
    /// Messages with their times of arrival.
    network: VecDeque<(u64, Message)>,
    now: u64,
    rng: Rng,
    /// The terms that have had a leader.
    led: BTreeSet<Term>,
    /// The members whose messages are lost, both ways.
    cut: BTreeSet<NodeId>,
    /// The same for single links.
    cut_links: BTreeSet<(NodeId, NodeId)>,
}

impl Cluster {
    /// Starts one voter on each disk.
    fn new(seed: u64, disks: &[Fsync], link_ticks: u64) -> Self {
        let voters = Configuration::of_voters((1..=disks.len() as u64).map(NodeId));
        Self::of(&voters, seed, disks, link_ticks)
    }

    fn of(configuration: &Configuration, seed: u64, disks: &[Fsync], link_ticks: u64) -> Self {
        let ids = || (1..=disks.len() as u64).map(NodeId);
        let hosts = ids().zip(disks).map(|(id, &fsync)| {
            let mut node = Node::new(Config { seed, ..Config::new(id) }, configuration);
            let raft = node.raft.as_mut().unwrap();
            ids().filter(|peer| *peer != id).for_each(|peer| raft.report_connected(peer));
            Host { node, fsync, syncing: None }
        });
        let (network, led, cut, cut_links) = Default::default();
        Self { hosts: hosts.collect(), link_ticks, network, now: 0, rng: Rng::new(seed), led, cut, cut_links }
    }

    fn raft(&mut self, at: usize) -> &mut Raft {
        self.hosts[at].node.raft.as_mut().unwrap()
    }

    fn leader(&self) -> Option<usize> {
        let leads = |raft: &Raft| raft.role() == RoleName::Leader;
        let is_leader = |(id, host): (u64, &Host)| {
            !self.cut.contains(&NodeId(id)) && host.node.raft.as_ref().is_some_and(leads)
        };
        (1..).zip(&self.hosts).position(is_leader)
    }

    fn tick(&mut self) {
        self.now += 1;
        for raft in self.hosts.iter_mut().filter_map(|host| host.node.raft.as_mut()) {
            raft.observe_time(self.now * 10_000_000);
            raft.tick();
        }
        loop {
            (0..self.hosts.len()).for_each(|at| self.work(at));
            let Some((_, message)) = self.network.pop_front_if(|(at, _)| *at <= self.now) else { break };
            let (low, high) = (message.from.min(message.to), message.from.max(message.to));
            if self.cut.contains(&low) || self.cut.contains(&high) || self.cut_links.contains(&(low, high)) {
                continue;
            }
            if let Some(raft) = &mut self.hosts[message.to.0 as usize - 1].node.raft {
                raft.step(message).unwrap();
            }
        }
        if let Some(leader) = self.leader() {
            let term = self.raft(leader).hard_state().term;
            self.led.insert(term);
        }
    }

    /// Does what a host can do now. Its disk syncs everything that has arrived at once.
    fn work(&mut self, at: usize) {
        let Host { node, fsync: (least, most), syncing } = &mut self.hosts[at];
        let mut sent = Vec::new();
        loop {
            while let Some(ready) = node.take_ready() {
                sent.extend(ready.messages);
            }
            let Some(first) = node.writes.front() else { break };
            let (ends, count) = *syncing.get_or_insert_with(|| {
                if first.hard_state.is_none() && first.entries.is_empty() {
                    return (self.now, 1);
                }
                (self.now + *least + self.rng.0.below(*most - *least + 1), node.writes.len())
            });
            if ends > self.now {
                break;
            }
            *syncing = None;
            sent.extend(node.sync(count));
            node.report();
        }
        node.apply(usize::MAX);
        self.network.extend(sent.into_iter().map(|message| (self.now + self.link_ticks, message)));
    }

    /// Proposes a command as soon as there is a leader, until a leader has applied it. Returns how many ticks that took.
    fn write(&mut self) -> u64 {
        let (began, mut proposed) = (self.now, None);
        loop {
            assert!(self.now - began < 60 * SECOND, "no write succeeds; terms with a leader: {:?}", self.led);
            self.tick();
            let Some(leader) = self.leader() else { continue };
            let (applied, raft) = (self.hosts[leader].node.machine.last, self.raft(leader));
            match proposed.filter(|id: &raft::core::LogId| id.term == raft.hard_state().term) {
                Some(id) if applied >= id => return self.now - began,
                Some(_) => {}
                None => proposed = raft.propose(Bytes::from_static(b"x")).ok(),
            }
        }
    }

    /// Writes for a minute. Returns how often the leader has changed.
    fn leader_changes(&mut self) -> usize {
        let (end, before) = (self.now + 60 * SECOND, self.led.len());
        while self.now < end {
            self.write();
        }
        self.led.len() - before
    }
}

#[test]
#[ignore = "ci tier"]
fn the_leader_stays_if_all_disks_become_slow() {
    for (own, others) in [((90, 90), (70, 70)), (SLOW, SLOW), (SLOW, (SECOND, 2 * SECOND)), (SLOW, (70, 70))]
    {
        let mut cluster = Cluster::new(1, &[FAST; 3], 0);
        cluster.write();
        let leader = cluster.leader().unwrap();
        cluster.hosts.iter_mut().for_each(|host| host.fsync = others);
        cluster.hosts[leader].fsync = own;
        assert_eq!(cluster.leader_changes(), 0, "{own:?} beside {others:?}");
    }
}

#[test]
#[ignore = "ci tier"]
fn the_leadership_settles_on_disks_of_changing_speed() {
    for seed in 0..SEEDS {
        let mut cluster = Cluster::new(seed, &[(0, 2 * SECOND); 3], 0);
        cluster.leader_changes();
        assert_eq!(cluster.leader_changes(), 0, "seed {seed}");
    }
}

#[test]
#[ignore = "ci tier"]
fn slow_disks_elect_a_leader_at_the_start_and_after_a_crash() {
    for (seed, size) in (0..SEEDS).flat_map(|seed| [(seed, 3), (seed, 5)]) {
        let mut cluster = Cluster::new(seed, &vec![SLOW; size], 0);
        // Two writes for the votes and two for the entries, and perhaps a split vote.
        assert!(cluster.write() < 18 * SECOND, "seed {seed}, {size} members, {} ticks", cluster.now);
        let leader = cluster.leader().unwrap();
        cluster.hosts[leader].node.crash(0, None);
        let ticks = cluster.write();
        assert!(ticks < 10 * SECOND, "seed {seed}, {size} members, {ticks} ticks");
        assert_eq!(cluster.led.len(), 2, "seed {seed}, {size} members");
    }
}

#[test]
#[ignore = "ci tier"]
fn a_member_with_a_fast_disk_is_elected_by_slow_ones() {
    for seed in 0..SEEDS {
        let mut cluster = Cluster::new(seed, &[FAST, SLOW, SLOW], 0);
        cluster.write();
        assert_eq!(cluster.leader_changes(), 0, "seed {seed}");
    }
}

#[test]
#[ignore = "ci tier"]
fn one_leader_lasts_on_slow_links() {
    let lease = Some(Lease { duration_ms: 500, drift_ppm: 1_000 });
    for (seed, lease) in (0..SEEDS).zip([None, lease].into_iter().cycle()) {
        let voters = Configuration { lease, ..Configuration::of_voters([1, 2, 3].map(NodeId)) };
        for (disk, link_ticks) in [(FAST, SECOND), (SLOW, SECOND / 4), (SLOW, SECOND)] {
            let mut cluster = Cluster::of(&voters, seed, &[disk; 3], link_ticks);
            assert!(cluster.write() < 40 * SECOND, "seed {seed}, {disk:?}, {link_ticks} ticks each way");
            assert_eq!(cluster.leader_changes(), 0, "seed {seed}, {disk:?}, {link_ticks} ticks each way");
        }
    }
}

#[test]
fn a_hung_disk_is_left_within_a_second_also_after_a_slow_time() {
    for seed in 0..SEEDS {
        let mut cluster = Cluster::new(seed, &[SLOW; 3], 1);
        cluster.write();
        cluster.hosts.iter_mut().for_each(|host| host.fsync = (0, 2));
        (0..10).for_each(|_| _ = cluster.write());
        let leader = cluster.leader().unwrap();
        cluster.hosts[leader].fsync = HUNG;
        let ticks = cluster.write();
        assert!(ticks < SECOND, "seed {seed}, {ticks} ticks");
    }
}

#[test]
fn a_hung_disk_is_left_for_slow_ones() {
    let mut cluster = Cluster::new(1, &[SLOW; 3], 0);
    cluster.write();
    let leader = cluster.leader().unwrap();
    cluster.hosts[leader].fsync = HUNG;
    assert!(cluster.write() < 30 * SECOND);
    assert_eq!(cluster.leader_changes(), 0);
}

#[test]
fn a_busy_leader_hands_over_on_slow_disks_and_links() {
    for (disk, link_ticks) in [(SLOW, 0), (FAST, SECOND)] {
        let mut cluster = Cluster::new(1, &[disk; 3], link_ticks);
        (0..3).for_each(|_| _ = cluster.write());
        let old = cluster.leader().unwrap();
        let new = (old + 1) % 3;
        cluster.raft(old).propose(Bytes::from_static(b"x")).unwrap();
        cluster.raft(old).transfer_leader(Some(NodeId(new as u64 + 1))).unwrap();
        cluster.write();
        assert_eq!(cluster.leader(), Some(new), "{disk:?}, {link_ticks} ticks each way");
    }
}

#[test]
#[ignore = "ci tier"]
fn a_learner_that_is_as_slow_as_the_voters_becomes_one() {
    let voters = Configuration::of_voters([1, 2, 3].map(NodeId));
    let mut cluster = Cluster::of(&voters, 1, &[SLOW; 4], 0);
    cluster.write();
    let (leader, id) = (cluster.leader().unwrap(), NodeId(4));
    let join = Change::AddLearner { id, member: Member::default(), joining: true };
    cluster.raft(leader).propose_change(&[join]).unwrap();
    for _ in 0..30 * SECOND {
        cluster.raft(leader).propose(Bytes::from_static(b"x")).unwrap();
        cluster.tick();
    }
    assert!(cluster.raft(leader).configuration().is_voter(id));
}
