//! Deterministic simulation of Raft clusters, and a linearizability checker for the histories of their clients.
//!
//! A user needs only [`test!`]. With this line in `Cargo.toml`,
//!
//! ```toml
//! [dev-dependencies]
//! raftkv-sim = { package = "raftkv-sim-engine", version = "0.4" }
//! ```
//!
//! a file below `tests/` simulates a hundred clusters that replicate the type `Counter`:
//!
//! ```ignore
//! raftkv_sim::test!(counter::Counter, |random| random.range(1..10));
//! ```
//!
//! [`upgrade_test!`] does the same while the members change from one type to the next.
//!
//! [`cli`] runs many simulations, each in a process of its own. A `simulation` starts a `cluster` of complete nodes of an `app` in a
//! simulated environment (`env`), and runs a `plan`: the `faults` to inject, and the operations of the clients. `check` decides
//! whether the run was correct. If not, `cli::shrink` finds a smaller one, and `explain` shows the cause.

#![allow(missing_docs, reason = "most modules are public only for the simulation of the key-value store")]

#[cfg(madsim)]
pub mod app;
#[cfg(any(feature = "tools", madsim))]
pub mod check;
pub mod cli;
#[cfg(madsim)]
pub mod cluster;
#[cfg(madsim)]
pub mod constants;
#[cfg(madsim)]
pub mod context;
#[cfg(any(feature = "tools", madsim))]
pub mod env;
#[cfg(any(feature = "tools", madsim))]
pub mod explain;
#[cfg(any(feature = "tools", madsim))]
pub mod faults;
pub mod machine;
#[cfg(madsim)]
pub mod operator;
#[cfg(any(feature = "tools", madsim))]
pub mod plan;
pub mod random;
#[cfg(any(feature = "tools", madsim))]
pub mod report;
#[cfg(any(feature = "tools", madsim))]
pub mod scenario;
#[cfg(madsim)]
pub mod simulation;
