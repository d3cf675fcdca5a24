//! Verifies a whole data directory, and changes nothing in it.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use raft::core::LogId;
use raft::datadir;
use raft::identity::{self, IDENTITY_FILE, IdentityError};
use raft::internal::{
    damaged_outlines, damaged_trailer, find_outdated_log, inspect_member_log, is_outline_foreign,
};
use raft::recovery::Damage;
use raft::snapshot::{self, open_despite_damaged_links, restore_dir, verify_backup};
use raft::wal::{self, WalError, WalIdentity};

use super::{DataDir, Progress, RecoveryError, scratch};
use crate::backup::{self, DamagedVersion};
use crate::state_machine::repair::wanted_values;
use crate::store::panics::OnSledPanic;
use crate::store::versions::Versions;
use crate::store::{StoreError, directory};
use crate::version::ClusterVersion;

/// Damage in a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// The file or folder.
    pub path: PathBuf,
    /// What is wrong with it, in one line.
    pub what: String,
    /// The version, if the damage is in a single value.
    pub version: Option<DamagedVersion>,
}

/// Verifies the identity, the log, the snapshots, the store and all values of a member that does not run. Blocks.
///
/// The store's engine is read from a copy, so give `dir` a [temporary directory](DataDir::with_temporary_dir). sled panics for some
/// damaged files, which may end the process. `on_panic` gets the findings before that.
///
/// # Errors
/// The directory is no member's, is in use, is being quarantined, or has a format of another release, or the copy cannot be written.
pub fn check(
    dir: &DataDir,
    progress: Progress<'_>,
    on_panic: impl FnOnce(Vec<Finding>) + 'static,
) -> Result<Vec<Finding>, RecoveryError> {
    let (mut check, logs) = (Check { dir, findings: Vec::new() }, dir.path.join(datadir::LOGS));
    if check.exists(&dir.path.join(datadir::QUARANTINE_BEGUN))? {
        return Err(raft::recovery::RecoveryError::PartlyQuarantined { path: dir.path.clone() }.into());
    }
    let is_restored = check.exists(&restore_dir(&dir.path))?;
    if !check.exists(&dir.path.join(IDENTITY_FILE))? && !check.exists(&logs)? && !is_restored {
        return match identity::refuse_orphans(&*dir.disk, &dir.path) {
            Err(IdentityError::Missing { directory, .. }) => {
                let what = format!(
                    "its identity and its log are missing, although it has `{directory}` of a member"
                );
                check.found(&dir.path, what);
                Ok(check.findings)
            }
            Err(error) => Err(error.into()),
            Ok(()) => Err(RecoveryError::NoMember { path: dir.path.clone() }),
        };
    }
    let _lock = match dir.lock() {
        // No node runs on a directory that is read-only.
        Err(RecoveryError::Directory { source, .. }) if source.kind() == ErrorKind::ReadOnlyFilesystem => {
            None
        }
        lock => Some(lock?),
    };
    for path in damaged_outlines(&*dir.disk, &dir.path) {
        check.found(&path, "it is damaged");
    }
    let has_run = check.identity(&logs)?;
    if has_run {
        progress(format_args!("verifying the log"));
        let verified = check.log(&logs);
        check.unless_damaged(&logs, verified)?;
        check.foreign_snapshots()?;
    }
    for folder in [dir.path.join(datadir::SNAPSHOTS), restore_dir(&dir.path)] {
        for path in snapshot::files(&dir.disk, &folder)? {
            let verified = check.snapshot(&path, progress);
            check.unless_damaged(&path, verified)?;
        }
    }
    if has_run {
        let (mut findings, store) = (check.findings.clone(), dir.kv.dir.clone());
        let _on_panic = OnSledPanic::fixed(move |why| {
            findings.push(Finding {
                path: store,
                what: format!("its engine cannot read it: {why}"),
                version: None,
            });
            on_panic(findings);
        });
        let verified = check.store(progress);
        check.unless_damaged(&dir.kv.dir, verified)?;
    }
    Ok(check.findings)
}

struct Check<'a> {
    dir: &'a DataDir,
    findings: Vec<Finding>,
}

impl Check<'_> {
    fn exists(&self, path: &Path) -> Result<bool, RecoveryError> {
        self.dir.disk.exists(path).map_err(self.dir.failed())
    }

    fn found(&mut self, path: &Path, what: impl Into<String>) {
        self.findings.push(Finding { path: path.to_owned(), what: what.into(), version: None });
    }

    fn found_value(&mut self, path: &Path, version: DamagedVersion, state: &str) {
        let what = format!("{version} is {state}");
        self.findings.push(Finding { path: path.to_owned(), what, version: Some(version) });
    }

    /// Notes damage, and returns other errors.
    fn unless_damaged(
        &mut self,
        path: &Path,
        result: Result<(), RecoveryError>,
    ) -> Result<(), RecoveryError> {
        let Err(error) = result else { return Ok(()) };
        self.found(path, error.damage().ok_or(error)?);
        Ok(())
    }

    /// Returns whether the member has run, and so must have a log and a store.
    fn identity(&mut self, logs: &Path) -> Result<bool, RecoveryError> {
        let path = self.dir.path.join(IDENTITY_FILE);
        for (path, what) in identity::damaged_files(&*self.dir.disk, &self.dir.path)? {
            self.found(&path, format!("it is damaged ({what})"));
        }
        if !self.exists(&path)? && self.exists(logs)? {
            self.found(&path, "it is missing");
        }
        match identity::load(&*self.dir.disk, &self.dir.path) {
            Ok(Some(identity)) => Ok(identity.log_created),
            Ok(None) | Err(IdentityError::Damaged { .. }) => self.exists(logs),
            Err(error) => Err(error.into()),
        }
    }

    fn log(&mut self, logs: &Path) -> Result<(), RecoveryError> {
        if !self.exists(logs)? {
            return Err(WalError::Missing { dir: logs.to_owned() }.into());
        }
        for (path, last) in wal::cut_segments(&self.dir.disk, logs)? {
            self.found(
                &path,
                format!("it was cut off the damaged log, and may have the last copy of entries up to {last}"),
            );
        }
        let DataDir { disk, path, .. } = self.dir;
        let store = self.last_in_store()?;
        let seen = inspect_member_log(disk, path, store)?;
        if let Some(fault) = &seen.fault {
            self.found(&fault.path, format!("it is damaged at offset {} ({})", fault.offset, fault.reason));
        } else if let Some(segment) = damaged_trailer(disk, logs)? {
            self.found(&segment, "its trailer is damaged");
        }
        let snapshot = self.last_in_snapshots(&path.join(datadir::SNAPSHOTS))?;
        // This is no witness of the log: an interrupted recovery may have taken its entries from other members.
        let staged = self.last_in_snapshots(&restore_dir(path))?;
        if seen.prev.index > store.index.max(snapshot.index).max(staged.index) {
            let mut what =
                format!("it begins after entry {}, which no store or snapshot has reached", seen.prev.index);
            if store == LogId::ZERO {
                what += "; if the member has discarded its state on a full disk, it only has to fetch another one";
            }
            self.found(logs, what);
        }
        if let Some(lost) = seen.lost {
            self.found(logs, format!("entries up to {} are lost, unless the store has them", lost.index));
        }
        let Ok(Some(identity)) = identity::load(&**disk, path) else { return Ok(()) };
        // A recovered member keeps its former outline until it starts. A newer entry in its store shows that it has.
        let origin = identity.cluster.as_ref().and_then(|record| record.origin);
        let has_committed = origin.is_none() || store.index > seen.prev.index;
        if has_committed && is_outline_foreign(&**disk, path, identity.incarnation) {
            self.found(&path.join(datadir::HISTORY), "it belongs to another member than the identity");
        }
        let WalIdentity { cluster, member, incarnation } = seen.identity;
        if identity.cluster.as_ref().is_some_and(|record| record.cluster != cluster) {
            self.found(logs, "it belongs to another cluster than the identity");
        } else if (member, incarnation) != (identity.member, identity.incarnation) {
            self.found(logs, "it belongs to another member than the identity");
        } else if let Some(outdated) = find_outdated_log(&**disk, path, &identity, &seen, store, snapshot) {
            self.found(logs, format!("it is older than the other files: {outdated}"));
        }
        Ok(())
    }

    fn foreign_snapshots(&mut self) -> Result<(), RecoveryError> {
        let DataDir { disk, path, .. } = self.dir;
        let Some(record) = identity::load(&**disk, path).ok().flatten().and_then(|it| it.cluster) else {
            return Ok(());
        };
        for file in snapshot::files(disk, &path.join(datadir::SNAPSHOTS))? {
            if open_despite_damaged_links(disk, &file).is_ok_and(|(label, _)| label.cluster != record.cluster)
            {
                self.found(&file, "it belongs to another cluster than the identity");
            }
        }
        Ok(())
    }

    /// The last entry that the store claims to have.
    fn last_in_store(&self) -> Result<LogId, RecoveryError> {
        let store = directory::read(&self.dir.disk, &self.dir.kv.dir, ClusterVersion::NEWEST)?;
        Ok(store.and_then(Result::ok).map_or(LogId::ZERO, |current| current.durable))
    }

    /// The last entry that a snapshot in this folder claims to have.
    fn last_in_snapshots(&self, folder: &Path) -> Result<LogId, RecoveryError> {
        let disk = &self.dir.disk;
        let files = snapshot::files(disk, folder)?;
        let labels = files.iter().filter_map(|file| open_despite_damaged_links(disk, file).ok());
        Ok(labels.map(|(label, _)| label.meta.last).max().unwrap_or_default())
    }

    fn snapshot(&mut self, path: &Path, progress: Progress<'_>) -> Result<(), RecoveryError> {
        let (state, versions) = backup::read(open_despite_damaged_links(&self.dir.disk, path)?.1)?;
        let mut versions = versions.despite_damage();
        for version in versions.by_ref() {
            let (revision, newest) = (version?.kv.mod_revision, state.revision);
            progress(format_args!("verifying the snapshot: revision {revision} of {newest}"));
        }
        versions.lost().iter().for_each(|version| self.found_value(path, version.clone(), "missing"));
        // This names a file, even if all of its damage is in compacted values.
        if versions.has_damaged_files() { Ok(verify_backup(&self.dir.disk, path).map(drop)?) } else { Ok(()) }
    }

    fn store(&mut self, progress: Progress<'_>) -> Result<(), RecoveryError> {
        let dir = self.dir;
        for (name, what) in directory::MARKS {
            if self.exists(&dir.kv.dir.join(name))? {
                self.found(&dir.kv.dir.join(name), what);
            }
        }
        if let Some(Ok(_)) = directory::read(&dir.disk, &dir.kv.dir, ClusterVersion::NEWEST)?
            && let Some(why) = directory::damage(&dir.disk, &dir.kv.dir, ClusterVersion::NEWEST)?
        {
            self.found(&dir.kv.dir, format!("{why}, but has a copy"));
        }
        scratch::read_store(dir, progress, |versions, progress| self.values(versions, progress))
    }

    fn values(&mut self, versions: &Versions, progress: Progress<'_>) -> Result<(), StoreError> {
        let files = versions.blocks.files();
        for (done, file) in files.iter().enumerate() {
            progress(format_args!("verifying the values: file {} of {}", done + 1, files.len()));
            file.verify(&mut versions.blocks.rows());
            let damaged = file.wanted().len();
            if damaged > 0
                && let Some(error) = file.process_error()
            {
                return Err(error);
            }
            let wanted = wanted_values(versions, versions.saved_floor, file)?;
            if file.wanted().len() < damaged {
                self.found(&file.path(), "it has damage in compacted values, which nobody reads");
            }
            for value in wanted {
                let (key, stamp) = (value.row.key, value.row.stamp);
                let is_current = versions.index.get(&key, versions.saved) == Some(stamp);
                let state = if value.search.is_none() { "lost" } else { "damaged" };
                self.found_value(
                    &file.path(),
                    DamagedVersion { key, revision: stamp.revision, is_current },
                    state,
                );
            }
        }
        Ok(())
    }
}
