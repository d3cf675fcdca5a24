//! `raftkv-sim shrink`: finds a smaller plan that breaks the same rule.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};

use super::Ended;
use crate::cli::program;
use crate::cli::runner::{Processes, Run, child};
use crate::cli::shrink::{Found, Signature, Size, TrialRunner, shrink_showing_plans};
use crate::explain::trace;
use crate::plan::Plan;

/// How many lines of the timeline are shown, counted from its end.
const TIMELINE_LINES_MAX: usize = 120;

/// The arguments of `raftkv-sim shrink`.
#[derive(Args, Debug)]
pub struct Arguments {
    #[command(flatten)]
    run: Run,
    /// Where to write the small plan [default: a file where the tests find and run it].
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    #[command(flatten)]
    processes: Processes,
    /// Stop after this many runs.
    #[arg(long, default_value_t = 3_000)]
    runs_max: u64,
    /// Print only the result.
    #[arg(long)]
    quiet: bool,
}

/// Runs the command. The exit code is 1 if there was nothing to shrink.
pub fn run(arguments: &Arguments) -> Ended {
    let Arguments { run, output, processes, runs_max, quiet } = arguments;
    let mut plan = run.checked_plan()?;
    if let Some(path) = output
        && !path.with_file_name(".").is_dir()
    {
        return Err(format!("{}: its directory does not exist", path.display()).into());
    }
    if let Some(path) = output
        && (path.is_dir() || path.as_os_str().as_encoded_bytes().ends_with(b"/"))
    {
        return Err(format!("{}: it is a directory; name a file for the small plan", path.display()).into());
    }
    // The small plan must name the planted bug that it needs.
    let mutant = plan.mutant.or_else(|| std::env::var("RAFTKV_MUTANT").ok().filter(|id| !id.is_empty()));
    plan.mutant = mutant.filter(|_| !run.options.ignore_mutant);
    let runner = TrialRunner::new(*processes, *runs_max)?;
    let Some(found) = runner.run(&plan) else {
        println!("{} breaks no rule: nothing to shrink", run.source);
        return Ok(1);
    };
    let (before, signature) = (Size::of(&plan), Signature::of(&found.failure));
    println!("{} breaks a rule: {signature}\n    {before}", run.source);
    plan.violates = Some(found.failure.rule.clone());
    let interim = interim_path()?;
    eprintln!("    the smallest plan so far is kept in {}", interim.display());
    plan.save(&interim)?;
    let bar = progress_bar(*quiet);
    let (small, found) = shrink_showing_plans(&runner, plan, found, &mut |smaller, progress| {
        if let Err(error) = smaller.save(&interim) {
            bar.suspend(|| eprintln!("warning: {error}"));
        }
        if bar.is_hidden() && !quiet {
            eprintln!("{progress}");
        }
        bar.set_message(progress.to_owned());
    });
    bar.finish_and_clear();
    let path = output.clone().unwrap_or_else(|| default_path(&small));
    small.save(&path)?;
    // The user may have moved it.
    let _ = std::fs::remove_file(interim);
    report(&small, &found, before, &runner, &path);
    if !quiet {
        print_run(&small, &found);
    }
    println!("\nFAILED: {}\n    {}", found.failure, child::reproduce(&Run::of_plan(path)));
    Ok(0)
}

/// Where an interrupted command leaves its work. The output is no such place: it may be the original plan, or a saved test.
fn interim_path() -> std::io::Result<PathBuf> {
    let file = tempfile::Builder::new().prefix("shrinking-").suffix(".plan.json").tempfile()?;
    Ok(file.into_temp_path().keep()?)
}

fn progress_bar(quiet: bool) -> ProgressBar {
    let bar = if quiet { ProgressBar::hidden() } else { ProgressBar::new_spinner() };
    let style = ProgressStyle::with_template("{spinner} [{elapsed}] {msg}");
    bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_spinner()));
    bar.enable_steady_tick(Duration::from_millis(200));
    bar
}

fn default_path(plan: &Plan) -> PathBuf {
    let rule = plan.violates.as_deref().unwrap_or("failure");
    let name: String = rule.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect();
    let (directory, stem) = match &plan.mutant {
        // Such a plan is no regression: it fails as long as the bug is planted.
        Some(bug) if !program::is_test() => (PathBuf::from("sim/planted"), bug.clone()),
        _ => (program::own_regressions(), format!("{name}_{}", plan.seed)),
    };
    if program::is_test() {
        // A crate has no such directory before its first failure. Without it, the plan goes to the current one.
        let _ = std::fs::create_dir_all(&directory);
    }
    unused_path(&directory, &stem)
}

/// A saved plan is a test, and must not be replaced unasked. If `directory` has this name or is missing, the plan goes to the current one.
fn unused_path(directory: &Path, stem: &str) -> PathBuf {
    let mut path = directory.join(format!("{stem}.json"));
    let mut number = 0;
    while path.exists() || (number == 0 && !directory.is_dir()) {
        number += 1;
        path = if number == 1 { format!("{stem}.json") } else { format!("{stem}.{number}.json") }.into();
    }
    path
}

fn report(plan: &Plan, found: &Found, before: Size, runner: &TrialRunner, path: &Path) {
    let after = Size::of(plan);
    let per_cent = 100.0 * after.steps() as f64 / before.steps().max(1) as f64;
    if after.steps() < before.steps() {
        println!("shrunk in {} runs to {per_cent:.1} % of its faults and operations:", runner.runs());
    } else {
        println!("in {} runs, no fault or operation could be removed:", runner.runs());
    }
    println!("    before: {before}\n    after:  {after}\n    rule:   {}", Signature::of(&found.failure));
    println!("    plan:   {}", path.display());
}

/// Prints the faults, the operations and the end of the timeline.
fn print_run(plan: &Plan, found: &Found) {
    println!();
    for scheduled in &plan.faults {
        println!("  {:>10.3} ms  fault {}: {}", millis(scheduled.at_ns), scheduled.number, scheduled.fault);
    }
    for operation in &plan.operations {
        let at = operation.at_ns.map_or_else(|| "-".to_owned(), |at_ns| format!("{:.3}", millis(at_ns)));
        let kind = match operation.kind.is_read() {
            _ if !program::is_test() => operation.kind.to_string(),
            true => "read".to_owned(),
            false => "command".to_owned(),
        };
        println!("  {at:>10} ms  c{} #{} {kind}", operation.client, operation.number);
    }
    let lines = trace::lines(&found.records);
    match lines.len().saturating_sub(TIMELINE_LINES_MAX) {
        0 => println!("\ntimeline:\n{}", lines.join("\n")),
        left_out => {
            println!("\ntimeline (without the first {left_out} lines):\n{}", lines[left_out..].join("\n"));
        }
    }
}

fn millis(ns: u64) -> f64 {
    ns as f64 / 1e6
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_saved_plan_is_not_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let first = unused_path(directory.path(), "bug");
        assert_eq!(first, directory.path().join("bug.json"));
        std::fs::write(&first, "").unwrap();
        assert_eq!(unused_path(directory.path(), "bug"), Path::new("bug.json"));
    }
}
