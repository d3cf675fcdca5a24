//! Raft for replicated state machines: a consensus core without I/O, and everything else that a real server needs.
//!
//! Implement [`machine::Machine`] for a plain type, and start a [`machine::Node`] on each member:
//!
//! ```no_run
//! # #[cfg(feature = "node")]
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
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
//! let members = [(1, "10.0.0.1:7000"), (2, "10.0.0.2:7000"), (3, "10.0.0.3:7000")];
//! let node = Node::<Sum>::start(Options::new(1, "data", members)).await?;
//! println!("{}", node.call(5).await?);
//! # Ok(())
//! # }
//! ```
//!
//! For a state that does not fit into memory, implement [`state_machine::StateMachine`] and call [`node::start`]. To bring your
//! own storage and network, use [`core::Raft`].
//!
//! Each module may use only the modules above it:
//!
//! | module | what it does |
//! |---|---|
//! | [`core`] | Raft itself: inputs in, effects out. No async code, clock, disk, socket or thread |
//! | [`address`] | reads the addresses of members |
//! | [`clock`], [`net`], [`disk`], [`blocking`] | traits for time, network, disk and threads |
//! | [`codec`] | encodes values for streams, log records and files |
//! | [`wal`] | the durable log: term, vote and entries |
//! | [`snapshot`] | writes, verifies and reads snapshot files |
//! | [`identity`] | records which member of which cluster a data directory belongs to |
//! | [`lineage`] | tells from its id which cluster a recovered one has replaced |
//! | [`transport`] | sends messages and snapshots to peers |
//! | [`formation`] | forms a new cluster, or joins an existing one |
//! | [`lifecycle`] | decides whether a member forms, joins, serves, recovers or stops |
//! | [`state_machine`] | the trait for state machines with large states |
//! | [`why`] | records what a member sees, and explains elections and stalls |
//! | [`node`] | the event loop that feeds the core and carries out its effects |
//! | [`machine`] | the simple way in: replicates a plain Rust type |
//!
//! With `--no-default-features` only [`core`] is compiled.
//!
//! The same source runs on tokio and, compiled with `--cfg madsim`, in a deterministic simulation. Nothing in this
//! crate asks which of the two it runs in. In comments, "rule 5" refers to `docs/design-rules.md`, and "§3.4" to
//! Ongaro's dissertation (see [`core`]).

pub mod core;
mod coverage;
#[doc(hidden)]
pub mod drawn;
mod mutants;
mod renamed;

#[cfg(feature = "node")]
pub mod address;
#[cfg(feature = "node")]
pub mod blocking;
#[cfg(feature = "node")]
pub mod clock;
#[cfg(feature = "node")]
pub mod codec;
#[cfg(feature = "node")]
pub mod disk;
#[cfg(feature = "node")]
#[deprecated(since = "0.2.0", note = "renamed to `node`")]
pub mod driver;
#[cfg(feature = "node")]
pub mod formation;
#[cfg(feature = "node")]
mod history;
#[cfg(feature = "node")]
pub mod identity;
#[cfg(feature = "node")]
pub mod lifecycle;
#[cfg(feature = "node")]
pub mod lineage;
#[cfg(feature = "node")]
pub mod machine;
#[cfg(feature = "node")]
pub mod net;
#[cfg(feature = "node")]
pub mod node;
#[cfg(feature = "node")]
mod preemption;
#[cfg(feature = "node")]
mod release;
#[cfg(feature = "node")]
pub mod snapshot;
#[cfg(feature = "node")]
pub mod state_machine;
#[doc(hidden)]
pub mod text;
#[cfg(feature = "node")]
pub mod transport;
#[cfg(feature = "node")]
pub mod wal;
#[cfg(feature = "node")]
pub mod why;

#[doc(hidden)]
#[cfg(madsim)]
pub use coverage::{ON_COVERAGE_POINT, all as coverage_points_hit, hit as hit_coverage_point};
#[doc(hidden)]
pub use mutants::active as mutant_active;
