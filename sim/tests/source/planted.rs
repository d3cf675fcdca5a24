//! Every planted bug in the source has a row in `sim/planted-bugs.md`, with a test or a saved plan that shows it.
//!
//! `cargo xtask planted` runs those tests and plans.

use std::collections::BTreeSet;

use raftkv_sim::planted;

use super::{root, rust_files};

/// `raftkv-sim determinism` finds this one.
const NOT_LISTED: [&str; 1] = ["sim-address"];

#[test]
fn the_list_of_planted_bugs_matches_the_source() {
    let mut source = BTreeSet::new();
    for (path, text) in rust_files(&["raft", "kv", "sim/src", "sim/engine/src", "bins/src"]) {
        if path.ends_with("raft/src/mutants.rs") {
            continue;
        }
        for rest in text.split("mutant!(\"").skip(1) {
            source.insert(rest.split_once('"').unwrap().0.to_owned());
        }
    }
    let all = planted::all();
    let list: BTreeSet<String> = all.iter().map(|planted| planted.id.to_owned()).collect();
    assert_eq!(list.len(), all.len(), "a planted bug is listed twice");
    let missing: Vec<_> = source.difference(&list).filter(|id| !NOT_LISTED.contains(&id.as_str())).collect();
    assert!(missing.is_empty(), "planted, but without a row in sim/planted-bugs.md: {missing:?}");
    let stale: Vec<_> = list.difference(&source).collect();
    assert!(stale.is_empty(), "in sim/planted-bugs.md, but not planted: {stale:?}");
}

#[test]
fn every_bug_has_a_test_or_a_plan_and_every_plan_a_rule() {
    let page = std::fs::read_to_string(root().join("sim/planted-bugs.md")).unwrap();
    let mut with_rules = BTreeSet::new();
    for (id, row) in page.lines().filter_map(|line| line.strip_prefix("| `")?.split_once("`: ")) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let [_, tests, rules, ""] = cells[..] else { panic!("the row of {id} does not have three cells") };
        assert!(!tests.is_empty() || !rules.is_empty(), "nothing shows {id}");
        if !rules.is_empty() {
            with_rules.insert(format!("{id}.json"));
        }
    }
    let plans = std::fs::read_dir(root().join("sim/planted")).unwrap();
    let plans: BTreeSet<String> =
        plans.map(|plan| plan.unwrap().file_name().into_string().unwrap()).collect();
    let odd: Vec<_> = with_rules.symmetric_difference(&plans).collect();
    assert!(odd.is_empty(), "a rule without a plan in sim/planted, or a plan without a rule: {odd:?}");
}
