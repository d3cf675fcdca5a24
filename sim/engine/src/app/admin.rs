//! The administrative requests that every node accepts, whatever state machine it runs.

use raft::clock::BoxFuture;
use raft::core::{Change, Configuration, Index, Member, NodeId, Reason, RequestError};
use raft::node::{Membership, NodeStatus, RaftHandle};
use raft::snapshot::SnapshotError;
use raft::why::Journal;

/// The error of an administrative request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminError {
    /// The change was not started. The same request may succeed later, or on another node.
    Later(String),
    /// The change was not started, and will be refused again unless the cluster changes.
    Refused(String),
    /// The change may have been started.
    Unknown(String),
}

impl std::fmt::Display for AdminError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Later(reason) | Self::Refused(reason) => write!(f, "not started: {reason}"),
            Self::Unknown(reason) => f.write_str(reason),
        }
    }
}

/// The answer to an administrative request.
type Answer<'a, T> = BoxFuture<'a, Result<T, RequestError>>;

/// The administrative requests of a [`RaftHandle`], whatever the type of its answers.
pub trait Admin: Send + Sync {
    /// Changes the membership. Returns the configuration that was committed.
    fn change(&self, changes: Vec<Change>) -> Answer<'_, Configuration>;

    /// Contacts a node that is to be added. Returns its incarnation.
    fn probe(&self, id: NodeId, address: String) -> Answer<'_, u64>;

    /// Adds a learner after checking that its node can be reached.
    fn add(&self, id: NodeId, member: Member, joining: bool) -> Answer<'_, Configuration>;

    /// Transfers the leadership. Returns the new leader.
    fn transfer(&self, to: Option<NodeId>) -> BoxFuture<'_, Result<NodeId, AdminError>>;

    /// Waits until this node has applied all entries that were committed before the call. Returns the last of them.
    fn read_index(&self) -> BoxFuture<'_, Result<Index, Reason>>;

    /// Asks for a snapshot that reaches this applied entry, as a backup does, and reads all of it.
    fn read_snapshot(&self, at_least: Index) -> BoxFuture<'_, Result<Result<(), SnapshotError>, Reason>>;

    /// The current configuration of the node.
    fn membership(&self) -> Membership;

    /// The status of the node, or `None` if it has stopped.
    fn status(&self) -> BoxFuture<'_, Option<NodeStatus>>;

    /// Sets the node's leader priority.
    fn set_priority(&self, _priority: u8) {}

    /// What the node has seen of elections and stalls.
    fn journal(&self) -> Option<Journal> {
        None
    }
}

impl<R: Send + 'static> Admin for RaftHandle<R> {
    fn change(&self, changes: Vec<Change>) -> Answer<'_, Configuration> {
        Box::pin(self.change_membership(changes))
    }

    fn probe(&self, id: NodeId, address: String) -> Answer<'_, u64> {
        Box::pin(async move { Ok(self.probe_member(id, &address).await?.incarnation) })
    }

    fn add(&self, id: NodeId, member: Member, joining: bool) -> Answer<'_, Configuration> {
        Box::pin(self.add_member(id, member.address, member.context, joining))
    }

    fn transfer(&self, to: Option<NodeId>) -> BoxFuture<'_, Result<NodeId, AdminError>> {
        Box::pin(async move {
            self.transfer_leadership(to).await.map_err(|error| match error {
                // The operator does not wait for another transfer to end.
                RequestError::NotDone(reason @ Reason::Transferring { .. }) => {
                    AdminError::Refused(reason.to_string())
                }
                error => error.into(),
            })
        })
    }

    fn read_index(&self) -> BoxFuture<'_, Result<Index, Reason>> {
        Box::pin(self.read_index())
    }

    fn read_snapshot(&self, at_least: Index) -> BoxFuture<'_, Result<Result<(), SnapshotError>, Reason>> {
        Box::pin(async move {
            let file = self.snapshot_from(at_least).await?;
            Ok(self.snapshot_frames(&file).and_then(|frames| frames.into_state()?.verify()))
        })
    }

    fn membership(&self) -> Membership {
        self.membership().borrow().clone()
    }

    fn status(&self) -> BoxFuture<'_, Option<NodeStatus>> {
        Box::pin(self.status())
    }

    fn set_priority(&self, priority: u8) {
        self.set_priority(priority);
    }

    fn journal(&self) -> Option<Journal> {
        Some(self.journal().clone())
    }
}

impl From<RequestError> for AdminError {
    fn from(error: RequestError) -> Self {
        let text = error.reason().to_string();
        match error {
            RequestError::Unknown(_) | RequestError::NotDone(Reason::TransferFailed { .. }) => {
                Self::Unknown(text)
            }
            // A node that was just started may not listen yet.
            RequestError::NotDone(Reason::NotReady { .. }) => Self::Later(text),
            RequestError::NotDone(reason) if reason.is_temporary() => Self::Later(text),
            RequestError::NotDone(_) => Self::Refused(text),
        }
    }
}
