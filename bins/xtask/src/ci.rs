//! Runs steps as processes, and reports their times. A failed step does not stop the others.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use crate::shell::{Result, Run, command};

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
    Idle,
}

/// Lanes that run side by side.
pub(crate) type Stage = Vec<Lane>;

const LOGS: &str = "target/ci";

struct Outcome {
    step: &'static str,
    seconds: u64,
    has_passed: bool,
}

#[expect(clippy::disallowed_methods, reason = "it measures real time")]
fn now() -> Instant {
    Instant::now()
}

pub(crate) fn run(stages: &[Stage]) -> Result {
    let (began, program) = (now(), std::env::current_exe()?);
    command("rustc --version").run()?;
    fs::create_dir_all(LOGS)?;
    let mut outcomes = Vec::new();
    for stage in stages {
        let run_lane = |lane: &Lane| -> Vec<_> {
            let is_other = |other: &Lane| !std::ptr::eq(other, lane) && other.priority == Priority::Normal;
            let is_shown = !stage.iter().any(is_other);
            lane.steps.iter().map(|step| run_step(process(&program, lane.priority), step, is_shown)).collect()
        };
        std::thread::scope(|scope| {
            let lanes: Vec<_> = stage.iter().map(|lane| scope.spawn(|| run_lane(lane))).collect();
            outcomes.extend(lanes.into_iter().flat_map(|lane| lane.join().expect("a lane does not panic")));
        });
    }
    println!();
    for Outcome { step, seconds, has_passed } in &outcomes {
        println!("{step:<12} {seconds:>5} s  {}", verdict(*has_passed));
    }
    let seconds = began.elapsed().as_secs();
    let failed: Vec<_> = outcomes.iter().filter(|it| !it.has_passed).map(|it| it.step).collect();
    if !failed.is_empty() {
        return Err(
            format!("failed after {seconds} s; to repeat: cargo xtask ci {}", failed.join(" ")).into()
        );
    }
    println!("\nall steps passed in {seconds} s");
    Ok(())
}

fn verdict(has_passed: bool) -> &'static str {
    if has_passed { "passed" } else { "FAILED" }
}

fn process(program: &Path, priority: Priority) -> Command {
    match priority {
        Priority::Normal => Command::new(program),
        Priority::Idle => {
            let mut chrt = Command::new("chrt");
            chrt.args(["--idle", "0"]).arg(program);
            chrt
        }
    }
}

/// Unless the output is shown as it comes, it is printed in one piece at the end of the step.
fn run_step(mut process: Command, step: &'static str, is_shown: bool) -> Outcome {
    let (began, log) = (now(), format!("{LOGS}/{step}.log"));
    process.arg(step);
    let status = if is_shown {
        println!("\n=== {step}");
        process.status()
    } else {
        println!("=== {step} begins, and writes to {log}");
        File::create(&log).and_then(|file| process.stdout(file.try_clone()?).stderr(file).status())
    };
    let report = |error: &_| eprintln!("{step}: cannot run {}: {error}", process.get_program().display());
    let has_passed = status.inspect_err(report).is_ok_and(|it| it.success());
    let (seconds, mut out) = (began.elapsed().as_secs(), std::io::stdout().lock());
    if !is_shown {
        let _ = write!(out, "\n=== {step}\n{}", String::from_utf8_lossy(&fs::read(&log).unwrap_or_default()));
    }
    let _ = writeln!(out, "=== {step} {} after {seconds} s", verdict(has_passed));
    Outcome { step, seconds, has_passed }
}
