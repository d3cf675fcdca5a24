//! What the supervisor needs from the program that it runs.

use std::io;
use std::sync::Arc;

use super::containment::MemberDir;
use super::decide::Naming;
use super::error::StartFailure;
use super::growth::VoterTarget;
use super::reconcile::Leader;
use super::recover::{PrepareRecovery, PreparedRecovery};
use crate::node::{NodeOptions, RaftHandle, StopReason};

/// Why the supervisor shuts a node down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopCause {
    /// The operator has asked for it.
    Requested,
    /// It was removed, or must not run beside another cluster.
    Departure,
}

/// A replicated program: the key-value store, or a user's type. It decides nothing about its own life.
pub trait Program: Sync {
    /// A running member.
    type Node: Send + Sync;
    /// That of its state machine.
    type Response: Send + 'static;
    /// Why a node did not start.
    type Error: StartFailure + Send;

    /// How it keeps a name in the context of a member.
    const NAMING: Naming;

    /// Its data directory.
    fn dir(&self) -> Arc<dyn MemberDir>;

    /// A function that reads the last index of the backup to restore, or 0 if there is none, or `u64::MAX` if it cannot be read. It may
    /// block. Of several members that are set to restore, the one with the highest does. Without a function, the one at the lowest address does.
    fn backup_index(&self) -> Option<Arc<dyn Fn() -> u64 + Send + Sync>> {
        None
    }

    /// How it rebuilds its state for a recovery. `None` if a start cannot be asked for one.
    fn recovery(&self) -> Option<PrepareRecovery> {
        None
    }

    /// Comes before each attempt to recover. An error ends the process, and does not use up the request.
    ///
    /// # Errors
    /// The process may not use one of the member's files. A recovery would take that for damage.
    fn check_permissions(&self) -> io::Result<()> {
        Ok(())
    }

    /// That recovery is about to be applied.
    fn recovering(&self, _: &dyn PreparedRecovery) {}

    /// The data directory is prepared, and the first node is about to start. Without self-healing, its id is known by now.
    fn prepared(&self, _: &NodeOptions) {}

    /// Starts a node. With self-healing, this may be cancelled, and called again with another id.
    fn start(
        &self,
        options: NodeOptions,
        target: Arc<VoterTarget>,
    ) -> impl Future<Output = Result<Self::Node, Self::Error>> + Send;

    /// A node has started.
    fn started(&self, node: &Self::Node);

    /// The node's consensus.
    fn raft(node: &Self::Node) -> &RaftHandle<Self::Response>;

    /// How the node changes the members when it leads.
    fn leader(node: &Self::Node) -> &dyn Leader;

    /// Does the program's own work, until the node stops by itself.
    fn serve(&self, node: &Self::Node) -> impl Future<Output = Arc<StopReason>> + Send;

    /// Shuts a node down. It may have stopped already.
    fn shut_down(&self, node: Self::Node, cause: StopCause) -> impl Future<Output = Arc<StopReason>> + Send;
}
