//! Starts, controls and reads valgrind's callgrind.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use crate::{Counts, Failure};

const DUMP: &str = "dump";

/// A command that runs `program`, and counts nothing before [`begin`].
pub(crate) fn command(program: &Path, dir: &Path) -> Command {
    let mut command = Command::new("valgrind");
    command.args(["--tool=callgrind", "--instr-atstart=no", "--separate-threads=yes", "--fair-sched=yes"]);
    command.args(["--collect-systime=yes", "--compress-strings=no"]);
    command.arg(format!("--callgrind-out-file={}", dir.join(DUMP).display())).arg(program);
    command
}

pub(crate) fn begin(process: u32) -> Result<(), Failure> {
    control(process, &["instrumentation", "on"])?;
    control(process, &["zero"]).map(drop)
}

/// Returns the counts of each thread by its id, and renames its profile to what `profile` returns.
pub(crate) fn end(
    process: u32,
    dir: &Path,
    profile: impl Fn(u32) -> String,
) -> Result<Vec<(u32, Counts)>, Failure> {
    control(process, &["dump"])?;
    control(process, &["instrumentation", "off"])?;
    let ids = thread_ids(&control(process, &["v.info", "scheduler"])?);
    let mut threads = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        // The name is `dump.PART-THREAD`.
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let Some((_, number)) = name.strip_prefix(DUMP).and_then(|rest| rest.split_once('-')) else {
            continue;
        };
        // A thread that has ended has no id.
        let id = ids.get(&number.parse()?).copied().unwrap_or(0);
        threads.push((id, parse(&std::fs::read_to_string(&path)?)?));
        std::fs::rename(&path, dir.join(profile(id)))?;
    }
    Ok(threads)
}

fn control(process: u32, words: &[&str]) -> Result<String, Failure> {
    let output = Command::new("vgdb").arg(format!("--pid={process}")).args(words).output();
    let output = output.map_err(|error| format!("cannot run valgrind's vgdb: {error}"))?;
    if !output.status.success() {
        return Err(format!("vgdb failed: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The system's id for each of valgrind's numbers, from lines such as `Thread 2: status = VgTs_WaitSys (lwpid 4711)`.
fn thread_ids(scheduler: &str) -> BTreeMap<u32, u32> {
    let of_line = |line: &str| {
        let (number, rest) = line.strip_prefix("Thread ")?.split_once(':')?;
        let id = rest.split_once("(lwpid ")?.1.strip_suffix(')')?;
        Some((number.parse().ok()?, id.parse().ok()?))
    };
    scheduler.lines().filter_map(of_line).collect()
}

/// Adds up a profile. A line of costs has a position, instructions and system calls, and leaves out zeros at its end. The one after
/// `calls=` belongs to the callee.
fn parse(profile: &str) -> Result<Counts, Failure> {
    let mut counts = Counts::default();
    let mut function = "";
    let mut callee = "";
    let mut lines = profile.lines();
    while let Some(line) = lines.next() {
        if let Some(name) = line.strip_prefix("fn=") {
            function = name;
        } else if let Some(name) = line.strip_prefix("cfn=") {
            callee = name;
        } else if let Some(calls) = line.strip_prefix("calls=") {
            if is_mimalloc(callee) && callee.contains("alloc") && !is_mimalloc(function) {
                counts.allocations += calls.split(' ').next().unwrap_or_default().parse::<u64>()?;
            }
            lines.next();
        } else if line.starts_with(|first: char| first.is_ascii_digit() || "+-*".contains(first)) {
            let mut costs = line.split_whitespace().skip(1);
            counts.instructions += costs.next().unwrap_or("0").parse::<u64>()?;
            // Only under valgrind does reading a clock take a system call.
            if !function.contains("clock_gettime") {
                counts.system_calls += costs.next().unwrap_or("0").parse::<u64>()?;
            }
        }
    }
    Ok(counts)
}

fn is_mimalloc(function: &str) -> bool {
    function.trim_start_matches('_').starts_with("mi_")
}
