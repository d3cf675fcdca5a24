//! The client of raftkv's key-value store.
//!
//! A program needs [`Client`], and [`Writer`] for its writes:
//!
//! ```no_run
//! use kv_client::{Client, Writer};
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::connect(["127.0.0.1:23800", "127.0.0.1:23810"]).await?;
//! client.put("greeting", "hello").await?;
//! assert_eq!(client.get("greeting").await?.map(|pair| pair.value), Some("hello".into()));
//! # Ok(())
//! # }
//! ```
//!
//! A [`Session`] retries writes safely when a node fails. [`command`] defines the operations, and [`wire`] the protocol.
//! In comments, "rule 5" refers to `docs/reference/design-rules.md`.

pub mod client;
pub mod command;
pub mod dry_run;
#[doc(hidden)]
pub mod internal;
pub mod limits;
#[doc(hidden)]
pub mod quorum_check;
mod renamed;
pub mod undo;
pub mod watch;
pub mod wire;
pub mod zones;

pub use client::{Client, ClientError, ClientOptions, Consistency, Session, Writer};
