//! Draws the plan of a seed.

use super::{FORMAT, Plan};
use crate::scenario::{Fixed, Scenario};

impl Plan {
    pub fn draw(seed: u64, fixed: Fixed) -> Self {
        let scenario = Scenario::draw(seed, fixed);
        let (faults, operations) = match scenario.operator {
            true => Default::default(),
            false => {
                (crate::faults::draw::faults(seed, &scenario), super::operations::operations(seed, &scenario))
            }
        };
        let operator = super::operator::steps(seed, &scenario);
        let races = super::race::races(seed, &scenario);
        Self {
            format: FORMAT,
            seed,
            violates: None,
            mutant: None,
            scenario,
            races,
            faults,
            operations,
            operator,
        }
    }
}
