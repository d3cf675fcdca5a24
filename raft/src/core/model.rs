//! Support for model checkers: removes details that cannot affect future behaviour.
//!
//! Two cores can reach the same state in different ways, and then differ in how many Readies they have returned and how
//! many random numbers they have drawn. Neither matters if a model starts elections itself. Without this function, the
//! model would explore the same state many times.

use super::Raft;
use super::latency::Latency;
use super::ready::ReadyNumber;
use super::rng::SplitMix64;
use super::role::{Role, Timer};

impl Raft {
    /// Resets the random generator and measured times, renumbers unfinished writes from 1, and lets an election timeout pass since the
    /// last message from a leader, so that any vote can be requested and granted.
    ///
    /// For models that call [`campaign`](Self::campaign) instead of waiting for a timeout. Where stickiness (§4.2.3)
    /// would have refused a vote, the model instead has a run in which the request was not delivered.
    pub fn normalize(&mut self) {
        let shared = &mut self.shared;
        shared.rng = SplitMix64::of_node(shared.config.seed, shared.config.id);
        let long = shared.config.election_timeout_ticks;
        let timer = Timer { elapsed: long, ..Timer::new(long) };
        shared.leaderless_terms = 0;
        match &mut self.role {
            Role::Follower(follower) => follower.timer = timer,
            Role::PreCandidate(campaign) | Role::Candidate(campaign) => campaign.timer = timer,
            Role::Leader(leader) => {
                leader.grace_ticks = 0;
                leader.progress.values_mut().for_each(|progress| progress.latency = Latency::default());
            }
        }
        let mut number = 0;
        for write in &mut shared.writes {
            number += 1;
            write.number = ReadyNumber(number);
        }
        shared.ready_number = ReadyNumber(number);
    }
}
