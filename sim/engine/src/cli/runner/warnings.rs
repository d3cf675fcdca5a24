//! Names what a run would otherwise ignore in silence. These are no errors, because earlier releases have accepted them.

use serde_json::Value;

use super::{Run, SeedOrPlan};
use crate::cli::planted;
use crate::plan::Plan;
use crate::scenario::Fixed;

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
            warn(&format!(
                "docs/planted-bugs.md does not list {id:?}. If it is misspelt, no bug is planted."
            ));
        }
    }
    for fault in plan.faults.iter().filter(|fault| fault.at_ns > plan.scenario.chaos_ns) {
        warn(&format!("fault {} begins after chaos_ns, and is ignored", fault.number));
    }
    let written = std::fs::read(path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    if let (Some(written), Ok(understood)) = (written, serde_json::to_value(plan)) {
        for field in unknown_fields(&written, &understood, "") {
            warn(&format!("the field {field:?} is unknown, and is ignored"));
        }
    }
}

/// The paths of the fields that only `written` has.
fn unknown_fields(written: &Value, understood: &Value, path: &str) -> Vec<String> {
    match written {
        // A plan is saved without the optional fields that have such values.
        Value::Null | Value::Bool(false) => Vec::new(),
        Value::Array(items) if items.is_empty() => Vec::new(),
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
    fn a_misspelt_field_is_named_at_any_depth() {
        let written =
            json!({ "faults": [{ "node": 1, "nod": 2 }], "races": [], "scenario": { "hrash": true } });
        let understood = json!({ "faults": [{ "node": 1 }], "scenario": {} });
        assert_eq!(unknown_fields(&written, &understood, ""), [".faults[0].nod", ".scenario.hrash"]);
    }
}
