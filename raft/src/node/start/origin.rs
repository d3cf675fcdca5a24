//! The first start of a node whose cluster is restored from a backup.
//!
//! Restoring puts a snapshot file into `<data-dir>/restore`, without a cluster id or members. The members form a new
//! cluster as usual, and its record names the backup ([`formation`](crate::formation)). Then, before its log counts as
//! created, each member adopts the state:
//!
//! 1. It turns the file into a snapshot of the new cluster, with the configuration that the cluster was formed with.
//! 2. It creates a log that starts after the snapshot's last entry, in that entry's term.
//!
//! The result is a node whose store is behind its log, so it loads the snapshot as usual. Each step can be interrupted
//! and repeated. The identity records that the log exists only when all of them are durable.
//!
//! It is safe to treat the entries in the backup as committed. Every member that forms the cluster has them, and the
//! logs of all these members start at the same entry. A node without them, which was added later, cannot win the vote
//! of a node that has them (§3.6.1).

use std::path::Path;

use crate::core::{HardState, LogId, SnapshotMeta};
use crate::disk::remove::{self, Replacement};
use crate::disk::{Disk, SharedDisk};
use crate::identity::{ClusterRecord, Identity};
use crate::snapshot::backup::is_operators_file;
use crate::snapshot::{self, NO_CLUSTER, Origin, SnapshotDir, restore_dir};
use crate::wal::{Wal, WalError, WalIdentity};

use super::error::StartError;
use crate::node::options::NodeOptions;

/// The backup to restore in the data directory, if any. Its file is verified. A node that `joins` ignores an unfinished one.
pub(crate) fn find(disk: &SharedDisk, data_dir: &Path, joins: bool) -> Result<Option<Origin>, StartError> {
    let dir = restore_dir(data_dir);
    let at = |source| StartError::DataDir { path: dir.clone(), source };
    if !disk.exists(&dir).map_err(at)? {
        return Ok(None);
    }
    // An empty folder counts too: a restore creates it first, and then reads the backup for a long time.
    if snapshot::files(disk, &dir)?.is_empty() && !crate::mutant!("half-restored-forms") {
        let advice = "a restore was interrupted here, or has not begun; run it, or move this folder away to begin without data";
        return if joins { Ok(None) } else { Err(at(std::io::Error::other(advice))) };
    }
    let staged = SnapshotDir::open(disk.clone(), &dir, NO_CLUSTER)?;
    let Some(file) = staged.newest() else { return Ok(None) };
    Ok(Some(Origin { checksum: staged.reader(&file)?.digest()?, ..file.origin() }))
}

/// The backup that this node's cluster was restored from, if the node is one of those that formed it.
pub(crate) fn of(identity: &Identity, record: &ClusterRecord) -> Option<Origin> {
    record.origin.filter(|_| record.members.contains_key(&identity.member))
}

/// Turns the backup into a snapshot of the cluster.
pub(crate) fn adopt(
    disk: &SharedDisk,
    data_dir: &Path,
    record: &ClusterRecord,
    origin: Origin,
    snapshots: &SnapshotDir,
) -> Result<(), StartError> {
    if snapshots.newest().is_some_and(|file| file.meta.last == origin.last) {
        return Ok(());
    }
    let dir = restore_dir(data_dir);
    let missing = || StartError::OriginMissing { dir: dir.clone(), origin };
    let staged = SnapshotDir::open(disk.clone(), &dir, NO_CLUSTER)?;
    let file = staged
        .newest()
        .filter(|file| (file.meta.last, file.bytes) == (origin.last, origin.bytes))
        .ok_or_else(missing)?;
    let meta = SnapshotMeta { last: origin.last, configuration: record.configuration() };
    let mut writer = snapshots.create(&meta)?;
    let copied = writer.append_state_of(file.path());
    copied.map_err(|source| StartError::DataDir { path: dir.clone(), source })?;
    writer.commit()?;
    Ok(())
}

/// Creates a log that starts after `last`. The identity does not record it yet.
pub(crate) fn begin_log(
    disk: &SharedDisk,
    dir: &Path,
    identity: WalIdentity,
    options: &NodeOptions,
    last: LogId,
) -> Result<(), StartError> {
    let mut wal = match Wal::create(disk.clone(), dir, identity, options.wal) {
        Ok(wal) => wal,
        // An earlier start was interrupted here. This node has not promised anything yet.
        Err(WalError::AlreadyExists { dir: at }) => {
            let (wal, found) = Wal::open(disk.clone(), dir, identity, options.wal)?;
            let begun = found.entries.is_empty() && (found.prev == LogId::ZERO || found.prev == last);
            if !begun || found.hard_state.voted_for.is_some() {
                return Err(WalError::AlreadyExists { dir: at }.into());
            }
            wal
        }
        Err(error) => return Err(error.into()),
    };
    // The new term must not be earlier than that of `last` (§3.3), because terms never decrease along a log.
    Ok(wal.reset(last, Some(HardState { term: last.term, voted_for: None }), None)?)
}

/// Removes the backup when the node has a log. If a crash interrupts this, the next start completes it.
pub(crate) fn clear(disk: &dyn Disk, data_dir: &Path) -> Result<(), StartError> {
    let dir = restore_dir(data_dir);
    let at = |source| StartError::DataDir { path: dir.clone(), source };
    if !disk.exists(&dir).map_err(at)? {
        return Ok(());
    }
    for name in disk.list(&dir).map_err(at)?.iter().filter(|name| !is_operators_file(name)) {
        remove::tree(disk, &dir.join(name), Replacement::Snapshot).map_err(at)?;
    }
    Ok(())
}
