//! One member of a cluster that replicates a [`Machine`].

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::changes::Changes;
use super::encoding::{decode, encode};
use super::metrics::Metrics;
use super::observer::{Observer, Typed};
use super::raw::{RawNode, RawObserver};
use super::versions::Versions;
use super::wire::Reply;
use super::{Machine, backup, members};
use crate::core::{Config, LogId, Member, NodeId, Reason, RequestError};
use crate::node::{Environment, NodeOptions, RaftHandle, StartError, StopReason};

/// The options of a [`Node`].
#[derive(Clone)]
pub struct Options {
    /// Consensus, log and connections.
    pub raft: NodeOptions,
    /// How long calls and reads try before they fail.
    pub timeout: Duration,
}

impl Options {
    /// Options for member `id`, which keeps its log and snapshots in `dir`. `members` lists the ids and addresses of
    /// all members that form the cluster, including this one. The node listens on its own address; to listen on another
    /// one, such as `0.0.0.0:7000`, set `raft.listen`.
    #[must_use]
    pub fn new<A: Into<String>>(
        id: u64,
        dir: impl Into<PathBuf>,
        members: impl IntoIterator<Item = (u64, A)>,
    ) -> Self {
        let members: BTreeMap<_, _> =
            members.into_iter().map(|(id, address)| (NodeId(id), Member::at(address))).collect();
        let listen = members.get(&NodeId(id)).map(|member| member.address.clone()).unwrap_or_default();
        // The standard library draws the keys of its hash maps from the system.
        let seed = RandomState::new().hash_one(id);
        let mut raft =
            NodeOptions::new(Config { seed, ..Config::new(NodeId(id)) }, dir.into(), listen, members);
        // Without a store, a start applies the log since the newest snapshot again.
        raft.snapshot_log_bytes = 32 << 20;
        // Even the largest commands reach that size first.
        raft.snapshot_entries = 16;
        // The log shrinks by whole segments.
        raft.wal.segment_bytes = 8 << 20;
        Self { raft, timeout: Duration::from_secs(10) }
    }

    /// For a new member of a running cluster. `members` then lists itself and some members that it can ask. It starts
    /// when one of them has called [`Node::add_member`].
    #[must_use]
    pub fn joining(mut self) -> Self {
        self.raft.join = true;
        self
    }
}

/// A running member. Clones refer to the same one. It runs until [`shutdown`](Self::shutdown), even if all clones are
/// dropped.
pub struct Node<M: Machine> {
    raw: RawNode,
    machine: PhantomData<fn() -> M>,
}

impl<M: Machine> Clone for Node<M> {
    fn clone(&self) -> Self {
        Self { raw: self.raw.clone(), machine: PhantomData }
    }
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
        let versions = Arc::new(Versions::of::<M>());
        let observer = observer.map(|observer| {
            Arc::new(Typed { observer, versions: Arc::clone(&versions) }) as Arc<dyn RawObserver>
        });
        let raw = RawNode::start(versions, options.raft, options.timeout, environment, observer).await?;
        Ok(Self { raw, machine: PhantomData })
    }

    /// Applies a command and returns its response. Works on every member, and applies the command once, even if the
    /// leader changes meanwhile.
    ///
    /// Dropping the future does not cancel the command.
    ///
    /// # Errors
    /// [`NotDone`](RequestError::NotDone): the command was not applied and never will be. With [`Reason::Encoding`], the
    /// cluster may still be at a [version](Machine::VERSION) that does not understand it.
    /// [`Unknown`](RequestError::Unknown): it may have been applied, or may still be. Read the state to find out.
    pub async fn call(&self, command: M::Command) -> Result<M::Response, RequestError> {
        let command = encode(&command).map_err(Reason::Encoding)?;
        let response = self.raw.call(&command).await?;
        decode(&response).map_err(|error| RequestError::Unknown(Reason::Encoding(error)))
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
        self.raw.read(|last, state| read(last, state.as_machine()))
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
        Changes::new(Arc::clone(&self.raw.calls.shared))
    }

    /// The [version](Machine::VERSION) of the cluster's state, linearizable. Before the first command, that of `M`.
    ///
    /// # Errors
    /// As for [`read`](Self::read).
    pub async fn version(&self) -> Result<u32, Reason> {
        self.raw.catch_up().await?;
        Ok(self.raw.calls.shared.version().unwrap_or(M::VERSION))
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
    /// file for every member, and [`start`](Self::start) them: they form a new cluster. This function blocks.
    ///
    /// # Errors
    /// The file is damaged or of another type, the directory is not empty, or a disk failed.
    pub fn restore(backup: impl AsRef<Path>, dir: impl AsRef<Path>) -> io::Result<LogId> {
        backup::restore(&Environment::real().disk, &Versions::of::<M>(), backup.as_ref(), dir.as_ref())
    }

    /// Adds a member. Works on every member. Start the new one before, with [`Options::joining`]. Returns when it has
    /// caught up and votes, which may take longer than [`Options::timeout`] as long as it answers.
    ///
    /// # Errors
    /// The member was not added, or the outcome is unknown: [`RaftHandle::membership`] shows it.
    pub async fn add_member(&self, id: u64, address: &str) -> Result<(), RequestError> {
        members::add(&self.raw.calls, NodeId(id), address).await
    }

    /// Adds the member `new`, waits until it votes, and then removes `old`, which need not run. Works on every member.
    ///
    /// # Errors
    /// As for [`add_member`](Self::add_member). Calling it again does the rest.
    pub async fn replace_member(&self, old: u64, new: u64, address: &str) -> Result<(), RequestError> {
        members::replace(&self.raw.calls, NodeId(old), NodeId(new), address).await
    }

    /// Removes a member permanently, for example one whose disk is lost. Its node stops, and its id is never used again.
    /// Works on every member.
    ///
    /// # Errors
    /// As for [`add_member`](Self::add_member).
    pub async fn remove_member(&self, id: u64) -> Result<(), RequestError> {
        members::remove(&self.raw.calls, NodeId(id)).await
    }

    /// The node's consensus: its status, leadership and membership.
    #[must_use]
    pub fn raft(&self) -> &RaftHandle<Reply> {
        self.raw.raft()
    }

    /// Stops the node. If it leads, it first transfers the leadership. Not needed for safety: a process may end at any
    /// time.
    pub async fn shutdown(&self) -> Arc<StopReason> {
        self.raft().shutdown().await
    }

    /// Waits until the node has stopped for any reason, and returns it. Calls then fail with [`Reason::Stopped`].
    pub async fn stopped(&self) -> Arc<StopReason> {
        self.raft().stopped().await
    }
}
