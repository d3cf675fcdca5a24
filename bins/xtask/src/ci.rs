//! Runs steps as processes, and reports their times. A failed step does not stop the others.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::thread::ScopedJoinHandle;

use crate::records::{self, Passed};
use crate::shell::{Result, Run, command};
use crate::stopwatch::{Stopwatch, Times, now};
use crate::tier::Tier;

/// Steps that run one after the other.
pub(crate) struct Lane {
    pub(crate) steps: Vec<&'static str>,
    pub(crate) priority: Priority,
}

/// When a lane gets a core.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Priority {
    Normal,
    /// Only while no other process wants it. That can take minutes, so such a step must have no short timeout.
    /// The lane goes on beside the later stages. Only the last stage waits for it.
    Idle,
}

/// Lanes that run side by side.
pub(crate) type Stage = Vec<Lane>;

/// How many of the costliest tests the summary names.
const COSTLIEST_TESTS: usize = 20;

/// What all steps of one run share.
struct ThisRun {
    xtask: PathBuf,
    tier: Tier,
    has_cargo_test: bool,
}

struct Outcome {
    step: &'static str,
    times: Times,
    has_passed: bool,
}

pub(crate) fn run(tier: Tier, stages: &[Stage]) -> Result {
    let began = now();
    let has_cargo_test = stages.iter().flatten().any(|lane| lane.steps.contains(&"test"));
    let this_run = &ThisRun { xtask: std::env::current_exe()?, tier, has_cargo_test };
    command("rustc --version").run()?;
    fs::create_dir_all(records::path(tier, ""))?;
    File::create(records::path(tier, "passed"))?;
    let (earlier, last) = stages.split_at(stages.len() - 1);
    let mut outcomes = run_stages(this_run, earlier);
    outcomes.extend(run_stages(this_run, last));
    print_summary(&outcomes, Passed::read_all(records::path(tier, "passed"))?);
    let cpu_seconds: f64 = outcomes.iter().map(|it| it.times.cpu_seconds).sum();
    let total = format!("{} s, and {cpu_seconds:.0} s of CPU time", began.elapsed().as_secs());
    let failed: Vec<_> = outcomes.iter().filter(|it| !it.has_passed).map(|it| it.step).collect();
    // The output of a step is thousands of lines further up.
    for step in &failed {
        println!("\n{step}: {}", fs::read_to_string(error_path(tier, step)).unwrap_or_default());
    }
    if !failed.is_empty() {
        return Err(
            format!("failed after {total}; to repeat: cargo xtask {tier} {}", failed.join(" ")).into()
        );
    }
    println!("\nall steps passed in {total}");
    Ok(())
}

/// Begins each stage when the normal lanes of the one before have ended. Returns when the idle lanes have ended too.
fn run_stages(this_run: &ThisRun, stages: &[Stage]) -> Vec<Outcome> {
    let join = |lane: ScopedJoinHandle<'_, Vec<Outcome>>| lane.join().expect("a lane does not panic");
    std::thread::scope(|scope| {
        let mut outcomes = Vec::new();
        let mut idle = Vec::new();
        for stage in stages {
            let normal_lanes = stage.iter().filter(|lane| lane.priority == Priority::Normal).count();
            let mut normal = Vec::new();
            for Lane { steps, priority } in stage {
                let is_shown = *priority == Priority::Normal && normal_lanes == 1;
                let run = move |step: &&'static str| run_step(this_run, step, *priority, is_shown);
                let thread = scope.spawn(move || steps.iter().map(run).collect());
                match priority {
                    Priority::Normal => normal.push(thread),
                    Priority::Idle => idle.push(thread),
                }
            }
            outcomes.extend(normal.into_iter().flat_map(join));
        }
        outcomes.extend(idle.into_iter().flat_map(join));
        outcomes
    })
}

/// Times depend on the machine, so they never decide the verdict.
fn print_summary(outcomes: &[Outcome], mut tests: Vec<Passed>) {
    tests.sort_by(|a, b| b.cpu_seconds.total_cmp(&a.cpu_seconds));
    if !tests.is_empty() {
        println!("\n CPU s  the costliest tests");
    }
    for Passed { test, cpu_seconds } in tests.iter().take(COSTLIEST_TESTS) {
        println!("{cpu_seconds:>6.1}  {test}");
    }
    println!("\nstep         clock s  CPU s");
    for Outcome { step, times, has_passed } in outcomes {
        println!("{step:<13} {:>6.0} {:>6.0}  {}", times.seconds, times.cpu_seconds, verdict(*has_passed));
    }
}

fn error_path(tier: Tier, step: &str) -> PathBuf {
    records::path(tier, &format!("{step}.error"))
}

fn verdict(has_passed: bool) -> &'static str {
    if has_passed { "passed" } else { "FAILED" }
}

/// Unless the output is shown as it comes, it is printed in one piece at the end of the step.
fn run_step(this_run: &ThisRun, step: &'static str, priority: Priority, is_shown: bool) -> Outcome {
    let tier = this_run.tier;
    let log = records::path(tier, &format!("{step}.log"));
    // The counts get their name when the step has passed, so that the budget never judges a part of the work.
    let counts = records::path(tier, &format!("{step}.counts"));
    let partial_counts = counts.with_extension("part");
    let _ = fs::remove_file(&counts);
    let _ = fs::remove_file(error_path(tier, step));

    let (stopwatch, mut process) = Stopwatch::start();
    if priority == Priority::Idle {
        process.args(["chrt", "--idle", "0"]);
    }
    process.arg(&this_run.xtask).arg(step).env(Tier::VARIABLE, tier.to_string());
    process.env(records::ERROR, error_path(tier, step));
    if this_run.has_cargo_test {
        process.env(records::HAS_CARGO_TEST, "1");
    }
    process.env(records::COUNTS, &partial_counts).env(records::PASSED, records::path(tier, "passed"));
    let mut attempt = || -> Result<bool> {
        File::create(&partial_counts)?;
        if is_shown {
            println!("\n=== {step}");
        } else {
            println!("=== {step} begins, and writes to {}", log.display());
            let file = File::create(&log)?;
            process.stdout(file.try_clone()?).stderr(file);
        }
        let has_passed = process.status()?.success();
        if has_passed {
            fs::rename(&partial_counts, &counts)?;
        }
        Ok(has_passed)
    };
    let has_passed = attempt().inspect_err(|error| eprintln!("cannot run {step}: {error}")).unwrap_or(false);
    let times = stopwatch.stop();

    let mut out = std::io::stdout().lock();
    if !is_shown {
        let _ = write!(out, "\n=== {step}\n{}", String::from_utf8_lossy(&fs::read(&log).unwrap_or_default()));
    }
    let Times { seconds, cpu_seconds } = times;
    let _ = writeln!(
        out,
        "=== {step} {} after {seconds:.0} s, and {cpu_seconds:.0} s of CPU time",
        verdict(has_passed)
    );
    Outcome { step, times, has_passed }
}
