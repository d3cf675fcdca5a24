//! `raftkv-sim determinism`: checks that a run depends only on its seed.
//!
//! Each seed runs in two processes, and all their events are compared byte by byte. The second process differs from
//! the first in everything that should not matter: its environment (and so its stack), the allocator's behaviour, the
//! load on the machine, and how fast its output is read. The system places both at random addresses anyway.

use std::ops::Range;
use std::process::Command;
use std::time::Duration;

use clap::Args;

use super::Ended;
use crate::cli::runner::child::{self, End, Outcome};
use crate::cli::runner::{Run, RunOptions, SeedOrPlan, TIMEOUT_SECONDS, parse_seconds, parse_seeds};
use crate::explain::trace::{self, Print};

/// How many events are shown before the first difference, and how many after it.
const CONTEXT: usize = 8;

/// The arguments of `raftkv-sim determinism`.
///
/// Exit codes: 0 all runs were repeated exactly, 1 one was not, 2 wrong usage or a build that cannot simulate, 3 a run
/// hung or its process was killed.
#[derive(Args, Debug)]
pub struct Arguments {
    /// Only this run: a seed, or a file with a plan.
    #[arg(value_name = "SEED|PLAN", required_unless_present = "seeds")]
    run: Option<SeedOrPlan>,
    /// Run these seeds: A..B, without B.
    #[arg(long, value_name = "A..B", value_parser = parse_seeds, conflicts_with = "run")]
    seeds: Option<Range<u64>>,
    #[command(flatten)]
    options: RunOptions,
    /// Stop a run after this many seconds.
    #[arg(long, env = "RAFTKV_SIM_TIMEOUT", default_value = TIMEOUT_SECONDS, value_parser = parse_seconds)]
    timeout: Duration,
}

/// Runs the command.
pub fn run(arguments: &Arguments) -> Ended {
    let (mut events, mut runs, mut unknown) = (0, 0, 0);
    let seeds = arguments.seeds.clone().into_iter().flatten().map(SeedOrPlan::Seed);
    for source in arguments.run.clone().into_iter().chain(seeds) {
        let run = Run { source, options: arguments.options };
        if matches!(run.source, SeedOrPlan::Plan(_)) {
            run.checked_plan()?;
        }
        let shown = run.to_command_line().join(" ");
        let ends = run_twice(&run, arguments.timeout);
        let is_unknown = |end: &&End| matches!(end.outcome, Outcome::Hang | Outcome::Harness);
        if let Some(reason) = ends.iter().find(is_unknown).and_then(|end| end.failure.as_ref()) {
            println!("UNKNOWN {shown}: {reason}");
            unknown += 1;
        } else if let Some(text) = difference(&ends) {
            println!("FAILED {shown}: the second run differs from the first\n{text}");
            return Ok(1);
        } else {
            (events, runs) = (events + ends[0].records.len(), runs + 1);
        }
    }
    println!("{runs} runs with {events} events were repeated exactly, each in a new process");
    Ok(if unknown > 0 { 3 } else { 0 })
}

/// Simulates a run in two processes at the same time.
fn run_twice(run: &Run, timeout: Duration) -> [End; 2] {
    // The trace of an operator's cluster has only notes, so a difference would show late.
    let print = if run.options.fixed.operator { Print::WithLogs } else { Print::Everything };
    let first = child::command(run, print);
    let mut second = child::command(run, print);
    change_surroundings(&mut second);
    if let SeedOrPlan::Seed(_) = run.source {
        second.current_dir("/");
    }
    std::thread::scope(|scope| {
        let first = scope.spawn(|| child::run(first, timeout, Print::Nothing));
        let second = child::run(second, timeout, Print::Nothing);
        [first.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)), second]
    })
}

/// Describes the first difference between two runs.
fn difference([first, second]: &[End; 2]) -> Option<String> {
    let text = "the events are equal, but the results differ";
    first_difference(&trace::lines(&first.records), &trace::lines(&second.records)).or_else(|| {
        (first.report != second.report)
            .then(|| format!("{text}:\n  {:?}\n  {:?}", first.report, second.report))
    })
}

/// Changes everything about the process that must not affect the run.
fn change_surroundings(command: &mut Command) {
    command.env("MALLOC_MMAP_THRESHOLD_", "65536").env("MALLOC_ARENA_MAX", "1").env("MALLOC_PERTURB_", "165");
    command.env_remove("GLIBC_TUNABLES");
    command
        .env("RAFTKV_SIM_PADDING", "x".repeat(40_001))
        .env("TZ", "Pacific/Chatham")
        .env("LANG", "tr_TR.UTF-8");
    command.env("HOME", "/nowhere").env("TOKIO_WORKER_THREADS", "3");
}

/// Describes the first difference between two lists of events, with the events around it.
pub fn first_difference(left: &[String], right: &[String]) -> Option<String> {
    let equal = left.iter().zip(right).take_while(|(a, b)| a == b).count();
    if equal == left.len().max(right.len()) {
        return None;
    }
    let number = equal + 1;
    let mut text = format!("the runs differ from event {number} on; the events before it are equal:\n");
    left[equal.saturating_sub(CONTEXT)..equal].iter().for_each(|line| text += &format!("    {line}\n"));
    for (name, rest) in [("first", &left[equal..]), ("second", &right[equal..])] {
        text += &format!("  the {name} run continues with:\n");
        if rest.is_empty() {
            text += "    (no more events)\n";
        }
        rest.iter().take(CONTEXT).for_each(|line| text += &format!("    {line}\n"));
    }
    Some(text)
}
