//! The client library. It finds the leader, retries where that is safe, and reports whether a request was done.
//!
//! A [`Client`] knows some endpoints. It sends each request to the last known leader, follows the hints of other nodes,
//! and otherwise tries the endpoints in turn. Every request ends within its deadline, in one of three ways (rule 14 of
//! the design):
//!
//! - `Ok`: it was applied;
//! - [`ClientError::NotDone`]: it changed nothing, and never will;
//! - [`ClientError::Unknown`]: it may have been applied, or may be applied later.
//!
//! Reads are always retried. A command without a session is retried only if the earlier attempt was certainly not
//! applied: once a byte was sent and no answer came, the outcome is unknown, and a retry could apply the command twice.
//! A command in a [`Session`] is always retried, because it keeps its number and the state machine applies each number
//! once (§6.3 of Ongaro's dissertation).
//!
//! The client accesses time and network only through the traits [`Clock`](raft::clock) and [`Net`](raft::net), and its
//! random pauses follow from a given seed. So the same code runs in the simulator.

mod backup;
mod call;
mod connection;
mod lease;
mod membership;
mod outcome;
mod read;
mod session;
mod slot;
mod watch;
mod window;

use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use raft::clock::{RealClock, SharedClock};
use raft::net::{RealNet, SharedNet};

use crate::command::{
    CommandBody, DeleteRange, KeyRange, KeyValue, LeaseId, Operation, OperationResult, Put, Response,
    Revision, Txn, TxnResult,
};
use crate::wire::{Member, NodeReport, Reply, RequestBody};

use call::{Directory, Kind};
use outcome::{done, wrong_answer};

pub use backup::BackupStream;
pub use membership::NewMember;
pub use outcome::{ClientError, ClientReason, Done};
pub use read::Consistency;
pub use session::Session;
pub use watch::Watch;

/// The parts with which a member forwards requests to its leader. They can change in any release.
#[doc(hidden)]
pub mod internal {
    pub use super::connection::{Connection, Lost};
    pub use super::window::{OpenRequest, Window, is_acknowledgement, result_in_session};
}

/// Use [`ClientReason`].
#[deprecated(since = "0.2.0", note = "renamed to `ClientReason`")]
pub type Reason = ClientReason;

/// Options of a client.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// Timeout of a request, including retries.
    pub request_timeout: Duration,
    /// How long to wait for one node's answer before asking another, if the request may be retried. The next one gets twice
    /// as long.
    pub attempt_timeout: Duration,
    /// Timeout of opening a connection.
    pub connect_timeout: Duration,
    /// The first pause after all endpoints have failed. Each further pause is 1.5 times as long.
    pub backoff_min: Duration,
    /// The longest pause.
    pub backoff_max: Duration,
    /// If every endpoint refuses connections for this long, the request fails before `request_timeout`: probably no
    /// node is running. There is no such limit by default.
    pub refused_timeout: Duration,
    /// Connections that were idle for this long are not reused, because the server may be about to close them.
    pub idle_max: Duration,
    /// The size of a session's window. A command waits until fewer than this many have started since the oldest
    /// unfinished one, because servers keep only a limited number of responses for retries.
    pub session_window_max: u64,
    /// Whether linearizable reads go to all members in turn instead of only to the leader. This takes load off the
    /// leader, but followers must first ask it for the commit index.
    pub spread_reads: bool,
    /// How long a member may wait for the next event of a watch before it answers. A member that was cut off is noticed
    /// after this time and `attempt_timeout`. A large revision needs longer. So a member that answers other requests
    /// gets about 30 times `attempt_timeout` to begin its answer, and then any time while that keeps arriving.
    pub watch_wait: Duration,
    /// Seed for the jitter of the pauses.
    pub seed: u64,
    /// The token of a user with the role `root`. Needed while authentication is enabled.
    pub token: Bytes,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            request_timeout: Duration::from_secs(5),
            attempt_timeout: Duration::from_secs(1),
            connect_timeout: Duration::from_secs(1),
            backoff_min: Duration::from_millis(5),
            backoff_max: Duration::from_millis(200),
            refused_timeout: Duration::MAX,
            idle_max: Duration::from_secs(60),
            session_window_max: 64,
            spread_reads: false,
            watch_wait: Duration::from_secs(2),
            seed: 0,
            token: Bytes::new(),
        }
    }
}

/// The result of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnDone {
    /// The store's revision after the transaction.
    pub revision: Revision,
    /// Whether all compares held.
    pub succeeded: bool,
    /// The results of the executed operations, in order.
    pub results: Vec<TxnResult>,
}

/// A client of a cluster. Clones share its connections.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
}

struct Inner {
    clock: SharedClock,
    net: SharedNet,
    options: ClientOptions,
    directory: Mutex<Directory>,
}

impl Inner {
    fn directory(&self) -> std::sync::MutexGuard<'_, Directory> {
        self.directory.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Client {
    /// A client of the cluster whose nodes serve at `endpoints`. One running node is enough. Connects on first use.
    ///
    /// # Errors
    /// There are no endpoints.
    pub fn new(
        clock: SharedClock,
        net: SharedNet,
        endpoints: impl IntoIterator<Item = impl Into<String>>,
        options: ClientOptions,
    ) -> Result<Self, ClientError> {
        let Some(directory) = Directory::new(endpoints, options.seed) else {
            return Err(ClientReason::NoEndpoints.into());
        };
        let directory = Mutex::new(directory);
        Ok(Self { inner: Arc::new(Inner { clock, net, options, directory }) })
    }

    /// A client with default options over TCP. Checks that a node answers.
    ///
    /// # Errors
    /// No node answered in time.
    pub async fn connect(
        endpoints: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<Self, ClientError> {
        let client = Self::new(Arc::new(RealClock), Arc::new(RealNet), endpoints, ClientOptions::default())?;
        client.members().await?;
        Ok(client)
    }

    /// Opens a session. It ends when it is closed, or when it is not used for `ttl`.
    ///
    /// # Errors
    /// See [`ClientError`]. If the session was opened although an error is returned, it expires by itself.
    pub async fn session(&self, ttl: Duration) -> Result<Session, ClientError> {
        Session::open(self, ttl).await
    }

    /// The members of the cluster, as reported by one node.
    ///
    /// # Errors
    /// No node answered.
    pub async fn members(&self) -> Result<Vec<Member>, ClientError> {
        let called = self.inner.call(RequestBody::Members, Kind::AnyRead).await?;
        let Reply::Members(members) = called.reply else { return Err(wrong_answer(&called.endpoint)) };
        Ok(members)
    }

    /// The status of the node at `endpoint`.
    ///
    /// # Errors
    /// The node did not answer.
    pub async fn status(&self, endpoint: &str) -> Result<NodeReport, ClientError> {
        match self.inner.call_at(endpoint, RequestBody::Status).await? {
            Reply::Status(report) => Ok(*report),
            _ => Err(wrong_answer(endpoint)),
        }
    }

    /// Proposes a command and returns the state machine's response, including refusals.
    async fn propose(&self, body: CommandBody, kind: Kind) -> Result<Response, ClientError> {
        let called = self.inner.call(RequestBody::Propose(body), kind).await?;
        let Reply::Command(response) = called.reply else { return Err(wrong_answer(&called.endpoint)) };
        Ok(response)
    }
}

/// Writes to the store. A [`Client`] does not retry a command that may have been applied; a [`Session`] does.
pub trait Writer: Sync {
    /// Executes `operation`.
    ///
    /// # Errors
    /// See [`ClientError`].
    fn operate(&self, operation: Operation) -> impl Future<Output = Result<Done, ClientError>> + Send;

    /// Sets `key` to `value`. Returns the new revision.
    ///
    /// # Errors
    /// See [`ClientError`].
    fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> impl Future<Output = Result<Revision, ClientError>> + Send {
        let put = Put::new(key, value);
        async move { Ok(self.operate(Operation::Put(put)).await?.revision) }
    }

    /// Removes the keys of `range`. Returns their number, and with `prev_kv` the removed pairs.
    ///
    /// # Errors
    /// See [`ClientError`].
    fn delete(
        &self,
        range: KeyRange,
        prev_kv: bool,
    ) -> impl Future<Output = Result<(u64, Vec<KeyValue>), ClientError>> + Send {
        async move {
            match self.operate(Operation::DeleteRange(DeleteRange { range, prev_kv })).await?.result {
                OperationResult::Deleted { count, prev_kvs } => Ok((count, prev_kvs)),
                _ => Err(wrong_answer("the leader")),
            }
        }
    }

    /// Executes a transaction.
    ///
    /// # Errors
    /// See [`ClientError`].
    fn txn(&self, txn: Txn) -> impl Future<Output = Result<TxnDone, ClientError>> + Send {
        async move {
            let Done { revision, result } = self.operate(Operation::Txn(txn)).await?;
            match result {
                OperationResult::Txn { succeeded, results } => Ok(TxnDone { revision, succeeded, results }),
                _ => Err(wrong_answer("the leader")),
            }
        }
    }

    /// Creates a lease that ends when it was not renewed for `ttl`. The store chooses its id if `lease` is `None`.
    ///
    /// # Errors
    /// See [`ClientError`]. If the lease was created although an error is returned, it expires.
    fn grant_lease(
        &self,
        lease: Option<LeaseId>,
        ttl: Duration,
    ) -> impl Future<Output = Result<LeaseId, ClientError>> + Send {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        async move {
            match self.operate(Operation::GrantLease { lease, ttl_ms }).await?.result {
                OperationResult::LeaseGranted { lease } => Ok(lease),
                _ => Err(wrong_answer("the leader")),
            }
        }
    }

    /// Ends a lease and removes its keys. Returns their number.
    ///
    /// # Errors
    /// See [`ClientError`].
    fn revoke_lease(&self, lease: LeaseId) -> impl Future<Output = Result<u64, ClientError>> + Send {
        async move {
            match self.operate(Operation::RevokeLease { lease }).await?.result {
                OperationResult::LeaseRevoked { count } => Ok(count),
                _ => Err(wrong_answer("the leader")),
            }
        }
    }

    /// Deletes history before `revision`.
    ///
    /// # Errors
    /// See [`ClientError`].
    fn compact(&self, revision: Revision) -> impl Future<Output = Result<(), ClientError>> + Send {
        async move { self.operate(Operation::Compact { revision }).await.map(|_| ()) }
    }
}

impl Writer for Client {
    async fn operate(&self, operation: Operation) -> Result<Done, ClientError> {
        done(self.propose(CommandBody::of(operation), Kind::Write).await?)
    }
}

#[cfg(test)]
mod tests;
