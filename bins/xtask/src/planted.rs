//! Checks that each planted bug is shown by the tests and the plan that its row in `sim/planted-bugs.md` names.
//!
//! Otherwise a passing test or simulation would prove nothing. `raftkv-sim mutants --saved` judges the plans.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::records::{self, Passed};
use crate::runner::{Test, in_parallel};
use crate::shell::{Result, Run, command};
use crate::simulator::simulate;
use crate::suites;
use crate::tier::Tier;

/// A test that hangs does not show its bug, and must not use up the time of CI.
const TEST_SECONDS_MAX: u64 = 300;

/// How many tests run at a time. With a planted bug, many only wait until their patience ends.
const JOBS: usize = 4;

/// The test that runs the scripts in `raft/testdata`.
const SCRIPTS: (&str, &str) = ("the_output_of_each_script_is_as_expected", "raft/tests/golden.rs");

/// A test function, as a row cites it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Citation<'a> {
    function: &'a str,
    file: &'a str,
    /// The only script that it runs.
    script: Option<&'a str>,
}

pub(crate) fn run(only: &[String]) -> Result {
    // With ids, only their tests run. `cargo sim mutants --saved --only ID` runs one plan.
    let tests = tests(only);
    if only.is_empty() { tests.and(plans()) } else { tests }
}

pub(crate) fn plans() -> Result {
    let mut of_types = command("cargo sim-test --locked --no-fail-fast --test upgrade --test locks");
    let results = [
        simulate("mutants --saved").run(),
        of_types.env("RAFTKV_SIM", "mutants --saved").run(),
        nondeterminism(),
    ];
    results.into_iter().collect()
}

/// The determinism check must find a network whose delays depend on a memory address.
fn nondeterminism() -> Result {
    let mut check = simulate("determinism --seeds 0..1 --store memory");
    match check.env("RAFTKV_MUTANT", "sim-address").env_remove(records::COUNTS).attempt()? {
        (Some(1), output) if output.contains("the runs differ from event") => Ok(()),
        (_, output) => Err(format!("the determinism check did not find sim-address:\n{output}").into()),
    }
}

pub(crate) fn tests(only: &[String]) -> Result {
    let page = std::fs::read_to_string("sim/planted-bugs.md")?;
    let mut tests = suites::DEFAULT.tests()?;
    let mut seen_passing = seen_passing()?;
    if std::env::var_os(records::HAS_CARGO_TEST).is_some() {
        // If one of these fails without a bug, the step `test` fails this run.
        let quick = tests.iter().filter(|test| suites::DEFAULT.leaves_to_cargo_test(test, Tier::Ci));
        seen_passing.extend(quick.map(Test::id));
    }
    tests.extend(suites::PROCESSES.tests()?);
    let mut cited: Vec<(&str, Citation<'_>)> = page.lines().flat_map(citations).collect();
    cited.retain(|(bug, _)| only.is_empty() || only.iter().any(|it| it == bug));
    if cited.is_empty() {
        return Err("sim/planted-bugs.md names no test for these bugs".into());
    }
    let mut bugs: BTreeMap<&Citation<'_>, Vec<&str>> = BTreeMap::new();
    cited.iter().for_each(|(bug, citation)| bugs.entry(citation).or_default().push(bug));
    let failed = in_parallel(&Vec::from_iter(bugs), JOBS, |(citation, bugs)| {
        not_shown(&tests, &seen_passing, citation, bugs)
    })
    .concat();
    println!("tests: {} passed, {} failed", cited.len() - failed.len(), failed.len());
    if failed.is_empty() { Ok(()) } else { Err(failed.join("\n").into()) }
}

/// The tests that earlier steps of this run of CI have seen pass. They need no second run without a bug.
fn seen_passing() -> Result<BTreeSet<String>> {
    let Some(path) = std::env::var_os(records::PASSED) else { return Ok(BTreeSet::new()) };
    Ok(Passed::read_all(path.into())?.into_iter().map(|passed| passed.test).collect())
}

/// A line for each bug that the test does not show. To show one, it must fail with the bug and pass without it.
fn not_shown(
    tests: &[Test],
    seen_passing: &BTreeSet<String>,
    citation: &Citation<'_>,
    bugs: &[&str],
) -> Vec<String> {
    let expect =
        |bug: &str, text: &str, otherwise: &str| match outcome(find(tests, citation)?, citation, bug)? {
            output if output.contains(text) => Result::Ok(()),
            _ => Err(otherwise.into()),
        };
    let passes = match find(tests, citation) {
        Ok(test) if seen_passing.contains(&test.id()) => Ok(()),
        _ => expect("", " 1 passed;", "it does not pass without the bug").map_err(|error| error.to_string()),
    };
    let test = citation.script.unwrap_or(citation.function);
    let mut lines = Vec::new();
    for bug in bugs {
        match passes.clone().map_err(Into::into).and_then(|()| expect(bug, " 1 failed;", "it does not fail"))
        {
            Ok(()) => println!("{bug} is shown by {test}"),
            Err(error) => lines.push(format!("{bug} is NOT shown by {test}: {error}")),
        }
    }
    lines
}

/// The bug of a row, with each test that the row cites.
fn citations(line: &str) -> Vec<(&str, Citation<'_>)> {
    let Some((bug, row)) = line.strip_prefix("| `").and_then(|row| row.split_once("`: ")) else {
        return Vec::new();
    };
    let cited =
        row.split('|').nth(1).unwrap_or_default().split(',').map(str::trim).filter(|it| !it.is_empty());
    let parse = |text| {
        let text = str::trim_matches(text, '`');
        match text.strip_prefix("raft/testdata/") {
            Some(script) => Citation { function: SCRIPTS.0, file: SCRIPTS.1, script: Some(script) },
            None => {
                let (function, file) = text.split_once("` in `").unwrap_or((text, ""));
                Citation { function, file, script: None }
            }
        }
    };
    cited.map(|text| (bug, parse(text))).collect()
}

/// Tests in different modules may have the same name. Then the name of the file decides.
fn find<'a>(tests: &'a [Test], Citation { function, file, script }: &Citation<'_>) -> Result<&'a Test> {
    if !std::fs::read_to_string(file).unwrap_or_default().contains(&format!("fn {function}(")) {
        return Err(format!("it is not in `{file}`").into());
    }
    if script.is_some_and(|script| !Path::new("raft/testdata").join(script).is_file()) {
        return Err("there is no such script".into());
    }
    let mut found: Vec<&Test> = tests.iter().filter(|test| test.function() == *function).collect();
    if found.len() > 1 {
        found.retain(|test| {
            test.name.split("::").any(|module| Path::new(file).file_stem() == Some(module.as_ref()))
        });
    }
    match found[..] {
        [test] => Ok(test),
        _ => Err(format!("{} tests have that name", found.len()).into()),
    }
}

/// Runs one test with a bug, and returns what the test harness prints.
fn outcome(test: &Test, citation: &Citation<'_>, bug: &str) -> Result<String> {
    let (stopwatch, mut command) = test.command(TEST_SECONDS_MAX);
    // A test that fails stops anywhere, so its work cannot be counted.
    command.env("RAFTKV_MUTANT", bug).env_remove(records::COUNTS);
    // Nobody reads the backtrace.
    command.env("RUST_BACKTRACE", "0");
    // Otherwise proptest saves the failing case in the checkout, and shrinks it for nobody.
    command.env("PROPTEST_DISABLE_FAILURE_PERSISTENCE", "1").env("PROPTEST_MAX_SHRINK_ITERS", "0");
    command.envs(citation.script.map(|script| ("RAFTKV_SCRIPT", script)));
    let output = command.output()?;
    let times = stopwatch.stop();
    if times.seconds >= 10.0 {
        println!("{:>6.1} s {:>6.1} CPU s  {} with {bug:?}", times.seconds, times.cpu_seconds, test.id());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_cites_functions_and_scripts() {
        let row = "| `fig8`: a, b | `counts` in `raft/src/a.rs`, `raft/testdata/b/c.txt` | durability |";
        let function = Citation { function: "counts", file: "raft/src/a.rs", script: None };
        let script = Citation { function: SCRIPTS.0, file: SCRIPTS.1, script: Some("b/c.txt") };
        assert_eq!(citations(row), [("fig8", function), ("fig8", script)]);
        assert_eq!(citations("| `fig8`: a, b | | durability |"), []);
    }
}
