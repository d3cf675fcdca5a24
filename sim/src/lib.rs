//! Deterministic simulation of the key-value store.
//!
//! The engine, [`sim_engine`], runs clusters of any replicated application, injects faults and checks the rules of Raft. This
//! crate adds the store: its nodes (`app::kv`), its clients with the model that judges their answers (`workload`), and the
//! scenarios that follow the faults (`steps`), and the clients and rules of `harsh` runs.
//! It re-exports the engine, so [`test!`] and [`upgrade_test!`] work with either crate.

#![allow(missing_docs, reason = "most modules are public only for the tests of this package")]

#[cfg(madsim)]
pub mod app;
pub mod cli;
#[cfg(madsim)]
mod harsh;
#[cfg(madsim)]
mod steps;
#[cfg(any(feature = "tools", madsim))]
pub mod workload;

#[cfg(any(feature = "tools", madsim))]
pub use sim_engine::{check, env, explain, faults, plan, report, scenario};
#[cfg(madsim)]
pub use sim_engine::{cluster, constants, context, simulation};
pub use sim_engine::{machine, place, random, test, upgrade_test};

// The paths of release 0.1.0.
pub use sim_engine::cli::program;
#[cfg(any(feature = "tools", madsim))]
pub use {
    check::{checker, coverage, history, invariants},
    cli::{planted, runner, shrink},
    env::disk,
    explain::{page, trace},
    faults as nemesis,
};
#[cfg(madsim)]
pub use {
    cluster::healed_nodes,
    env::{blocking, clock, network, time},
};
