//! Finds out whose data a directory holds, before the flags are read. A member ignores the flags that describe its first start.

use std::path::Path;

use raft::core::NodeId;
use raft::disk::RealDisk;
use raft::identity::{self, IDENTITY_FILE};

use crate::failure::Failure;

/// Which member's data `dir` holds; `None` if that node has not been in a cluster.
pub(crate) fn of(dir: &Path) -> Result<Option<NodeId>, Failure> {
    expect_no_etcd(dir)?;
    let known = identity::load(&RealDisk, dir).map_err(|error| Failure::NotDone(error.to_string()))?;
    Ok(known.filter(|identity| identity.cluster.is_some()).map(|identity| identity.member))
}

/// Refuses a data directory of etcd. A node that started in it would serve an empty store.
pub(crate) fn expect_no_etcd(dir: &Path) -> Result<(), Failure> {
    if !dir.join("member").exists() || dir.join(IDENTITY_FILE).exists() {
        return Ok(());
    }
    Err(Failure::NotDone(format!(
        "{} holds the data of etcd, which raftkv does not run on. To keep the data, copy it into another directory with \
         `raftkv migrate --from DIR --data-dir NEW`; see docs/operating/move-from-etcd.md. To start without it, choose an empty \
         --data-dir",
        dir.display()
    )))
}
