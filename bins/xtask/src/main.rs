//! The checks and chores of this repository. `cargo xtask` lists them.
//!
//! A task never skips anything: it installs the tool that it needs, or fails.

mod ci;
mod clients;
mod features;
mod lints;
mod planted;
mod releases;
mod shell;
mod simulator;
mod smoke;
mod suites;
mod tidy;
mod tools;

use std::process::ExitCode;

use ci::Priority::{self, Idle, Normal};
use shell::Result;

/// A command of `cargo xtask`.
struct Task {
    name: &'static str,
    about: &'static str,
    run: Action,
}

enum Action {
    Plain(fn() -> Result),
    WithArguments(fn(&[String]) -> Result),
}

const fn task(name: &'static str, run: fn() -> Result, about: &'static str) -> Task {
    Task { name, about, run: Action::Plain(run) }
}

const fn task_with(name: &'static str, run: fn(&[String]) -> Result, about: &'static str) -> Task {
    Task { name, about, run: Action::WithArguments(run) }
}

/// What `cargo xtask ci` runs: the stages one after the other, and the lanes of a stage side by side.
const CI: &[&[(Priority, &[Task])]] = &[
    &[(Normal, QUICK)],
    &[(Normal, SIMULATOR_BUILD), (Idle, NORMAL_BUILD), (Normal, TOOLS)],
    &[(Normal, REAL_TIME), (Idle, LINTS), (Idle, SIMULATIONS)],
];

const QUICK: &[Task] = &[
    task("format", lints::format, "rustfmt has nothing to change"),
    task("tidy", tidy::run, "the rules that neither the compiler nor clippy knows"),
];

// The two builds have separate directories. The simulator's often uses only one core, so the other one fills its gaps.
const NORMAL_BUILD: &[Task] = &[
    task("features", features::run, "`cargo test -p CRATE` compiles no dependency again"),
    task("releases", releases::build, "build the releases' programs from the git history"),
];

const SIMULATOR_BUILD: &[Task] = &[task("sim-tests", simulator::tests, "the tests of the simulator itself")];

const TOOLS: &[Task] = &[task("tools", tools::install_all, "install the programs that the steps need")];

// These two lanes can wait, and replace no program that a test runs. So they use the cores while the tests sleep.
const LINTS: &[Task] = &[
    task("lint", lints::clippy, "clippy, and the core of Raft compiles alone"),
    task("docs", lints::docs, "rustdoc has no warnings"),
    task("api", releases::api, "the public Rust items of the releases are intact"),
    task("outside", suites::outside, "a crate outside the workspace compiles, also for the simulator"),
];

const SIMULATIONS: &[Task] = &[
    task("sim-lint", simulator::clippy, "clippy on the simulator's build"),
    task("scripts", lints::scripts, "lint shell, Python and JavaScript"),
    task("go", clients::lint, "gofmt and go vet"),
    task("modes", simulator::modes, "fixed seeds pass in the modes that `cargo test` leaves out"),
    task("bug-plans", planted::plans, "each planted bug is shown by its plan"),
    task("determinism", simulator::determinism, "a seed gives the same run in two processes"),
];

/// These have real timeouts, so nothing else competes with them for a core.
const REAL_TIME: &[Task] = &[
    task_with("test", suites::test, "[ARGUMENT..]: `cargo test`, where a skip is a failure"),
    task("smoke", smoke::run, "the README's cluster, commands and client"),
    task("page", simulator::page, "the page of a failing run, in a browser"),
    task_with("bug-tests", planted::tests, "[ID..]: each planted bug is shown by its tests"),
    task_with("upgrade", releases::upgrade, "[FILTER]: rolling upgrades from the releases"),
    task_with("helm", suites::helm, "[FILTER]: the Helm chart, on a real kube-apiserver"),
    task_with("clients", clients::suites, "[go|python|java|kubernetes ..]: etcd's clients; CI runs go"),
    task_with(
        "takeover",
        clients::takeover,
        "[full]: move from a real etcd and back, as docs/moving.md says",
    ),
    task_with("robustness", clients::robustness, "[ROUNDS [FLAG..]]: etcd's robustness suite"),
    task(
        "library",
        suites::library,
        "the tutorial word for word, and services that upgrade, heal and recover",
    ),
];

const NOT_IN_CI: &[Task] = &[
    task("fix", lints::fix, "format, and apply clippy's suggestions"),
    task_with("planted", planted::run, "[ID..]: bug-tests and, without ids, bug-plans"),
    task("golden", suites::golden, "rewrite the expected output of the core's scripted tests"),
    task_with("service", releases::service, "[FILTER]: upgrade a service outside the workspace"),
    task_with("etcd-e2e", clients::etcd_e2e, "[SUITE [REGEX]]: etcd's end-to-end tests"),
    task("macos", lints::macos, "raftkv-raft compiles for macOS"),
    task_with("soak", suites::soak, "[SEEDS]: new seeds and the long forms of the random tests, for hours"),
    task_with("fuzz", suites::fuzz, "[SECONDS [TARGET..]]: fuzz each target; needs nightly Rust"),
];

fn steps() -> impl Iterator<Item = &'static Task> {
    CI.iter().copied().flatten().flat_map(|(_, tasks)| *tasks)
}

fn find(name: &str) -> Result<&'static Task> {
    let found = steps().chain(NOT_IN_CI).find(|task| task.name == name);
    Ok(found.ok_or_else(|| format!("there is no task `{name}`; `cargo xtask` lists them"))?)
}

fn usage() {
    let show = |task: &Task| println!("  {:<12} {}", task.name, task.about);
    println!("cargo xtask ci [TASK..]     runs all steps of CI, or these tasks, and prints their times");
    println!("cargo xtask TASK\n\nThe steps of CI:");
    steps().for_each(show);
    println!("\nOther tasks:");
    NOT_IN_CI.iter().for_each(show);
}

fn dispatch(name: &str, arguments: &[String]) -> Result {
    std::env::set_current_dir(shell::root())?;
    if name == "ci" {
        let lane = |&(priority, tasks): &(Priority, &[Task])| ci::Lane {
            steps: tasks.iter().map(|task| task.name).collect(),
            priority,
        };
        let stages: Vec<ci::Stage> = if arguments.is_empty() {
            CI.iter().map(|stage| stage.iter().map(lane).collect()).collect()
        } else {
            let steps = arguments.iter().map(|name| Ok(find(name)?.name)).collect::<Result<_>>()?;
            vec![vec![ci::Lane { steps, priority: Normal }]]
        };
        return ci::run(&stages);
    }
    match find(name)?.run {
        Action::Plain(run) if arguments.is_empty() => run(),
        Action::Plain(_) => Err("it takes no arguments; `cargo xtask ci A B` runs several tasks".into()),
        Action::WithArguments(run) => run(arguments),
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
            ExitCode::FAILURE
        }
    }
}
