//! Proves that every test is in a tier that runs.
//!
//! A step runs all tests of its tier that its suite lists. So it is enough to compare those lists with the source. That finds a target
//! that no suite names, a test behind a `cfg` that no build has, and a test of the full tier in a suite that only CI runs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use crate::declared::{self, Declared};
use crate::runner::Suite;
use crate::shell::Result;
use crate::tier::Tier;

/// The ids of the tests that run, by their package and function. Several modules can have a function of one name.
type Running = BTreeMap<(PathBuf, String), BTreeSet<String>>;

pub(crate) fn run(suites_of: fn(Tier) -> Vec<&'static Suite>, has_cargo_test: fn(Tier) -> bool) -> Result {
    let mut running = Running::new();
    for tier in [Tier::Ci, Tier::Full] {
        for suite in suites_of(tier) {
            for test in suite.tests()?.iter().filter(|test| suite.has_in_tier(test, tier)) {
                if suite.leaves_to_cargo_test(test, tier) && !has_cargo_test(tier) {
                    return Err(
                        format!("the {tier} tier lacks the step `test`, which runs {}", test.id()).into()
                    );
                }
                let key = (test.executable.package.clone(), test.function().to_owned());
                running.entry(key).or_default().insert(test.id());
            }
        }
    }
    let declared = declared::all()?;
    if declared.len() < running.len() {
        return Err(format!(
            "{} tests run, but only {} were found in the source",
            running.len(),
            declared.len()
        )
        .into());
    }
    let missing = never_run(&declared, &running);
    if !missing.is_empty() {
        let advice =
            "name their targets in a suite in bins/xtask/src/suites.rs, and make that a step of their tier";
        return Err(format!("no tier runs these tests:\n{}\n{advice}", missing.join("\n")).into());
    }
    let in_full = declared.iter().filter(|test| test.ignored_until == Some(Tier::Full)).count();
    println!("CI runs {} tests, and `cargo xtask full` the other {in_full}", declared.len() - in_full);
    Ok(())
}

fn never_run(declared: &[Declared], running: &Running) -> Vec<String> {
    let mut files: BTreeMap<(PathBuf, String), Vec<&str>> = BTreeMap::new();
    for test in declared {
        files.entry((test.package.clone(), test.function.clone())).or_default().push(&test.file);
    }
    files.retain(|key, files| files.len() > running.get(key).map_or(0, BTreeSet::len));
    files.iter().map(|((_, function), files)| format!("{function} in {}", files.join(" or "))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_that_runs_does_not_hide_its_namesake() {
        let declare = |file: &str| Declared {
            package: "kv".into(),
            file: file.into(),
            function: "opens".into(),
            ignored_until: None,
            scales_with_tier: false,
        };
        let running = Running::from([(("kv".into(), "opens".into()), ["store a::opens".into()].into())]);
        assert!(never_run(&[declare("a.rs")], &running).is_empty());
        assert_eq!(never_run(&[declare("a.rs")], &Running::new()), ["opens in a.rs"]);
        assert_eq!(never_run(&[declare("a.rs"), declare("b.rs")], &running), ["opens in a.rs or b.rs"]);
    }
}
