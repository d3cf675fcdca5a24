//! The command `raftkv-sim`: the engine's commands, for the key-value store.

use std::process::ExitCode;

#[cfg(madsim)]
pub use sim_engine::cli::run_app;
#[cfg(any(feature = "tools", madsim))]
pub use sim_engine::cli::{commands, planted, runner, shrink};
pub use sim_engine::cli::{program, test};

/// Runs the command. A build without `--cfg madsim` explains how to start the simulator.
pub fn main() -> ExitCode {
    #[cfg(madsim)]
    return run_app(std::env::args_os(), std::sync::Arc::new(crate::app::kv::KvApp)).into();
    #[cfg(not(madsim))]
    sim_engine::cli::main_without_simulator()
}
