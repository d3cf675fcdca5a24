//! Checks that every member catches up while clients go on writing.
//!
//! A member that is far behind needs a snapshot, and the log moves on while the snapshot is sent and loaded. If the
//! leader does not keep that part of the log, the member needs the next snapshot, and never catches up as long as there
//! are writes. That cannot be seen in a cluster without clients.
//!
//! If the others can do without it, one member is first cut off until the log has moved on. If that member is the leader,
//! it appends many entries that nobody else gets, so its log may be longer than the snapshot that replaces it, and may end
//! with a configuration. The leader may change while the member catches up, and in the end that member may have to lead itself.

use std::collections::{BTreeSet, VecDeque};

use madsim::task::JoinHandle;
use raft::core::{Change, Index, Lease, NodeId};

use super::{HEAL_NS_MAX, MILLISECOND, SECOND, Simulation, Stage, Steps, WATCH_NS};
use crate::cluster::healed_nodes::is_enough;
use crate::cluster::{Unsynced, host};
use crate::random::Random;
use crate::report::Failure;

/// How often nodes are asked for their status.
const STATUS_NS: u64 = 200 * MILLISECOND;
/// How many of 1,000 runs check this although no member can be cut off.
const CHECKED_PER_MILLE: u32 = 500;
/// A member has caught up when it has applied what another one had applied this long ago.
const BEHIND_NS_MAX: u64 = SECOND;
/// With so many elections while a member tries to catch up, a leader lasts three seconds on average.
const FREQUENT_ELECTIONS: u64 = 40;
/// How many writes are in progress at a time.
const WRITES: usize = 4;
/// How long a member is cut off. Meanwhile, some snapshots are written.
const AWAY_NS_MAX: u64 = SECOND;
/// About so many entries are written while a follower is not heard. They fit into a wide window, and fill a small segment.
const HEARD_ENTRIES_MAX: u64 = 30;
/// In how many of 1,000 cases the leader is the member that is cut off.
const LEADER_PER_MILLE: u32 = 500;
/// How many writes a leader gets when it is cut off.
const LOST_WRITES: usize = 60;
/// In how many of 1,000 cases it then also gets a new configuration.
const LOST_CHANGE_PER_MILLE: u32 = 700;

impl Simulation {
    /// Writes until every healed member has caught up.
    pub(super) async fn catch_up(&self, healed: &BTreeSet<u8>, steps: Steps) -> Result<(), Failure> {
        let mut random = Random::stream(self.context.seed, "load");
        // Only a leader that lasts keeps its log for a member until the snapshot has arrived.
        if !self.context.scenario.leaders_can_last() {
            return Ok(());
        }
        let late = self.leave_behind(&mut random, healed, steps).await?;
        if late.is_none() && !random.chance(CHECKED_PER_MILLE) {
            return Ok(());
        }
        let applied = |node: u8| self.cluster.view(node).map_or(Index::ZERO, |view| view.applied().index);
        let end_ns = self.context.time.now_ns() + HEAL_NS_MAX;
        let elections_before = self.context.invariants.rules().elections;
        let mut writes = Vec::new();
        let mut newest: VecDeque<(u64, Index)> = VecDeque::new();
        let mut behind = healed.clone();
        loop {
            let (now_ns, members) = (self.context.time.now_ns(), self.members_of(healed));
            newest.push_back((now_ns, members.iter().copied().map(applied).max().unwrap_or_default()));
            while newest.get(1).is_some_and(|(at_ns, _)| at_ns + BEHIND_NS_MAX <= now_ns) {
                newest.pop_front();
            }
            if let Some((_, index)) = newest.front().filter(|(at_ns, _)| at_ns + BEHIND_NS_MAX <= now_ns) {
                behind.retain(|node| members.contains(node) && applied(*node) < *index);
            }
            if behind.is_empty() || members.is_empty() {
                break;
            }
            if now_ns >= end_ns && self.have_stalls_changed_leaders(elections_before) {
                self.note("stalled disks keep changing the leader, so the members catch up without writes");
                break;
            }
            if now_ns >= end_ns {
                let names: Vec<String> = behind.iter().map(|node| format!("n{node}")).collect();
                let what = format!("{} catches up during writes", names.join(" and "));
                return Err(self.stuck(&what, HEAL_NS_MAX).await);
            }
            self.keep_writing(&mut random, healed, &mut writes);
            self.context.time.sleep(WATCH_NS).await;
            if random.below(STATUS_NS) < WATCH_NS {
                self.snapshot_delays().await?;
            }
            self.check_safety()?;
        }
        writes.iter().for_each(JoinHandle::abort);
        if let Some(late) = late.filter(|_| random.chance(500)) {
            self.hand_over(late).await;
        }
        Ok(())
    }

    /// A leader hands over if a write takes an election timeout. Under load, some scenarios have such writes every few seconds.
    /// Each new leader sends its snapshot from the start, which takes longer than that if its rate is limited.
    fn have_stalls_changed_leaders(&self, elections_before: u64) -> bool {
        let scenario = &self.context.scenario;
        scenario.job_delays.wal.longest_ns() > scenario.raft.election_timeout_ns()
            && scenario.storage.snapshot_bytes_per_second > 0
            && self.context.invariants.rules().elections >= elections_before + FREQUENT_ELECTIONS
    }

    /// Cuts off a member while the others write, if they can do without it. Returns that member.
    async fn leave_behind(
        &self,
        random: &mut Random,
        healed: &BTreeSet<u8>,
        steps: Steps,
    ) -> Result<Option<u8>, Failure> {
        let (leader, in_play) = (self.cluster.leader(), self.cluster.configurations_in_play());
        let damaged = self.cluster.damaged_nodes().into_iter().collect();
        let without =
            |node: u8| healed.iter().copied().filter(|other| *other != node).collect::<BTreeSet<u8>>();
        let is_leader = random.chance(LEADER_PER_MILLE);
        let can_miss = |node: &u8| {
            (Some(*node) == leader) == is_leader && is_enough(&without(*node), &damaged, &in_play)
        };
        let candidates: Vec<u8> = self.members_of(healed).into_iter().filter(can_miss).collect();
        if candidates.is_empty() {
            return Ok(None);
        }
        let late = *random.pick(&candidates);
        let others = without(late);
        let network = &self.context.network;
        // A follower whose acknowledgements are lost has more entries than the leader believes.
        let mut choices = Random::stream(self.context.seed, "lost acknowledgements");
        let has_wide_window = self.context.scenario.raft.inflight_messages_max > 8;
        let still_hears = !is_leader && choices.chance(if has_wide_window { 900 } else { 200 });
        let links = || {
            let both =
                others.iter().flat_map(|other| [(host(late), host(*other)), (host(*other), host(late))]);
            both.filter(|(from, _)| !still_hears || *from == host(late))
        };
        self.note(&format!("n{late} falls behind"));
        links().for_each(|(from, to)| network.cut(from, to));
        if is_leader {
            self.lose_writes(late).await?;
            steps(Stage::Diverged, self, &[late].into()).await?;
        }
        let away_ns = random.below(AWAY_NS_MAX);
        self.write_for(random, &others, away_ns, if still_hears { HEARD_ENTRIES_MAX } else { u64::MAX })
            .await?;
        if still_hears && choices.chance(700) {
            self.forget_commit(late).await;
        }
        let is_damaged = self.damage_snapshots(&others);
        self.note(&format!("n{late} returns"));
        if random.chance(700) {
            // Otherwise, it first gets the entries that were sent while it was away.
            others.iter().for_each(|other| network.reset(host(late), host(*other), true));
        }
        links().for_each(|(from, to)| network.heal(from, to));
        if is_damaged {
            self.catches_up_alone(late, healed).await?;
        }
        if random.chance(500) {
            self.context.time.sleep(random.exponential(200 * MILLISECOND)).await;
            // It may be asked to hand over to a voter that cannot be reached, and then goes on.
            let nodes = self.cluster.nodes();
            self.hand_over(*random.pick(&nodes)).await;
        }
        Ok(Some(late))
    }

    /// Writes through these nodes for a while, but only until so many entries are committed.
    async fn write_for(
        &self,
        random: &mut Random,
        nodes: &BTreeSet<u8>,
        for_ns: u64,
        entries_max: u64,
    ) -> Result<(), Failure> {
        let committed = || self.context.invariants.rules().committed.0;
        let (end_ns, before) = (self.context.time.now_ns() + for_ns, committed());
        let mut writes = Vec::new();
        while self.context.time.now_ns() < end_ns {
            if committed() - before < entries_max {
                self.keep_writing(random, nodes, &mut writes);
            }
            self.context.time.sleep(WATCH_NS).await;
            self.check_safety()?;
        }
        writes.iter().for_each(JoinHandle::abort);
        Ok(())
    }

    /// The leader writes a snapshot, and a follower restarts. So the follower may get a snapshot of entries that it has, but
    /// does not know to be committed.
    async fn forget_commit(&self, follower: u8) {
        if let Some(view) = self.cluster.leader().and_then(|leader| self.cluster.view(leader)) {
            self.answer(SECOND, view.raft().read_snapshot(view.applied().index)).await;
        }
        self.cluster.crash(follower, false, Unsynced::Lost);
        self.cluster.start(follower);
    }

    /// Sends many writes to a leader that is cut off, and gives the others time to elect another one.
    async fn lose_writes(&self, leader: u8) -> Result<(), Failure> {
        let timeout_ns = self.context.scenario.raft.election_timeout_ns();
        let writes: Vec<_> = (0..LOST_WRITES).map(|_| self.workload.write_through(leader)).collect();
        self.watch_until(self.context.time.now_ns() + timeout_ns / 2).await?;
        writes.iter().for_each(JoinHandle::abort);
        if Random::stream(self.context.seed, "lost change").chance(LOST_CHANGE_PER_MILLE) {
            self.lose_change(leader);
        }
        self.watch_until(self.context.time.now_ns() + 2 * timeout_ns).await
    }

    /// Asks a leader that is cut off for a new configuration. It changes no member, in case the leader is elected again.
    fn lose_change(&self, leader: u8) {
        let Some(view) = self.cluster.view(leader) else { return };
        let lease =
            view.raft().membership().configuration.lease.unwrap_or(Lease { duration_ms: 0, drift_ppm: 0 });
        let longer = Change::SetLease(Some(Lease { duration_ms: lease.duration_ms + 1, ..lease }));
        tokio::spawn(async move { view.raft().change(vec![longer]).await });
    }

    /// Starts writes through these nodes until enough of them are in progress.
    pub(super) fn keep_writing(
        &self,
        random: &mut Random,
        nodes: &BTreeSet<u8>,
        writes: &mut Vec<JoinHandle<()>>,
    ) {
        writes.retain(|write| !write.is_finished());
        let members = self.members_of(nodes);
        if writes.len() < WRITES && !members.is_empty() {
            writes.push(self.workload.write_through(*random.pick(&members)));
        }
    }

    /// Asks the leader to hand over to this node. It may refuse.
    pub(crate) async fn hand_over(&self, to: u8) {
        let Some(view) = self.cluster.leader().and_then(|leader| self.cluster.view(leader)) else { return };
        let _ = self.answer(SECOND, view.raft().transfer(Some(NodeId(u64::from(to))))).await;
    }
}
