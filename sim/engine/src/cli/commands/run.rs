//! `raftkv-sim run`: runs many seeds or plans, each in its own process.

use std::num::NonZeroU64;
use std::ops::Range;
use std::path::PathBuf;

use clap::Args;

use super::Ended;
use crate::cli::runner::{self, Run, RunOptions, SeedOrPlan, Sweep, parse_seeds};

/// The arguments of `raftkv-sim run`.
///
/// Exit codes: 0 no rule was broken, 1 some were, 2 wrong usage or a build that cannot simulate, 3 no rule is known to
/// be broken, but a run hung or its process was killed.
#[derive(Args, Debug)]
pub struct Arguments {
    /// How many new seeds to run; their range is printed.
    #[arg(long, default_value = "100", conflicts_with_all = ["seeds", "plan"])]
    count: NonZeroU64,
    /// Run these seeds: A..B, without B.
    #[arg(long, value_name = "A..B", value_parser = parse_seeds, conflicts_with = "plan")]
    seeds: Option<Range<u64>>,
    /// Run these plans.
    #[arg(long, value_name = "FILE", num_args = 1..)]
    plan: Vec<PathBuf>,
    #[command(flatten)]
    options: RunOptions,
    #[command(flatten)]
    sweep: Sweep,
}

/// Runs the command.
pub fn run(arguments: Arguments) -> Ended {
    let Arguments { count, seeds, plan: plans, options, sweep } = arguments;
    let run = |source| Run { source, options };
    for path in &plans {
        run(SeedOrPlan::Plan(path.clone())).checked_plan()?;
    }
    let totals = if plans.is_empty() {
        let seeds = seeds.unwrap_or_else(|| new_seeds(count.get()));
        let count = usize::try_from(seeds.end - seeds.start).unwrap_or(usize::MAX);
        runner::sweep(count, |at| run(SeedOrPlan::Seed(seeds.start + at as u64)), &sweep)
    } else {
        runner::sweep(plans.len(), |at| run(SeedOrPlan::Plan(plans[at].clone())), &sweep)
    };
    Ok(match (totals.violations, totals.unknown) {
        (0, 0) => 0,
        (0, _) => 3,
        _ => 1,
    })
}

/// Seeds that were probably never run before.
fn new_seeds(count: u64) -> Range<u64> {
    use std::hash::BuildHasher;
    // The standard library draws the keys of its hash maps from the system. Short enough to be typed.
    let first = std::hash::RandomState::new().hash_one("raftkv") >> 20;
    let seeds = first..first.saturating_add(count);
    eprintln!("new seeds: --seeds {seeds:?}");
    seeds
}
