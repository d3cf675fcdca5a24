//! Replicates a plain Rust type with Raft. The log, snapshots, connections, the replacement of lost disks and a deterministic simulation of
//! your type are included.
//!
//! Implement [`Machine`], and start a [`Node`] on each member. Here three of them run in one process:
//!
//! ```
//! # #[cfg(not(feature = "node"))]
//! # fn main() {}
//! # #[cfg(feature = "node")]
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use raft::machine::{Context, Machine, Node, Options};
//!
//! #[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
//! struct Sum(i64);
//!
//! impl Machine for Sum {
//!     type Command = i64;
//!     type Response = i64;
//!
//!     fn apply(&mut self, add: i64, _: &Context) -> i64 {
//!         self.0 += add;
//!         self.0
//!     }
//! }
//!
//! let members = [(1, "127.0.0.1:7001"), (2, "127.0.0.1:7002"), (3, "127.0.0.1:7003")];
//! let data = std::path::Path::new("data");
//! # let members = members.map(|(id, _)| (id, format!("127.0.0.1:{}", testkit::ports::free_port())));
//! # let temporary = tempfile::tempdir()?;
//! # let data = temporary.path().join(data);
//! let start = |id: u64| Node::<Sum>::start(Options::new(id, data.join(id.to_string()), members.clone()));
//! let (one, two, three) = tokio::try_join!(start(1), start(2), start(3))?;
//!
//! assert_eq!(one.call(5).await?, 5);
//! one.shutdown().await;
//! // Two of three go on. Any member takes commands, and each is applied once.
//! assert_eq!(two.call(6).await?, 11);
//! assert_eq!(three.read(|sum| sum.0).await?, 11);
//! # tokio::join!(two.shutdown(), three.shutdown());
//! # Ok(())
//! # }
//! ```
//!
//! The package is `raftkv-raft`. A program also needs `tokio`, and `serde` with the feature `derive`.
//!
//! # Five types
//!
//! | type | what you do with it |
//! |---|---|
//! | [`Machine`] | Implement it: the state, its commands and its [timers](machine::Machine::on_deadline). |
//! | [`Context`] | Take the index, the time, the date and random numbers from it. They are the same on every member. |
//! | [`Node`] | [Call](machine::Node::call), also [with a client's idempotency key](machine::Node::call_with_key), and [read](machine::Node::read), [work while it leads](machine::Node::while_leading), [choose the leader](machine::Node::set_priority), [explain elections](machine::Node::why), [back up](machine::Node::backup), and [recover](machine::Node::recover) from a lost majority. |
//! | [`Options`] | Start members with fixed ids, and change them yourself. |
//! | [`Healing`] | Or start them with names: a member that has lost its disk then comes back by itself. |
//!
//! [`machine`] has the limits, and how to change a type that runs. The package `raftkv-sim-engine` runs your type through crashes, partitions and
//! damaged disks in `cargo test`, and `raftkv-tls` encrypts the connections. In the repository, begin with
//! `docs/start/replicate-a-type.md`.
//!
//! # Lower levels
//!
//! | if you need | use |
//! |---|---|
//! | a state that does not fit into memory | [`state_machine::StateMachine`] and [`node::start`] |
//! | another network, disk or clock | [`node::Environment`] |
//! | only the algorithm, without I/O | [`core::Raft`], which is all that `default-features = false` compiles |
//!
//! # Other libraries
//!
//! | | raftkv-raft | [openraft] | [raft-rs] | [hashicorp/raft] |
//! |---|---|---|---|---|
//! | language | Rust, on tokio | Rust, on any async runtime | Rust, without a runtime | Go |
//! | log and network | included | you implement traits, or take an example | you write both, and the loop | a TCP transport; log stores are packages |
//! | commands at a follower | forwarded, and applied once | you forward and deduplicate | forwarded; you deduplicate | you forward and deduplicate |
//! | a lost disk | replaced by itself | you change the members | you change the members | you change the members |
//! | choosing the leader | priorities, and transfers | transfers | priorities in elections, and transfers | transfers |
//! | many groups in one process | each needs a port and threads | yes | thousands, in TiKV | each needs a transport |
//! | in production | no known use | Databend and others | TiKV | Consul, Nomad, Vault |
//!
//! The others have years in production and more users, and let you choose the storage of the log. openraft also has flexible quorums and a
//! Jepsen suite. This crate is tested on Linux only.
//!
//! [`Machine`]: machine::Machine
//! [`Context`]: machine::Context
//! [`Node`]: machine::Node
//! [`Options`]: machine::Options
//! [`Healing`]: machine::Healing
//! [openraft]: https://github.com/databendlabs/openraft
//! [raft-rs]: https://github.com/tikv/raft-rs
//! [hashicorp/raft]: https://github.com/hashicorp/raft

// `docs/reference/architecture.md` has the layers of all modules. Hidden ones are public for the key-value store, the
// simulator and programs that were written against a release. In comments, "rule 5" refers to
// `docs/reference/design-rules.md`, and "§3.4" to Ongaro's dissertation.

pub mod core;
mod coverage;
#[doc(hidden)]
pub mod drawn;
mod mutants;
mod renamed;

#[cfg(feature = "node")]
#[doc(hidden)]
pub mod address;
#[cfg(feature = "node")]
pub mod blocking;
#[cfg(feature = "node")]
pub mod clock;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod codec;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod datadir;
#[cfg(feature = "node")]
pub mod disk;
#[cfg(feature = "node")]
#[deprecated(since = "0.2.0", note = "renamed to `node`")]
#[doc(hidden)]
pub mod driver;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod formation;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod healing;
#[cfg(feature = "node")]
mod history;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod identity;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod internal;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod lifecycle;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod lineage;
#[cfg(feature = "node")]
pub mod machine;
#[cfg(feature = "node")]
pub mod net;
#[cfg(feature = "node")]
pub mod node;
#[cfg(feature = "node")]
mod outdated_log;
#[cfg(feature = "node")]
mod preemption;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod recovery;
#[cfg(feature = "node")]
mod release;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod snapshot;
#[cfg(feature = "node")]
pub mod state_machine;
#[cfg(feature = "node")]
mod steps;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod supervisor;
#[doc(hidden)]
pub mod text;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod transport;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod wal;
#[cfg(feature = "node")]
pub mod why;

#[doc(hidden)]
#[cfg(madsim)]
pub use coverage::{ON_COVERAGE_POINT, all as coverage_points_hit, hit as hit_coverage_point};
#[doc(hidden)]
pub use mutants::active as mutant_active;
