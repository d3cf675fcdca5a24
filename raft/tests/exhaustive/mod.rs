//! Explores every state of small clusters with a model checker. The cluster consists of real cores, not of a separate
//! model.
//!
//! These configurations take seconds. `bins/bench/micro/examples/model_check.rs` explores larger ones.

mod model;

use model::{Limits, explore, fixed, replacing};

#[test]
#[ignore = "ci tier"]
fn two_nodes_with_a_crash() {
    explore(fixed(2, 2, Limits { campaigns: 1, heartbeats: 1, crashes: 1 }));
}

#[test]
#[ignore = "ci tier"]
fn two_nodes_two_elections() {
    explore(fixed(2, 2, Limits { campaigns: 2, heartbeats: 0, crashes: 1 }));
}

#[test]
fn three_nodes() {
    explore(fixed(3, 1, Limits { campaigns: 1, heartbeats: 0, crashes: 0 }));
}

#[test]
fn a_follower_is_replaced() {
    explore(replacing(2, Limits { campaigns: 1, heartbeats: 0, crashes: 1 }));
}

#[test]
#[ignore = "ci tier"]
fn the_leader_is_replaced() {
    explore(replacing(1, Limits { campaigns: 1, heartbeats: 0, crashes: 0 }));
}

#[test]
#[ignore = "full tier"]
fn the_leader_is_replaced_with_a_crash() {
    explore(replacing(1, Limits { campaigns: 1, heartbeats: 0, crashes: 1 }));
}
