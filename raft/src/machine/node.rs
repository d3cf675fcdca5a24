//! One member of a cluster that replicates a [`Machine`].

use std::io;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::changes::Changes;
use super::encoding::{decode_message, encode_message};
use super::healing::Healing;
use super::keys::KeyError;
use super::metrics::Metrics;
use super::observer::{Observer, Typed};
use super::options::Options;
use super::raw::{Known, Parts, RawNode, RawObserver, RawRecovery};
use super::recovery::Recovery;
use super::versions::Versions;
use super::wire::Reply;
use super::{Machine, backup, members};
use crate::blocking::on_large_stack;
use crate::clock::unix_ms;
use crate::core::{LogId, NodeId, Reason, RequestError};
use crate::node::{Environment, RaftHandle, StartError, StopReason};
use crate::recovery::RecoveryError;
use crate::supervisor::HealingError;
use crate::why::Report;

/// A running member. Clones refer to the same one. It runs until [`shutdown`](Self::shutdown), even if all clones are
/// dropped.
///
/// ```
/// # use raft::machine::{Node, Options};
/// # #[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
/// # struct Sum(i64);
/// # impl raft::machine::Machine for Sum {
/// #     type Command = i64;
/// #     type Response = i64;
/// #     fn apply(&mut self, add: i64, _: &raft::machine::Context) -> i64 { self.0 += add; self.0 }
/// # }
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let temporary = tempfile::tempdir()?;
/// # let dir = temporary.path();
/// # let address = format!("127.0.0.1:{}", testkit::ports::free_port());
/// let options = Options::new(1, dir, [(1, address)]);
/// let node = Node::<Sum>::start(options.clone()).await?;
/// assert_eq!(node.call(5).await?, 5);
/// node.shutdown().await;
///
/// let node = Node::<Sum>::start(options).await?;
/// assert_eq!(node.read(|sum| sum.0).await?, 5);
/// # node.shutdown().await;
/// # Ok(())
/// # }
/// ```
pub struct Node<M: Machine> {
    raw: RawNode,
    machine: PhantomData<fn() -> M>,
}

impl<M: Machine> Clone for Node<M> {
    fn clone(&self) -> Self {
        Self { raw: self.raw.clone(), machine: PhantomData }
    }
}

/// The handle that users know, for a member that the simulator has started with the versions of `M`.
#[must_use]
pub fn typed_node<M: Machine>(raw: RawNode) -> Node<M> {
    Node { raw, machine: PhantomData }
}

impl<M: Machine> Node<M> {
    /// Starts a member. The first start waits until all other members have started too, and logs with [`tracing`] which
    /// ones are missing. Drop the future to give up. A later start needs no other member, and returns with the state that
    /// this one had.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn start(options: Options) -> Result<Self, StartError> {
        Self::start_with(options, Environment::real(), None).await
    }

    /// Starts a member in another environment, such as one with TLS, or with an observer.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn start_with(
        options: Options,
        environment: Environment,
        observer: Option<Arc<dyn Observer<M>>>,
    ) -> Result<Self, StartError> {
        Ok(Self::start_as(Known::ById(options), environment, observer).await?)
    }

    /// Starts a member of a cluster that heals itself: see [`Healing`]. A member with an empty disk waits until it has formed or joined a
    /// cluster. [`ready`](Self::ready) says when it votes.
    ///
    /// If the member is removed although the list names it, or a recovery with all of its commands replaces its cluster, it moves its files to
    /// the folder `removed-ID` and joins again. This `Node` goes on working. If it has commands that the other side lacks, it stops and keeps
    /// them.
    ///
    /// # Errors
    /// See [`HealingError`].
    pub async fn start_healing(healing: Healing) -> Result<Self, HealingError> {
        Self::start_healing_with(healing, Environment::real(), None).await
    }

    /// The same in another environment, or with an observer.
    ///
    /// # Errors
    /// See [`HealingError`].
    pub async fn start_healing_with(
        healing: Healing,
        environment: Environment,
        observer: Option<Arc<dyn Observer<M>>>,
    ) -> Result<Self, HealingError> {
        Self::start_as(Known::ByName(healing), environment, observer).await
    }

    async fn start_as(
        known: Known,
        environment: Environment,
        observer: Option<Arc<dyn Observer<M>>>,
    ) -> Result<Self, HealingError> {
        let versions = Arc::new(Versions::of::<M>());
        let observer = observer.map(|observer| {
            Arc::new(Typed { observer, versions: Arc::clone(&versions) }) as Arc<dyn RawObserver>
        });
        let clock = Arc::clone(&environment.clock);
        let wall_clock = Arc::new(move || unix_ms(clock.calendar_time()));
        let parts = Parts { versions, environment, observer, wall_clock: Some(wall_clock) };
        Ok(Self { raw: RawNode::start(known, parts).await?, machine: PhantomData })
    }

    /// Waits until this member votes, no change of the voters is under way, and it has caught up. Then the next member may be stopped.
    ///
    /// With [`Healing`], it also waits until three members vote, or all listed ones if those are fewer. So after a recovery, start the
    /// other members or take them off the list.
    ///
    /// # Errors
    /// The node has stopped.
    pub async fn ready(&self) -> Result<(), Reason> {
        self.raw.ready().await
    }

    /// Applies a command and returns its response. Works on every member, and applies the command once, even if the
    /// leader changes meanwhile.
    ///
    /// Dropping the future does not cancel the command.
    ///
    /// # Errors
    /// [`NotDone`](RequestError::NotDone): the command was not applied and never will be. With [`Reason::Encoding`], it would
    /// not arrive as it was sent, or the cluster is still at a [version](Machine::VERSION) that does not understand it.
    /// [`Unknown`](RequestError::Unknown): it may have been applied, or may still be. Read the state to find out.
    pub async fn call(&self, command: M::Command) -> Result<M::Response, RequestError> {
        let response = self.raw.call_checked(encode_message(command).map_err(Reason::from)).await?;
        decode_message(&response).map_err(|error| RequestError::Unknown(Reason::Encoding(error)))
    }

    /// Applies a command once for each idempotency key, so that your own clients can repeat a request whose outcome they do not know.
    ///
    /// The client chooses the key, such as a UUID, and sends it again with each repetition. Any member then returns the response to the
    /// first call, also after restarts, for at least [`Machine::KEY_LIFETIME`]. All clients share one set of keys: if they do not trust
    /// each other, put the client's name in front of its key.
    ///
    /// ```
    /// # use raft::machine::{KeyError, Node, Options};
    /// # #[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
    /// # struct Sum(i64);
    /// # impl raft::machine::Machine for Sum {
    /// #     type Command = i64;
    /// #     type Response = i64;
    /// #     fn apply(&mut self, add: i64, _: &raft::machine::Context) -> i64 { self.0 += add; self.0 }
    /// # }
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let dir = tempfile::tempdir()?;
    /// # let node = Node::<Sum>::start(Options::new(1, dir.path(), [(1, "127.0.0.1:0")])).await?;
    /// assert_eq!(node.call_with_key("order-17", 5).await, Ok(5));
    /// assert_eq!(node.call_with_key("order-17", 5).await, Ok(5));
    /// assert_eq!(node.call_with_key("order-17", 6).await, Err(KeyError::Reused));
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`KeyError`]. While a member runs a release before 0.4.0, the call is not done, with [`Reason::Encoding`].
    pub async fn call_with_key(&self, key: &str, command: M::Command) -> Result<M::Response, KeyError> {
        let response =
            self.raw.call_checked_with_key(key, encode_message(command).map_err(Reason::from)).await?;
        decode_message(&response).map_err(KeyError::NoResponse)
    }

    /// Reads the state. The result contains every command that had succeeded before this call, on any member
    /// (linearizable).
    ///
    /// Commands wait while `read` runs, so it should only take out what is needed.
    ///
    /// # Errors
    /// No majority confirmed in time that this state is current.
    pub async fn read<T>(&self, read: impl FnOnce(&M) -> T) -> Result<T, Reason> {
        self.raw.catch_up().await?;
        Ok(self.read_local(|_, machine| read(machine)))
    }

    /// Reads this member's copy of the state as it is now, with the last entry applied to it. It may be old: on a new member, it
    /// is the default at first. It never shows a part of a command, even after a panic.
    pub fn read_local<T>(&self, read: impl FnOnce(LogId, &M) -> T) -> T {
        self.raw.read_visible(|last, state| read(last, state.as_machine()))
    }

    /// This member's state, and then every command that it applies. A slow receiver does not delay the member.
    ///
    /// ```no_run
    /// # use raft::machine::{Change, Machine, Node};
    /// # async fn run<M: Machine>(node: Node<M>) {
    /// let mut changes = node.changes();
    /// while let Some(change) = changes.next().await {
    ///     match change {
    ///         Change::State { index, .. } => println!("rebuild the cache at {index}"),
    ///         Change::Command { index, is_replay: false, .. } => println!("tell the clients about {index}"),
    ///         _ => {}
    ///     }
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn changes(&self) -> Changes<M> {
        Changes::new(Arc::clone(&self.raw.calls().shared))
    }

    /// Runs a future while this member leads: `work` is called once after each of its elections, when its state is current. The future is
    /// dropped when the member learns that it no longer leads. Returns when the node has stopped.
    ///
    /// A leader that is paused or cut off learns that late, so the work of two members can overlap. Make each effect depend on a command, and
    /// pass its [index](super::Context::index) on as a fencing token.
    ///
    /// ```
    /// # use raft::machine::{Node, Options};
    /// # #[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
    /// # struct Sum(i64);
    /// # impl raft::machine::Machine for Sum {
    /// #     type Command = i64;
    /// #     type Response = i64;
    /// #     fn apply(&mut self, add: i64, _: &raft::machine::Context) -> i64 { self.0 += add; self.0 }
    /// # }
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let temporary = tempfile::tempdir()?;
    /// # let dir = temporary.path();
    /// # let node = Node::<Sum>::start(Options::new(1, dir, [(1, "127.0.0.1:0")])).await?;
    /// node.while_leading(|| async {
    ///     assert_eq!(node.call(1).await, Ok(1));
    ///     node.shutdown().await;
    /// })
    /// .await;
    /// # node.stopped().await;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn while_leading<F: Future<Output = ()>>(&self, work: impl FnMut() -> F) {
        self.raw.while_leading(work).await;
    }

    /// Sets this member's leader priority; the default is 1. Call it after each start.
    ///
    /// The voter with the highest priority gets the leadership once it has been healthy for ten election timeouts, or for longer if it has
    /// failed repeatedly. One with priority 0 leads only if no other can, so a small machine can be the deciding vote.
    pub fn set_priority(&self, priority: u8) {
        self.raft().set_priority(priority);
    }

    /// Explains the recent elections and stalls, from what all members that answer within a second have seen. Needs no leader. Its
    /// `to_string()` has a line for each.
    pub async fn why(&self) -> Report {
        self.raw.why(unix_ms(self.raw.calls().clock.calendar_time())).await
    }

    /// The [version](Machine::VERSION) of the cluster's state, linearizable. Before the first command, that of `M`.
    ///
    /// # Errors
    /// As for [`read`](Self::read).
    pub async fn version(&self) -> Result<u32, Reason> {
        self.raw.catch_up().await?;
        Ok(self.raw.calls().shared.version().unwrap_or(M::VERSION))
    }

    /// This member's figures; `None` if it has stopped. Their `to_string()` is a page for Prometheus.
    pub async fn metrics(&self) -> Option<Metrics> {
        self.raw.metrics().await
    }

    /// Writes a file with every command that had succeeded before this call, and returns its last entry. Works on every member.
    /// An older file is replaced only by a complete one.
    ///
    /// # Errors
    /// No majority answers, or a disk failed or is full.
    pub async fn backup(&self, path: impl AsRef<Path>) -> io::Result<LogId> {
        self.raw.backup(path.as_ref().to_owned()).await
    }

    /// Puts the state of a [backup](Self::backup) into an empty data directory, and returns its last entry. Restore the same
    /// file for every member, and [`start`](Self::start) them: they form a new cluster, whose [indexes](super::Context::index) go on from the backup.
    /// This function blocks.
    ///
    /// # Errors
    /// The file is damaged or of another type, the directory is not empty, or a disk failed.
    pub fn restore(backup: impl AsRef<Path>, dir: impl AsRef<Path>) -> io::Result<LogId> {
        let backup = backup.as_ref();
        let dir = dir.as_ref();
        on_large_stack(|| backup::restore(&Environment::real().disk, &Versions::of::<M>(), backup, dir, None))
    }

    /// Prepares to recover a cluster that has lost its majority for good, from the data of this member, which must not run. Changes nothing
    /// until [`Recovery::apply`]. With self-healing, pass [`Healing::options`].
    ///
    /// Commands that only the lost members had are lost. So that no [index](super::Context::index) is used twice, all later ones are far higher.
    ///
    /// ```
    /// # use raft::machine::{Healing, Node};
    /// # #[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
    /// # struct Sum(i64);
    /// # impl raft::machine::Machine for Sum {
    /// #     type Command = i64;
    /// #     type Response = i64;
    /// #     fn apply(&mut self, add: i64, _: &raft::machine::Context) -> i64 { self.0 += add; self.0 }
    /// # }
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let temporary = tempfile::tempdir()?;
    /// # let dir = temporary.path();
    /// # let members = ["a", "b"].map(|name| (name, format!("127.0.0.1:{}", testkit::ports::free_port())));
    /// # let healing = |name| Healing::new(name, dir.join(name), members.clone());
    /// # let (a, b) = tokio::try_join!(Node::<Sum>::start_healing(healing("a")), Node::<Sum>::start_healing(healing("b")))?;
    /// # a.call(5).await?;
    /// # tokio::join!(a.shutdown(), b.shutdown());
    /// let recovery = Node::<Sum>::recover(&healing("a").options).await?;
    /// println!("{}", recovery.plan());
    /// recovery.apply().await?;
    /// let a = Node::<Sum>::start_healing(healing("a")).await?;
    /// assert_eq!(a.call(1).await?, 6);
    /// # a.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`RecoveryError`].
    pub async fn recover(options: &Options) -> Result<Recovery<M>, RecoveryError> {
        Self::recover_with(options, Environment::real(), Vec::new()).await
    }

    /// The same in another environment than the [real one](Environment::real), or with copies of the data directories of `others` that are left. The most up-to-date one is
    /// [chosen](super::Plan::chosen) and recovered in place, so that is the one to start. Entries that are damaged in one log are taken from another.
    ///
    /// # Errors
    /// See [`RecoveryError`].
    pub async fn recover_with(
        options: &Options,
        environment: Environment,
        others: Vec<PathBuf>,
    ) -> Result<Recovery<M>, RecoveryError> {
        let raw = Box::pin(RawRecovery::prepare(Arc::new(Versions::of::<M>()), options, environment, others))
            .await?;
        Ok(Recovery { raw, machine: PhantomData })
    }

    /// Adds a member. Works on every member. Start the new one before, with [`Options::joining`]. Returns when it has
    /// caught up and votes, which may take longer than [`Options::timeout`] as long as it answers and has disk space.
    ///
    /// # Errors
    /// The member was not added, or the outcome is unknown: [`RaftHandle::membership`] shows it.
    pub async fn add_member(&self, id: u64, address: &str) -> Result<(), RequestError> {
        members::add(self.raw.running().await, NodeId(id), address).await
    }

    /// Adds the member `new`, waits until it votes, and then removes `old`, which need not run. Works on every member.
    ///
    /// # Errors
    /// As for [`add_member`](Self::add_member). Calling it again does the rest.
    pub async fn replace_member(&self, old: u64, new: u64, address: &str) -> Result<(), RequestError> {
        members::replace(self.raw.running().await, NodeId(old), NodeId(new), address).await
    }

    /// Removes a member permanently, for example one whose disk is lost. Its node stops, and its id is never used again.
    /// Works on every member.
    ///
    /// # Errors
    /// As for [`add_member`](Self::add_member).
    pub async fn remove_member(&self, id: u64) -> Result<(), RequestError> {
        members::remove(self.raw.running().await, NodeId(id)).await
    }

    /// The node's consensus: its status, leadership and membership. With self-healing, that of the member that runs now.
    #[must_use]
    pub fn raft(&self) -> &RaftHandle<Reply> {
        self.raw.raft()
    }

    /// Stops the node. If it leads, it first transfers the leadership. Not needed for safety: a process may end at any
    /// time.
    pub async fn shutdown(&self) -> Arc<StopReason> {
        self.raw.shutdown().await
    }

    /// Waits until the node has stopped for any reason, and returns it. Calls then fail with [`Reason::Stopped`].
    pub async fn stopped(&self) -> Arc<StopReason> {
        self.raw.stopped().await
    }

    /// The cause of a [stop](Self::stopped), if it is a conflict, or a member could not begin again after its removal.
    #[must_use]
    pub fn healing_error(&self) -> Option<&HealingError> {
        self.raw.healing_error()
    }
}
