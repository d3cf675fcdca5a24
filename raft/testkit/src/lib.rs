//! What the tests of several crates share.
//!
//! Every crate of the workspace has it as a dev-dependency, which has two more effects. The tests contain the planted
//! bugs. And `cargo test -p CRATE` uses the dependencies that `cargo test` has compiled, with the same features.

#![allow(missing_docs, reason = "only tests use it")]

pub mod browser;
pub mod faulty_disk;
pub mod files;
pub mod golden_bytes;
pub mod in_memory;
pub mod ports;
pub mod releases;
mod skip;
mod tiers;

pub use skip::skip;
pub use tiers::{cases, count};
