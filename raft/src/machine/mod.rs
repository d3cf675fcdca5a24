//! Replicates a plain Rust type: the simple way to use this library.
//!
//! Implement [`Machine`] for your type, and start a [`Node`] on each member, as on the [front page](crate). [`Node::call`] works on every member, and applies a command once, however often it has to be sent. [`Node::read`] is
//! linearizable. Both survive crashes and changes of leader. [`Node::call_with_key`] extends "once" to your own clients, which may repeat a
//! request at another member.
//!
//! # Limits
//!
//! The state is in memory, twice: every snapshot clones it, and the clone is kept to undo a command that panics. Commands
//! wait for the clone, and for a short-lived third one when the members compare their states. A start decodes the newest snapshot and applies the log after it. So this is meant for states that
//! are quickly cloned. For larger ones, share parts of the state between clones with [`Arc`](std::sync::Arc) or persistent
//! collections, or implement [`StateMachine`](crate::state_machine::StateMachine), which can keep its state on disk.
//!
//! A snapshot is due after 32 MiB of log, or as much as the last snapshot has if that is more. The log on disk stays below
//! twice that plus 64 MiB, unless a member is catching up.
//!
//! # Changing the type
//!
//! Keep the old type as it is. Give the new one a higher [`VERSION`](Machine::VERSION), and say how to convert:
//!
//! ```
//! # use raft::machine::{Context, Machine, Previous};
//! # use serde::{Deserialize, Serialize};
//! # mod v1 {
//! #     #[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
//! #     pub struct Counter { pub value: i64 }
//! #     impl raft::machine::Machine for Counter {
//! #         type Command = i64;
//! #         type Response = i64;
//! #         fn apply(&mut self, add: i64, _: &raft::machine::Context) -> i64 { self.value += add; self.value }
//! #     }
//! # }
//! #[derive(Default, Clone, Serialize, Deserialize)]
//! struct Counter {
//!     value: i64,
//!     peak: i64,
//! }
//!
//! impl Machine for Counter {
//!     type Command = i64;
//!     type Response = i64;
//!     const VERSION: u32 = 2;
//!
//!     fn previous() -> Option<Previous<Self>> {
//!         let state = |old: v1::Counter| Self { value: old.value, peak: old.value };
//!         Some(Previous::new(state, |response| response))
//!     }
//!
//!     fn apply(&mut self, add: i64, _: &Context) -> i64 {
//!         self.value += add;
//!         self.peak = self.peak.max(self.value);
//!         self.value
//!     }
//! }
//! ```
//!
//! Restart the members with it, one at a time. The old type applies all commands, and a command that it would not fully
//! understand is *not done*. When all members have the new type, a log entry converts the state. From then on no member can
//! go back. `docs/operating/service-change-type.md` shows how to simulate that first.
//!
//! Without a new version, a changed type is not safe in a running cluster. A member stops if it meets a field or a variant that
//! it does not know, or if its responses or its state differ from those of the majority.
//!
//! # Changing the members
//!
//! With [`Healing`], change the list. With fixed ids:
//!
//! ```no_run
//! # use raft::machine::{Machine, Node, Options};
//! # async fn run<M: Machine>(node: Node<M>) -> Result<(), Box<dyn std::error::Error>> {
//! // On the new machine. This waits until the member is added.
//! let members = [(4, "10.0.0.4:7000"), (1, "10.0.0.1:7000"), (2, "10.0.0.2:7000")];
//! let new = Node::<M>::start(Options::new(4, "data", members).joining()).await?;
//!
//! // On any member.
//! node.replace_member(3, 4, "10.0.0.4:7000").await?;
//! # Ok(())
//! # }
//! ```

mod backup;
mod calls;
mod changes;
mod context;
pub(crate) mod encoding;
mod healing;
mod keys;
mod life;
mod members;
mod metrics;
pub(crate) mod node;
mod observer;
mod options;
pub(crate) mod position;
#[doc(hidden)]
pub mod raw;
mod recovery;
mod replica;
mod sample;
mod sessions;
mod shared;
mod state;
mod switch;
mod timers;
mod versions;
mod wire;

use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

pub use changes::{Change, Changes};
pub use context::Context;
pub use encoding::{decode, encode};
pub use healing::Healing;
pub use keys::KeyError;
pub use metrics::Metrics;
pub use node::Node;
pub use observer::Observer;
pub use options::Options;
pub use recovery::Recovery;
pub use versions::Previous;
#[doc(hidden)]
pub use wire::Reply;

#[doc(inline)]
pub use crate::core::{Reason, RequestError};
#[doc(inline)]
pub use crate::healing::{HealingError, ListError};
#[doc(inline)]
pub use crate::lifecycle::{Hold, Objection};
#[doc(inline)]
pub use crate::recovery::{Plan, RecoveryError, SurvivorReport};

/// A type that can be replicated. Its default value is the state of a new cluster.
///
/// # Rules
///
/// Every member applies the same commands to its own copy, so [`apply`](Self::apply) must have the same effect
/// everywhere:
///
/// - No clock: use [`Context::time`] or [`Context::calendar_time`].
/// - No random numbers: use [`Context::random`].
/// - Nothing may depend on the order of a `HashMap` or `HashSet`, which differs between members. In the state, use `BTreeMap` and `BTreeSet`.
/// - Nothing outside of `self`, such as files, statics or environment variables.
/// - All of the state must be serialized. A field with `#[serde(skip)]` is lost at a restart.
///
/// The simulator finds violations and says which rule it was: see `docs/start/replicate-a-type.md`. In a running cluster, the leader
/// compares the responses of all members, and now and then their states. A member that differs from a majority stops.
///
/// A type needs no cluster to be tested:
///
/// ```
/// use raft::machine::{Context, Machine};
///
/// /// Gives each name a number that no other gets.
/// #[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
/// struct Numbers(std::collections::BTreeMap<String, u64>);
///
/// impl Machine for Numbers {
///     type Command = String;
///     type Response = u64;
///
///     fn apply(&mut self, name: String, context: &Context) -> u64 {
///         *self.0.entry(name).or_insert(context.index())
///     }
/// }
///
/// let (mut numbers, at) = (Numbers::default(), |index| Context::new(index, Default::default()));
/// assert_eq!(numbers.apply("ada".into(), &at(7)), 7);
/// assert_eq!(numbers.apply("ada".into(), &at(8)), 7);
/// ```
pub trait Machine: Default + Clone + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// A request that can change the state.
    type Command: Serialize + DeserializeOwned + Send + 'static;
    /// The answer to a command.
    type Response: Serialize + DeserializeOwned + Send + 'static;

    /// The version of this type, from 1. Raise it with every change of the state, the commands, the responses or their effects:
    /// see [Changing the type](self#changing-the-type).
    const VERSION: u32 = 1;

    /// Whether a member undoes and skips a command whose `apply` panics, instead of stopping. Its caller gets an error.
    ///
    /// A cluster that a panic has stopped goes on when its members start with this set; that needs no new version. Undoing
    /// applies the log since the last snapshot again, and needs `panic = "unwind"`, which is the default.
    const SKIPS_PANICS: bool = false;

    /// For how long the cluster remembers an [idempotency key](Node::call_with_key), at least. Changing it needs no new version, and
    /// affects only new keys.
    const KEY_LIFETIME: Duration = Duration::from_secs(10 * 60);

    /// How much memory the idempotency keys may take in each copy of the state. A key counts as its length, that of its encoded response, and
    /// 200 bytes. Beyond it, calls with new keys are [refused](KeyError::Full).
    const KEYS_BYTES_MAX: u64 = 64 << 20;

    /// The version before this one. It can be dropped from the program once the cluster has switched, its idempotency keys have
    /// expired, and no backup of that version is needed any more.
    #[must_use]
    fn previous() -> Option<Previous<Self>> {
        None
    }

    /// Applies a command. Refuse a command with a response that says so, not with a panic: a panic stops all members.
    fn apply(&mut self, command: Self::Command, context: &Context) -> Self::Response;

    /// The [cluster time](Context::time) at which [`on_deadline`](Self::on_deadline) is to be called. With several timers, return the
    /// earliest. It must follow from the state alone. It is asked after commands, so it should be quick.
    ///
    /// To add deadlines to a type that runs, raise its [`VERSION`](Self::VERSION).
    fn next_deadline(&self) -> Option<Duration> {
        None
    }

    /// Is called by an entry in the log when the deadline has come: once, never early, and at the same point on every member, also across
    /// changes of leader and restarts. It is late while there is no leader, and commands can come between the deadline and the call.
    ///
    /// It has the same rules as `apply`. It must handle everything that is due at [`Context::time`], so that the next deadline is later.
    /// For a deadline that stays, it is not called again, which also holds up later ones. A call that is [skipped](Self::SKIPS_PANICS) is
    /// repeated after a minute.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use raft::machine::{Change, Context, Machine, Node, Options};
    /// #[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
    /// struct Alarm {
    ///     at: Option<Duration>,
    ///     rings: u32,
    /// }
    ///
    /// impl Machine for Alarm {
    ///     type Command = Duration;
    ///     type Response = ();
    ///
    ///     fn apply(&mut self, after: Duration, context: &Context) {
    ///         self.at = Some(context.time().saturating_add(after));
    ///     }
    ///
    ///     fn next_deadline(&self) -> Option<Duration> {
    ///         self.at
    ///     }
    ///
    ///     fn on_deadline(&mut self, _: &Context) {
    ///         (self.at, self.rings) = (None, self.rings + 1);
    ///     }
    /// }
    ///
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let dir = tempfile::tempdir()?;
    /// # let node = Node::<Alarm>::start(Options::new(1, dir.path(), [(1, "127.0.0.1:0")])).await?;
    /// let mut changes = node.changes();
    /// changes.next().await;
    /// node.call(Duration::from_millis(50)).await?;
    /// while !matches!(changes.next().await, Some(Change::Timer { .. }) | None) {}
    /// assert_eq!(node.read(|alarm| alarm.rings).await?, 1);
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    fn on_deadline(&mut self, context: &Context) {
        let _ = context;
    }
}
