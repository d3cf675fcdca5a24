//! [Races](crate::plan::race) of jobs that never run in a whole, calm cluster: a discard, self-healing, following and a switch.
//!
//! No plan lists them. The part of a run that makes such a job work draws a race on the spot, and carries out its events.

use tokio::sync::oneshot;

use super::{HEAL_NS_MAX, Simulation};
use crate::cluster::Unsynced;
use crate::context::RunContext;
use crate::env::holds::{self, Hold};
use crate::plan::race::{Rival, job_of, pair_name, side_rivals, steps};
use crate::random::Random;

/// How many of 1,000 runs have such races.
const RACED_PER_MILLE: u32 = 300;

/// A race that waits for its step, or is under way.
pub struct SideRace {
    context: RunContext,
    step: &'static str,
    caught: oneshot::Receiver<Hold>,
    /// The name of the member, once it is held.
    held: Option<String>,
    /// The events to carry out, in this order.
    pub rivals: Vec<Rival>,
}

impl SideRace {
    /// Draws a step of `job`, and holds the next member that reaches it. Returns `None` in most runs.
    pub fn begin(context: &RunContext, job: &str) -> Option<Self> {
        if !Random::stream(context.seed, "side races").chance(RACED_PER_MILLE) {
            return None;
        }
        let mut random = Random::stream(context.seed ^ context.time.now_ns(), job);
        let step = *random.pick(&Vec::from_iter(steps().filter(|step| job_of(step) == job)));
        let mut rivals = side_rivals(step)?.to_vec();
        rivals.retain(|_| random.chance(500));
        if rivals.is_empty() {
            rivals.push(*random.pick(side_rivals(step)?));
        }
        Some(Self { context: context.clone(), step, caught: holds::await_step(step, 0), held: None, rivals })
    }

    /// Waits until a member is held. It may be called again if none was.
    pub async fn hold_within(&mut self, within_ns: u64) -> Option<Hold> {
        let hold = tokio::select! {
            biased;
            // A run that fails meanwhile ends all waits for steps.
            hold = &mut self.caught => hold.ok()?,
            () = self.context.time.sleep(within_ns) => return None,
        };
        self.context.note(&format!("race: {} is held at the step {}", hold.name, self.step));
        self.held = Some(hold.name.clone());
        Some(hold)
    }

    /// Records the pair of an event that has completed during the hold.
    pub fn event_ended(&self, rival: Rival, is_complete: bool) {
        if is_complete {
            self.context.note(&format!("race: the event {} is complete", rival.name()));
            self.context.invariants.rules().side_pairs.insert(pair_name(self.step, rival));
        } else {
            self.context.note(&format!("race: the event {} did not complete during the hold", rival.name()));
        }
    }
}

impl Drop for SideRace {
    fn drop(&mut self) {
        if let Some(name) = &self.held {
            self.context.note(&format!("race: {name} is no longer held at the step {}", self.step));
        }
    }
}

impl Simulation {
    /// Runs while a member with a full disk is about to discard its state.
    pub async fn race_of_discard(&self) {
        let Some(mut race) = SideRace::begin(&self.context, "discard") else { return };
        let Some(hold) = race.hold_within(HEAL_NS_MAX).await else { return };
        for &rival in &race.rivals {
            let was_held = hold.lasts();
            let is_complete = if rival == Rival::Restart {
                self.cluster.crash(hold.node, false, Unsynced::Lost);
                self.cluster.start(hold.node);
                true
            } else {
                self.change_leader(hold.node).await
            };
            race.event_ended(rival, was_held && is_complete);
        }
    }
}
