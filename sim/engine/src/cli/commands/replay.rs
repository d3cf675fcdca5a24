//! `raftkv-sim replay`: runs one simulation and prints its timeline.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;

use super::Ended;
use crate::cli::runner::{Run, SeedOrPlan, TIMEOUT_SECONDS, case, child, parse_seconds, warnings};
use crate::explain::trace::{self, Print};
use crate::explain::why::Why;

/// The arguments of `raftkv-sim replay`.
#[derive(Args, Debug)]
pub struct Arguments {
    #[command(flatten)]
    run: Run,
    /// Also print messages, network segments, storage jobs and the nodes' log messages.
    #[arg(long)]
    all: bool,
    /// Write the plan to this file, to edit and replay it.
    #[arg(long, value_name = "FILE")]
    save_plan: Option<PathBuf>,
    /// Write the history of client operations to this file, for `check`.
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
    /// Write an HTML page that shows the run to this file.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Print only the events that led to the violation.
    #[arg(long, conflicts_with = "all")]
    why: bool,
    /// Stop the run after this many seconds.
    #[arg(long, env = "RAFTKV_SIM_TIMEOUT", default_value = TIMEOUT_SECONDS, value_parser = parse_seconds)]
    timeout: Duration,
}

/// The page and the history may not overwrite the plan, and no two outputs may have the same path.
fn check_outputs(arguments: &Arguments) -> Result<(), Box<dyn std::error::Error>> {
    let Arguments { run, save_plan, history, html, .. } = arguments;
    for output in [html, history].into_iter().flatten() {
        refuse_to_overwrite_plan(run, output)?;
    }
    let mut outputs = BTreeSet::new();
    for output in [html, history, save_plan].into_iter().flatten() {
        if !outputs.insert(std::path::absolute(output)?) {
            let path = output.display();
            return Err(format!("{path}: two outputs would overwrite each other; name another file").into());
        }
    }
    Ok(())
}

/// Runs the command.
pub fn run(arguments: &Arguments) -> Ended {
    let Arguments { run, all, save_plan, history, html, why, timeout } = arguments;
    let plan = run.checked_plan()?;
    check_outputs(arguments)?;
    if let Some(path) = save_plan {
        // Without its planted bug, the plan would pass.
        let mut saved = plan.clone();
        saved.mutant =
            saved.mutant.or_else(|| std::env::var("RAFTKV_MUTANT").ok().filter(|id| !id.is_empty()));
        saved.save(path)?;
    }
    let show = match (*all, *why) {
        (true, _) => Print::Everything,
        (_, true) => Print::Nothing,
        _ => Print::Timeline,
    };
    let is_analysed = *why || html.is_some();
    let printed = if is_analysed || *all { Print::WithLogs } else { show };
    let mut command = child::command(run, printed);
    if let Some(path) = history {
        // This also empties the history of an earlier run, which a panic would leave in place.
        std::fs::write(path, "").map_err(|error| format!("{}: {error}", path.display()))?;
        command.arg("--history").arg(path);
    }
    let end = child::run(command, *timeout, show);
    if let Some(path) = history
        && path.metadata().is_ok_and(|file| file.is_file() && file.len() == 0)
    {
        eprintln!(
            "warning: {} is empty. A run records no history with --harsh or --operator, or if it panics or hangs.",
            path.display()
        );
    }
    if let (SeedOrPlan::Plan(path), Some(report), None) = (&run.source, &end.report, &end.failure) {
        warnings::warn_of_missed_races(path, &report.pairs);
    }
    let (failure, outcome) = (end.failure.clone(), end.outcome);
    if is_analysed {
        let timeline = end.timeline();
        if *why {
            let (lines, causes) = (trace::lines(&timeline.records), Why::of(&timeline).causes);
            causes.keys().for_each(|at| println!("{}", lines[*at]));
            println!("\n{} of {} events", causes.len(), lines.len());
            if causes.is_empty() {
                println!("--why shows the events that have led to a failure; without one, leave it out");
            }
        }
        if let Some(path) = html {
            case::write_page(path, run, &timeline)?;
            println!("written: {}", path.display());
        }
    }
    if let Some(mutant) = &plan.mutant
        && failure.is_none()
        && !run.options.ignore_mutant
    {
        println!(
            "\nthe planted bug {mutant:?} has not shown: the plan needs another seed, or is stale. `mutants --saved` tries other seeds"
        );
    }
    match &failure {
        None => println!("\npassed"),
        Some(failure) => println!("\nFAILED: {failure}"),
    }
    Ok(match outcome {
        child::Outcome::Passed => 0,
        child::Outcome::Violation => 1,
        child::Outcome::Hang | child::Outcome::Harness => 3,
    })
}

fn refuse_to_overwrite_plan(run: &Run, output: &Path) -> Result<(), String> {
    if let SeedOrPlan::Plan(plan) = &run.source
        && let (Ok(plan), Ok(target)) = (plan.canonicalize(), output.canonicalize())
        && plan == target
    {
        return Err(format!("{}: this would overwrite the plan; name another file", output.display()));
    }
    Ok(())
}
