//! The programs that simulate: `raftkv-sim`, and the tests of other crates that [`test!`](crate::test) creates.

#[cfg(any(feature = "tools", madsim))]
pub mod commands;
#[cfg(any(feature = "tools", madsim))]
pub mod planted;
pub mod program;
#[cfg(not(madsim))]
mod rebuild;
#[cfg(any(feature = "tools", madsim))]
pub mod runner;
#[cfg(any(feature = "tools", madsim))]
pub mod shrink;
pub mod test;

#[cfg(any(feature = "tools", madsim))]
pub use commands::main_without_simulator;
/// Explains how to start the simulator.
#[cfg(not(any(feature = "tools", madsim)))]
pub fn main_without_simulator() -> std::process::ExitCode {
    eprintln!("this build of raftkv-sim cannot simulate: use `cargo sim` in the repository of raftkv");
    std::process::ExitCode::from(2)
}
#[cfg(madsim)]
pub use commands::{run_app, run_app_with_steps};
