//! Sequences of faults that lead a cluster into states which independent faults rarely reach.
//!
//! Most of them take away what a node remembers at the moment when only this node remembers it, or let a leader go on
//! that has been replaced without noticing.

use std::collections::BTreeSet;

use super::{Draw, MILLISECOND, SHORTER};
use crate::plan::{
    Cut, DamagedFile, Fault, JobWorker, LeaderTrigger, Lost, Step, Target, TriggerEvent, Voter,
};

impl Draw<'_> {
    /// The nodes that form the cluster, in random order.
    fn shuffled_members(&mut self) -> Vec<u8> {
        let mut order: Vec<u8> = (1..=self.scenario.nodes).collect();
        self.random.shuffle(&mut order);
        order
    }

    /// How many other nodes can stay with the leader without giving it a majority.
    fn minority_with_leader(&mut self) -> u8 {
        let others = (u64::from(self.scenario.nodes) - 1) / 2;
        self.random.below(others.max(1)) as u8
    }

    /// Finds nodes that forget their vote in a crash (§3.4: a vote is stored before it is granted).
    ///
    /// All nodes restart, split into two groups that cannot reach each other. One more node reaches both groups and has
    /// the decisive vote. It votes for a candidate of one group and crashes. When it is back, it cannot reach that
    /// candidate, and the other group asks for its vote. If it votes again, one term has two leaders.
    pub(super) fn lost_vote(&mut self, at_ns: u64) {
        let order = self.shuffled_nodes();
        let (left, right) = order[1..].split_at((order.len() - 1) / 2);
        let cut =
            Cut::Between { left: left.iter().copied().collect(), right: right.iter().copied().collect() };
        let for_ns = self.random.between(1_000, 3_000) * MILLISECOND;
        self.add(at_ns, Fault::Cut { cut, for_ns });
        self.add(at_ns + 1, Fault::PowerCut { spares_leader: false, down_ns: MILLISECOND });
        let (after_ns, down_ns) = (self.short_delay(), self.random.between(1, 10) * MILLISECOND);
        let node = Target::Node(order[0]);
        let isolate_ns = for_ns;
        let event = TriggerEvent::VoteGranted;
        let fault = Fault::CrashWhen { node, event, after_ns, down_ns, isolate_ns, calls: 0, jobs: 0 };
        self.add(at_ns + 2, fault);
    }

    /// Finds nodes that forget in a crash that they follow a new leader (§3.4: the term is stored before anything is
    /// acknowledged in it).
    ///
    /// The leader is paused until another node leads. The nodes that could complete the new leader's majority crash
    /// right after they have acknowledged its first entries, and then hear only the old leader, which still believes
    /// that it leads.
    pub(super) fn lost_term(&mut self, at_ns: u64) {
        let order = self.shuffled_members();
        let (old, rest) = (order[0], &order[1..]);
        let (witnesses, others) = rest.split_at(rest.len() / 2);
        self.add(at_ns, Fault::Transfer { to: Some(old) });
        let at_ns = at_ns + self.random.between(200, 800) * MILLISECOND;
        let for_ns = self.random.between(800, 2_500) * MILLISECOND;
        let cut = Cut::OneWay { from: others.iter().copied().collect(), to: [old].into() };
        self.add(at_ns, Fault::Cut { cut, for_ns });
        let paused_ns = self.random.between(100, 800) * MILLISECOND;
        self.add(at_ns, Fault::Pause { node: Target::Node(old), for_ns: paused_ns });
        for &witness in witnesses {
            let (node, event) = (Target::Node(witness), TriggerEvent::NewLeaderAcknowledged);
            let (after_ns, down_ns) = (self.short_delay(), self.random.between(1, 10) * MILLISECOND);
            let isolate_ns = for_ns;
            let fault = Fault::CrashWhen { node, event, after_ns, down_ns, isolate_ns, calls: 0, jobs: 0 };
            self.add(at_ns + 1, fault);
        }
    }

    /// Finds nodes that forget entries which they have acknowledged (§3.8).
    ///
    /// Two groups take turns: one node belongs to both majorities, first to that of one group, then to that of the
    /// other. Each time in between it crashes, and its disk may be damaged. So if it forgets an entry, no node of the
    /// next majority knows that entry.
    pub(super) fn majority_shift(&mut self, mut at_ns: u64) {
        let order = self.shuffled_members();
        let (shared, rest) = (order[0], &order[1..]);
        let (mut inside, mut outside) = rest.split_at(rest.len() / 2);
        for turn in 0..self.random.between(2, 4) {
            let cut = Cut::Between {
                left: outside.iter().copied().collect(),
                right: inside.iter().copied().chain([shared]).collect(),
            };
            let for_ns = self.random.between(400, 1_500) * MILLISECOND;
            if turn > 0 {
                self.forget(at_ns - 1, shared);
            }
            // Begins before the previous cut ends, so that the groups never meet.
            self.add(at_ns.saturating_sub(2), Fault::Cut { cut, for_ns });
            at_ns += for_ns;
            (inside, outside) = (outside, inside);
        }
    }

    /// A node loses unsynced data or a part of its files, and maybe crashes again while it recovers or soon after.
    fn forget(&mut self, at_ns: u64, id: u8) {
        let (node, down_ns) = (Target::Node(id), self.random.between(1, 50) * MILLISECOND);
        let (silent, keeps_unsynced, again_after_calls) = (true, false, 0);
        let crash = |down_ns| Fault::Crash { node, down_ns, silent, keeps_unsynced, again_after_calls };
        let lost = match self.random.below(6) {
            0..=2 => Fault::Damage { node, file: DamagedFile::Log, down_ns },
            3 => Fault::Damage { node, file: DamagedFile::Store, down_ns },
            _ => crash(down_ns),
        };
        self.add(at_ns, lost);
        let again_ns = self.random.between(1, 20) * MILLISECOND;
        match self.random.below(3) {
            0 => {
                let calls = self.random.between(1, 5);
                let again = Fault::CrashAtDiskCall { node, calls, down_ns: again_ns, writes: true };
                self.add(at_ns + down_ns, again);
            }
            1 => {
                let up_ns = self.random.between(2, 60) * MILLISECOND;
                self.add(at_ns + down_ns + up_ns, crash(again_ns));
            }
            _ => {}
        }
    }

    /// Holds the messages of one link while its leader loses the leadership and gets it back. So messages of its
    /// earlier term arrive in a later one, and meanwhile its log was truncated (rule 6).
    pub(super) fn held_link(&mut self, at_ns: u64) {
        let order = self.shuffled_members();
        let leader = order[0];
        self.add(at_ns, Fault::Transfer { to: Some(leader) });
        let at_ns = at_ns + self.random.between(200, 600) * MILLISECOND;
        let away_ns = self.random.between(300, 1_200) * MILLISECOND;
        let back_ns = self.random.between(300, 1_500) * MILLISECOND;
        let other = order[order.len() - 1];
        let (from, to) = if self.random.chance(500) { (leader, other) } else { (other, leader) };
        let held = Cut::OneWay { from: [from].into(), to: [to].into() };
        self.add(at_ns, Fault::Cut { cut: held, for_ns: away_ns + back_ns });
        let alone = Cut::Between { left: [leader].into(), right: order[1..].iter().copied().collect() };
        let alone_ns = at_ns + self.short_delay();
        self.add(alone_ns, Fault::Cut { cut: alone, for_ns: away_ns });
        self.add(at_ns + away_ns + 50 * MILLISECOND, Fault::Transfer { to: Some(leader) });
    }

    /// A disk is nearly full again and again, so that a copy of the store begins and then has no space.
    pub(super) fn tight_disk(&mut self) {
        let node = Target::Node(self.shuffled_members()[0]);
        // Long enough for the node to measure its free space twice.
        let for_ns = 10 * self.scenario.raft.tick_ns;
        let mut at_ns = self.scenario.chaos_ns / 3;
        for _ in 0..12 {
            self.add(at_ns, Fault::DiskFull { node, free_bytes: 30_000, for_ns });
            at_ns += 2 * for_ns + self.random.below(for_ns);
        }
    }

    /// Holds a follower's acknowledgements until the leader has lost these entries and leads again (rule 6). That takes five
    /// nodes: the other three must elect a leader that lacks the entries. Any other fault would spoil this, so it comes first.
    pub(super) fn held_acknowledgement(&mut self) {
        let order = self.shuffled_members();
        let (leader, follower) = (order[0], order[1]);
        let timeout_ns = self.scenario.raft.election_timeout_ns();
        let at_ns = timeout_ns + self.random.between(0, 100) * MILLISECOND;
        // Together shorter than the time after which a silent connection is closed.
        let (away_ns, back_ns) = ((5 * timeout_ns).min(1_800 * MILLISECOND), 300 * MILLISECOND);
        // The first leader lease keeps its time.
        for later in self.faults.iter_mut().filter(|scheduled| scheduled.at_ns > 0) {
            later.at_ns += at_ns + away_ns + back_ns;
        }
        self.add(at_ns - timeout_ns, Fault::Transfer { to: Some(leader) });
        let cut =
            |left: u8| Cut::Between { left: [left].into(), right: order[2..].iter().copied().collect() };
        let held = Cut::OneWay { from: [follower].into(), to: [leader].into() };
        self.add(at_ns, Fault::Cut { cut: held, for_ns: away_ns + back_ns });
        self.add(at_ns, Fault::Cut { cut: cut(follower), for_ns: away_ns + back_ns });
        self.add(at_ns, Fault::Cut { cut: cut(leader), for_ns: away_ns });
        for attempt in 1..=2 {
            self.add(at_ns + away_ns + attempt * back_ns / 3, Fault::Transfer { to: Some(leader) });
        }
    }

    /// The leader's clock stops or runs slowly, and a partition hides from it that another leader was elected. It must
    /// not answer reads from its own state alone (§6.4).
    pub(super) fn deposed_leader(&mut self, mut at_ns: u64) {
        if self.scenario.lease.is_some() && self.random.chance(250) {
            at_ns = self.longer_lease(at_ns);
        }
        let for_ns = self.random.between(300, 2_000) * MILLISECOND;
        let node = Target::Leader;
        match self.scenario.drift_ppm_max() {
            // The followers' clocks run as fast as allowed, and the leader's clock as slowly as allowed. So the lease
            // ends as late as possible, compared with the promises that it relies on.
            Some(max) => {
                for id in 1..=self.scenario.machines() {
                    self.add(at_ns, Fault::ClockDrift { node: Target::Node(id), ppm: i64::from(max) });
                }
                self.add(at_ns, Fault::ClockDrift { node, ppm: 0 });
            }
            None if self.scenario.lease.is_some() => {
                self.add(at_ns, Fault::ClockDrift { node, ppm: -900_000 })
            }
            None => self.add(at_ns, Fault::ClockFreeze { node, for_ns }),
        }
        // Often the leader's links are slow before it is cut off. If then only its own messages are lost, it gets late
        // answers for a while, and does not hear of the next election in time.
        let with = self.minority_with_leader();
        let (slow_ns, lost) = match self.random.below(5) {
            0 | 1 => {
                let quarters = self.random.between(1, 3) as u32;
                let slowest = self.slowest_factor(self.scenario.network.latency.typical_ns());
                let factor = (slowest / 4).saturating_mul(quarters).max(2);
                (self.slow_leader(at_ns, for_ns, true, factor), Lost::Sent)
            }
            2 => {
                let factor = self.slow_factor();
                (self.slow_leader(at_ns, for_ns, false, factor), *self.random.pick(&[Lost::All, Lost::Sent]))
            }
            _ => (0, *self.random.pick(&[Lost::All, Lost::All, Lost::Sent])),
        };
        let cut = match self.random.chance(600) {
            true => Cut::LeaderSideAndClients { with, lost },
            false => Cut::LeaderSide { with, lost },
        };
        let at_ns = at_ns + slow_ns;
        if self.random.chance(300) {
            // It gets a membership change when it has appended entries that nobody else has.
            let (old, late_ns) = (self.voter(), self.random.between(10, for_ns / MILLISECOND) * MILLISECOND);
            let steps = match self.random.below(3) {
                0 => vec![Step::Demote(old)],
                _ => vec![Step::Remove(old)],
            };
            self.add(at_ns, Fault::Change { steps, late_ns });
        }
        self.add(at_ns + 1, Fault::Cut { cut, for_ns });
        if self.random.chance(250) {
            // The others must remember what they promised to the old leader.
            let after_ns = self.random.between(1, 50) * MILLISECOND;
            self.add(at_ns + after_ns, Fault::PowerCut { spares_leader: true, down_ns: MILLISECOND });
        }
    }

    /// The lease becomes longer while half of the followers have slow disks, and then only these reach the leader. They
    /// promise only the shorter lease until they have stored the longer one (§6.4.1). Returns when to cut off the leader.
    fn longer_lease(&mut self, at_ns: u64) -> u64 {
        let order = self.shuffled_members();
        let (leader, rest) = (order[0], &order[1..]);
        let (slow, others) = rest.split_at(rest.len() / 2);
        let duration_ms = self.scenario.lease.map_or(0, |lease| lease.duration_ms);
        self.add(at_ns, Fault::Transfer { to: Some(leader) });
        self.add(at_ns, Fault::Lease { duration_ms: duration_ms / SHORTER });
        let at_ns = at_ns + self.random.between(500, 1_500) * MILLISECOND;
        let (factor, for_ns) = (
            self.slowest_factor(self.scenario.job_delays.wal.typical_ns()),
            self.random.between(20, 400) * MILLISECOND,
        );
        for &id in slow {
            self.add(at_ns, Fault::SlowDisk { node: Target::Node(id), factor, for_ns });
        }
        self.add(at_ns + 1, Fault::Lease { duration_ms });
        let cut = Cut::Between { left: [leader].into(), right: others.iter().copied().collect() };
        self.add(at_ns + for_ns / 2, Fault::Cut { cut, for_ns: 1_000 * MILLISECOND });
        at_ns + for_ns
    }

    /// Slows down the leader's links to other machines, or only what it receives, for a while and `for_ns` longer.
    /// Returns how long that while is.
    fn slow_leader(&mut self, at_ns: u64, for_ns: u64, inbound: bool, factor: u32) -> u64 {
        let slow_ns = self.random.between(100, 800) * MILLISECOND;
        let (node, spares_clients) = (Target::Leader, inbound || self.random.chance(700));
        let for_ns = slow_ns + for_ns;
        self.add(at_ns, Fault::SlowLinks { node, inbound, spares_clients, factor, for_ns });
        slow_ns
    }

    /// The leader hands over, and does not learn the result: either it is cut off a moment later, or it hears nothing
    /// from the beginning or from the moment when it asks the other node to take over, although the others hear it. Or
    /// the other node is cut off as soon as it asks for votes, so that a third one may lead.
    pub(super) fn transfer(&mut self, at_ns: u64) {
        let to = if self.random.chance(500) { Some(self.node()) } else { None };
        let for_ns = self.random.between(300, 1_500) * MILLISECOND;
        let alone = |lost| Fault::Cut { cut: Cut::LeaderSide { with: 0, lost }, for_ns };
        match self.random.below(6) {
            0 => {}
            1 => {
                if let Some(to) = to {
                    let (node, event, with) =
                        (Target::Node(to), TriggerEvent::BecameCandidate, BTreeSet::new());
                    // If it only hears nothing, the others still learn of its term, and it cannot win.
                    let lost = *self.random.pick(&[Lost::All, Lost::Received]);
                    let (skip, after_ns) = (0, self.short_delay());
                    self.add(at_ns, Fault::CutWhen { node, event, skip, after_ns, with, lost, for_ns });
                }
            }
            2 => {
                let after_ns = self.random.between(100, 10_000) * 1_000;
                self.add(at_ns + after_ns, alone(Lost::All));
            }
            3 => self.add(at_ns, alone(Lost::Received)),
            _ => {
                let (node, event, with) = (Target::Leader, TriggerEvent::HandedOver, BTreeSet::new());
                let (skip, after_ns, lost) = (0, 0, Lost::Received);
                self.add(at_ns, Fault::CutWhen { node, event, skip, after_ns, with, lost, for_ns });
            }
        }
        self.add(at_ns + 1, Fault::Transfer { to });
    }

    /// Isolates one leader after the other, each when a random event happens in its core, and reconnects the previous
    /// one. So entries that an old leader could not replicate conflict with those of its successors (§3.6.2).
    pub(super) fn cut_leaders(&mut self, at_ns: u64) {
        let triggers = (0..self.random.between(3, 12)).map(|_| {
            let event = *self.random.pick(&[
                TriggerEvent::BecameLeader,
                TriggerEvent::BecameLeader,
                TriggerEvent::Committed,
            ]);
            LeaderTrigger { event, after_ns: self.short_delay() }
        });
        let triggers = triggers.collect();
        let for_ns = self.random.between(1_000, 4_000) * MILLISECOND;
        self.add(at_ns, Fault::CutLeaders { triggers, for_ns });
    }

    /// Isolates the leader for a while, and every other node as soon as it becomes a candidate. So one node has the
    /// longest log, and others have much later terms. Afterwards they must still elect a leader (§9.6).
    pub(super) fn lost_election(&mut self, at_ns: u64) {
        let for_ns = self.random.between(500, 3_000) * MILLISECOND;
        let cut = Cut::LeaderSide { with: 0, lost: Lost::All };
        self.add(at_ns, Fault::Cut { cut, for_ns });
        for id in 1..=self.scenario.nodes {
            let (node, after_ns) = (Target::Node(id), self.random.below(100_000));
            let (event, with) = (TriggerEvent::BecameCandidate, BTreeSet::new());
            self.add(
                at_ns + 1,
                Fault::CutWhen { node, event, skip: 0, after_ns, with, lost: Lost::All, for_ns },
            );
        }
    }

    /// Removes or replaces a member, and meanwhile cuts off the leader, together with some other nodes (§4.3, §4.2.2).
    pub(super) fn lost_change(&mut self, at_ns: u64) {
        let old = if self.random.chance(700) { Voter::Leader } else { self.voter() };
        let fault = match self.random.below(3) {
            0 => Fault::Change { steps: vec![Step::Remove(old)], late_ns: 0 },
            1 => Fault::Change { steps: vec![Step::AddVoter, Step::Remove(old)], late_ns: 0 },
            _ => Fault::Replace { old },
        };
        let (node, event, with) =
            (Target::Leader, TriggerEvent::ConfigurationChanged, self.random_machines(350));
        let (skip, after_ns) = (self.random.below(4) as u8, self.short_delay());
        let for_ns = self.random.between(300, 2_000) * MILLISECOND;
        self.add(at_ns, Fault::CutWhen { node, event, skip, after_ns, with, lost: Lost::All, for_ns });
        self.add(at_ns + 1, fault);
    }

    /// Interrupts a node while it loads a snapshot. The node is away until the others have compacted their logs. When it
    /// has the snapshot, it crashes, maybe several times, and must load the snapshot again.
    pub(super) fn interrupted_load(&mut self, at_ns: u64) {
        let id = self.node();
        let (node, away_ns) = (Target::Node(id), self.random.between(300, 2_000) * MILLISECOND);
        let alone = BTreeSet::from([id]);
        let cut = Cut::Between { right: self.all_except(&alone), left: alone };
        self.add(at_ns, Fault::Cut { cut, for_ns: away_ns });
        let (event, after_ns, isolate_ns, calls) = (TriggerEvent::SnapshotAccepted, 0, 0, 0);
        let (jobs, down_ns) = (self.random.between(1, 10), self.random.between(1, 50) * MILLISECOND);
        self.add(at_ns, Fault::CrashWhen { node, event, after_ns, down_ns, isolate_ns, calls, jobs });
        let mut at_ns = at_ns + away_ns;
        for _ in 0..self.random.below(3) {
            at_ns += self.random.between(20, 300) * MILLISECOND;
            let (worker, jobs) = (JobWorker::Snapshot, self.random.between(1, 10));
            self.add(at_ns, Fault::CrashAtJob { node, worker, jobs, down_ns });
        }
    }

    /// A node is down while others begin to lead, and loses its store, its snapshots and often the end of its log. Any
    /// member can send it a snapshot. Often it reaches only the one that it asks first, so that it may learn of the new
    /// term from the snapshot.
    pub(super) fn lost_state(&mut self, at_ns: u64) {
        let order = self.shuffled_members();
        let (id, down_ns) = (order[0], self.random.between(300, 1_500) * MILLISECOND);
        let files = [DamagedFile::Snapshot, DamagedFile::Store, DamagedFile::Log];
        for file in files.into_iter().take(self.random.between(2, 3) as usize) {
            self.add(at_ns, Fault::Damage { node: Target::Node(id), file, down_ns });
        }
        let (first, last) = (order[1..].iter().copied().min(), order[1..].iter().copied().max());
        self.add(at_ns + down_ns / 4, Fault::Transfer { to: first });
        self.add(at_ns + down_ns / 2, Fault::Transfer { to: last });
        if self.random.chance(700) {
            let right = self.all_except(&first.into_iter().chain([id]).collect());
            let for_ns = down_ns + self.random.between(500, 1_500) * MILLISECOND;
            self.add(at_ns + 1, Fault::Cut { cut: Cut::Between { left: [id].into(), right }, for_ns });
        }
    }

    /// Promotes two learners together while the leader reaches no other voter. It must not commit the change, because
    /// the old and the new voters each need their own majority (§4.3).
    pub(super) fn split_change(&mut self, at_ns: u64) {
        let learner = Step::AddLearner { joining: false };
        self.add(at_ns, Fault::Change { steps: vec![learner, learner], late_ns: 0 });
        let at_ns = at_ns + self.random.between(300, 1_000) * MILLISECOND;
        let for_ns = self.random.between(300, 2_000) * MILLISECOND;
        self.add(at_ns, Fault::Cut { cut: Cut::LeaderAndLearners, for_ns });
        let steps = vec![Step::Promote(0), Step::Promote(1)];
        self.add(at_ns + 1, Fault::Change { steps, late_ns: 0 });
    }
}
