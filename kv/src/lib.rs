//! A replicated, multi-version key-value store on top of `raft`.
//!
//! A program that uses a cluster needs [`client::Client`], and [`client::Writer`] for its writes:
//!
//! ```no_run
//! use kv::client::{Client, Writer};
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::connect(["127.0.0.1:23800", "127.0.0.1:23810"]).await?;
//! client.put("greeting", "hello").await?;
//! assert_eq!(client.get("greeting").await?.map(|pair| pair.value), Some("hello".into()));
//! # Ok(())
//! # }
//! ```
//!
//! A [`client::Session`] repeats writes safely when a node fails. [`server::Node`] runs a member inside your own program.
//!
//! [`command`] defines the operations. [`server`] accepts them from clients and replicates them, and [`state_machine`]
//! applies them to a [`store`]. [`watch`] reports changes to clients. [`client`] comes from the crate `raftkv-client`: a
//! program that only uses a cluster should depend on that, because this crate links sled and replaces `rename` in its process.
//! In comments, "rule 5" refers to `docs/reference/design-rules.md`.

pub mod auth;
pub mod backup;
#[doc(hidden)]
pub mod follow;
#[doc(hidden)]
pub mod internal;
mod intervals;
mod migration;
pub mod recovery;
mod renewal;
mod repair;
pub mod server;
pub mod state_machine;
#[doc(hidden)]
pub use state_machine::Sequel;
pub mod store;
pub use raft::text;
pub mod timeline;
pub mod version;
pub mod watch;

#[doc(inline)]
pub use kv_client::{client, command, dry_run, limits, undo, wire, zones};
