//! The checks and chores of this repository. `cargo xtask` lists them.
//!
//! A task never skips anything: it installs the tool that it needs, or fails.

mod api;
mod budget;
mod cargo;
mod ci;
mod clients;
mod declared;
mod features;
mod generated;
mod lints;
mod planted;
mod records;
mod releases;
mod runner;
mod searches;
mod shell;
mod simulator;
mod site;
mod smoke;
mod start_pages;
mod stopwatch;
mod suites;
mod tidy;
mod tier;
mod tier_check;
mod tools;
mod transcript;

use std::process::ExitCode;

use ci::Priority::{self, Idle, Normal};
use runner::Suite;
use shell::Result;
use tier::Tier;

/// A command of `cargo xtask`.
struct Task {
    name: &'static str,
    about: &'static str,
    run: Action,
}

enum Action {
    Plain(fn() -> Result),
    WithArguments(fn(&[String]) -> Result),
    /// Its arguments select tests by name.
    Suite(&'static Suite),
}

const fn task(name: &'static str, run: fn() -> Result, about: &'static str) -> Task {
    Task { name, about, run: Action::Plain(run) }
}

const fn task_with(name: &'static str, run: fn(&[String]) -> Result, about: &'static str) -> Task {
    Task { name, about, run: Action::WithArguments(run) }
}

const fn suite(name: &'static str, suite: &'static Suite, about: &'static str) -> Task {
    Task { name, about, run: Action::Suite(suite) }
}

/// The stages begin one after the other, and the lanes of a stage run side by side. A lane names its steps.
type Schedule = &'static [&'static [(Priority, &'static str)]];

/// Tests with real timeouts never meet a long build at normal priority. The idle lane uses the cores while those tests
/// sleep, and replaces no program that they run.
const CI: Schedule = &[
    &[
        // All of these hold cargo's lock on the normal build, which each later step needs for a moment.
        (Normal, "build features releases lint docs api generated"),
        (Normal, "format tidy tools go scripts"),
        (Idle, "sim-build sim-units sim-lint sweeps bug-plans"),
    ],
    // `library` compiles and simulates at low priority.
    &[(Normal, "units processes bug-tests"), (Normal, "library")],
    // `page` and `test` wait for cargo's lock on the simulator's build, so they come last.
    &[(Normal, "smoke replace-etcd upgrade helm clients takeover robustness etcd-e2e page test")],
    &[(Normal, "tiers"), (Normal, "budget")],
];

/// `test` now uses the unoptimised simulator, as on a newcomer's machine. The others have more cases, or older releases.
/// Only this tier builds the site and the packages.
const FULL: Schedule =
    &[&[(Normal, "test units sweeps processes upgrade api library robustness site packages budget")]];

static TASKS: &[Task] = &[
    task("format", lints::format, "rustfmt has nothing to change"),
    task("tidy", tidy::run, "the rules that neither the compiler nor clippy knows"),
    task("build", suites::build, "build the tests"),
    task("sim-build", suites::build_simulator, "build the optimised simulator"),
    task("features", features::run, "`cargo test -p CRATE` compiles no dependency again"),
    task("releases", releases::build, "build the newest release's program from the git history"),
    task("tools", tools::install_all, "install the programs that the steps need"),
    task_with("test", suites::test, "[ARGUMENT..]: `cargo test`, where a skip is a failure"),
    suite(
        "units",
        &suites::DEFAULT,
        "[FILTER..]: the slow tests in the targets of `cargo test`, and their loops with more cases",
    ),
    suite("processes", &suites::PROCESSES, "[FILTER..]: the program, as real processes"),
    suite("upgrade", &suites::UPGRADE, "[FILTER..]: rolling upgrades from the newest release"),
    suite("helm", &suites::HELM, "[FILTER..]: the Helm chart, on a real kube-apiserver"),
    suite(
        "library",
        &suites::LIBRARY,
        "[FILTER..]: docs/start/replicate-a-type.md word for word, and services that upgrade, heal and recover",
    ),
    suite(
        "sweeps",
        &suites::SWEEPS,
        "[FILTER..]: fixed seeds in every mode, determinism, and the simulator's tools",
    ),
    suite("sim-units", &suites::SIMULATOR_UNITS, "[FILTER..]: the unit tests in the simulator's build"),
    task_with("bug-tests", planted::tests, "[ID..]: each planted bug is shown by its tests"),
    task("bug-plans", planted::plans, "each planted bug is shown by its plan"),
    task("smoke", smoke::run, "the README's cluster, commands and client"),
    task("replace-etcd", start_pages::replace_etcd, "the commands of docs/start/replace-etcd.md"),
    task("page", simulator::page, "the commands of docs/start/catch-a-bug.md, and its run in a browser"),
    task_with(
        "clients",
        clients::suites,
        "[go|python|java|kubernetes ..]: etcd's clients; without names, a short round of each",
    ),
    task_with(
        "takeover",
        clients::takeover,
        "[full]: move from a real etcd and back, as docs/operating/move-from-etcd.md says",
    ),
    task_with("robustness", clients::robustness, "[ROUNDS [FLAG..]]: etcd's robustness suite"),
    task_with(
        "etcd-e2e",
        clients::etcd_e2e,
        "[SUITE [REGEX]]: etcd's end-to-end tests; without a suite, a few",
    ),
    task("lint", lints::clippy, "clippy, and the core of Raft compiles alone"),
    task("sim-lint", simulator::clippy, "clippy on the simulator's build"),
    task("docs", lints::docs, "rustdoc has no warnings"),
    task("api", api::check, "the public Rust items of the releases are intact"),
    task("generated", generated::check, "the checked-in code matches the gRPC definitions"),
    task("scripts", lints::scripts, "lint shell, Python and JavaScript"),
    task("go", clients::lint_and_build, "gofmt and go vet; build the suites in Go, and test their checks"),
    task(
        "tiers",
        || tier_check::run(suites_of, |tier| steps(tier).contains(&"test")),
        "every test is in a tier that runs",
    ),
    task_with("budget", check_budget, "[write]: the work of the tests is within .ci/budget.txt"),
    task("site", site::build, "build the manual as a site with search, in target/site"),
    task_with(
        "packages",
        releases::try_packages,
        "[WAY..]: build, install, run and upgrade the packages; needs root",
    ),
    task("fix", lints::fix, "format, and apply clippy's suggestions"),
    task("generate", generated::rewrite, "rewrite the code for the gRPC definitions"),
    task_with("planted", planted::run, "[ID..]: bug-tests and, without ids, bug-plans"),
    task("golden", suites::golden, "rewrite the expected output of the core's scripted tests"),
    task("macos", lints::macos, "raftkv-raft compiles for macOS"),
    task_with("soak", searches::soak, "[SEEDS]: new seeds and the long forms of the random tests, for hours"),
    task_with("fuzz", searches::fuzz, "[SECONDS [TARGET..]]: fuzz each target; needs nightly Rust"),
];

fn schedule(tier: Tier) -> Schedule {
    if tier == Tier::Full { FULL } else { CI }
}

fn steps(tier: Tier) -> Vec<&'static str> {
    schedule(tier).iter().copied().flatten().flat_map(|(_, steps)| steps.split(' ')).collect()
}

fn suites_of(tier: Tier) -> Vec<&'static Suite> {
    let suite = |task: &Task| match task.run {
        Action::Suite(suite) if steps(tier).contains(&task.name) => Some(suite),
        _ => None,
    };
    TASKS.iter().filter_map(suite).collect()
}

fn check_budget(arguments: &[String]) -> Result {
    let tier = Tier::of_this_task();
    let mut counted = steps(tier);
    let is_suite = |step| find(step).is_ok_and(|task| matches!(task.run, Action::Suite(_)));
    counted.retain(|step| is_suite(step) || ["test", "bug-plans"].contains(step));
    budget::run(arguments, &suites_of(tier), &counted)
}

fn find(name: &str) -> Result<&'static Task> {
    let found = TASKS.iter().find(|task| task.name == name);
    Ok(found.ok_or_else(|| format!("there is no task `{name}`; `cargo xtask` lists them"))?)
}

fn usage() {
    let show = |task: &Task| println!("  {:<12} {}", task.name, task.about);
    let is_in_ci = |task: &&Task| steps(Tier::Ci).contains(&task.name);
    println!("cargo xtask ci [TASK..]     runs all steps of CI, or these tasks, and prints their times");
    println!(
        "cargo xtask full [STEP..]   runs the long forms of these steps: {}",
        steps(Tier::Full).join(" ")
    );
    println!("cargo xtask TASK\n\nThe steps of CI:");
    TASKS.iter().filter(is_in_ci).for_each(show);
    println!("\nOther tasks:");
    TASKS.iter().filter(|task| !is_in_ci(task)).for_each(show);
}

/// Runs the whole schedule of a tier, or only the tasks with these names.
fn run_tier(tier: Tier, names: &[String]) -> Result {
    let lane = |&(priority, steps): &(Priority, &'static str)| ci::Lane {
        steps: steps.split(' ').collect(),
        priority,
    };
    let stages: Vec<ci::Stage> = if names.is_empty() {
        schedule(tier).iter().map(|stage| stage.iter().map(lane).collect()).collect()
    } else {
        let steps = names.iter().map(|name| Ok(find(name)?.name)).collect::<Result<_>>()?;
        vec![vec![ci::Lane { steps, priority: Normal }]]
    };
    ci::run(tier, &stages)
}

fn dispatch(name: &str, arguments: &[String]) -> Result {
    std::env::set_current_dir(shell::root())?;
    match name {
        "ci" => return run_tier(Tier::Ci, arguments),
        "full" => return run_tier(Tier::Full, arguments),
        _ => {}
    }
    match find(name)?.run {
        Action::Plain(run) if arguments.is_empty() => run(),
        Action::Plain(_) => Err("it takes no arguments; `cargo xtask ci A B` runs several tasks".into()),
        Action::WithArguments(run) => run(arguments),
        Action::Suite(suite) => suite.run(arguments),
    }
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let is_task = |(name, _): &(&String, _)| !["help", "--help", "-h"].contains(&name.as_str());
    let Some((name, arguments)) = arguments.split_first().filter(is_task) else {
        usage();
        return ExitCode::SUCCESS;
    };
    match dispatch(name, arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask {name}: {error}");
            if let Some(path) = std::env::var_os(records::ERROR) {
                let _ = std::fs::write(path, error.to_string());
            }
            ExitCode::FAILURE
        }
    }
}
