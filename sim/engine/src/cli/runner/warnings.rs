//! Names what a run would otherwise ignore in silence. These are no errors, because earlier releases have accepted them.

use std::error::Error;
use std::path::Path;

use clap::ValueEnum as _;
use serde_json::Value;

use super::{Run, SeedOrPlan};
use crate::check::coverage;
use crate::cli::planted;
use crate::plan::race::Rival;
use crate::plan::{FORMAT_WITH_ETCD_API, Fault, Plan, ScheduledFault, race};
use crate::report::Counts;
use crate::scenario::{Fixed, Leases};

/// The fields that a saved plan leaves out if they are empty or false.
const OPTIONAL: [&str; 4] = [".races", ".operator", ".harsh", ".extreme"];

impl Run {
    /// The plan of a run that the user has named. Warns of what it ignores, and refuses the plan of another program.
    pub(crate) fn checked_plan(&self) -> Result<Plan, Box<dyn Error>> {
        let plan = self.plan()?;
        if let SeedOrPlan::Plan(path) = &self.source
            && !self.options.ignore_mutant
        {
            planted::check_program(path, &plan)?;
        }
        warn_of_ignored(self, &plan);
        Ok(plan)
    }
}

/// Prints a line for each option, variable and field that has no effect on `run`, whose plan is `plan`.
pub(crate) fn warn_of_ignored(run: &Run, plan: &Plan) {
    let SeedOrPlan::Plan(path) = &run.source else { return };
    let warn = |text: &str| eprintln!("warning: {}: {text}", path.display());
    if run.options.fixed != Fixed::default() {
        warn(
            "a plan has its own scenario, so --nodes, --store, --leases, --harsh and --operator are ignored",
        );
    }
    if let Some(bugs) = &plan.mutant {
        if std::env::var("RAFTKV_MUTANT").is_ok_and(|other| !other.is_empty() && other != *bugs) {
            warn(&format!("the plan names the planted bug {bugs:?}, so RAFTKV_MUTANT is ignored"));
        }
        let known = planted::all();
        for id in bugs.split(',').filter(|id| known.iter().all(|bug| bug.id != *id)) {
            warn(&format!("sim/planted-bugs.md does not list {id:?}. If it is misspelt, no bug is planted."));
        }
    }
    for fault in
        plan.faults.iter().filter(|fault| fault.at_ns > plan.scenario.chaos_ns && !is_drawn(plan, fault))
    {
        warn(&format!("fault {} begins after chaos_ns, and is ignored", fault.number));
    }
    for ScheduledFault { number, fault, .. } in &plan.faults {
        if let Some(step) = unknown_step(fault) {
            warn(&format!("fault {number} waits for the step {step:?}, which is no known coverage point"));
        }
    }
    let written = std::fs::read(path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    if let (Some(written), Ok(understood)) = (written, serde_json::to_value(plan)) {
        for field in unknown_fields(&written, &understood, "") {
            warn(&format!("the field {field:?} is unknown, and is ignored"));
        }
    }
}

/// Names the races of a plan that have tested nothing in a run that reached these `pairs`.
pub(crate) fn warn_of_missed_races(path: &Path, pairs: &Counts) {
    let Ok(plan) = Plan::load(path) else { return };
    let mut warned = std::collections::BTreeSet::new();
    for race::Race { step, rivals, .. } in plan.races.iter().filter(|race| !race.rivals.is_empty()) {
        if rivals.iter().any(|rival| pairs.contains_key(&race::pair_name(step, *rival))) {
            continue;
        }
        let obstacles: Option<Vec<String>> =
            rivals.iter().map(|rival| obstacle(*rival, step, &plan)).collect();
        let why = match obstacles {
            Some(obstacles) => format!("because {}", obstacles.join("; ")),
            None => format!(
                "and `replay` shows why. If no node is held there, the step needs {}",
                race::needs(step, &plan.scenario, plan.format >= FORMAT_WITH_ETCD_API)
            ),
        };
        let text = format!("no event has raced with the step {step}, {why}");
        if warned.insert(text.clone()) {
            eprintln!("warning: {}: {text}", path.display());
        }
    }
}

/// Why an event cannot complete in this plan even if the step is reached.
fn obstacle(rival: Rival, step: &str, plan: &Plan) -> Option<String> {
    let nodes_min = match rival {
        Rival::Install => 3,
        Rival::Leader | Rival::Members | Rival::Repair => 2,
        _ => 1,
    };
    if plan.scenario.nodes < nodes_min {
        return Some(format!("{:?} needs {nodes_min} nodes or more", rival.name()));
    }
    rival.why_impossible(step).map(|why| format!("{:?} cannot complete: {why}", rival.name()))
}

/// Whether the plan's seed draws this fault and this `chaos_ns`. A drawn sequence of faults may reach past the end of the chaos.
fn is_drawn(plan: &Plan, fault: &ScheduledFault) -> bool {
    let scenario = &plan.scenario;
    // A plan does not say with which options it was drawn.
    Leases::value_variants().iter().any(|&leases| {
        [None, Some(scenario.nodes.min(9))].into_iter().any(|nodes| {
            let fixed =
                Fixed { nodes, leases, store: scenario.store, harsh: scenario.harsh, ..Fixed::default() };
            let drawn = Plan::draw(plan.seed, fixed);
            drawn.scenario.chaos_ns == scenario.chaos_ns && drawn.faults.contains(fault)
        })
    })
}

/// A step that the fault waits for, if it looks like a coverage point but is none. There is no list of the other kinds of steps.
fn unknown_step(fault: &Fault) -> Option<&str> {
    let Fault::AfterStep { step, then } = fault else { return None };
    let is_known = coverage::all().any(|known| known == step);
    if step.contains('/') && !is_known { Some(step) } else { unknown_step(then) }
}

/// The paths of the fields that only `written` has.
fn unknown_fields(written: &Value, understood: &Value, path: &str) -> Vec<String> {
    let is_optional = OPTIONAL.iter().any(|name| path.ends_with(name));
    match written {
        // A plan is saved without the optional fields that have such values.
        Value::Null => Vec::new(),
        Value::Bool(false) if is_optional => Vec::new(),
        Value::Array(items) if is_optional && items.is_empty() => Vec::new(),
        _ if understood.is_null() => vec![path.to_owned()],
        Value::Object(fields) => fields
            .iter()
            .flat_map(|(name, field)| unknown_fields(field, &understood[name], &format!("{path}.{name}")))
            .collect(),
        Value::Array(items) => items
            .iter()
            .enumerate()
            .flat_map(|(at, item)| unknown_fields(item, &understood[at], &format!("{path}[{at}]")))
            .collect(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_misspelt_step_is_named() {
        let after = |step: &str| Fault::AfterStep {
            step: step.to_owned(),
            then: Box::new(Fault::Lease { duration_ms: 0 }),
        };
        assert_eq!(unknown_step(&after("reads/by-laese")), Some("reads/by-laese"));
        assert_eq!(unknown_step(&after("reads/by-lease")), None);
        assert_eq!(unknown_step(&after("wrote a checkpoint")), None);
    }

    #[test]
    fn a_misspelt_field_is_named_at_any_depth() {
        let written = json!({ "faults": [{ "node": 1, "nod": 2 }], "races": [], "racez": [], "scenario": { "hrash": true } });
        let understood = json!({ "faults": [{ "node": 1 }], "scenario": {} });
        assert_eq!(
            unknown_fields(&written, &understood, ""),
            [".faults[0].nod", ".racez", ".scenario.hrash"]
        );
    }
}
