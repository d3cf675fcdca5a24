//! Refuses files of an unknown format, and upgrades the log of an earlier release.

use std::path::Path;

use super::error::StartError;
use crate::core::{Configuration, Index};
use crate::datadir;
use crate::disk::SharedDisk;
use crate::disk::remove::{self, Replacement};
use crate::identity::{self, Identity};
use crate::node::NodeOptions;
use crate::snapshot::{self, SnapshotDir, restore_dir};
use crate::wal::{self, Recovered, StoredLog, WalError, WalIdentity, WalOptions};

/// Refuses an identity, a log or a snapshot of an unknown format. Changes nothing, so it comes first in a start.
/// Returns the identity, if there is one.
pub(super) fn check(disk: &SharedDisk, options: &NodeOptions) -> Result<Option<Identity>, StartError> {
    let dir = options.data_dir.as_path();
    let identity = identity::load(disk.as_ref(), dir)?;
    wal::check_format(disk, &dir.join(datadir::LOGS))?;
    snapshot::check_format(disk, &dir.join(datadir::SNAPSHOTS))?;
    snapshot::check_format(disk, &restore_dir(dir))?;
    Ok(identity)
}

/// Whether a log does not open because its segments lack configurations, as those of fc3e643 do.
pub(super) fn needs_upgrade(error: &WalError) -> bool {
    matches!(error, WalError::UnknownFormat { found, known, .. } if found == known)
}

/// Replaces the log with a copy whose segments have configurations. `stored` is the last entry in the state machine.
pub(super) fn upgrade_log(
    disk: &SharedDisk,
    dir: &Path,
    (identity, options): (WalIdentity, WalOptions),
    stored: Index,
) -> Result<(), StartError> {
    let at = |source| StartError::DataDir { path: dir.to_owned(), source };
    let (logs, new) = (dir.join(datadir::LOGS), dir.join(datadir::UPGRADED_LOGS));
    let log = StoredLog::open(disk.clone(), &logs, identity, stored)?;
    if let Some(fault) = log.fault() {
        // Whether the damage may be cut off depends on the members, which such a log may not know.
        return Err(WalError::from(fault.clone()).into());
    }
    tracing::info!(last = %log.last(), "upgrading the log of raftkv 0.1.0 (fc3e643)");
    remove::tree(disk.as_ref(), &new, Replacement::Source).map_err(at)?;
    log.copy_to(&new, options, None, |index| tracing::debug!(%index, "upgrading the log"))?;
    disk.rename(&logs, &dir.join(datadir::REPLACED_LOGS)).and_then(|()| disk.sync_dir(dir)).map_err(at)?;
    finish_upgrade(disk, dir)
}

/// Does the last steps of [`upgrade_log`], which a crash may have interrupted.
pub(super) fn finish_upgrade(disk: &SharedDisk, dir: &Path) -> Result<(), StartError> {
    let finish = || {
        if !disk.exists(&dir.join(datadir::REPLACED_LOGS))? {
            return Ok(());
        }
        if disk.exists(&dir.join(datadir::UPGRADED_LOGS))? {
            disk.rename(&dir.join(datadir::UPGRADED_LOGS), &dir.join(datadir::LOGS))?;
        }
        disk.sync_dir(dir)?;
        if !disk.exists(&dir.join(datadir::LOGS))? {
            // The new log is gone. The start says so.
            return Ok(());
        }
        remove::tree(disk.as_ref(), &dir.join(datadir::REPLACED_LOGS), Replacement::Log)
    };
    finish().map_err(|source| StartError::DataDir { path: dir.to_owned(), source })
}

/// Takes the configuration at the start of the log from the snapshot, if the log does not know it. A log of fc3e643 forgot
/// a configuration when its entry was compacted.
pub(super) fn recover_configuration(
    recovered: &mut Recovered,
    snapshots: &SnapshotDir,
    formed: &Configuration,
) {
    let Some(meta) = snapshots.newest().map(|file| file.meta) else { return };
    let end = recovered.entries.last().map_or(recovered.prev.index, |entry| entry.index);
    let is_held = meta.last.index <= end && recovered.terms.at(meta.last.index) == Some(meta.last.term);
    let is_known = recovered.configurations.first().is_some_and(|(index, _)| *index <= meta.last.index);
    if is_held && !is_known && meta.configuration != *formed {
        recovered.configurations.insert(0, (recovered.start.index, meta.configuration));
    }
}
