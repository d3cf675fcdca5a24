//! Draws the faults of a plan. The random numbers come from the seed's stream `faults`.

mod harsh;
mod sequences;

use std::collections::BTreeSet;

use clap::ValueEnum as _;

use crate::env::disk::Call;
use crate::plan::{
    Blow, Cut, DamagedFile, Fault, JobWorker, Lost, ScheduledFault, Step, Target, TriggerEvent, Voter,
};
use crate::random::Random;
use crate::scenario::{FaultKind, Scenario};

const MILLISECOND: u64 = 1_000_000;
/// A shorter lease lasts this part of the normal one.
const SHORTER: u32 = 4;

/// The faults of a run, ordered by time.
pub fn faults(seed: u64, scenario: &Scenario) -> Vec<ScheduledFault> {
    let kinds: Vec<FaultKind> = scenario.faults.iter().copied().collect();
    let mut draw = Draw { random: Random::stream(seed, "faults"), scenario, faults: Vec::new() };
    if let Some(lease) = scenario.lease
        && !draw.random.chance(100)
    {
        draw.add(0, Fault::Lease { duration_ms: lease.duration_ms });
    }
    if scenario.harsh {
        draw.harsh();
    } else if kinds.is_empty() {
        return draw.faults;
    }
    let replaces_leader = |kind: &&FaultKind| matches!(kind, FaultKind::DeposedLeader | FaultKind::Transfer);
    let of_leases: Vec<FaultKind> =
        kinds.iter().filter(replaces_leader).filter(|_| scenario.lease.is_some()).copied().collect();
    // Usually, this leaves enough time to elect the first leader.
    let mut at_ns = draw.random.between(0, 500) * MILLISECOND;
    while at_ns < scenario.chaos_ns && !kinds.is_empty() {
        // Leases matter only to a leader that was replaced.
        let kind = match !of_leases.is_empty() && draw.random.chance(400) {
            true => *draw.random.pick(&of_leases),
            false => *draw.random.pick(&kinds),
        };
        draw.draw_fault(at_ns, kind);
        at_ns += draw.random.exponential(scenario.fault_gap_ns) + MILLISECOND;
        if matches!(
            kind,
            FaultKind::PowerCut
                | FaultKind::LostVote
                | FaultKind::LostTerm
                | FaultKind::MajorityShift
                | FaultKind::DeposedLeader
                | FaultKind::HeldLink
                | FaultKind::RollingRestart
                | FaultKind::SplitChange
        ) {
            // Let the cluster recover: if it is never available, the run tests little.
            at_ns += draw.random.between(500, 2_000) * MILLISECOND;
        }
    }
    if kinds.contains(&FaultKind::Damage) && draw.random.chance(500) {
        // The healed nodes must help one that has lost its state.
        let before_ns = draw.random.between(100, 1_500) * MILLISECOND;
        draw.lost_state(scenario.chaos_ns.saturating_sub(before_ns));
    }
    draw.random = Random::stream(seed, "tight disk");
    if kinds.contains(&FaultKind::DiskFull) && scenario.workload.mix.compact > 0 && draw.random.chance(500) {
        draw.tight_disk();
    }
    draw.random = Random::stream(seed, "held acknowledgement");
    if scenario.nodes >= 5 && !scenario.chaos_from_birth && draw.random.chance(600) {
        draw.held_acknowledgement();
    }
    draw.random = Random::stream(seed, "steps");
    if draw.random.chance(750) {
        draw.at_steps();
    }
    draw.random = Random::stream(seed, "hidden damage");
    if scenario.harsh {
        draw.hidden_damage();
    }
    draw.faults.sort_by_key(|scheduled| scheduled.at_ns);
    draw.faults.iter_mut().zip(0..).for_each(|(scheduled, number)| scheduled.number = number);
    draw.faults
}

struct Draw<'a> {
    random: Random,
    scenario: &'a Scenario,
    faults: Vec<ScheduledFault>,
}

impl Draw<'_> {
    fn add(&mut self, at_ns: u64, fault: Fault) {
        self.faults.push(ScheduledFault { number: 0, at_ns, fault });
    }

    fn node(&mut self) -> u8 {
        let last = self.highest_node();
        self.random.between(1, u64::from(last)) as u8
    }

    /// The highest node number that the next fault can hit. Most faults hit the nodes that form the cluster. The other
    /// machines may not be members yet, or no longer.
    fn highest_node(&mut self) -> u8 {
        if self.random.chance(600) { self.scenario.nodes } else { self.scenario.machines() }
    }

    fn target(&mut self) -> Target {
        if self.random.chance(400) { Target::Leader } else { Target::Node(self.node()) }
    }

    /// The factor with which something that usually takes `typical_ns` takes about an election timeout.
    fn slowest_factor(&self, typical_ns: u64) -> u32 {
        u32::try_from(self.scenario.raft.election_timeout_ns() / typical_ns.max(1)).unwrap_or(u32::MAX)
    }

    /// How long a fault lasts: usually about one election timeout, sometimes several.
    fn duration(&mut self) -> u64 {
        let mean = *self.random.pick(&[20, 100, 300, 300, 1_000]) * MILLISECOND;
        mean / 4 + self.random.exponential(mean).min(5 * mean)
    }

    /// How long a node stays down.
    fn downtime(&mut self) -> u64 {
        let max = *self.random.pick(&[10, 200, 1_500]) * MILLISECOND;
        self.random.between(MILLISECOND, max)
    }

    /// A group that contains some nodes, but not all, unless there is only one.
    fn group(&mut self) -> BTreeSet<u8> {
        let mut order = self.shuffled_nodes();
        order.truncate(self.random.between(1, (order.len() as u64 - 1).max(1)) as usize);
        order.into_iter().collect()
    }

    /// Nodes in random order.
    fn shuffled_nodes(&mut self) -> Vec<u8> {
        let mut order: Vec<u8> = (1..=self.highest_node()).collect();
        self.random.shuffle(&mut order);
        order
    }

    fn all_except(&self, group: &BTreeSet<u8>) -> BTreeSet<u8> {
        (1..=self.scenario.machines()).filter(|id| !group.contains(id)).collect()
    }

    fn draw_fault(&mut self, at_ns: u64, kind: FaultKind) {
        match kind {
            FaultKind::Crash
            | FaultKind::CrashAtDiskCall
            | FaultKind::CrashWhen
            | FaultKind::PowerCut
            | FaultKind::RollingRestart
            | FaultKind::Shutdown
            | FaultKind::Pause
            | FaultKind::SlowDisk => self.process(at_ns, kind),
            FaultKind::DiskError | FaultKind::DiskFull => self.disk(at_ns, kind),
            FaultKind::Damage => self.damage(at_ns),
            FaultKind::CrashAtJob => self.crash_at_job(at_ns),
            FaultKind::LostVote => self.lost_vote(at_ns),
            FaultKind::LostTerm => self.lost_term(at_ns),
            FaultKind::MajorityShift => self.majority_shift(at_ns),
            FaultKind::HeldLink => self.held_link(at_ns),
            FaultKind::DeposedLeader => self.deposed_leader(at_ns),
            FaultKind::ClockStep | FaultKind::ClockDrift | FaultKind::ClockFreeze => {
                self.clock(at_ns, kind);
            }
            FaultKind::Partition
            | FaultKind::OneWay
            | FaultKind::Bridge
            | FaultKind::Flap
            | FaultKind::CutClients => self.cut(at_ns, kind),
            FaultKind::Reset | FaultKind::SlowLinks | FaultKind::Loss => self.link(at_ns, kind),
            FaultKind::Grow
            | FaultKind::Shrink
            | FaultKind::Reshape
            | FaultKind::Replace
            | FaultKind::Wipe
            | FaultKind::SwitchLease => self.membership(at_ns, kind),
            FaultKind::Transfer => self.transfer(at_ns),
            FaultKind::SplitChange => self.split_change(at_ns),
            FaultKind::CutLeaders => self.cut_leaders(at_ns),
            FaultKind::CutWhen => self.cut_when(at_ns),
            FaultKind::LostElection => self.lost_election(at_ns),
            FaultKind::LostChange => self.lost_change(at_ns),
            FaultKind::InterruptedLoad => self.interrupted_load(at_ns),
        }
    }

    fn process(&mut self, at_ns: u64, kind: FaultKind) {
        let silent = self.random.chance(400);
        // Most crashes are power losses, because those are harder to survive.
        let keeps_unsynced = !silent && self.random.chance(250);
        match kind {
            // Crash during one of the next writes: written data is unsynced only for a moment, and a crash at a random
            // time would rarely hit it.
            FaultKind::Crash if self.random.chance(400) => {
                let calls = self.random.between(1, 8);
                let (node, down_ns, writes) = (self.target(), self.downtime(), self.random.chance(700));
                self.add(at_ns, Fault::CrashAtDiskCall { node, calls, down_ns, writes });
            }
            FaultKind::Crash => {
                let (node, down_ns) = (self.target(), self.downtime());
                // Crash again during recovery.
                let again_after_calls =
                    if self.random.chance(500) { 1 + self.random.exponential(6) } else { 0 };
                self.add(at_ns, Fault::Crash { node, down_ns, silent, keeps_unsynced, again_after_calls });
            }
            FaultKind::CrashAtDiskCall => {
                let calls = self.random.exponential(20);
                let (node, down_ns, writes) = (self.target(), self.downtime(), self.random.chance(400));
                self.add(at_ns, Fault::CrashAtDiskCall { node, calls, down_ns, writes });
            }
            FaultKind::CrashWhen => {
                let (node, event) = (self.target(), *self.random.pick(TriggerEvent::value_variants()));
                let (after_ns, down_ns) = (self.short_delay(), self.downtime());
                // Half of these crashes hit one of the writes that the event causes.
                let calls = if self.random.chance(500) { self.random.between(1, 12) } else { 0 };
                // A snapshot is loaded in many steps.
                let loads = event == TriggerEvent::SnapshotAccepted && self.random.chance(700);
                let jobs = if loads { self.random.between(1, 10) } else { 0 };
                let fault = Fault::CrashWhen { node, event, after_ns, down_ns, isolate_ns: 0, calls, jobs };
                self.add(at_ns, fault);
            }
            FaultKind::PowerCut => {
                let fault = Fault::PowerCut { spares_leader: false, down_ns: self.downtime() };
                self.add(at_ns, fault);
            }
            FaultKind::RollingRestart => {
                let (down_ns, gap_ns) = (self.downtime(), self.duration());
                for (turn, id) in self.shuffled_nodes().into_iter().enumerate() {
                    let (node, again_after_calls) = (Target::Node(id), 0);
                    let fault = Fault::Crash { node, down_ns, silent, keeps_unsynced, again_after_calls };
                    self.add(at_ns + turn as u64 * (down_ns + gap_ns), fault);
                }
            }
            FaultKind::Shutdown => self.shutdown(at_ns),
            FaultKind::Pause => {
                let fault = Fault::Pause { node: self.target(), for_ns: self.duration() };
                self.add(at_ns, fault);
            }
            _ => {
                // With the largest factor, the disk practically stops.
                let factor = *self.random.pick(&[5, 30, 200, 5_000]);
                let fault = Fault::SlowDisk { node: self.target(), factor, for_ns: self.duration() };
                self.add(at_ns, fault);
            }
        }
    }

    fn disk(&mut self, at_ns: u64, kind: FaultKind) {
        let node = self.target();
        if kind == FaultKind::DiskFull {
            // Some of these values are between the two low-space limits, some are below both. Sometimes several disks
            // fill up together, because writes are refused only if no quorum has enough space.
            let for_ns = self.duration() + 200 * MILLISECOND;
            for _ in 0..self.random.between(1, 3) {
                let free_bytes = *self.random.pick(&[0, 3_000, 20_000, 50_000, 90_000]);
                let node = self.target();
                self.add(at_ns, Fault::DiskFull { node, free_bytes, for_ns });
            }
            return;
        }
        let call = *self.random.pick(&[
            Call::Write,
            Call::Write,
            Call::SyncData,
            Call::SyncData,
            Call::SyncData,
            Call::Resize,
            Call::Name,
            Call::SyncDir,
            Call::Read,
        ]);
        let after_calls = self.random.exponential(6);
        let fault = Fault::DiskFails { node, call, after_calls, down_ns: self.downtime() };
        self.add(at_ns, fault);
        if call == Call::Read {
            // A node reads its disk only when it starts.
            let (down_ns, at_ns) = (self.downtime(), at_ns + MILLISECOND);
            let fault =
                Fault::Crash { node, down_ns, silent: false, keeps_unsynced: true, again_after_calls: 0 };
            self.add(at_ns, fault);
        }
    }

    fn shutdown(&mut self, at_ns: u64) {
        let (node, down_ns) = (self.target(), self.downtime());
        self.add(at_ns, Fault::Shutdown { node, down_ns });
        if matches!(node, Target::Node(_)) && self.scenario.faults.contains(&FaultKind::Damage) {
            // The next start skips the old log, so the node may find this damage only while it runs.
            self.add(at_ns + down_ns - 1, Fault::Damage { node, file: DamagedFile::Log, down_ns: 1 });
        }
    }

    /// Damages a file of a node while it is down, sometimes again and again.
    fn damage(&mut self, at_ns: u64) {
        if self.random.chance(500) {
            return self.lost_state(at_ns);
        }
        let node = self.target();
        let files = [DamagedFile::Log, DamagedFile::Log, DamagedFile::Snapshot, DamagedFile::Store];
        for turn in 0..self.random.between(1, 2) {
            let (file, down_ns) = (*self.random.pick(&files), self.downtime());
            self.add(at_ns + turn * 200 * MILLISECOND, Fault::Damage { node, file, down_ns });
        }
    }

    /// Faults at the steps of jobs and streams. Interference harms no node, so a run can have much of it.
    fn at_steps(&mut self) {
        let mut blows = vec![Blow::Interference; *self.random.pick(&[1, 4])];
        blows.extend(Blow::value_variants().iter().filter(|_| self.random.chance(300)));
        for _ in 0..self.random.between(3, 12) {
            let (at_ns, blow) = (self.random.below(self.scenario.chaos_ns), *self.random.pick(&blows));
            let for_ns = self.random.between(20, 400) * MILLISECOND;
            self.add(at_ns, Fault::AtStep { blow, for_ns });
        }
    }

    fn crash_at_job(&mut self, at_ns: u64) {
        let worker = *self.random.pick(&[JobWorker::Checkpoint, JobWorker::Snapshot]);
        let jobs = 1 + self.random.exponential(6);
        let fault = Fault::CrashAtJob { node: self.target(), worker, jobs, down_ns: self.downtime() };
        self.add(at_ns, fault);
    }

    /// How many times slower links become.
    fn slow_factor(&mut self) -> u32 {
        // The last two choices depend on the election timeout, so that some messages take a large part of it in any
        // network.
        let slowest = self.slowest_factor(self.scenario.network.latency.typical_ns());
        (*self.random.pick(&[5, 20, 100, slowest / 5, slowest / 2])).max(2)
    }

    /// A delay of about the length of a disk write, a message or a few storage jobs.
    fn short_delay(&mut self) -> u64 {
        let mean = *self.random.pick(&[0, 10_000, 100_000, 1_000_000, 10_000_000]);
        self.random.exponential(mean)
    }

    /// How many other nodes stay on the leader's side of a partition. With them, it may still have a majority.
    fn others_with_leader(&mut self) -> u8 {
        self.random.below(u64::from(self.scenario.nodes).div_ceil(2)) as u8
    }

    fn cut_when(&mut self, at_ns: u64) {
        let (node, event) = (self.target(), *self.random.pick(TriggerEvent::value_variants()));
        let (skip, after_ns, for_ns) = (self.random.below(4) as u8, self.short_delay(), self.duration());
        let with = self.random_machines(300);
        let lost = *self.random.pick(&[Lost::All, Lost::All, Lost::Sent, Lost::Received]);
        self.add(at_ns, Fault::CutWhen { node, event, skip, after_ns, with, lost, for_ns });
    }

    /// Selects each machine with this probability.
    fn random_machines(&mut self, per_mille: u32) -> BTreeSet<u8> {
        (1..=self.scenario.machines()).filter(|_| self.random.chance(per_mille)).collect()
    }

    fn clock(&mut self, at_ns: u64, kind: FaultKind) {
        let node = self.target();
        if let Some(max) = self.scenario.drift_ppm_max() {
            // Leases rely on this limit, and on clocks that neither jump nor stop.
            let ppm = *self.random.pick(&[0, i64::from(max), i64::from(max) / 3]);
            return self.add(at_ns, Fault::ClockDrift { node, ppm });
        }
        let fault = match kind {
            FaultKind::ClockStep => {
                let max = *self.random.pick(&[50, 1_000, 60_000]) * MILLISECOND;
                Fault::ClockStep { node, by_ns: self.random.between(1, max) }
            }
            FaultKind::ClockDrift => {
                let spread = *self.random.pick(&[1_000, 50_000, 400_000]);
                Fault::ClockDrift { node, ppm: self.random.between(0, 2 * spread) as i64 - spread as i64 }
            }
            _ => Fault::ClockFreeze { node, for_ns: self.duration() },
        };
        self.add(at_ns, fault);
    }

    fn cut(&mut self, at_ns: u64, kind: FaultKind) {
        let for_ns = self.duration();
        let cut = match kind {
            FaultKind::Partition => match self.random.below(3) {
                0 => {
                    let lost = *self.random.pick(&[Lost::All, Lost::All, Lost::Sent, Lost::Received]);
                    Cut::LeaderSide { with: self.others_with_leader(), lost }
                }
                1 => Cut::Isolated(self.group()),
                _ => {
                    let left = self.group();
                    let right = self.all_except(&left);
                    Cut::Between { left, right }
                }
            },
            FaultKind::OneWay => {
                let from = self.group();
                let to = self.all_except(&from);
                Cut::OneWay { from, to }
            }
            FaultKind::Bridge => {
                let order = self.shuffled_nodes();
                let (left, right) = order[1..].split_at((order.len() - 1) / 2);
                Cut::Between { left: left.iter().copied().collect(), right: right.iter().copied().collect() }
            }
            FaultKind::Flap => {
                let node = BTreeSet::from([self.node()]);
                let period = self.random.between(20, 200) * MILLISECOND;
                for turn in 1..self.random.between(3, 8) {
                    let cut = Cut::Isolated(node.clone());
                    self.add(at_ns + turn * 2 * period, Fault::Cut { cut, for_ns: period });
                }
                return self.add(at_ns, Fault::Cut { cut: Cut::Isolated(node), for_ns: period });
            }
            _ => Cut::Clients(self.node()),
        };
        self.add(at_ns, Fault::Cut { cut, for_ns });
    }

    fn membership(&mut self, at_ns: u64, kind: FaultKind) {
        if self.random.chance(300) {
            // The next leader must complete what this one begins.
            let (node, event) = (Target::Leader, TriggerEvent::ConfigurationChanged);
            let (skip, after_ns, for_ns) = (self.random.below(2) as u8, self.short_delay(), self.duration());
            let (with, lost) = (BTreeSet::new(), Lost::All);
            self.add(at_ns, Fault::CutWhen { node, event, skip, after_ns, with, lost, for_ns });
        }
        let fault = match kind {
            FaultKind::Grow => {
                let joining = Step::AddLearner { joining: true };
                let step = *self.random.pick(&[
                    joining,
                    joining,
                    Step::AddLearner { joining: false },
                    Step::AddVoter,
                    Step::Promote(0),
                ]);
                Fault::Change { steps: vec![step], late_ns: 0 }
            }
            FaultKind::Shrink => {
                let n = self.random.below(8) as u8;
                let voter = self.voter();
                let step =
                    *self.random.pick(&[Step::Remove(voter), Step::Demote(voter), Step::RemoveLearner(n)]);
                Fault::Change { steps: vec![step], late_ns: 0 }
            }
            FaultKind::Reshape => {
                let count = self.random.between(2, 4);
                Fault::Change { steps: (0..count).map(|_| self.step()).collect(), late_ns: 0 }
            }
            FaultKind::Replace => Fault::Replace { old: self.voter() },
            FaultKind::Wipe => Fault::Wipe { node: self.target() },
            _ => {
                // Turn leases off for a while, or make them shorter.
                let duration_ms = self.scenario.lease.map_or(0, |lease| lease.duration_ms);
                let later_ns = self.random.between(50, 1_000) * MILLISECOND;
                self.add(at_ns + later_ns, Fault::Lease { duration_ms });
                Fault::Lease { duration_ms: if self.random.chance(500) { 0 } else { duration_ms / SHORTER } }
            }
        };
        self.add(at_ns, fault);
    }

    fn voter(&mut self) -> Voter {
        if self.random.chance(400) { Voter::Leader } else { Voter::Nth(self.random.below(8) as u8) }
    }

    fn step(&mut self) -> Step {
        let n = self.random.below(8) as u8;
        match self.random.below(8) {
            0 => Step::AddLearner { joining: true },
            1 => Step::AddLearner { joining: false },
            2 => Step::AddVoter,
            3 | 4 => Step::Promote(n),
            5 => Step::Demote(self.voter()),
            6 => Step::Remove(self.voter()),
            _ => Step::RemoveLearner(n),
        }
    }

    fn link(&mut self, at_ns: u64, kind: FaultKind) {
        let node = self.target();
        let fault = match kind {
            FaultKind::Reset => Fault::Reset { node, peer: self.node(), both: self.random.chance(500) },
            FaultKind::SlowLinks => {
                let (inbound, spares_clients) = (self.random.chance(300), self.random.chance(500));
                let (factor, for_ns) = (self.slow_factor(), self.duration());
                Fault::SlowLinks { node, inbound, spares_clients, factor, for_ns }
            }
            _ => {
                let per_mille = *self.random.pick(&[20, 100, 300]);
                Fault::Loss { node, per_mille, for_ns: self.duration() }
            }
        };
        self.add(at_ns, fault);
    }
}
