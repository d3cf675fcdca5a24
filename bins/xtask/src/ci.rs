//! Runs steps as processes, and reports their times. A failed step does not stop the others.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use crate::shell::{Result, Run, command};

/// The names of steps that run one after the other.
pub(crate) type Lane = Vec<&'static str>;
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
            lane.iter().map(|step| run_step(&program, step, stage.len() == 1)).collect()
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

/// The output of a step that runs beside others is printed in one piece, at its end.
fn run_step(program: &Path, step: &'static str, is_alone: bool) -> Outcome {
    let (began, log) = (now(), format!("{LOGS}/{step}.log"));
    let mut process = Command::new(program);
    process.arg(step);
    let status = if is_alone {
        println!("\n=== {step}");
        process.status()
    } else {
        println!("=== {step} begins, and writes to {log}");
        File::create(&log).and_then(|file| process.stdout(file.try_clone()?).stderr(file).status())
    };
    let has_passed = status.inspect_err(|error| eprintln!("{step}: {error}")).is_ok_and(|it| it.success());
    let (seconds, mut out) = (began.elapsed().as_secs(), std::io::stdout().lock());
    if !is_alone {
        let _ = write!(out, "\n=== {step}\n{}", String::from_utf8_lossy(&fs::read(&log).unwrap_or_default()));
    }
    let _ = writeln!(out, "=== {step} {} after {seconds} s", verdict(has_passed));
    Outcome { step, seconds, has_passed }
}
