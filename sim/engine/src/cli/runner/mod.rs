//! Sweeps: many simulated runs, each in a process of its own, several at a time.
//!
//! This module uses real time and real threads; a simulated run knows nothing of them. A run fails if it breaks a rule,
//! if its process panics, or if it does not end in time.

mod arguments;
pub(crate) mod budget;
pub mod case;
pub mod child;
mod pairs;
pub(crate) mod warnings;

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;
use serde::Serialize;

pub use self::arguments::{
    Processes, Run, RunOptions, SeedOrPlan, TIMEOUT_SECONDS, name_of, parse_seconds, parse_seeds,
};
use self::child::Outcome;
use crate::check::{coverage, reach};
use crate::cli::program;
use crate::explain::trace::Print;
use crate::report::{Counts, Report};

/// How to run a sweep.
#[derive(Args, Debug)]
pub struct Sweep {
    #[command(flatten)]
    pub processes: Processes,
    /// Print one JSON object for each run on standard output; the summary goes to standard error.
    #[arg(long)]
    pub json: bool,
    /// Stop after this many failures.
    #[arg(long)]
    pub failures_max: Option<NonZeroUsize>,
    /// Print how many runs hit each coverage point; without this, only the points that no run hit. Also list the pairs of a step and an
    /// event that no run reached.
    #[arg(long)]
    pub coverage: bool,
    /// Where to write the plan and a page of the first runs that fail [default: `sim-failures` in cargo's target
    /// directory].
    #[arg(long, value_name = "DIR", conflicts_with = "no_pages")]
    pub pages: Option<PathBuf>,
    /// Write no plans and pages of runs that fail.
    #[arg(long)]
    pub no_pages: bool,
}

/// The number of failing runs that get a page.
const PAGES_MAX: usize = 10;

/// Without a terminal, a sweep says this often how far it is.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

/// A summary of fewer runs does not list the coverage points that were not hit: there are too many.
const SUMMARY_RUNS_MIN: usize = 50;

/// The figures that the test of a user's type shows. The others judge the library or count the effects of faults, so they would look like
/// faults of that type.
const FIGURES_OF_A_TYPE: [&str; 9] = [
    "crashes",
    "damaged_files",
    "elections",
    "installed_snapshots",
    "lost_disks",
    "membership_changes",
    "recoveries",
    "replaced_volumes",
    "steps_of_the_operator",
];

/// The result of one run: a line of `run --json`.
#[derive(Debug, Serialize)]
struct RunLine {
    /// The seed, or the file of the plan.
    run: String,
    passed: bool,
    outcome: Outcome,
    /// The command that repeats the run.
    reproduce: String,
    wall_ms: u64,
    #[serde(flatten)]
    report: Report,
}

/// The results of a sweep.
#[derive(Default)]
pub struct Totals {
    done: usize,
    has_plans: bool,
    /// Runs that broke a rule.
    pub violations: usize,
    /// Runs that did not end in time, or whose process was killed.
    pub unknown: usize,
    virtual_ns: u64,
    process_ms: u64,
    figures: Counts,
    coverage: Counts,
    pairs: Counts,
}

#[expect(clippy::disallowed_methods, reason = "the runner is outside every simulated run")]
fn now() -> Instant {
    Instant::now()
}

/// Simulates `count` runs, and prints each that failed and a summary. `run` returns the run with this number, from 0.
pub fn sweep(count: usize, run: impl Fn(usize) -> Run + Sync, sweep: &Sweep) -> Totals {
    let bar = ProgressBar::new(count as u64);
    let style = ProgressStyle::with_template("{bar:40} {pos}/{len} {msg} [{elapsed} elapsed, {eta} left]");
    bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    let begun = now();
    let totals = Mutex::new(Totals::default());
    let page_names = Mutex::default();
    let last_progress = Mutex::new(begun);
    // The sweep ends when an attempt returns something.
    sweep.processes.find_first(count, |at| {
        let (run, started) = (run(at), now());
        let command = child::command(&run, Print::Nothing);
        let end = child::run(command, sweep.processes.timeout, Print::Nothing);
        let line = RunLine {
            run: run.source.to_string(),
            passed: end.failure.is_none(),
            outcome: end.outcome,
            reproduce: child::reproduce(&run),
            wall_ms: started.elapsed().as_millis() as u64,
            report: Report { failure: end.failure, ..end.report.unwrap_or_default() },
        };
        let mut totals = totals.lock();
        totals.add(&line);
        totals.has_plans |= matches!(run.source, SeedOrPlan::Plan(_));
        let failed = totals.failed();
        bar.set_message(format!("{}, {failed} failed", totals.speed(begun.elapsed())));
        if bar.is_hidden() && last_progress.lock().elapsed() >= PROGRESS_INTERVAL {
            *last_progress.lock() = now();
            eprintln!("{} of {count} runs are done, and {failed} have failed", totals.done);
        }
        drop(totals);
        let has_page = !line.passed && failed <= PAGES_MAX && !sweep.no_pages;
        let page = if has_page { write_case(&run, sweep, &page_names) } else { String::new() };
        bar.inc(1);
        print_run(sweep, &bar, &line, &page);
        if let SeedOrPlan::Plan(path) = &run.source
            && line.passed
        {
            bar.suspend(|| warnings::warn_of_missed_races(path, &line.report.pairs));
        }
        sweep.failures_max.filter(|most| failed >= most.get())
    });
    bar.finish_and_clear();
    let totals = totals.into_inner();
    let summary = totals.summary(begun.elapsed(), sweep.coverage);
    if sweep.json {
        eprintln!("{summary}")
    } else {
        println!("{summary}")
    }
    totals
}

/// Writes the plan and the page of a failing run. Returns a line that says where.
fn write_case(run: &Run, sweep: &Sweep, names: &Mutex<BTreeSet<String>>) -> String {
    let directory = sweep.pages.clone().unwrap_or_else(default_pages);
    match case::write_in_sweep(run, names, sweep.processes.timeout, &directory) {
        Ok(page) => format!("\n    the page of the run: {}", page.display()),
        Err(error) => format!("\n    no page of the run: {error}"),
    }
}

/// The default directory for failures. It does not depend on the current directory, because tests run in their
/// package's directory and users run the command anywhere.
fn default_pages() -> PathBuf {
    let program = std::env::current_exe().unwrap_or_default();
    target_of(&program).unwrap_or(Path::new("target")).join("sim-failures")
}

/// Cargo's target directory, if it contains `program`, as in `…/target/madsim/sim/raftkv-sim`.
fn target_of(program: &Path) -> Option<&Path> {
    program.ancestors().skip(1).filter(|directory| directory.ends_with("target")).last()
}

fn print_run(sweep: &Sweep, bar: &ProgressBar, line: &RunLine, page: &str) {
    if sweep.json {
        let text = serde_json::to_string(line).expect("a result is JSON");
        return bar.suspend(|| println!("{text}"));
    }
    if let Some(failure) = &line.report.failure {
        bar.suspend(|| println!("FAILED {}: {failure}\n    {}{page}", line.run, line.reproduce));
    }
}

impl Totals {
    const fn failed(&self) -> usize {
        self.violations + self.unknown
    }

    fn add(&mut self, line: &RunLine) {
        self.done += 1;
        match line.outcome {
            Outcome::Passed => {}
            Outcome::Violation => self.violations += 1,
            Outcome::Hang | Outcome::Harness => self.unknown += 1,
        }
        self.virtual_ns += line.report.virtual_ns;
        self.process_ms += line.wall_ms;
        let Report { figures, coverage, pairs, .. } = &line.report;
        for (sums, counts) in
            [(&mut self.figures, figures), (&mut self.coverage, coverage), (&mut self.pairs, pairs)]
        {
            counts.iter().for_each(|(name, count)| *sums.entry(name.clone()).or_default() += count);
        }
    }

    fn speed(&self, took: Duration) -> String {
        let (seconds, simulated) = (took.as_secs_f64().max(1e-9), self.virtual_ns as f64 / 1e9);
        format!(
            "{:.1} seeds/s, {:.0} simulated seconds per second",
            self.done as f64 / seconds,
            simulated / seconds
        )
    }

    fn summary(&self, took: Duration, all_coverage: bool) -> String {
        let (done, failed, seconds) = (self.done, self.failed(), took.as_secs_f64());
        let per_process = self.virtual_ns / 1_000_000 / self.process_ms.max(1);
        let is_shown = |name: &str| !program::is_test() || FIGURES_OF_A_TYPE.contains(&name);
        let figures = self.figures.iter().filter(|(name, _)| is_shown(name));
        let figures = figures.map(|(name, count)| format!("{count} {}", name.replace('_', " ")));
        let heading = if program::is_test() { "simulated on purpose: " } else { "" };
        // A run that fails ends early, and a few plans are not meant to reach everything.
        let reach =
            if failed == 0 && !self.has_plans { reach::summary(&self.coverage, done) } else { String::new() };
        // A test of another crate has only the steps of `raft`.
        let has_pairs = !self.pairs.is_empty() && !program::is_test();
        let pairs = if has_pairs { pairs::summary(&self.pairs, all_coverage) } else { String::new() };
        format!(
            "{done} runs: {} passed, {failed} failed in {seconds:.1} s ({}, {per_process} per process)\n    {heading}{}{reach}{}{pairs}",
            done - failed,
            self.speed(took),
            figures.collect::<Vec<_>>().join(", "),
            coverage_summary(&self.coverage, done, all_coverage)
        )
    }
}

/// Which coverage points no run hit; with `all`, how many runs hit each.
fn coverage_summary(coverage: &Counts, runs: usize, all: bool) -> String {
    // A test of another crate cannot hit the points in the key-value store.
    if (runs < SUMMARY_RUNS_MIN || program::is_test()) && !all {
        return String::new();
    }
    let hits = |id: &str| coverage.get(id).copied().unwrap_or(0);
    let line = |id: &str| {
        let per_cent = hits(id) as f64 * 100.0 / runs.max(1) as f64;
        format!("\n    {per_cent:6.2} %  {:6}  {id}", hits(id))
    };
    let lines: String = coverage::all().filter(|_| all).map(line).collect();
    let (count, missed) = (coverage::all().count(), coverage::all().filter(|id| hits(id) == 0));
    let missed: Vec<&str> = missed.collect();
    let never = if missed.is_empty() { String::new() } else { format!("; never: {}", missed.join(", ")) };
    format!("{lines}\n    coverage points: {} of {count} hit{never}", count - missed.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_target_directory_that_contains_the_program() {
        let target = |program| target_of(Path::new(program)).map(Path::to_owned);
        assert_eq!(target("/w/target/madsim/sim/raftkv-sim"), Some("/w/target".into()));
        assert_eq!(target("/w/target/madsim/sim/target"), Some("/w/target".into()));
        assert_eq!(target("/usr/bin/raftkv-sim"), None);
        assert_eq!(target("/usr/bin/target"), None, "the program itself is not a directory");
    }

    #[test]
    fn the_summary_names_the_coverage_points_that_no_run_hit() {
        let first = coverage::all().next().unwrap();
        let hit = Counts::from([(first.to_owned(), 2)]);
        let (text, count) = (coverage_summary(&hit, 4, true), coverage::all().count());
        assert!(text.contains(&format!(" 50.00 %       2  {first}\n")), "{text}");
        assert!(text.contains(&format!("coverage points: 1 of {count} hit; never: ")), "{text}");
        assert_eq!(coverage_summary(&hit, 4, false), "");
    }
}
