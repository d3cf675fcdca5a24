//! Chooses the nodes that are healed at the end of a run: enough for the cluster to make progress, and no more.
//!
//! The healed nodes must include a majority of every active voter set: those of the newest committed configuration,
//! whose majority also holds every committed entry, and those of every later configuration in some node's log, because
//! it may still be committed. A learner that the leader is about to promote is healed too, because it counts as soon as
//! it is a voter. Nodes that lost their disks or were removed are never healed. Nodes that lost a part of their disks
//! often are, but do not count toward the majorities: only the others are certain to hold the committed entries.

use std::collections::BTreeSet;

use raft::core::{Configuration, NodeId};

use crate::check::invariants::durability::has_quorum;
use crate::cluster::Cluster;
use crate::random::Random;

/// Chooses the nodes to heal. Returns all nodes if some request may still change the voters, or if the cluster may not have
/// formed yet, which needs all founders.
pub fn choose(cluster: &Cluster, membership_may_change: bool) -> BTreeSet<u8> {
    let context = cluster.context();
    let in_play = cluster.configurations_in_play();
    // An old name; see `Random::stream`.
    let mut random = Random::stream(context.seed, "core");
    let good: BTreeSet<u8> = cluster.nodes().into_iter().collect();
    let may_be_forming = context.invariants.rules().elections == 0;
    if membership_may_change || may_be_forming || random.chance(250) {
        return good;
    }
    draw(&mut random, good, &cluster.damaged_nodes().into_iter().collect(), &in_play)
}

/// Removes nodes in random order, each only by chance and only if the rest is still enough.
pub fn draw(
    random: &mut Random,
    good: BTreeSet<u8>,
    damaged: &BTreeSet<u8>,
    in_play: &[Configuration],
) -> BTreeSet<u8> {
    let mut order: Vec<u8> = good.iter().copied().collect();
    random.shuffle(&mut order);
    let mut healed = good;
    for node in order {
        let mut smaller = healed.clone();
        smaller.remove(&node);
        let left_out_per_mille = if damaged.contains(&node) { 500 } else { 800 };
        if is_enough(&smaller, damaged, in_play) && random.chance(left_out_per_mille) {
            healed = smaller;
        }
    }
    healed
}

/// Whether the undamaged ones of these nodes include a majority of every active voter set.
pub fn is_enough(nodes: &BTreeSet<u8>, damaged: &BTreeSet<u8>, in_play: &[Configuration]) -> bool {
    let has = |id: &NodeId| u8::try_from(id.0).is_ok_and(|id| nodes.contains(&id));
    let counts = |id: &NodeId| has(id) && u8::try_from(id.0).is_ok_and(|id| !damaged.contains(&id));
    in_play
        .iter()
        .all(|configuration| has_quorum(configuration, counts) && configuration.joining.iter().all(has))
}
