//! Checks that a removed node learns of its removal and stops (§4.2.2).
//!
//! Raft does not guarantee this. A removed node receives no more entries. If it was slow or disconnected, or was
//! removed together with its leader, it would request votes forever. That is harmless, but the process keeps running
//! although its operator believes that it is gone. So the members that reject its requests tell it why, and it stops
//! (docs/adr/0012). This is checked only if all voters are healthy and enough of them remain. The removed node is one
//! of these:
//!
//! - a follower that stays connected,
//! - the leader,
//! - the leader, which loses power when only its log has the final configuration, while another voter is away. The rest
//!   may not be able to elect a leader without its vote, and then it must lead again (§4.2.2),
//! - a follower that is disconnected during its removal, and returns when the others no longer send it entries.
//!
//! A follower that stays connected must learn of its removal from its log, because the leader sends it the removal
//! until it has it, for an election timeout at least. Otherwise it would not know of it when it starts again. This is
//! checked if the network and the disks are fast enough for that in any case, and the leader is
//! sending it entries: it neither waits for a snapshot, nor is it unknown yet where its log matches. If one message is slow,
//! another member can tell the follower first, which then takes no more messages. The leader must still be sending then.

use std::collections::BTreeSet;

use raft::core::{Change, NodeId, ProgressState, Status};

use super::{HEAL_NS_MAX, SECOND, Simulation, WATCH_NS};
use crate::cluster::{Unsynced, host};
use crate::plan::{Fault, Lost, Target, TriggerEvent};
use crate::random::Random;
use crate::report::Failure;

/// How long the removed node stays disconnected at most.
const DISCONNECTED_NS_MAX: u64 = 3 * SECOND;

impl Simulation {
    /// Removes a member of a healthy cluster, and waits until it stops.
    pub(super) async fn removal(&self, healed: &BTreeSet<u8>) -> Result<(), Failure> {
        let Some(configuration) = self.context.invariants.committed_configuration() else { return Ok(()) };
        let is_healthy = |id: &NodeId| u8::try_from(id.0).is_ok_and(|id| healed.contains(&id));
        let all_healthy = configuration.members().iter().all(is_healthy) && !configuration.is_joint();
        if self.context.scenario.spares == 0 || !all_healthy || configuration.voters.len() < 3 {
            return Ok(());
        }
        let Some(leader) = self.cluster.leader() else { return Ok(()) };
        // An old name; see `Random::stream`.
        let mut random = Random::stream(self.context.seed, "farewell");
        let others: Vec<u8> = self.members_of(healed).into_iter().filter(|node| *node != leader).collect();
        let follower = *random.pick(&others);
        // The others must have a majority of the old and of the new voters.
        let is_needed = configuration.voters.len() > 3 && random.chance(500);
        let (leaver, is_away) = match random.below(4) {
            _ if is_needed => (leader, false),
            0 => (leader, false),
            1 => (follower, true),
            _ => (follower, false),
        };
        let how = if is_away { " while it is cut off" } else { "" };
        self.note(&format!("removes n{leaver}{how}"));
        let view = self.cluster.view(leaver);
        let must_know =
            leaver == follower && !is_away && self.is_prompt() && !self.lacks_entries(leader, leaver).await;
        if is_away {
            self.set_cut_off(leaver, true);
        }
        if is_needed {
            self.lose_leader(leader, follower).await;
        }
        self.remove(leaver).await?;
        let id = NodeId(u64::from(leaver));
        let knows =
            || view.as_ref().is_some_and(|view| view.raft().membership().configuration.removed.contains(&id));
        let is_on_its_way = must_know && !knows() && self.may_be_overtaken(leader, id).await;
        if is_needed {
            self.set_cut_off(follower, false);
        }
        if is_away {
            self.watch_until(self.context.time.now_ns() + random.below(DISCONNECTED_NS_MAX)).await?;
            self.note(&format!("reconnects n{leaver}"));
            self.set_cut_off(leaver, false);
        }
        let is_gone = || !self.cluster.nodes().contains(&leaver);
        self.wait(&format!("n{leaver} learns that it was removed, and stops"), HEAL_NS_MAX, is_gone).await?;
        if must_know && !knows() && !is_on_its_way {
            let text = format!("n{leaver} was connected, and yet its log does not contain its removal");
            return Err(Failure::new("removed members learn of it from their logs", text));
        }
        Ok(())
    }

    /// Asks the leader to remove itself. Cuts it off when it has the final configuration, and restarts it. `away` stays
    /// disconnected.
    async fn lose_leader(&self, leader: u8, away: u8) {
        let Some(view) = self.cluster.view(leader) else { return };
        self.note(&format!("n{away} is cut off"));
        self.set_cut_off(away, true);
        let timeout_ns = self.context.scenario.raft.election_timeout_ns();
        let (node, event, with) = (Target::Node(leader), TriggerEvent::ConfigurationChanged, BTreeSet::new());
        // The first event is the joint configuration.
        let (skip, after_ns, lost, for_ns) = (1, 0, Lost::All, 2 * timeout_ns);
        let cut = Fault::CutWhen { node, event, skip, after_ns, with, lost, for_ns };
        self.cluster.watch().arm(leader, cut);
        let removal = vec![Change::Remove(NodeId(u64::from(leader)))];
        // It cannot answer, because it is cut off.
        let _ = self.answer(timeout_ns, view.raft().change(removal)).await;
        // Otherwise the configuration would still arrive when the links are healed.
        self.cluster.crash(leader, true, Unsynced::Lost);
        self.cluster.start(leader);
    }

    /// Whether the leader cannot send this follower entries yet, because it needs a snapshot or may need one.
    async fn lacks_entries(&self, leader: u8, follower: u8) -> bool {
        let Some(status) = self.status_of(leader).await else { return false };
        let peer = status.peers.iter().find(|peer| peer.id == NodeId(u64::from(follower)));
        peer.is_some_and(|peer| {
            // With nothing on its way, the leader is still reading the entries from its disk.
            let is_supplied = peer.state == ProgressState::Replicate && peer.inflight_messages > 0;
            peer.matched < status.commit && !is_supplied
        })
    }

    /// Whether entries are on their way to this follower, and one message can be slower than the four that commit an entry and tell of it.
    async fn may_be_overtaken(&self, leader: u8, follower: NodeId) -> bool {
        let latency = self.context.scenario.network.latency;
        latency.longest_ns() > 4 * latency.shortest_ns()
            && self.status_of(leader).await.is_some_and(|it| {
                it.peers.iter().any(|peer| peer.id == follower && peer.inflight_messages > 0)
            })
    }

    async fn status_of(&self, node: u8) -> Option<Status> {
        Some(self.answer(SECOND, self.cluster.view(node)?.raft().status()).await??.core)
    }

    /// Whether a message, its result on the disk and the answer always take less than an election timeout.
    fn is_prompt(&self) -> bool {
        let scenario = &self.context.scenario;
        let (network, jobs) = (&scenario.network, &scenario.job_delays);
        let turn_ns = 2 * network.latency.longest_ns() + 2 * jobs.wal.longest_ns();
        let timeout_ns = scenario.raft.election_timeout_ns();
        network.loss_per_mille == 0 && network.bandwidth == 0 && 2 * turn_ns < timeout_ns
    }

    /// Disconnects a node from all other machines, or reconnects it.
    pub fn set_cut_off(&self, node: u8, cut: bool) {
        let network = &self.context.network;
        for other in (0..usize::from(self.context.scenario.machines())).filter(|other| *other != host(node)) {
            for (from, to) in [(host(node), other), (other, host(node))] {
                if cut {
                    network.cut(from, to);
                } else {
                    network.heal(from, to);
                }
            }
        }
    }

    /// Repeats the request to the current leader until a committed configuration no longer contains the node.
    async fn remove(&self, leaver: u8) -> Result<(), Failure> {
        let id = NodeId(u64::from(leaver));
        let end_ns = self.context.time.now_ns() + HEAL_NS_MAX;
        while !self.context.invariants.was_removed(id) {
            let leads = self.cluster.leader().and_then(|leader| self.cluster.view(leader));
            if let Some(view) = leads {
                // If this fails, the next round repeats it.
                let _ = self.answer(SECOND, view.raft().change(vec![Change::Remove(id)])).await;
            }
            self.context.time.sleep(WATCH_NS).await;
            self.check_safety()?;
            if self.context.time.now_ns() >= end_ns {
                return Err(self.stuck(&format!("n{leaver} is removed"), HEAL_NS_MAX).await);
            }
        }
        Ok(())
    }
}
