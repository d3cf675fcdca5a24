//! The arguments that the commands share.

use std::num::NonZeroUsize;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use clap::Args;
use parking_lot::Mutex;

use crate::plan::{Plan, PlanError};
use crate::scenario::{Fixed, Leases, StoreKind};

/// The default timeout of a run, in seconds of real time. Some runs take 10 s on a busy machine, so only one that hangs
/// reaches this.
pub const TIMEOUT_SECONDS: &str = "600";

/// A run to simulate.
#[derive(Args, Clone, Debug)]
pub struct Run {
    /// A seed, or a file with a plan.
    #[arg(value_name = "SEED|PLAN")]
    pub source: SeedOrPlan,
    #[command(flatten)]
    pub options: RunOptions,
}

impl Run {
    /// A plan without options.
    pub fn of_plan(path: PathBuf) -> Self {
        Self { source: SeedOrPlan::Plan(path), options: RunOptions::default() }
    }

    /// Draws the plan from the seed, or reads it.
    pub fn plan(&self) -> Result<Plan, PlanError> {
        match &self.source {
            SeedOrPlan::Seed(seed) => Ok(Plan::draw(*seed, self.options.fixed)),
            SeedOrPlan::Plan(path) => Plan::load(path),
        }
    }

    /// The same run, as arguments for another process.
    pub fn to_command_line(&self) -> Vec<String> {
        let RunOptions { fixed: Fixed { nodes, store, leases, harsh, operator }, ignore_mutant } =
            &self.options;
        let mut line = vec![self.source.to_string()];
        let values = [
            ("--store", (*store != StoreKind::default()).then(|| name_of(store))),
            ("--nodes", nodes.map(|nodes| nodes.to_string())),
            ("--leases", (*leases != Leases::default()).then(|| name_of(leases))),
        ];
        for (name, value) in values {
            line.extend(value.into_iter().flat_map(|value| [name.to_owned(), value]));
        }
        line.extend(harsh.then(|| "--harsh".to_owned()));
        line.extend(operator.then(|| "--operator".to_owned()));
        line.extend(ignore_mutant.then(|| "--ignore-mutant".to_owned()));
        line
    }
}

/// The options of a run.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct RunOptions {
    #[command(flatten)]
    pub fixed: Fixed,
    /// Ignore the planted bug that a plan names.
    #[arg(long)]
    pub ignore_mutant: bool,
}

/// Identifies a run by its seed or by the file of its plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SeedOrPlan {
    Seed(u64),
    Plan(PathBuf),
}

impl std::str::FromStr for SeedOrPlan {
    type Err = std::convert::Infallible;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(text.parse().map_or_else(|_| Self::Plan(text.into()), Self::Seed))
    }
}

impl std::fmt::Display for SeedOrPlan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Seed(seed) => seed.fmt(f),
            Self::Plan(path) => path.display().fmt(f),
        }
    }
}

/// How to run many processes.
#[derive(Args, Clone, Copy, Debug)]
pub struct Processes {
    /// How many runs at a time. The results do not depend on it.
    #[arg(long, default_value_t = std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN))]
    pub jobs: NonZeroUsize,
    /// A run that takes longer than this many seconds counts as hanging.
    #[arg(long, env = "RAFTKV_SIM_TIMEOUT", default_value = TIMEOUT_SECONDS, value_parser = parse_seconds)]
    pub timeout: Duration,
}

impl Processes {
    /// Calls `attempt` with the numbers below `count`, several at a time. Returns the lowest number for which it
    /// succeeds, with its result. Skips higher numbers.
    pub fn find_first<T: Send>(
        &self,
        count: usize,
        attempt: impl Fn(usize) -> Option<T> + Sync,
    ) -> Option<(usize, T)> {
        let (next, first) = (AtomicUsize::new(0), Mutex::new(None::<(usize, T)>));
        let work = || {
            while first.lock().is_none() {
                let at = next.fetch_add(1, Ordering::Relaxed);
                if at >= count {
                    return;
                }
                let found = attempt(at).map(|found| (at, found));
                let mut first = first.lock();
                if found.is_some() && first.as_ref().is_none_or(|(first, _)| at < *first) {
                    *first = found;
                }
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..self.jobs.get().min(count) {
                scope.spawn(work);
            }
        });
        first.into_inner()
    }
}

/// Parses a number of seconds.
pub fn parse_seconds(text: &str) -> Result<Duration, std::num::ParseIntError> {
    // An empty variable counts as not set.
    let text = if text.is_empty() { TIMEOUT_SECONDS } else { text };
    text.parse().map(Duration::from_secs)
}

/// Parses a range of seeds, such as `3..5`.
pub fn parse_seeds(text: &str) -> Result<Range<u64>, String> {
    let range = text.split_once("..").and_then(|(start, end)| Some(start.parse().ok()?..end.parse().ok()?));
    range
        .filter(|range| !range.is_empty())
        .ok_or_else(|| format!("{text:?} is not a range of seeds: write A..B with A below B (B is not run)"))
}

/// The name of a value on the command line.
pub fn name_of(value: &impl clap::ValueEnum) -> String {
    value.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_seeds_plans_and_ranges() {
        assert_eq!("17".parse(), Ok(SeedOrPlan::Seed(17)));
        assert_eq!("a/plan.json".parse(), Ok(SeedOrPlan::Plan("a/plan.json".into())));
        assert_eq!(parse_seeds("3..5"), Ok(3..5));
        for wrong in ["5", "..", "..3", "3..", "5..5", "a..b", "7..3", ""] {
            assert!(parse_seeds(wrong).is_err(), "{wrong}");
        }
    }
}
