//! Decides whether a plan shows a planted bug.
//!
//! It does if it breaks a rule that the bug's row names, and passes without the bug. A hang, another rule, or a failure that
//! the plan has anyway proves nothing about the bug. A bug that disables a fault is shown the other way round: the plan shows a
//! second bug, and passes as soon as both are planted.

use std::time::Duration;

use crate::cli::planted::Planted;
use crate::cli::program;
use crate::cli::runner::Run;
use crate::cli::runner::child::{self, Outcome};
use crate::explain::trace::Print;
use crate::plan::Plan;
use crate::report::Failure;

/// Why a plan does not show a bug.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Miss {
    #[error("it passes with the bug")]
    Passes,
    #[error("it breaks the rule \"{0}\", which the bug's row does not name")]
    OtherRule(String),
    #[error("it also fails without the bug: {0}")]
    FailsAnyway(Failure),
    #[error("it still fails when the fault is disabled: {0}")]
    NotHidden(Failure),
    #[error("it has no result: {0}")]
    NoResult(String),
}

/// The value of `RAFTKV_MUTANT` with which a plan of this bug fails.
pub(super) fn failing_mutants(bug: &Planted) -> String {
    match bug.with {
        None => bug.id.to_owned(),
        Some(with) if bug.found => format!("{},{with}", bug.id),
        Some(with) => with.to_owned(),
    }
}

/// Runs the plan with and without the bug. Returns the rule that noticed it.
pub(super) fn judge(bug: &Planted, plan: &Plan, timeout: Duration) -> Result<String, Miss> {
    let directory = program::scratch_directory().map_err(|error| Miss::NoResult(error.to_string()))?;
    let path = directory.path().join("plan.json");
    plan.save(&path).map_err(|error| Miss::NoResult(error.to_string()))?;
    decide(bug, &bug.rules(), |mutants| {
        let mut command = child::command(&Run::of_plan(path.clone()), Print::Nothing);
        command.env("RAFTKV_MUTANT", mutants);
        let end = child::run(command, timeout, Print::Nothing);
        match (end.outcome, end.failure) {
            (Outcome::Hang | Outcome::Harness, Some(failure)) => Err(Miss::NoResult(failure.to_string())),
            (_, failure) => Ok(failure),
        }
    })
}

/// How many of these verdicts come before the first that shows the bug.
///
/// A run that hangs, or fails without the bug, has found a real fault. That ends the search, so that no later seed hides it.
pub(super) fn misses_until_shown(
    verdicts: impl Iterator<Item = Result<String, Miss>>,
) -> Result<usize, Miss> {
    let mut first_miss = None;
    for (misses, verdict) in verdicts.enumerate() {
        match verdict {
            Ok(_) => return Ok(misses),
            Err(fault @ (Miss::FailsAnyway(_) | Miss::NoResult(_))) => return Err(fault),
            Err(miss) => _ = first_miss.get_or_insert(miss),
        }
    }
    Err(first_miss.unwrap_or(Miss::Passes))
}

/// `run` returns the failure of the plan with these planted bugs. Without `rules`, any rule counts.
fn decide(
    bug: &Planted,
    rules: &[&str],
    run: impl Fn(&str) -> Result<Option<Failure>, Miss>,
) -> Result<String, Miss> {
    let failing = failing_mutants(bug);
    let rule = noticed_by(&run(&failing)?.ok_or(Miss::Passes)?);
    if let Some(failure) = run("")? {
        return Err(Miss::FailsAnyway(failure));
    }
    if !rules.is_empty() && !rules.contains(&rule.as_str()) {
        return Err(Miss::OtherRule(rule));
    }
    // The second bug must not be enough to break the rule.
    if let Some(with) = bug.with
        && bug.found
        && !rules.is_empty()
        && let Some(failure) = run(with)?
    {
        return Err(Miss::FailsAnyway(failure));
    }
    if !bug.found
        && let Some(failure) = run(&format!("{},{failing}", bug.id))?
    {
        return Err(Miss::NotHidden(failure));
    }
    Ok(rule)
}

/// The broken rule or, for a panic, the file of the assertion that failed.
fn noticed_by(failure: &Failure) -> String {
    let place = failure.detail.split_once("panicked at ").and_then(|(_, rest)| rest.split(':').next());
    place.map_or_else(|| failure.rule.clone(), |file| format!("an assertion in {file}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::Leases;

    const BUG: Planted = Planted { id: "bug", with: None, leases: Leases::Random, found: true };

    /// The verdict if the plan breaks `rule` with each of these sets of bugs, and passes with all others.
    fn verdict(bug: &Planted, rule: &str, failing: &[&str]) -> Result<String, Miss> {
        decide(bug, &["durability"], |mutants| Ok(failing.contains(&mutants).then(|| Failure::new(rule, ""))))
    }

    #[test]
    fn a_bug_counts_only_by_its_own_rule_in_a_plan_that_passes_without_it() {
        assert_eq!(verdict(&BUG, "durability", &["bug"]), Ok("durability".to_owned()));
        assert_eq!(verdict(&BUG, "durability", &[]), Err(Miss::Passes));
        assert_eq!(verdict(&BUG, "liveness", &["bug"]), Err(Miss::OtherRule("liveness".to_owned())));
        assert!(matches!(verdict(&BUG, "durability", &["bug", ""]), Err(Miss::FailsAnyway(_))));
    }

    #[test]
    fn a_disabled_fault_counts_only_if_it_hides_a_bug_that_the_plan_shows() {
        let bug = Planted { with: Some("other"), found: false, ..BUG };
        assert!(verdict(&bug, "durability", &["other"]).is_ok());
        assert_eq!(verdict(&bug, "durability", &[]), Err(Miss::Passes));
        assert!(matches!(verdict(&bug, "durability", &["other", "bug,other"]), Err(Miss::NotHidden(_))));
    }

    #[test]
    fn another_seed_may_show_a_bug_but_never_hides_a_real_fault() {
        let search = |miss| {
            misses_until_shown([Err(Miss::Passes), Err(miss), Ok("durability".to_owned())].into_iter())
        };
        assert_eq!(search(Miss::OtherRule("liveness".to_owned())), Ok(2));
        assert!(matches!(search(Miss::FailsAnyway(Failure::new("liveness", ""))), Err(Miss::FailsAnyway(_))));
        assert!(matches!(search(Miss::NoResult("hang".to_owned())), Err(Miss::NoResult(_))));
        assert_eq!(misses_until_shown([Err(Miss::Passes), Err(Miss::Passes)].into_iter()), Err(Miss::Passes));
    }

    #[test]
    fn a_panic_is_named_by_its_source_file() {
        let panic = "exit status: 101: thread 'x' (1) panicked at raft/src/core/shared.rs:145:9:\n    no";
        assert_eq!(noticed_by(&Failure::new("panic", panic)), "an assertion in raft/src/core/shared.rs");
        assert_eq!(noticed_by(&Failure::new("election safety", "n1 and n2")), "election safety");
    }
}
