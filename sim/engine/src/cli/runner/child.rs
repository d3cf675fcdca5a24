//! Runs one simulation in its own process, with a timeout.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use serde::Serialize;

use super::{Run, SeedOrPlan, budget, name_of};
use crate::cli::program;
use crate::explain::Timeline;
use crate::explain::trace::{NodeStatuses, Print, Record};
use crate::plan::Plan;
use crate::report::{Failure, Report};

/// How many of its last lines are kept to explain a failed process.
const LAST_LINES_MAX: usize = 40;
/// How many functions of a backtrace a failure names, and how the other lines of a backtrace begin.
const CALLERS_MAX: usize = 3;
const BACKTRACE_LINES: [&str; 3] = ["stack backtrace:", "             at ", "note: Some details are omitted"];
/// How many events are kept. A run that hangs may repeat the same ones endlessly.
const RECORDS_MAX: usize = 2_000_000;

/// The outcome of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// No rule was broken.
    Passed,
    /// A rule was broken, or an assertion did not hold.
    Violation,
    /// The run did not end in time.
    Hang,
    /// The process did not start or was killed from outside, so nothing is known about the run.
    Harness,
}

/// The end of a run's process.
#[derive(Debug)]
pub struct End {
    pub outcome: Outcome,
    /// The failure, if any: a broken rule, a panic or a hang.
    pub failure: Option<Failure>,
    /// The report, if the process wrote one.
    pub report: Option<Report>,
    /// The events that it printed.
    pub records: Vec<Record>,
}

impl End {
    pub fn timeline(self) -> Timeline {
        Timeline::new(self.records, self.failure.as_ref())
    }
}

/// The output of a process.
#[derive(Default)]
struct Output {
    report: Option<Report>,
    records: Vec<Record>,
    /// The last of the other lines.
    last_lines: Vec<String>,
    /// The innermost functions of a panic's backtrace, without those of the standard library.
    callers: Vec<String>,
}

/// The function in a line of a backtrace, such as `  7: kv::watch::next`.
fn function_in_frame(line: &str) -> Option<&str> {
    let (number, function) = line.strip_prefix(' ')?.trim_start().split_once(": ")?;
    number.parse::<u32>().is_ok().then_some(function)
}

/// A panic's first line names the system's id of its thread, which differs between two runs of a seed.
fn without_thread(line: &str) -> &str {
    match line.find("panicked at") {
        Some(at) if line.starts_with("thread '") => &line[at..],
        _ => line,
    }
}

impl Output {
    /// Reads the output until it ends, and prints the events that `show` includes.
    fn read(&mut self, output: impl std::io::Read, show: Print) {
        let mut statuses = NodeStatuses::default();
        for line in BufReader::new(output).split(b'\n').map_while(Result::ok) {
            let line = String::from_utf8_lossy(&line);
            if let Ok(record) = serde_json::from_str::<Record>(&line) {
                if show != Print::Nothing {
                    let line = statuses.line(&record);
                    if show.includes(&record.fact) {
                        println!("{line}");
                    }
                }
                if self.records.len() < RECORDS_MAX {
                    self.records.push(record);
                }
            } else if let Ok(report) = serde_json::from_str(&line) {
                self.report = Some(report);
            } else if !program::is_header(&line) {
                let line = without_thread(&line);
                if show != Print::Nothing {
                    println!("{line}");
                }
                self.keep(line);
            }
        }
    }

    /// Keeps what may explain a failed process.
    fn keep(&mut self, line: &str) {
        if let Some(function) = function_in_frame(line) {
            let path = function.trim_start_matches('<');
            let is_standard = ["std::", "core::", "alloc::", "__rust"].iter().any(|it| path.starts_with(it));
            if !is_standard && self.callers.len() < CALLERS_MAX {
                self.callers.push(function.to_owned());
            }
        } else if !BACKTRACE_LINES.iter().any(|start| line.starts_with(start)) {
            if self.last_lines.len() == LAST_LINES_MAX {
                self.last_lines.remove(0);
            }
            self.last_lines.push(line.to_owned());
        }
    }

    /// The end of the process. `timed_out` if it had to be killed.
    fn end(self, timed_out: Option<Duration>, status: &str) -> End {
        let Self { report, records, last_lines, callers } = self;
        let words = |from: usize, count: usize| {
            let lines: Vec<&str> = last_lines.iter().skip(from).take(count).map(String::as_str).collect();
            format!("{status}: {}", lines.join("\n    "))
        };
        let panic = last_lines.iter().position(|line| line.contains("panicked at"));
        let (outcome, failure) = match (timed_out, &report, panic) {
            (Some(timeout), ..) => {
                let text = format!("no end after {} s of real time", timeout.as_secs());
                (Outcome::Hang, Some(Failure::new("hang", text)))
            }
            (_, Some(Report { failure: None, .. }), _) => (Outcome::Passed, None),
            (_, Some(report), _) => (Outcome::Violation, report.failure.clone()),
            (_, None, Some(at)) => {
                let text = callers.iter().fold(words(at, 4), |text, function| text + "\n    in " + function);
                (Outcome::Violation, Some(Failure::new("panic", text).abridged()))
            }
            (_, None, None) => (Outcome::Harness, Some(Failure::new("no result", words(0, 12)))),
        };
        End { outcome, failure, report, records }
    }
}

/// The command that simulates `run` in its own process and prints these events as JSON.
pub fn command(run: &Run, print: Print) -> Command {
    let mut command = program::command();
    // sled allocates six MiB of zeros for each store that it opens. glibc would take them from its heap and clear them
    // each time. Fresh blocks from the kernel are cleared only where they are used. They are used if the heap is never
    // much larger than necessary.
    command.env("MALLOC_MMAP_THRESHOLD_", "262144").env("MALLOC_TOP_PAD_", "1048576");
    // Only the heap of the main thread grows by that much at a time.
    command.env("MALLOC_ARENA_MAX", "1");
    // A run is short, so memory that it frees need not go back to the kernel in between.
    command.env("MALLOC_TRIM_THRESHOLD_", "1073741824");
    // A run frees small blocks in bursts. Otherwise glibc keeps only seven of each size at hand.
    command.env("GLIBC_TUNABLES", "glibc.malloc.tcache_count=2000");
    // A process has the planted bug that its environment names. If the plan cannot be read, the process says why.
    if let Some(mutant) = mutant_of_plan(run) {
        command.env("RAFTKV_MUTANT", mutant);
        if run.options.ignore_mutant {
            command.env_remove("RAFTKV_MUTANT");
        }
    }
    command.arg("one").args(run.to_command_line()).args(["--print", &name_of(&print)]);
    command
}

/// The command with which a user can repeat the run.
pub fn reproduce(run: &Run) -> String {
    let mut words = vec!["replay".to_owned()];
    words.extend(run.to_command_line().into_iter().map(quoted));
    let command = program::typed(&words);
    match std::env::var("RAFTKV_MUTANT") {
        Ok(bug) if mutant_of_plan(run).is_none() => format!("RAFTKV_MUTANT={bug} {command}"),
        _ => command,
    }
}

/// The planted bug that the run's plan names. It overrides `RAFTKV_MUTANT`.
fn mutant_of_plan(run: &Run) -> Option<String> {
    let SeedOrPlan::Plan(path) = &run.source else { return None };
    Plan::load(path).ok()?.mutant
}

/// Quotes a word for the shell, if it needs that. The arguments of a test are quoted as a whole.
fn quoted(word: String) -> String {
    let is_plain = word.chars().all(|it| it.is_alphanumeric() || "-_./".contains(it));
    if is_plain || program::is_test() { word } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

/// Runs `command` until it ends, and kills it after `timeout`. Prints its messages and the events that `show` includes,
/// as soon as they happen.
pub fn run(mut command: Command, timeout: Duration, show: Print) -> End {
    // The place of a panic may be in the standard library. Only its callers then lead to the bug.
    command.env("RUST_BACKTRACE", "1").env("RUST_LIB_BACKTRACE", "0");
    let mut output = Output::default();
    let (reader, mut child) = match start(command) {
        Ok(started) => started,
        Err(error) => return output.end(None, &format!("did not start: {error}")),
    };
    let (output_ended, watched) = mpsc::channel::<()>();
    let process = &mut child;
    let timed_out = std::thread::scope(|scope| {
        let watchdog = scope.spawn(move || {
            // Nothing is ever sent: the channel closes when the output ends.
            let timed_out = watched.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout);
            if timed_out {
                // The process may have ended in the meantime.
                let _ = process.kill();
            }
            timed_out
        });
        output.read(reader, show);
        drop(output_ended);
        watchdog.join().unwrap_or_default()
    });
    let status = child.wait().map_or_else(|error| error.to_string(), |status| status.to_string());
    if !timed_out && let Some(report) = &output.report {
        budget::count("simulated events", report.events);
    }
    output.end(timed_out.then_some(timeout), &status)
}

/// Starts the process. Its standard output and standard error share one pipe.
fn start(mut command: Command) -> std::io::Result<(std::io::PipeReader, Child)> {
    let (reader, writer) = std::io::pipe()?;
    command.stdin(std::process::Stdio::null()).stdout(writer.try_clone()?).stderr(writer);
    let child = command.spawn()?;
    // `command` holds the writing ends of the pipe. Drop it, so that the pipe closes when the child ends.
    drop(command);
    Ok((reader, child))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_word_that_the_shell_would_change_is_quoted() {
        assert_eq!(quoted("sim/a-b.json".to_owned()), "sim/a-b.json");
        assert_eq!(quoted("it's a.json".to_owned()), r"'it'\''s a.json'");
    }

    #[test]
    fn a_panic_in_the_standard_library_names_its_caller() {
        let frames = "   5: kv::outer\n             at outer.rs:1\n".repeat(LAST_LINES_MAX);
        let printed = format!(
            "panicked at index.rs\nstack backtrace:\n   0: core::slice::index\n   1: kv::save\n{frames}"
        );
        let mut output = Output::default();
        printed.lines().for_each(|line| output.keep(line));
        let detail = output.end(None, "101").failure.unwrap().detail;
        assert!(detail.starts_with("101: panicked at index.rs\n    in kv::save\n"), "{detail}");
    }
}
