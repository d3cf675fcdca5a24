//! `raftkv-sim mutants`: measures how soon each planted bug is found.
//!
//! For each bug, seeds are run until one fails. This is repeated from several first seeds, and the median counts. A
//! bug in the simulator itself (such as a fault that is never injected) is planted together with a second bug, which
//! must then *not* be found.

use std::collections::BTreeSet;

use clap::Args;

use super::Ended;
use crate::cli::planted::{self, Planted};
use crate::cli::program;
use crate::cli::runner::{Processes, Run, RunOptions, SeedOrPlan, child};
use crate::explain::trace::Print;
use crate::report::Failure;
use crate::scenario::{Fixed, Leases, StoreKind};

/// The distance between the first seeds.
const STRIDE: u64 = 1_000_000;

/// The arguments of `raftkv-sim mutants`.
#[derive(Args, Debug)]
pub struct Arguments {
    /// Only these planted bugs.
    #[arg(long, value_name = "ID", num_args = 1.., value_delimiter = ',')]
    only: Vec<String>,
    /// A bug counts as missed after this many runs.
    #[arg(long, default_value_t = 1_000)]
    seeds: usize,
    /// How many searches for each bug, starting at the seeds 0, 1000000, 2000000 and so on.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    starts: u64,
    /// Where the nodes store their data.
    #[arg(long, value_enum, default_value_t = StoreKind::Memory)]
    store: StoreKind,
    #[command(flatten)]
    processes: Processes,
}

/// Runs the command.
pub fn run(arguments: &Arguments) -> Ended {
    let mut bugs = planted::all();
    if let Some(unknown) = arguments.only.iter().find(|id| bugs.iter().all(|bug| bug.id != **id)) {
        return Err(format!("there is no planted bug {unknown:?}; docs/planted-bugs.md lists them").into());
    }
    println!("| bug | runs (median) | worst | noticed by |\n|---|---|---|---|");
    bugs.retain(|bug| arguments.only.is_empty() || arguments.only.iter().any(|id| id == bug.id));
    bugs.retain(|bug| !arguments.only.is_empty() || bug.is_of_machine() == program::is_test());
    let unexpected = bugs.iter().filter(|bug| !measure(bug, arguments)).count();
    Ok((unexpected > 0).into())
}

/// Prints how many runs it takes to find a bug. Returns whether that is the expected result.
fn measure(bug: &Planted, arguments: &Arguments) -> bool {
    let fixed = Fixed { nodes: None, store: arguments.store, leases: bug.leases };
    let options = RunOptions { fixed, ignore_mutant: false };
    let search = |start| find(bug, options, start * STRIDE, arguments);
    let found: Vec<Option<(usize, String)>> = (0..arguments.starts).map(search).collect();
    let mut runs: Vec<usize> =
        found.iter().map(|found| found.as_ref().map_or(usize::MAX, |(at, _)| at + 1)).collect();
    runs.sort_unstable();
    let shown = |runs: usize| if runs == usize::MAX { "missed".to_owned() } else { runs.to_string() };
    let as_expected = found.iter().all(|found| found.is_some() == bug.found);
    let noticed_by: BTreeSet<&str> = found.iter().flatten().map(|(_, rule)| rule.as_str()).collect();
    println!(
        "| `{}`{}{}{} | {} | {} | {} |",
        bug.id,
        bug.with.map_or_else(String::new, |with| format!(" with `{with}`")),
        if bug.leases == Leases::Safe { " (`--leases safe`)" } else { "" },
        if as_expected { "" } else { " **(not as expected)**" },
        shown(runs[runs.len() / 2]),
        shown(runs[runs.len() - 1]),
        Vec::from_iter(noticed_by).join("; ")
    );
    as_expected
}

/// Finds the first seed from `first_seed` on whose run fails. Returns how many seeds passed before, and what noticed
/// the bug.
fn find(
    bug: &Planted,
    options: RunOptions,
    first_seed: u64,
    arguments: &Arguments,
) -> Option<(usize, String)> {
    let planted = bug.with.map_or_else(|| bug.id.to_owned(), |with| format!("{},{with}", bug.id));
    arguments.processes.find_first(arguments.seeds, |at| {
        let run = Run { source: SeedOrPlan::Seed(first_seed + at as u64), options };
        let mut command = child::command(&run, Print::Nothing);
        command.env("RAFTKV_MUTANT", &planted);
        let end = child::run(command, arguments.processes.timeout, Print::Nothing);
        end.failure.as_ref().map(noticed_by)
    })
}

/// The broken rule or, for a panic, the file of the assertion that failed.
fn noticed_by(failure: &Failure) -> String {
    let place = failure.detail.split_once("panicked at ").and_then(|(_, rest)| rest.split(':').next());
    place.map_or_else(|| failure.rule.clone(), |file| format!("an assertion in {file}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_is_named_by_its_source_file() {
        let panic = "exit status: 101: thread 'x' (1) panicked at raft/src/core/shared.rs:145:9:\n    no";
        assert_eq!(noticed_by(&Failure::new("panic", panic)), "an assertion in raft/src/core/shared.rs");
        assert_eq!(noticed_by(&Failure::new("election safety", "n1 and n2")), "election safety");
    }
}
