//! Checks that members find each other after they have moved to other addresses, and that the cluster records those.
//!
//! The operator only restarts nodes with new addresses, and never runs `member update`. Nodes that do not move keep the old
//! addresses of all others in their options. A client writes meanwhile.

use std::collections::BTreeSet;

use raft::core::NodeId;

use super::{HEAL_NS_MAX, Simulation, WATCH_NS};
use crate::cluster::{Unsynced, host};
use crate::env::network::Move;
use crate::explain::Site;
use crate::random::Random;
use crate::report::Failure;

/// How many of 1,000 runs check this, if they can.
const CHECKED_PER_MILLE: u32 = 250;

const RULE: &str = "a member that has moved is found";

impl Simulation {
    pub(super) async fn moves(&self, healed: &BTreeSet<u8>) -> Result<(), Failure> {
        let mut random = Random::stream(self.context.seed, "moves");
        if !self.context.has_etcd_api
            || !random.chance(CHECKED_PER_MILLE)
            || !self.context.scenario.leaders_can_last()
        {
            return Ok(());
        }
        for round in 1..=random.between(1, 3) {
            // A node may have lost the end of its log, and must have it again before others stop.
            self.convergence(healed).await?;
            let members = self.members_of(healed);
            let leader = self.cluster.leader().filter(|leader| members.contains(leader));
            let one = *random.pick(&members);
            let one = leader.filter(|_| random.chance(500)).unwrap_or(one);
            let others: Vec<u8> = members.iter().copied().filter(|node| *node != one).collect();
            let written = self.workload.write_through(one);
            self.watch_until(self.context.time.now_ns() + random.below(2 * WATCH_NS)).await?;
            let is_current =
                |node: &u8| self.cluster.view(*node).is_some_and(|view| view.runs_current_release());
            let (movers, stopped) = match random.below(4) {
                0 => (members.clone(), members.clone()),
                // Its peers are down.
                1 => (vec![one], members.clone()),
                // Only a third member can tell these two about each other.
                2 if others.len() > 1 && members.iter().all(is_current) => {
                    let two = vec![one, *random.pick(&others)];
                    (two.clone(), two)
                }
                _ => (vec![one], vec![one]),
            };
            self.restart_elsewhere(&mut random, round, (&movers, &stopped), &members).await?;
            self.with_crash("a crash during a move", &movers, self.are_listed(&movers, healed)).await?;
            self.are_understood(&members)?;
            self.wait("the write during the move succeeds", HEAL_NS_MAX, || written.is_finished()).await?;
            self.progress(healed).await?;
        }
        self.convergence(healed).await
    }

    /// Restarts the `stopped` nodes, and the `movers` among them first, at new addresses.
    async fn restart_elsewhere(
        &self,
        random: &mut Random,
        round: u64,
        (movers, stopped): (&[u8], &[u8]),
        members: &[u8],
    ) -> Result<(), Failure> {
        let names = |nodes: &[u8]| nodes.iter().map(|node| format!("n{node}")).collect::<Vec<_>>().join("+");
        self.note(&format!("stops {}, and moves {} to another address", names(stopped), names(movers)));
        let listen = |node: u8| format!("n{node}:{}", 3000 + round);
        // If all move, the operator must tell them.
        let seeds: Vec<_> = members.iter().filter(|_| movers == members).map(|node| listen(*node)).collect();
        for &node in movers {
            let unused = if random.chance(300) { format!(",http://n{node}:1") } else { String::new() };
            let urls = format!("http://{}{unused}", listen(node));
            self.context
                .network
                .set_move(host(node), Move { listen: listen(node), urls, seeds: seeds.join(",") });
        }
        for &node in stopped {
            self.cluster.crash(node, random.chance(500), Unsynced::Kept);
        }
        for &node in movers.iter().chain(stopped) {
            let pause_ns = random.below(self.context.scenario.raft.election_timeout_ns());
            self.watch_until(self.context.time.now_ns() + pause_ns).await?;
            self.cluster.start(node);
        }
        Ok(())
    }

    /// Release 0.1.0 would take a URL for the name of a host.
    fn are_understood(&self, members: &[u8]) -> Result<(), Failure> {
        for &node in members {
            let Some(view) = self.cluster.view(node).filter(|view| !view.understands_urls(&self.context))
            else {
                continue;
            };
            let configuration = view.raft().membership().configuration;
            if let Some(member) =
                configuration.nodes.values().find(|it| raft::address::plain(&it.address) != it.address)
            {
                let text =
                    format!("n{node} runs the previous release, and has the address {}", member.address);
                return Err(Failure::new("cluster version", text).at(Site::on(node)));
            }
        }
        Ok(())
    }

    /// Waits until the log of each member has the new addresses of `movers`.
    async fn are_listed(&self, movers: &[u8], healed: &BTreeSet<u8>) -> Result<(), Failure> {
        let is_listed = |node: u8, mover: u8| {
            let (Some(view), Some(moved)) =
                (self.cluster.view(node), self.context.network.last_move(host(mover)))
            else {
                return false;
            };
            let membership = view.raft().membership();
            let listed = membership.configuration.nodes.get(&NodeId(mover.into()));
            membership.committed && listed.is_none_or(|it| raft::address::plain(&it.address) == moved.listen)
        };
        let end_ns = self.context.time.now_ns() + HEAL_NS_MAX;
        loop {
            let mut pairs =
                self.members_of(healed).into_iter().flat_map(|node| movers.iter().map(move |it| (node, *it)));
            let Some((node, mover)) = pairs.find(|(node, mover)| !is_listed(*node, *mover)) else {
                return Ok(());
            };
            if self.context.time.now_ns() >= end_ns {
                let text = format!(
                    "the committed members on n{node} lack the new address of n{mover}; {}",
                    self.describe()
                );
                return Err(Failure::new(RULE, text).at(Site::on(node)));
            }
            self.context.time.sleep(WATCH_NS).await;
            self.check_safety()?;
        }
    }
}
