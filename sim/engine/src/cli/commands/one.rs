//! `raftkv-sim one`: runs one simulation in this process. The other commands start it for each run.
//!
//! It prints events and, in the last line, a [`Report`](crate::report::Report), all as JSON. Each run needs its own
//! process, because some libraries have global state.

use std::sync::Arc;

use clap::Args;

use super::Ended;
use crate::app::App;
use crate::cli::runner::Run;
use crate::simulation::{self, Options};

/// The arguments of `raftkv-sim one`.
#[derive(Args, Debug)]
pub struct Arguments {
    #[command(flatten)]
    run: Run,
    #[command(flatten)]
    options: Options,
}

/// Runs the simulation.
pub fn run(app: Arc<dyn App>, arguments: Arguments) -> Ended {
    let report = simulation::run_app(app, arguments.run.plan()?, arguments.options);
    println!("{}", serde_json::to_string(&report)?);
    Ok(report.failure.is_some().into())
}
