//! What the operator has asked for.

use std::io;
use std::sync::Arc;

use super::decide::{BootstrapIntent, LeftOut, List};
use super::error::ListError;
use crate::datadir::RecoveryRequest;

/// Reads the operator's list. It is called often, on a worker, so it may block.
pub type ReadMemberList = Arc<dyn Fn() -> Result<List, ListError> + Send + Sync>;

/// Restores a backup into the data directory. It is called on a worker.
pub type RestoreBackup = Arc<dyn Fn() -> io::Result<()> + Send + Sync>;

/// What the operator has asked of one process. With `join` in the node's options, it never bootstraps an empty cluster.
pub struct Intent {
    /// How the member gets its id, and finds the others.
    pub members: Members,
    /// The addresses for peers at which the operator expects other members.
    pub others: Vec<String>,
    /// Reads the list again, if it is in a file. That may have been half-written when the process started.
    pub list_file: Option<ReadMemberList>,
    /// The listed members that a restore has not named.
    pub left_out: LeftOut,
    /// Makes the member the only voter of a new cluster, unless a majority of the old one is alive.
    pub recover: Option<RecoveryRequest>,
}

/// How a member gets its id, and finds the others.
pub enum Members {
    /// The node's options have all ids, and the operator changes the members.
    ById,
    /// As in etcd: the operator adds a member by its address, and it asks the others for its id.
    ByAddress,
    /// The cluster follows a list of names.
    SelfHealing(SelfHealing),
}

/// The settings of a self-healing member.
pub struct SelfHealing {
    /// Its name in the list, which its own context has too.
    pub name: String,
    /// Reads the list.
    pub list: ReadMemberList,
    /// What it does if it has no data, and no cluster answers.
    pub bootstrap: BootstrapIntent,
    /// If set, it only belongs to this cluster or to one that was recovered from it.
    pub cluster: Option<u128>,
    /// Restores its backup, if `bootstrap` asks for that.
    pub restore: Option<RestoreBackup>,
}
