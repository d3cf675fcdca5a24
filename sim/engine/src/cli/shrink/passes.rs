//! The passes of shrinking. They are repeated until none of them makes the plan smaller.

use std::collections::BTreeSet;

use super::simpler;
use super::trial::{Found, Signature, TrialRunner};
use super::{Part, Size};
use crate::plan::{Fault, Plan};

const MILLISECOND: u64 = 1_000_000;
/// How often all passes are repeated at most.
const ROUNDS_MAX: u32 = 6;
/// How many other seeds are tried to remove a chunk of at least a quarter of the remaining elements.
const SEEDS: u64 = 2;
/// If no more elements than this are left, other seeds are tried for every chunk.
const FEW: usize = 48;
/// How often the duration of one fault is halved.
const HALVINGS_MAX: u32 = 8;

/// The smallest plan so far, and its failure.
struct Shrinking<'a> {
    runner: &'a TrialRunner,
    signature: Signature,
    plan: Plan,
    found: Found,
    report: &'a mut dyn FnMut(&Plan, &str),
}

/// Shrinks `plan`, which fails as described by `found`. Reports its progress to `report`.
pub fn shrink(runner: &TrialRunner, plan: Plan, found: Found, report: &mut dyn FnMut(&str)) -> (Plan, Found) {
    shrink_showing_plans(runner, plan, found, &mut |_, progress| report(progress))
}

/// The same, but `report` also gets each smaller plan.
pub(crate) fn shrink_showing_plans(
    runner: &TrialRunner,
    plan: Plan,
    found: Found,
    report: &mut dyn FnMut(&Plan, &str),
) -> (Plan, Found) {
    let signature = Signature::of(&found.failure);
    let mut shrinking = Shrinking { runner, signature, plan, found, report };
    for _ in 0..ROUNDS_MAX {
        let before = shrinking.plan.clone();
        shrinking.round();
        if shrinking.plan == before || runner.is_exhausted() {
            break;
        }
    }
    (shrinking.plan, shrinking.found)
}

impl Shrinking<'_> {
    fn round(&mut self) {
        self.remove_unstarted();
        self.pin();
        self.cut_the_end();
        for part in [Part::Operator, Part::Races, Part::Clients, Part::Faults, Part::Operations, Part::Rivals]
        {
            self.reduce(part);
        }
        self.fewer_machines();
        self.close_gaps();
        self.cut_the_end();
        self.simpler_options();
        self.simpler_operations();
        self.shorter_faults();
    }

    /// Uses the first of these plans that still fails, and returns its index.
    fn try_all(&mut self, pass: &str, candidates: Vec<Plan>, seeds: u64) -> Option<usize> {
        if self.runner.is_exhausted() {
            return None;
        }
        let candidates: Vec<Plan> =
            candidates.into_iter().filter(|candidate| *candidate != self.plan).collect();
        if candidates.is_empty() {
            return None;
        }
        let (at, plan, found) = self.runner.first(candidates, &self.signature, seeds)?;
        (self.plan, self.found) = (plan, found);
        (self.report)(&self.plan, &format!("{pass}: {} ({} runs)", Size::of(&self.plan), self.runner.runs()));
        Some(at)
    }

    fn try_one(&mut self, pass: &str, candidate: Plan) -> bool {
        self.try_all(pass, vec![candidate], 0).is_some()
    }

    /// Removes the operations and faults that did not start before the violation.
    fn remove_unstarted(&mut self) {
        let (mut smaller, schedule) = (self.plan.clone(), self.found.schedule());
        smaller.operations.retain(|operation| schedule.operations.contains_key(&operation.number));
        let operations_only = smaller.clone();
        smaller.faults.retain(|fault| schedule.faults.contains(&fault.number));
        self.try_all("without what did not start", vec![smaller, operations_only], 0);
    }

    /// Pins the operations to the times at which they started, so that they no longer depend on earlier ones.
    fn pin(&mut self) {
        let (mut pinned, schedule) = (self.plan.clone(), self.found.schedule());
        let Some(chaos_ns) = schedule.chaos_ns else { return };
        for operation in pinned.operations.iter_mut().filter(|operation| operation.at_ns.is_none()) {
            if let Some(at_ns) = schedule.operations.get(&operation.number) {
                (operation.at_ns, operation.pause_ns) = (Some(at_ns.saturating_sub(chaos_ns)), 0);
            }
        }
        self.try_one("operations at fixed times", pinned);
    }

    /// Ends the chaos phase at the violation. If the violation comes after that phase, or that does not suffice, makes
    /// the phase as short as possible.
    fn cut_the_end(&mut self) {
        let schedule = self.found.schedule();
        if let (Some(at_ns), Some(chaos_ns), false) =
            (self.found.at_ns, schedule.chaos_ns, schedule.is_healed)
        {
            let candidate = self.ending_at(at_ns.saturating_sub(chaos_ns) + MILLISECOND);
            if candidate == self.plan || self.try_one("shorter run", candidate) {
                return;
            }
        }
        let mut step = self.plan.scenario.chaos_ns / 2;
        while step > 5 * MILLISECOND {
            let candidate = self.ending_at(self.plan.scenario.chaos_ns.saturating_sub(step));
            if !self.try_one("shorter run", candidate) {
                step /= 2;
            }
            step = step.min(self.plan.scenario.chaos_ns / 2);
        }
    }

    fn ending_at(&self, chaos_ns: u64) -> Plan {
        let mut shorter = self.plan.clone();
        shorter.scenario.chaos_ns = chaos_ns.min(shorter.scenario.chaos_ns);
        let chaos_ns = shorter.scenario.chaos_ns;
        shorter.faults.retain(|fault| fault.at_ns < chaos_ns);
        shorter.operations.retain(|operation| operation.at_ns.is_none_or(|at_ns| at_ns < chaos_ns));
        shorter
    }

    /// Removes elements by delta debugging.
    fn reduce(&mut self, part: Part) {
        let mut size = part.count(&self.plan);
        while size > 0 && !self.runner.is_exhausted() {
            let (mut begin, mut removed) = (0, false);
            while begin < part.count(&self.plan) {
                let count = part.count(&self.plan);
                let begins: Vec<usize> = (begin..count).step_by(size).collect();
                let chunks = begins.iter().map(|begin| *begin..(*begin + size).min(count));
                let candidates = chunks.map(|chunk| part.without(&self.plan, chunk)).collect();
                let seeds = if size * 4 >= count || count <= FEW { SEEDS } else { 0 };
                let Some(at) = self.try_all(part.pass(), candidates, seeds) else { break };
                (begin, removed) = (begins[at], true);
            }
            // Repeat the pass over single elements if it removed any, because others may have been needed only by
            // those.
            size = if size == 1 && removed { 1 } else { size / 2 };
        }
    }

    fn fewer_machines(&mut self) {
        let (nodes, spares) = (self.plan.scenario.nodes, self.plan.scenario.spares);
        let fewer_nodes = (1..nodes).filter(|fewer| *fewer == 3 || *fewer >= nodes.saturating_sub(2)).rev();
        let mut sizes: Vec<(u8, u8)> = fewer_nodes.map(|fewer| (fewer, 0)).collect();
        sizes.extend((0..spares).map(|fewer| (nodes, fewer)));
        sizes.sort_by_key(|(nodes, spares)| nodes + spares);
        let candidates =
            sizes.iter().map(|(nodes, spares)| simpler::with_machines(&self.plan, *nodes, *spares));
        self.try_all("fewer machines", candidates.collect(), 1);
    }

    /// Shortens the times in which nothing starts.
    fn close_gaps(&mut self) {
        let mut tried = BTreeSet::new();
        loop {
            let gap = simpler::gaps(&self.plan).into_iter().find(|gap| !tried.contains(&gap.ends_at_ns));
            let Some(gap) = gap else { return };
            let candidates = [gap.length_ns, gap.length_ns / 2].map(|by_ns| {
                simpler::with_gap_closed(&self.plan, gap.ends_at_ns, by_ns.saturating_sub(2 * MILLISECOND))
            });
            if self.try_all("shorter gaps", candidates.into(), 0).is_none() {
                tried.insert(gap.ends_at_ns);
            }
            if self.runner.is_exhausted() {
                return;
            }
        }
    }

    /// Simplifies each option as far as possible.
    fn simpler_options(&mut self) {
        let options = simpler::OPTIONS;
        self.change_each("simpler options", options.len(), |plan, at| options[at](plan));
    }

    /// Simplifies all operations together, or those for which that works.
    fn simpler_operations(&mut self) {
        for change in simpler::OPERATIONS {
            let mut all = self.plan.clone();
            all.operations.iter_mut().for_each(|operation| change(&mut operation.kind));
            if !self.try_one("simpler operations", all) {
                let count = self.plan.operations.len();
                self.change_each("simpler operations", count, |plan, at| {
                    change(&mut plan.operations[at].kind)
                });
            }
        }
    }

    /// Makes as many of `count` changes as possible, from the first to the last.
    fn change_each(&mut self, pass: &str, count: usize, change: impl Fn(&mut Plan, usize)) {
        let mut from = 0;
        while from < count {
            let changed = (from..count).filter_map(|at| {
                let mut candidate = self.plan.clone();
                change(&mut candidate, at);
                (candidate != self.plan).then_some((at, candidate))
            });
            let (places, candidates): (Vec<usize>, Vec<Plan>) = changed.unzip();
            let Some(at) = self.try_all(pass, candidates, 0) else { return };
            from = places[at] + 1;
        }
    }

    fn shorter_faults(&mut self) {
        for at in 0..self.plan.faults.len() {
            for _ in 0..HALVINGS_MAX {
                let Some(shorter) = halved(&self.plan.faults[at].fault) else { break };
                let mut candidate = self.plan.clone();
                candidate.faults[at].fault = shorter;
                if !self.try_one("shorter faults", candidate) {
                    break;
                }
            }
        }
    }
}

/// Halves all durations of a fault. `None` if none is longer than a few milliseconds.
pub fn halved(fault: &Fault) -> Option<Fault> {
    let mut value = serde_json::to_value(fault).ok()?;
    let fields = value.as_object_mut()?;
    let mut changed = false;
    for (name, value) in fields {
        let Some(ns) = value.as_u64().filter(|ns| name.ends_with("_ns") && *ns >= 4 * MILLISECOND) else {
            continue;
        };
        // Round numbers are easier to read.
        *value = (ns / 2 / MILLISECOND * MILLISECOND).into();
        changed = true;
    }
    changed.then(|| serde_json::from_value(value).ok())?
}
