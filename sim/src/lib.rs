//! Deterministic simulation of raftkv clusters, and a linearizability checker for the histories of their clients.
//!
//! A user needs only [`test!`]. In a file below `tests/`, this simulates a hundred clusters that replicate the type `Counter`:
//!
//! ```ignore
//! raftkv_sim::test!(counter::Counter, |random| random.range(1..10));
//! ```
//!
//! [`runner`] runs many simulations, each in a process of its own. A `simulation` starts a `cluster` of complete nodes
//! on simulated machines ([`disk`], `network`, `clock`, `blocking`), and runs a [`plan`]: the faults that the
//! [`nemesis`] injects, and the operations of the [`workload`]. Meanwhile it checks the [`invariants`], and in the end
//! the [`history`] with the [`checker`]. If a run fails, [`shrink`] finds a smaller one, and [`explain`] and [`page`]
//! show the cause.

#![allow(missing_docs, reason = "most modules are public only for the tests of this package")]

#[cfg(madsim)]
pub mod app;
#[cfg(madsim)]
pub mod blocking;
#[cfg(any(feature = "tools", madsim))]
pub mod checker;
pub mod cli;
#[cfg(madsim)]
pub mod clock;
#[cfg(madsim)]
pub mod cluster;
#[cfg(madsim)]
pub mod context;
#[cfg(any(feature = "tools", madsim))]
pub mod coverage;
#[cfg(any(feature = "tools", madsim))]
pub mod disk;
#[cfg(any(feature = "tools", madsim))]
pub mod explain;
#[cfg(madsim)]
pub mod healed_nodes;
#[cfg(any(feature = "tools", madsim))]
pub mod history;
#[cfg(any(feature = "tools", madsim))]
pub mod invariants;
pub mod machine;
#[cfg(any(feature = "tools", madsim))]
pub mod nemesis;
#[cfg(madsim)]
pub mod network;
#[cfg(madsim)]
mod no_sync;
#[cfg(any(feature = "tools", madsim))]
pub mod page;
#[cfg(any(feature = "tools", madsim))]
pub mod plan;
#[cfg(any(feature = "tools", madsim))]
pub mod planted;
pub mod program;
pub mod random;
#[cfg(madsim)]
pub mod releases;
#[cfg(any(feature = "tools", madsim))]
pub mod report;
#[cfg(any(feature = "tools", madsim))]
pub mod runner;
#[cfg(any(feature = "tools", madsim))]
pub mod scenario;
#[cfg(any(feature = "tools", madsim))]
pub mod shrink;
#[cfg(madsim)]
pub mod simulation;
#[cfg(madsim)]
pub mod time;
#[cfg(any(feature = "tools", madsim))]
pub mod trace;
#[cfg(any(feature = "tools", madsim))]
pub mod workload;
