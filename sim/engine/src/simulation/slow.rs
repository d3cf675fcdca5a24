//! Slow is not dead: with all disks or all links slower than an election timeout, a cluster keeps one leader and takes writes. It also
//! elects another one if that leader crashes.

use super::{HEAL_NS_MAX, MILLISECOND, Simulation};
use crate::cluster::{Unsynced, host};
use crate::plan::Part;
use crate::random::Random;
use crate::report::Failure;

const RULE: &str = "slow is not dead";

/// How many of 1,000 harsh runs check this, if they can.
const CHECKED_PER_MILLE: u32 = 400;

/// So many pairs of writes must succeed one after the other, with at most so many elections.
const WRITES: u32 = 8;
const ELECTIONS_MAX: u64 = 2;
/// So many more may follow a leader's stop, until the timeouts have adapted.
const FAILOVER_ELECTIONS_MAX: u64 = 4;

/// The timeouts of connections are shorter here than on a real node. A round trip must fit.
const ROUND_TRIP_NS_MAX: u64 = 240 * MILLISECOND;

/// The step at which a leader begins a transfer for the priority of another member.
const HANDS_OVER: &str = "transfer/to-a-higher-priority";

impl Simulation {
    pub(super) async fn slow_is_not_dead(&self) -> Result<(), Failure> {
        let (mut random, scenario) = (Random::stream(self.context.seed, "slow"), &self.context.scenario);
        if !random.chance(CHECKED_PER_MILLE) || scenario.network.loss_per_mille > 0 || scenario.nodes < 3 {
            return Ok(());
        }
        let slow_ns = scenario.raft.election_timeout_ns() * random.between(12, 40) / 10;
        let what = if random.chance(600) {
            self.cluster.slow_syncs(slow_ns);
            format!("each sync takes {} ms", slow_ns / MILLISECOND)
        } else {
            let round_trip_ns = slow_ns.min(ROUND_TRIP_NS_MAX);
            self.lengthen_links(round_trip_ns / 2);
            format!("a round trip takes {} ms", round_trip_ns / MILLISECOND)
        };
        self.note(&what);
        self.keeps_its_leader(&what).await?;
        if let Some(leader) = self.cluster.leader() {
            self.cluster.crash(leader, random.chance(500), Unsynced::Lost);
            self.keeps_its_leader(&format!("{what}, and n{leader} is down")).await?;
            self.cluster.start(leader);
        }
        self.cluster.slow_syncs(0);
        self.lengthen_links(0);
        Ok(())
    }

    fn lengthen_links(&self, extra_ns: u64) {
        for (from, to) in
            self.cluster.machines().flat_map(|from| self.cluster.machines().map(move |to| (from, to)))
        {
            self.context.network.lengthen(host(from), host(to), extra_ns);
        }
    }

    /// Counts the changes from a leader that has reached [`HANDS_OVER`] to a member with a higher priority, without the first `skipped`
    /// leaders. The operator has asked for these. Each attempt excuses one change, and each way back still counts as an election.
    fn count_handovers(&self, skipped: usize) -> u64 {
        let leaders = self.context.invariants.rules().election_safety.leaders();
        let mut attempts = self.context.ambushes.times_at(HANDS_OVER);
        let changes = leaders.windows(2).skip(skipped).map(|pair| (pair[0].0 as u8, pair[1].0 as u8));
        let priority = |node: &u8| self.context.priority_of(*node);
        let mut handovers = 0;
        for (old, _) in changes.filter(|(old, new)| priority(new) > priority(old)) {
            if let Some(left @ 1..) = attempts.get_mut(&old) {
                *left -= 1;
                handovers += 1;
            }
        }
        handovers
    }

    /// Whether `node` has stopped for damage in its log, and started again, since it had made so many `starts`.
    fn has_restarted_for_log_damage(&self, node: u8, starts: u32) -> bool {
        let machine = self.cluster.machine(node);
        let names_log = machine.last_stop.as_ref().is_some_and(|why| why.contains(".wal"));
        machine.was_hit(Part::Log) && names_log && machine.starts() > starts
    }

    /// The first write may have to wait for an election. So may one during which the leader finds old damage in its log, and restarts.
    async fn keeps_its_leader(&self, what: &str) -> Result<(), Failure> {
        self.context.ambushes.record(HANDS_OVER);
        let former_leaders =
            self.context.invariants.rules().election_safety.leaders().len().saturating_sub(1);
        let elections = || {
            let handovers = self.count_handovers(former_leaders);
            self.context.invariants.rules().elections - handovers
        };
        let mut before = None;
        for _ in 0..=WRITES {
            let leader = self.cluster.leader().map(|node| (node, self.cluster.machine(node).starts()));
            let has_leader_restarted =
                || leader.is_some_and(|(node, starts)| self.has_restarted_for_log_damage(node, starts));
            let written = self.workload.write_through(self.cluster.leader().unwrap_or(1));
            // A second write waits behind the first one.
            self.context.time.sleep(self.context.scenario.raft.election_timeout_ns()).await;
            let second = self.workload.write_through(self.cluster.leader().unwrap_or(1));
            let is_unsteady = || {
                let allowed = ELECTIONS_MAX + if has_leader_restarted() { FAILOVER_ELECTIONS_MAX } else { 0 };
                before.is_some_and(|before| elections() > before + allowed)
            };
            let awaited = format!("a write succeeds while {what}");
            let done = self.wait(&awaited, HEAL_NS_MAX, || {
                (written.is_finished() && second.is_finished()) || is_unsteady()
            });
            if let Err(stuck) = done.await {
                return self.check_safety().and(Err(Failure { rule: RULE.to_owned(), ..stuck }));
            }
            if is_unsteady() {
                return Err(Failure::new(
                    RULE,
                    format!("while {what}, the leader changes again and again; {}", self.describe()),
                ));
            }
            if before.is_none() || has_leader_restarted() {
                before = Some(elections());
            }
        }
        Ok(())
    }
}
