//! A replicated, multi-version key-value store on top of `raft`.
//!
//! [`command`] defines the operations. [`server`] accepts them from clients and replicates them, and [`state_machine`]
//! applies them to a [`store`]. [`watch`] reports changes to clients. [`client`] is the library for programs that use a
//! cluster. In comments, "rule 5" refers to `docs/design-rules.md`.

pub mod auth;
pub mod backup;
pub mod client;
pub mod command;
pub mod dry_run;
mod intervals;
pub mod limits;
mod migration;
mod renamed;
pub mod server;
pub mod state_machine;
pub mod store;
#[cfg(test)]
mod testing;
pub mod text;
pub mod version;
pub mod watch;
pub mod wire;
