//! Runs the tests of a suite, each in a process of its own, so that its CPU time is known.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Mutex;

use crate::cargo::{self, Artifact};
use crate::declared;
use crate::records::Passed;
use crate::shell::{Result, Run, program};
use crate::stopwatch::Stopwatch;
use crate::tier::Tier;

/// A test that takes longer hangs. One in an idle lane can wait for a core for most of that time.
const TEST_SECONDS_MAX: u64 = 2_400;

const SEEDS: &str = "RAFTKV_SIM_SEEDS";
/// The full tier runs 100 seeds, as a user's test does.
const SEEDS_OF_A_TYPE_IN_CI: &str = "20";

/// Test targets that are built and run together.
pub(crate) struct Suite {
    /// The arguments of `cargo test` that select them.
    pub(crate) targets: &'static str,
    /// How many tests run at a time.
    pub(crate) jobs: usize,
    /// Installs or builds what the tests need besides. Returns a directory with programs for them, if any.
    pub(crate) prepare: fn() -> Result<Option<PathBuf>>,
}

/// A test function, as its executable lists it.
pub(crate) struct Test {
    pub(crate) executable: Artifact,
    pub(crate) name: String,
    /// The tier in its `#[ignore]`, if it has one.
    ignored_until: Option<Tier>,
    /// Whether it may have more cases in a higher tier.
    scales_with_tier: bool,
}

impl Suite {
    /// Builds the targets, and lists all their tests.
    pub(crate) fn tests(&self) -> Result<Vec<Test>> {
        list(self.targets)
    }

    /// Whether a test is run in this tier, by this suite or by the step `test`.
    ///
    /// CI runs every test except those of the full tier. The full tier also repeats the targets of `cargo test` with more cases,
    /// and the simulations of types with more seeds.
    pub(crate) fn has_in_tier(&self, test: &Test, tier: Tier) -> bool {
        // Without arguments, cargo selects the default targets.
        let is_of_cargo_test = self.targets.is_empty();
        match tier {
            Tier::Quick => test.ignored_until.is_none() && is_of_cargo_test,
            Tier::Ci => test.ignored_until != Some(Tier::Full),
            Tier::Full => {
                test.ignored_until == Some(Tier::Full) || is_of_cargo_test || test.simulates_a_type()
            }
        }
    }

    /// Whether the step `test` does all that this suite would do with a test. The full tier repeats the quick tests, to time them.
    pub(crate) fn leaves_to_cargo_test(&self, test: &Test, tier: Tier) -> bool {
        let has_one_size = self.has_in_tier(test, Tier::Quick) && !test.scales_with_tier;
        test.is_short_simulation() || (has_one_size && tier == Tier::Ci)
    }

    /// Runs the tests of this task's tier. If there are `filters`, a test's name must contain one of them.
    pub(crate) fn run(&self, filters: &[String]) -> Result {
        let tier = Tier::of_this_task();
        let programs = (self.prepare)()?;
        let mut tests = self.tests()?;
        tests.retain(|test| self.has_in_tier(test, tier) && !test.is_short_simulation());
        if filters.is_empty() {
            tests.retain(|test| !self.leaves_to_cargo_test(test, tier));
        }
        tests.retain(|test| filters.is_empty() || filters.iter().any(|filter| test.id().contains(filter)));
        if tests.is_empty() {
            return Err(format!("no test of the {tier} tier matches {filters:?}").into());
        }
        let failed = in_parallel(&tests, self.jobs, |test| {
            let error = test.run(programs.as_ref()).err()?;
            println!("FAILED {}\n{error}", test.id());
            Some(format!("{}\n  {}", test.id(), first_panic(&error.to_string())))
        });
        let failed: Vec<String> = failed.into_iter().flatten().collect();
        println!("tests: {} passed, {} failed", tests.len() - failed.len(), failed.len());
        if failed.is_empty() {
            Ok(())
        } else {
            Err(format!("these tests failed:\n{}", failed.join("\n")).into())
        }
    }
}

/// The place and the start of the message, in one line.
fn first_panic(output: &str) -> String {
    const CHARACTERS_MAX: usize = 300;
    let panic = output.split_once("panicked at ").map_or("no panic", |(_, rest)| rest);
    panic.replace('\n', " ").chars().take(CHARACTERS_MAX).collect()
}

/// Builds the targets that these arguments of `cargo test` select, and lists all their tests.
fn list(targets: &str) -> Result<Vec<Test>> {
    let declared = declared::all()?;
    let mut executables = cargo::build_tests(targets)?;
    executables.retain(|artifact| artifact.has_tests);
    executables.sort();
    let mut tests = Vec::new();
    for executable in executables {
        let all = program(&executable.file).arg("--list").read()?;
        let ignored = program(&executable.file).args(["--list", "--ignored"]).read()?;
        for line in all.lines() {
            let Some(name) = line.strip_suffix(": test") else { continue };
            let mut test = Test {
                executable: executable.clone(),
                name: name.to_owned(),
                ignored_until: None,
                scales_with_tier: false,
            };
            let function = test.function();
            let namesakes: Vec<_> = declared
                .iter()
                .filter(|it| it.function == function && it.package == executable.package)
                .collect();
            test.scales_with_tier = namesakes.iter().any(|it| it.scales_with_tier);
            // The executable says that a test is ignored, but only the source says for which tier.
            if ignored.lines().any(|ignored| ignored == line) {
                test.ignored_until = namesakes.iter().filter_map(|it| it.ignored_until).min();
                if test.ignored_until.is_none() {
                    return Err(format!("{} is ignored, but its attribute names no tier", test.id()).into());
                }
            }
            tests.push(test);
        }
    }
    Ok(tests)
}

impl Test {
    /// Its target and its name.
    pub(crate) fn id(&self) -> String {
        format!("{} {}", self.executable.target, self.name)
    }

    pub(crate) fn function(&self) -> &str {
        self.name.rsplit("::").next().unwrap_or_default()
    }

    /// The short simulated runs, and the test that starts them. They have only one size, which the step `test` runs.
    fn is_short_simulation(&self) -> bool {
        self.executable.target == "simulate" && self.ignored_until.is_none()
    }

    /// Whether the simulator's `test!` or `upgrade_test!` has made this test.
    fn simulates_a_type(&self) -> bool {
        self.name == "simulation"
    }

    /// The command that runs only this test, in this task's tier.
    pub(crate) fn command(&self, seconds_max: u64) -> (Stopwatch, Command) {
        let (stopwatch, mut command) = Stopwatch::start();
        // `timeout` starts a process group, which Ctrl-C does not reach. So it gets a signal when its parent ends.
        command.args(["setpriv", "--pdeathsig", "TERM"]);
        command.args(["timeout", "--verbose", "--kill-after=10", &seconds_max.to_string()]);
        command.arg(&self.executable.file).args(["--include-ignored", "--exact", &self.name]);
        command.current_dir(&self.executable.package).stdin(Stdio::null());
        command.env(Tier::VARIABLE, Tier::of_this_task().to_string());
        if self.simulates_a_type() && Tier::of_this_task() == Tier::Ci && std::env::var_os(SEEDS).is_none() {
            command.env(SEEDS, SEEDS_OF_A_TYPE_IN_CI);
        }
        (stopwatch, command)
    }

    /// The error is the test's output.
    fn run(&self, programs: Option<&PathBuf>) -> Result {
        let (stopwatch, mut command) = self.command(TEST_SECONDS_MAX);
        if let Some(programs) = programs {
            command.path_from(programs);
        }
        let output = command.output()?;
        let times = stopwatch.stop();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        if !output.status.success() || !text.contains("test result: ok. 1 passed;") {
            return Err(text.into());
        }
        // Enough to show progress.
        if times.seconds >= 1.0 {
            println!("{:>6.1} s {:>6.1} CPU s  {}", times.seconds, times.cpu_seconds, self.id());
        }
        Passed { test: self.id(), cpu_seconds: times.cpu_seconds }.record()
    }
}

/// Calls `work` for each item, on `jobs` threads. The results are in any order.
pub(crate) fn in_parallel<T: Sync, R: Send>(
    items: &[T],
    jobs: usize,
    work: impl Fn(&T) -> R + Sync,
) -> Vec<R> {
    let queue = Mutex::new(items.iter());
    let next = || queue.lock().expect("nothing panics under the lock").next();
    let worker = || std::iter::from_fn(next).map(&work).collect::<Vec<R>>();
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..jobs).map(|_| scope.spawn(worker)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("a worker does not panic")).collect()
    })
}
