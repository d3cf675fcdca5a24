//! Leases live as long as promised (docs/reference/architecture.md): for their whole time to live after each renewal, counted
//! from when the client asked for the renewal.
//!
//! A revocation ends the promise. The servers measure this time with their own clocks. So the rule is not checked after a fault has changed a clock.

use std::collections::{BTreeMap, BTreeSet};

use crate::report::{Failure, Witness};

/// The promises about the leases of a run.
#[derive(Default)]
pub struct LeaseTime {
    /// The end of each lease at the earliest, by the number of the operation that asked for it.
    ends_ns: BTreeMap<u32, u64>,
    clocks_changed: bool,
    /// The ids of the leases that another client than their holder may have revoked.
    pub revoked: BTreeSet<u64>,
}

impl LeaseTime {
    /// Records that the lease of operation `number` lives until `end_ns`.
    pub fn promised(&mut self, number: u32, end_ns: u64) {
        self.ends_ns.insert(number, end_ns);
    }

    pub fn clock_changed(&mut self) {
        self.clocks_changed = true;
    }

    /// Records that a client was told at `now_ns` that this lease has ended.
    pub fn ended(&self, number: u32, now_ns: u64) -> Result<(), Failure> {
        match self.ends_ns.get(&number) {
            Some(end_ns) if now_ns < *end_ns && !self.clocks_changed => {
                let early_ms = (end_ns - now_ns) / 1_000_000;
                let text = format!("the lease of operation #{number} ended {early_ms} ms too early");
                Err(Failure::new("leases live as long as promised", text)
                    .seen_in([Witness::Operation { number }]))
            }
            _ => Ok(()),
        }
    }
}
