//! Deterministic simulation of raftkv clusters, and a linearizability checker for the histories of their clients.
//!
//! A user needs only [`test!`]. In a file below `tests/`, this simulates a hundred clusters that replicate the type `Counter`:
//!
//! ```ignore
//! raftkv_sim::test!(counter::Counter, |random| random.range(1..10));
//! ```
//!
//! [`upgrade_test!`] does the same while the members change from one type to the next.
//!
//! [`cli`] runs many simulations, each in a process of its own. A `simulation` starts a `cluster` of complete nodes in a
//! simulated [`env`](mod@env)ironment, and runs a [`plan`]: the [`faults`] to inject, and the operations of the [`workload`].
//! [`check`] decides whether the run was correct. If not, [`shrink`] finds a smaller one, and [`explain`] shows the cause.

#![allow(missing_docs, reason = "most modules are public only for the tests of this package")]

#[cfg(madsim)]
pub mod app;
#[cfg(any(feature = "tools", madsim))]
pub mod check;
pub mod cli;
#[cfg(madsim)]
pub mod cluster;
#[cfg(madsim)]
pub mod context;
#[cfg(any(feature = "tools", madsim))]
pub mod env;
#[cfg(any(feature = "tools", madsim))]
pub mod explain;
#[cfg(any(feature = "tools", madsim))]
pub mod faults;
pub mod machine;
#[cfg(any(feature = "tools", madsim))]
pub mod plan;
pub mod random;
#[cfg(any(feature = "tools", madsim))]
pub mod report;
#[cfg(any(feature = "tools", madsim))]
pub mod scenario;
#[cfg(madsim)]
pub mod simulation;
#[cfg(any(feature = "tools", madsim))]
pub mod workload;

// The paths of release 0.1.0.
pub use cli::program;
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
