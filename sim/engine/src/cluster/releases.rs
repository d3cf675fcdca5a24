//! Which release each machine has, and how an operator will change that.
//!
//! The seed decides whether a run has an upgrade, and its steps. In the other runs, all machines have the current release.
//! In a plan of format 7, they all have the previous one.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::plan::{FORMAT_WITH_UPGRADES, Plan};
use crate::random::Random;

/// How many of 1,000 runs have an upgrade, and how many of those finish it.
const UPGRADED_PER_MILLE: u32 = 250;
const FINISHED_PER_MILLE: u32 = 800;

/// One thing that the operator does.
#[derive(Clone, Copy)]
pub enum Step {
    Upgrade(u8),
    GoBack(u8),
    Finish,
}

/// The release on each machine, and the operator's steps. Clones share their state.
#[derive(Clone, Default)]
pub struct Releases {
    /// The machines with the previous release.
    previous: Arc<Mutex<BTreeSet<u8>>>,
    steps: Arc<[Step]>,
    is_finished: bool,
}

impl Releases {
    /// The releases at the start of a run, for an app that has two.
    pub fn of(plan: &Plan) -> Self {
        Self::draw(plan, UPGRADED_PER_MILLE)
    }

    /// The same for an app that is upgraded in every run.
    pub fn with_upgrade(plan: &Plan) -> Self {
        Self::draw(plan, 1_000)
    }

    fn draw(plan: &Plan, upgraded_per_mille: u32) -> Self {
        let mut machines: Vec<u8> = (1..=plan.scenario.machines()).collect();
        let previous = Arc::new(Mutex::new(machines.iter().copied().collect()));
        let mut random = Random::stream(plan.seed, "upgrade");
        if plan.format < FORMAT_WITH_UPGRADES {
            return Self { previous, ..Self::default() };
        }
        if !random.chance(upgraded_per_mille) {
            return Self::default();
        }
        random.shuffle(&mut machines);
        let is_finished = random.chance(FINISHED_PER_MILLE);
        let mut steps = Vec::new();
        for (done, &node) in machines.iter().enumerate().skip(usize::from(!is_finished)) {
            if random.chance(300) {
                steps.push(Step::Finish);
            }
            steps.push(Step::Upgrade(node));
            if random.chance(300) {
                let back = *random.pick(&machines[..=done]);
                steps.extend([Step::GoBack(back), Step::Upgrade(back)]);
            }
        }
        if is_finished {
            let back = 1 + random.below(plan.scenario.nodes.into()) as u8;
            steps.extend([Step::Finish, Step::Finish, Step::Finish, Step::GoBack(back), Step::Upgrade(back)]);
        }
        Self { previous, steps: steps.into(), is_finished }
    }

    /// Whether the next process of this machine is of the previous release.
    pub fn is_previous(&self, node: u8) -> bool {
        self.previous.lock().contains(&node)
    }

    /// Installs the previous release or the current one. Returns whether the machine had the other one.
    pub fn install(&self, node: u8, is_previous: bool) -> bool {
        let mut previous = self.previous.lock();
        if is_previous { previous.insert(node) } else { previous.remove(&node) }
    }

    /// What the operator does, in order.
    pub fn steps(&self) -> &[Step] {
        &self.steps
    }

    /// Whether the operator finishes an upgrade in this run.
    pub const fn is_finished(&self) -> bool {
        self.is_finished
    }
}
