//! `raftkv-sim mutants`: checks and renews the saved plans of the planted bugs, or measures how soon each one is found.
//!
//! All three count a run in the same way (`verdict`).

mod verdict;

use std::collections::BTreeSet;
use std::error::Error;

use clap::Args;
use parking_lot::Mutex;

use self::verdict::{Miss, failing_mutants, judge, misses_until_shown};
use super::Ended;
use crate::cli::planted::{self, Planted, saved_plan};
use crate::cli::program;
use crate::cli::runner::{Processes, budget};
use crate::cli::shrink::{TrialRunner, shrink};
use crate::plan::Plan;
use crate::random::split_mix;
use crate::scenario::{Fixed, Leases, StoreKind};

/// The distance between the first seeds.
const STRIDE: u64 = 1_000_000;
/// How many other seeds a stale plan gets. It is short and has the right faults, so that is quicker than a new search.
const RESEEDS: usize = 40;

/// The arguments of `raftkv-sim mutants`.
#[derive(Args, Debug)]
pub struct Arguments {
    /// Only these planted bugs.
    #[arg(long, value_name = "ID", num_args = 1.., value_delimiter = ',')]
    only: Vec<String>,
    /// Do not measure, but check that each saved plan shows its bug, with its own seed or with one of 40 fixed others.
    #[arg(long)]
    saved: bool,
    /// Do not measure, but find and shrink a new plan for each bug whose saved plan is stale or missing.
    #[arg(long, conflicts_with = "saved")]
    refresh: bool,
    /// Stop shrinking a new plan after this many runs.
    #[arg(long, default_value_t = 60, requires = "refresh")]
    runs_max: u64,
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

/// A plan that shows a bug.
struct Shown {
    /// How many plans were tried, including this one.
    runs: usize,
    plan: Plan,
    rule: String,
}

/// Runs the command.
pub fn run(arguments: &Arguments) -> Ended {
    let mut bugs = planted::all();
    if let Some(unknown) = arguments.only.iter().find(|id| bugs.iter().all(|bug| bug.id != **id)) {
        return Err(format!("there is no planted bug {unknown:?}; sim/planted-bugs.md lists them").into());
    }
    bugs.retain(|bug| arguments.only.is_empty() || arguments.only.iter().any(|id| id == bug.id));
    if let Some((id, test)) = bugs.iter().find_map(|bug| Some((bug.id, bug.test_target()?)))
        && !arguments.only.is_empty()
        && !program::is_test()
    {
        return Err(format!("the store's runs do not contain {id}; use RAFTKV_SIM='mutants --only {id}' cargo sim-test --test {test}").into());
    }
    bugs.retain(|bug| !arguments.only.is_empty() || bug.test_target() == program::test_target());
    if !arguments.saved && !arguments.refresh {
        println!("| bug | runs (median) | worst | noticed by |\n|---|---|---|---|");
        return Ok((bugs.iter().filter(|bug| !arguments.measure(bug)).count() > 0).into());
    }
    if let Some(id) =
        arguments.only.iter().find(|id| bugs.iter().any(|bug| bug.id == **id && bug.rules().is_empty()))
    {
        let measure = program::typed(&["mutants --starts 1 --only".to_owned(), id.clone()]);
        return Err(format!(
            "{id} has no rule in sim/planted-bugs.md; `{measure}` prints one that it breaks"
        )
        .into());
    }
    bugs.retain(|bug| !bug.rules().is_empty());
    if bugs.is_empty() {
        return Err("no bug of this program has a rule in sim/planted-bugs.md".into());
    }
    let mut failed = 0;
    for bug in arguments.stale(&bugs) {
        failed += usize::from(!(arguments.refresh && arguments.renew(bug)?));
    }
    if failed > 0 && arguments.saved {
        println!("`{}` finds new plans", program::typed(&["mutants --refresh".to_owned()]));
    }
    println!("plans: {} passed, {failed} failed", bugs.len() - failed);
    Ok((failed > 0).into())
}

/// The same plan with the other seed that has this number.
fn reseed(plan: &Plan, number: usize) -> Plan {
    Plan { seed: split_mix(plan.seed.wrapping_add(number as u64)) >> 20, ..plan.clone() }
}

impl Arguments {
    /// Runs the saved plans. Prints and returns the bugs that are not shown.
    fn stale<'a>(&self, bugs: &'a [Planted]) -> Vec<&'a Planted> {
        let stale = Mutex::new(BTreeSet::new());
        self.processes.find_first(bugs.len(), |at| {
            let (bug, path) = (&bugs[at], saved_plan(bugs[at].id));
            let plan = Plan::load(&path).map_err(|error| Miss::NoResult(error.to_string()));
            if let Err(miss) = plan.and_then(|plan| self.check(bug, &plan)) {
                println!("the plan of {} is stale: {miss}", bug.id);
                stale.lock().insert(at);
            }
            None::<()>
        });
        stale.into_inner().into_iter().map(|at| &bugs[at]).collect()
    }

    /// Whether a saved plan shows its bug. Most changes of the product move the events of a run, so `--saved` also accepts other seeds.
    fn check(&self, bug: &Planted, plan: &Plan) -> Result<(), Miss> {
        let reseeds = if self.saved { RESEEDS } else { 0 };
        let plans = std::iter::once(plan.clone()).chain((0..reseeds).map(|at| reseed(plan, at)));
        let misses = misses_until_shown(plans.map(|plan| {
            let verdict = judge(bug, &plan, self.processes.timeout);
            if let Err(Miss::FailsAnyway(_) | Miss::NoResult(_)) = verdict {
                println!("to repeat the next failure of {}, give its plan the seed {}", bug.id, plan.seed);
            }
            verdict
        }))?;
        if misses > 0 {
            println!("the plan of {} shows it with another seed, after {misses} more runs", bug.id);
            budget::count("reseeded plan runs", misses as u64);
        }
        Ok(())
    }

    /// Finds, shrinks and saves a plan that shows the bug. Returns whether there is one.
    fn renew(&self, bug: &Planted) -> Result<bool, Box<dyn Error>> {
        let path = saved_plan(bug.id);
        let reseeded =
            Plan::load(&path).ok().and_then(|stale| self.find(bug, RESEEDS, |at| reseed(&stale, at)));
        let is_small = reseeded.is_some();
        let Some(Shown { runs, mut plan, rule }) =
            reseeded.or_else(|| self.first_seeds().find_map(|first| self.search(bug, first)))
        else {
            println!("{}: no plan shows it, in {} searches of {} seeds", bug.id, self.starts, self.seeds);
            return Ok(false);
        };
        (plan.mutant, plan.violates) = (Some(failing_mutants(bug)), Some(rule.clone()));
        let runner = TrialRunner::new(self.processes, self.runs_max)?;
        if !is_small && let Some(found) = runner.run(&plan) {
            let (small, _) = shrink(&runner, plan.clone(), found, &mut |_| {});
            // Shrinking does not run a plan without its bug.
            if judge(bug, &small, self.processes.timeout).is_ok() {
                plan = small;
            }
        }
        plan.save(&path)?;
        println!("{}: run {runs} breaks \"{rule}\"; saved as {}", bug.id, path.display());
        Ok(true)
    }

    /// Prints how many runs it takes to find a bug. Returns whether every search has found it.
    fn measure(&self, bug: &Planted) -> bool {
        let found: Vec<Option<Shown>> = self.first_seeds().map(|first| self.search(bug, first)).collect();
        let mut runs: Vec<usize> =
            found.iter().map(|shown| shown.as_ref().map_or(usize::MAX, |it| it.runs)).collect();
        runs.sort_unstable();
        let text = |runs: usize| if runs == usize::MAX { "missed".to_owned() } else { runs.to_string() };
        let is_found = found.iter().all(Option::is_some);
        let noticed_by: BTreeSet<&str> = found.iter().flatten().map(|shown| shown.rule.as_str()).collect();
        println!(
            "| `{}`{}{}{} | {} | {} | {} |",
            bug.id,
            bug.with.map_or_else(String::new, |with| format!(" with `{with}`")),
            if bug.leases == Leases::Safe {
                " (`--leases safe`)"
            } else if bug.is_harsh() {
                " (`--harsh`)"
            } else if bug.needs_operator() {
                " (`--operator`)"
            } else {
                ""
            },
            if is_found { "" } else { " **(not as expected)**" },
            text(runs[runs.len() / 2]),
            text(runs[runs.len() - 1]),
            Vec::from_iter(noticed_by).join("; ")
        );
        is_found
    }

    fn first_seeds(&self) -> impl Iterator<Item = u64> {
        (0..self.starts).map(|start| start * STRIDE)
    }

    /// The first seed from `first_seed` on whose plan shows the bug.
    fn search(&self, bug: &Planted, first_seed: u64) -> Option<Shown> {
        let fixed = Fixed {
            nodes: None,
            store: self.store,
            leases: bug.leases,
            harsh: bug.is_harsh(),
            operator: bug.needs_operator(),
        };
        self.find(bug, self.seeds, |at| Plan::draw(first_seed + at as u64, fixed))
    }

    /// The first of `count` plans that shows the bug. Reports the failures that do not count.
    fn find(&self, bug: &Planted, count: usize, plan: impl Fn(usize) -> Plan + Sync) -> Option<Shown> {
        let found = self.processes.find_first(count, |at| {
            let plan = plan(at);
            match judge(bug, &plan, self.processes.timeout) {
                Ok(rule) => return Some(Shown { runs: at + 1, plan, rule }),
                Err(Miss::Passes) => {}
                Err(miss) => eprintln!("{}: seed {} does not count: {miss}", bug.id, plan.seed),
            }
            None
        });
        found.map(|(_, shown)| shown)
    }
}
