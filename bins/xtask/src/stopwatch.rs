//! Measures the time of a process, on the clock and on the CPU.

use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use crate::shell::{program, root};

#[expect(clippy::disallowed_methods, reason = "it measures real time")]
pub(crate) fn now() -> Instant {
    Instant::now()
}

pub(crate) struct Stopwatch {
    began: Instant,
    /// Where the shell writes the CPU time. The standard library cannot ask for it.
    report: PathBuf,
}

pub(crate) struct Times {
    pub(crate) seconds: f64,
    /// Of the process, and of all descendants that were waited for.
    pub(crate) cpu_seconds: f64,
}

impl Stopwatch {
    /// Also returns the command to measure. Add the program and its arguments to it.
    pub(crate) fn start() -> (Self, Command) {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let name = format!("target/times-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let report = root().join(name);
        // After Ctrl-C, the shell would wait for its command. It ends with this process instead.
        let mut shell = program("setpriv");
        shell.args(["--pdeathsig", "TERM", "sh"]);
        shell.args(["-c", r#""$@"; status=$?; times > "$0"; exit $status"#]).arg(&report);
        (Self { began: now(), report }, shell)
    }

    pub(crate) fn stop(self) -> Times {
        // There is no report if the shell was killed.
        let report = std::fs::read_to_string(&self.report).unwrap_or_default();
        let _ = std::fs::remove_file(&self.report);
        Times { seconds: self.began.elapsed().as_secs_f64(), cpu_seconds: sum_seconds(&report) }
    }
}

/// The sum of times such as `1m2.50s`.
fn sum_seconds(report: &str) -> f64 {
    let parse = |time: &str| {
        let (minutes, seconds) = time.strip_suffix('s')?.split_once('m')?;
        Some(60.0 * minutes.parse::<f64>().ok()? + seconds.replace(',', ".").parse::<f64>().ok()?)
    };
    report.split_whitespace().filter_map(parse).fold(0.0, |sum, seconds| sum + seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adds_the_user_and_system_time_of_the_shell_and_its_children() {
        assert_eq!(sum_seconds("0m0.000000s 0m0.250000s\n2m1.500s 0m3,000s\n"), 124.75);
    }
}
