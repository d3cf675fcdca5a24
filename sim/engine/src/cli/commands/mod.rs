//! The commands of `raftkv-sim`, one per module.

pub mod check;
pub mod determinism;
pub mod mutants;
#[cfg(madsim)]
pub mod one;
pub mod replay;
pub mod run;
pub mod shrink;

use std::error::Error;
use std::process::ExitCode;
#[cfg(madsim)]
use std::sync::Arc;

use clap::{Parser, Subcommand};

#[cfg(madsim)]
use crate::{
    app::App,
    simulation::{NO_STEPS, Steps},
};

/// The exit code of a command. After an error, it is 2.
type Ended = Result<u8, Box<dyn Error>>;

/// Simulates raftkv clusters with faults, and checks the results.
#[derive(Parser)]
#[command(name = "raftkv-sim", version, arg_required_else_help = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Simulate many runs; exits with 1 if one breaks a rule.
    Run(run::Arguments),
    /// Repeat one run and print its timeline.
    Replay(replay::Arguments),
    /// Find a smaller run that breaks the same rule.
    Shrink(shrink::Arguments),
    /// Measure how many runs it takes to find each planted bug, or check and renew their saved plans.
    Mutants(mutants::Arguments),
    /// Simulate one run in this process.
    #[cfg(madsim)]
    #[command(hide = true)]
    One(one::Arguments),
    Check(check::Arguments),
    /// Check that a run depends only on its seed, by repeating runs in other processes.
    Determinism(determinism::Arguments),
}

/// The command in a build that cannot simulate. It only checks histories.
pub fn main_without_simulator() -> ExitCode {
    exit_code(execute(Arguments::parse().command)).into()
}

/// The command for simulated runs of an application. The first argument is the name of the program. Returns the exit code.
#[cfg(madsim)]
pub fn run_app(arguments: impl IntoIterator<Item = std::ffi::OsString>, app: Arc<dyn App>) -> u8 {
    run_app_with_steps(arguments, app, NO_STEPS)
}

/// The same for an application that adds steps to each run.
#[cfg(madsim)]
pub fn run_app_with_steps(
    arguments: impl IntoIterator<Item = std::ffi::OsString>,
    app: Arc<dyn App>,
    steps: Steps,
) -> u8 {
    exit_code(match Arguments::parse_from(arguments).command {
        Command::One(arguments) => one::run(app, steps, arguments),
        command => execute(command),
    })
}

fn execute(command: Command) -> Ended {
    let (wanted, known) = (std::env::var("RAFTKV_MUTANT").unwrap_or_default(), super::planted::all());
    for id in wanted.split(',').filter(|id| !id.is_empty() && known.iter().all(|bug| bug.id != *id)) {
        eprintln!(
            "warning: RAFTKV_MUTANT names {id:?}, which sim/planted-bugs.md does not list. If it is misspelt, no bug is planted."
        );
    }
    match command {
        Command::Check(arguments) => Ok(check::run(&arguments)),
        _ if cfg!(not(madsim)) => Err(cannot_simulate().into()),
        Command::Mutants(arguments) => mutants::run(&arguments),
        Command::Run(arguments) => run::run(arguments),
        Command::Replay(arguments) => replay::run(&arguments),
        Command::Shrink(arguments) => shrink::run(&arguments),
        Command::Determinism(arguments) => determinism::run(&arguments),
        #[cfg(madsim)]
        Command::One(_) => unreachable!("`run_app` runs it"),
    }
}

fn exit_code(ended: Ended) -> u8 {
    ended.unwrap_or_else(|error| {
        eprintln!("{error}");
        2
    })
}

/// Explains that this build cannot simulate.
fn cannot_simulate() -> String {
    let flags = ["RUSTFLAGS", "CARGO_ENCODED_RUSTFLAGS"].iter().any(|name| std::env::var_os(name).is_some());
    let hint =
        "The variable RUSTFLAGS is set: it overrides .cargo/madsim.toml, which sets the cfg. Unset it.\n";
    format!(
        "this build of raftkv-sim cannot simulate: it was built without `--cfg madsim`.\n{}Use `cargo sim …` in the \
         repository's root.",
        if flags { hint } else { "" }
    )
}
