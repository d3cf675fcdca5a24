//! The files of a migration. Every step can be interrupted and repeated.
//!
//! ```text
//! upgrade-format-1/            the data directory of the node that agrees on the cut; its identity is written last
//! upgrade-format-1/SOURCE      where the old log ended when it was copied
//! upgrade-format-1.logs/       the new log
//! upgrade-format-1.snapshots/  the new snapshot
//! upgrade-format-1.ready/      the first directory, once both are durable
//! upgrade-format-1.old/        the old log, until it is removed
//! upgrade-format-1.done/       the first directory after the switch, until it is removed
//! ```
//!
//! All renames stay within the data directory, because a rename between two directories is not atomic in a power loss.

use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use raft::clock::SharedClock;
use raft::core::{Index, Payload, SnapshotMeta};
use raft::datadir;
use raft::disk::remove::{self, Replacement};
use raft::disk::{OpenMode, SharedDisk};
use raft::identity::{self, ClusterRecord, IDENTITY_FILE, Identity};
use raft::node::StartError;
use raft::snapshot::{SnapshotDir, SnapshotError, open_backup, verify_backup};
use raft::wal::{self, StoredLog, WalError, WalIdentity, WalOptions};

use super::agreement::Cut;
use super::{Progress, convert, failure, format1};
use crate::command::Command;
use crate::state_machine::KvOptions;
use crate::store::StoreError;

pub(super) const UPGRADE: &str = datadir::MIGRATION;

/// How much of a log is searched for a command that shows its format. More than a request of the default size.
const SAMPLE_BYTES: usize = 2 << 20;

/// Whether a migration has begun, or the snapshot or the log has format 1. Removes what a finished one has left.
pub(super) fn is_due(disk: &SharedDisk, dir: &Path) -> io::Result<bool> {
    if disk.exists(&dir.join(UPGRADE))? || disk.exists(&dir.join(datadir::MIGRATION_READY))? {
        return Ok(true);
    }
    clean_up(disk, dir)?;
    // Damage is left to the start, which repairs it.
    for path in newest_snapshots(disk, dir)? {
        match has_format_1(disk, &path) {
            Err(error) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof) => {}
            is_old => return is_old,
        }
    }
    let entries =
        wal::first_entries(disk, &dir.join(datadir::LOGS), SAMPLE_BYTES).map_err(io::Error::other)?;
    Ok(entries.iter().any(|entry| match &entry.payload {
        Payload::Command(bytes) => Command::decode(bytes).is_err() && format1::is_command(bytes),
        _ => false,
    }))
}

/// Whether a data directory has a log, also while the switch replaces it.
pub(crate) fn has_log(disk: &SharedDisk, dir: &Path) -> io::Result<bool> {
    Ok(disk.exists(&dir.join(datadir::LOGS))? || disk.exists(&dir.join(datadir::MIGRATION_READY))?)
}

/// Removes what the switch has left.
fn clean_up(disk: &SharedDisk, dir: &Path) -> io::Result<()> {
    if !disk.exists(&dir.join(datadir::MIGRATION_DONE))?
        && !disk.exists(&dir.join(datadir::MIGRATION_OLD_LOGS))?
    {
        return Ok(());
    }
    // The process may have been killed before the last rename was durable.
    disk.sync_dir(dir)?;
    [datadir::MIGRATION_OLD_LOGS, datadir::MIGRATION_DONE]
        .iter()
        .try_for_each(|name| remove::tree(disk.as_ref(), &dir.join(name), Replacement::Log))
}

/// The snapshot files of a data directory, newest first.
fn newest_snapshots(disk: &SharedDisk, dir: &Path) -> io::Result<Vec<PathBuf>> {
    let dir = dir.join(datadir::SNAPSHOTS);
    let names = if disk.exists(&dir)? { disk.list(&dir)? } else { Vec::new() };
    Ok(names.iter().rev().filter(|name| is_snapshot(name)).map(|name| dir.join(name)).collect())
}

/// Whether a node gave a file this name. An operator may keep backups in the same directory.
fn is_snapshot(name: &str) -> bool {
    let is_number =
        |digits: &str| digits.len() == 16 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    let numbers = name.strip_suffix(datadir::SNAPSHOT_SUFFIX).and_then(|name| name.split_once('-'));
    numbers.is_some_and(|(index, term)| is_number(index) && is_number(term))
}

fn has_format_1(disk: &SharedDisk, snapshot: &Path) -> io::Result<bool> {
    format1::is_format_1(&mut open_backup(disk, snapshot)?.1)
}

/// A data directory that is being migrated. The caller holds its lock.
pub(super) struct Files {
    disk: SharedDisk,
    clock: SharedClock,
    dir: PathBuf,
    identity: Identity,
    record: ClusterRecord,
}

impl Files {
    pub(super) fn open(disk: SharedDisk, clock: SharedClock, dir: PathBuf) -> Result<Self, StartError> {
        let identity = identity::load(disk.as_ref(), &dir)?;
        let Some((record, identity)) = identity.and_then(|it| Some((it.cluster.clone()?, it))) else {
            return Err(failure(&dir, "its identity file names no cluster"));
        };
        Ok(Self { disk, clock, dir, identity, record })
    }

    fn at(&self) -> impl Fn(io::Error) -> StartError {
        |source| StartError::DataDir { path: self.dir.clone(), source }
    }

    fn exists(&self, path: &Path) -> Result<bool, StartError> {
        self.disk.exists(path).map_err(self.at())
    }

    fn log(&self, dir: &Path, snapshot: Option<&SnapshotMeta>) -> Result<StoredLog, WalError> {
        let Identity { member, incarnation, .. } = self.identity;
        let identity = WalIdentity { cluster: self.record.cluster, member, incarnation };
        let stored = snapshot.map_or(Index::ZERO, |meta| meta.last.index);
        StoredLog::open(self.disk.clone(), &dir.join(datadir::LOGS), identity, stored)
    }

    /// Copies the identity, the snapshot and the log after it, unless that was done. Returns whether the new files are
    /// complete already.
    pub(super) fn prepare(&self, wal: WalOptions) -> Result<bool, StartError> {
        let upgrade = self.dir.join(UPGRADE);
        // The last process may have been killed before its renames were durable.
        self.disk.sync_dir(&self.dir).map_err(self.at())?;
        let is_ready = self.exists(&self.dir.join(datadir::MIGRATION_READY))?;
        if is_ready
            && !(self.exists(&self.dir.join(datadir::LOGS))?
                && self.exists(&self.dir.join(datadir::MIGRATION_LOGS))?)
        {
            return Ok(true);
        }
        let snapshot = self.sound_snapshot()?;
        let meta = snapshot.as_ref().map(|(_, meta)| meta);
        let log = self.log(&self.dir, meta)?;
        let source = format!("{} {}\n", log.hard_state().term.0, log.last().index.0);
        if is_ready || self.exists(&upgrade.join(IDENTITY_FILE))? {
            return self
                .check_source(if is_ready { datadir::MIGRATION_READY } else { UPGRADE }, &source)
                .map(|()| is_ready);
        }
        self.check_complete(&log, meta)?;
        let begin = || {
            remove::tree(self.disk.as_ref(), &upgrade, Replacement::Source)?;
            self.disk.create_dir_all(&upgrade)?;
            self.disk.sync_dir(&self.dir)?;
            let file = self.disk.open(&upgrade.join(datadir::MIGRATION_SOURCE), OpenMode::CreateNew)?;
            file.write_at(source.as_bytes(), 0)?;
            file.sync_data()?;
            self.disk.sync_dir(&upgrade)
        };
        begin().map_err(self.at())?;
        if let Some((path, _)) = &snapshot {
            self.copy_snapshot(path, &upgrade.join(datadir::SNAPSHOTS))?;
        }
        self.copy_log(&log, &upgrade.join(datadir::LOGS), wal, meta)?;
        identity::store(self.disk.as_ref(), &upgrade, &self.identity)?;
        Ok(false)
    }

    /// The newest snapshot that is not damaged.
    fn sound_snapshot(&self) -> Result<Option<(PathBuf, SnapshotMeta)>, StartError> {
        for path in newest_snapshots(&self.disk, &self.dir).map_err(self.at())? {
            match verify_backup(&self.disk, &path) {
                Ok(label) if label.cluster == self.record.cluster => return Ok(Some((path, label.meta))),
                Ok(label) => {
                    let (found, expected) = (label.cluster, self.record.cluster);
                    return Err(SnapshotError::WrongCluster { path, found, expected }.into());
                }
                Err(error) if error.is_damage() => tracing::error!(%error, "ignoring a damaged snapshot"),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(None)
    }

    /// Refuses if the snapshot and the log lack entries that the other members cannot supply.
    fn check_complete(&self, log: &StoredLog, snapshot: Option<&SnapshotMeta>) -> Result<(), StartError> {
        const ADVICE: &str = "nothing was changed: start it with fc3e643 and run `raftkv snapshot save` against it, or \
                              upgrade the other members and replace this one";
        let reached = snapshot.map(|meta| meta.last).unwrap_or_default();
        if reached.index < log.start().index {
            let start = log.start();
            return Err(failure(
                &self.dir,
                format!("its log starts after {start}, and no snapshot reaches that far; {ADVICE}"),
            ));
        }
        let Some(lost) = log.lost().filter(|lost| *lost > reached) else { return Ok(()) };
        let formed = self.record.configuration();
        if snapshot.map_or(&formed, |meta| &meta.configuration).members().len() == 1 {
            return Err(failure(
                &self.dir,
                format!("its log is damaged and has lost entries up to {lost}; {ADVICE}"),
            ));
        }
        tracing::error!(%lost, "the log is damaged; the lost entries are fetched from the other members; check the disk");
        Ok(())
    }

    /// Refuses if the old release has written to its log since it was copied. The copy lacks those entries, and the old
    /// log lacks the votes in the copy, so only the operator can decide for all members.
    fn check_source(&self, upgrade: &str, source: &str) -> Result<(), StartError> {
        let mut recorded = vec![0; source.len() + 1];
        let file = self
            .disk
            .open(&self.dir.join(upgrade).join(datadir::MIGRATION_SOURCE), OpenMode::Read)
            .map_err(self.at())?;
        let read = file.read_at(&mut recorded, 0).map_err(self.at())?;
        if recorded.get(..read) == Some(source.as_bytes()) {
            return Ok(());
        }
        let what = format!(
            "fc3e643 has run here since the upgrade began; stop all members, remove {UPGRADE}* from the data directory of \
             each, and start them again"
        );
        Err(failure(&self.dir, what))
    }

    fn copy_snapshot(&self, path: &Path, to: &Path) -> Result<SnapshotMeta, StartError> {
        let (label, mut state) = open_backup(&self.disk, path)?;
        let mut writer = SnapshotDir::open(self.disk.clone(), to, label.cluster)?.create(&label.meta)?;
        let (mut progress, mut copied) = (Progress::new(&self.clock), 0);
        while let bytes @ 1.. = io::copy(&mut (&mut state).take(16 << 20), &mut writer).map_err(self.at())? {
            copied += bytes;
            progress.report(format_args!(
                "copying the snapshot: {} of {} MiB",
                copied >> 20,
                label.bytes >> 20
            ));
        }
        Ok(writer.commit()?.meta)
    }

    fn copy_log(
        &self,
        log: &StoredLog,
        to: &Path,
        wal: WalOptions,
        after: Option<&SnapshotMeta>,
    ) -> Result<(), WalError> {
        let (mut progress, last) = (Progress::new(&self.clock), log.last().index);
        log.copy_to(to, wal, after, |at| {
            progress.report(format_args!("copying the log: entry {at} of {last}"))
        })
    }

    /// Writes the new files: a snapshot of format 2, and the log after it with the node's term and vote.
    pub(super) fn write_new(&self, cut: Option<Cut>, wal: WalOptions) -> Result<(), StartError> {
        let upgrade = self.dir.join(UPGRADE);
        let (logs, snapshots) =
            (self.dir.join(datadir::MIGRATION_LOGS), self.dir.join(datadir::MIGRATION_SNAPSHOTS));
        [&logs, &snapshots]
            .iter()
            .try_for_each(|dir| remove::tree(self.disk.as_ref(), dir, Replacement::Source))
            .map_err(self.at())?;
        // One may also have arrived after the cut, and have replaced the log.
        let mut received = newest_snapshots(&self.disk, &upgrade).map_err(self.at())?.into_iter().next();
        if let Some(path) = &received
            && has_format_1(&self.disk, path).map_err(self.at())?
        {
            received = None;
        }
        let meta = match (received, cut) {
            (Some(path), _) => self.copy_snapshot(&path, &snapshots)?,
            (None, Some(cut)) => self.write_snapshot(cut, &snapshots)?,
            (None, None) => {
                return Err(failure(&self.dir, "the snapshot from another member is gone; start again"));
            }
        };
        self.copy_log(&self.log(&upgrade, Some(&meta))?, &logs, wal, Some(&meta))?;
        self.rename(UPGRADE, datadir::MIGRATION_READY)
    }

    fn write_snapshot(&self, Cut { state, applied }: Cut, to: &Path) -> Result<SnapshotMeta, StartError> {
        let configuration = applied.configuration.unwrap_or_else(|| self.record.configuration());
        let meta = SnapshotMeta { last: applied.last, configuration };
        let mut writer = SnapshotDir::open(self.disk.clone(), to, self.record.cluster)?.create(&meta)?;
        let mut progress = Progress::new(&self.clock);
        let report = |done, total| {
            progress.report(format_args!("writing the new snapshot: {done} of {total} versions"))
        };
        convert::write_state(state, meta.last, &mut writer, report)
            .map_err(|error| failure(&self.dir, error))?;
        Ok(writer.commit()?.meta)
    }

    /// Replaces the old files with the new ones. The log goes first and comes last, because no release starts without one.
    pub(super) fn switch(&self, kv: &KvOptions) -> Result<(), StartError> {
        if self.exists(&self.dir.join(datadir::MIGRATION_LOGS))? {
            if self.exists(&self.dir.join(datadir::LOGS))? {
                self.rename(datadir::LOGS, datadir::MIGRATION_OLD_LOGS)?;
            }
            self.remove_store(kv).map_err(|error| failure(&self.dir, error))?;
            if self.exists(&self.dir.join(datadir::MIGRATION_SNAPSHOTS))? {
                self.remove_snapshots().map_err(self.at())?;
                self.rename(datadir::MIGRATION_SNAPSHOTS, datadir::SNAPSHOTS)?;
            }
            self.rename(datadir::MIGRATION_LOGS, datadir::LOGS)?;
        }
        self.rename(datadir::MIGRATION_READY, datadir::MIGRATION_DONE)?;
        clean_up(&self.disk, &self.dir).map_err(self.at())
    }

    /// Removes the directory with the old snapshots. If it holds other files too, it gets another name.
    fn remove_snapshots(&self) -> io::Result<()> {
        let (disk, dir) = (self.disk.as_ref(), self.dir.join(datadir::SNAPSHOTS));
        if !disk.exists(&dir)?
            || disk
                .list(&dir)?
                .iter()
                .all(|name| is_snapshot(name) || name.ends_with(datadir::SNAPSHOT_STAGED_SUFFIX))
        {
            return remove::tree(disk, &dir, Replacement::Snapshot);
        }
        let kept = self.dir.join(datadir::MIGRATION_KEPT);
        tracing::warn!(dir = %kept.display(), "the old snapshots are kept, because there are other files among them");
        disk.rename(&dir, &kept)?;
        disk.sync_dir(&self.dir)
    }

    /// Without `CURRENT`, the next start begins with an empty store and loads the snapshot.
    fn remove_store(&self, kv: &KvOptions) -> Result<(), StoreError> {
        let remove = || {
            if !self.disk.exists(&kv.dir)? {
                return Ok(());
            }
            let copies = crate::store::current_copy::names(self.disk.as_ref(), &kv.dir)?;
            for name in copies.iter().map(String::as_str).chain(["CURRENT", "CONDEMNED"]) {
                remove::file(self.disk.as_ref(), &kv.dir.join(name), Replacement::Snapshot)?;
            }
            self.disk.sync_dir(&kv.dir)
        };
        remove()
            .map_err(|error| StoreError::io(format!("remove the store in {}", kv.dir.display()), error))?;
        kv.store.prepare()?;
        kv.store.numbers()?.into_iter().try_for_each(|number| kv.store.remove(number))
    }

    /// Renames durably.
    fn rename(&self, from: &str, to: &str) -> Result<(), StartError> {
        let renamed = self.disk.rename(&self.dir.join(from), &self.dir.join(to));
        renamed.and_then(|()| self.disk.sync_dir(&self.dir)).map_err(self.at())
    }
}
