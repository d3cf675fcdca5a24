//! Backups: a snapshot file outside the data directory, from which a new cluster can form.

use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

use super::state::State;
use super::versions::Versions;
use crate::core::{Configuration, LogId, SnapshotMeta};
use crate::disk::remove::{self, Replacement};
use crate::disk::{Disk, LOCK_FILE, OpenMode, SharedDisk};
use crate::identity;
use crate::snapshot::backup::is_operators_file;
use crate::snapshot::{ChunkReader, NO_CLUSTER, Origin, SnapshotDir, open_backup, restore_dir};
use crate::state_machine::Applied;

/// In the order of their removal.
const IDENTITY_FILES: [&str; 2] = [identity::COPY_FILE, identity::IDENTITY_FILE];

/// No backup takes this long.
const PARTIAL_SECONDS_MAX: u64 = 24 * 3_600;
/// How much of a state is enough for [`State::index_offset_in`].
const STATE_HEAD_BYTES: u64 = 128;

fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Tells the temporary file of a backup, `PATH.OWNER-SECONDS-PROCESS.partial`, from all others.
///
/// If two backups to one path shared that file, one would rename the other's unfinished copy.
#[derive(Clone, Copy)]
pub(super) struct Partial {
    /// Stands for a member and its cluster.
    pub(super) owner: u64,
    /// When the backup has begun, since 1970.
    pub(super) began_seconds: u64,
    pub(super) process: u64,
}

impl Partial {
    fn path(self, backup: &Path) -> PathBuf {
        backup.with_added_extension(format!(
            "{:x}-{}-{:x}.partial",
            self.owner, self.began_seconds, self.process
        ))
    }

    fn parse(name: &str, backup_name: &str) -> Option<Self> {
        let fields = name.strip_prefix(backup_name)?.strip_prefix('.')?.strip_suffix(".partial")?;
        let (owner, rest) = fields.split_once('-')?;
        let (began_seconds, process) = rest.split_once('-')?;
        Some(Self {
            owner: u64::from_str_radix(owner, 16).ok()?,
            began_seconds: began_seconds.parse().ok()?,
            process: u64::from_str_radix(process, 16).ok()?,
        })
    }

    /// Removes what killed processes have left: the earlier files of this member, and old ones of any other. If such a backup does still
    /// run, it fails, and replaces nothing.
    fn remove_leftovers(self, disk: &dyn Disk, backup: &Path) -> io::Result<()> {
        let backup_name = backup.file_name().unwrap_or_default().to_string_lossy();
        for name in disk.list(&Path::new(".").join(backup).with_file_name(""))? {
            let Some(other) = Self::parse(&name, &backup_name) else { continue };
            let is_old = self.began_seconds.saturating_sub(other.began_seconds) > PARTIAL_SECONDS_MAX;
            if other.owner == self.owner || is_old {
                remove::file(disk, &backup.with_file_name(name), Replacement::Source)?;
            }
        }
        Ok(())
    }
}

/// Copies a snapshot to `path`, and verifies it on the way. An older file there stays until the new one is durable. The backups of one
/// member must take turns.
pub(super) fn save(
    disk: &SharedDisk,
    partial: Partial,
    mut frames: ChunkReader,
    path: &Path,
) -> io::Result<()> {
    if let Err(error) = partial.remove_leftovers(disk.as_ref(), path) {
        tracing::warn!("cannot remove the unfinished backups beside {}: {error}", path.display());
    }
    let partial = partial.path(path);
    let file = disk.open(&partial, OpenMode::CreateNew).map_err(at(path))?;
    let mut copy = || {
        let mut offset = 0;
        while let Some(frame) = frames.next_chunk()? {
            file.write_at(&frame, offset)?;
            offset += frame.len() as u64;
        }
        file.sync_data()?;
        disk.rename(&partial, path)?;
        disk.sync_dir(path.parent().unwrap_or(path))
    };
    // The first error says more.
    copy().inspect_err(|_| _ = remove::file(disk.as_ref(), &partial, Replacement::Source)).map_err(at(path))
}

/// The [index](super::Context::index) of the last entry in a backup. Indexes jump in a recovery, so it orders the backups of a cluster
/// and of those that have followed it.
pub(super) fn last_index(disk: &SharedDisk, backup: &Path) -> io::Result<u64> {
    let (label, reader) = open_backup(disk, backup)?;
    let mut head = Vec::new();
    reader.take(STATE_HEAD_BYTES).read_to_end(&mut head)?;
    Ok(label.meta.last.index.0.saturating_add(State::index_offset_in(&head).unwrap_or(0)))
}

/// Prepares an empty data directory, so that its node starts with the state in a backup. With the time, the indexes jump as in a recovery.
/// Then no other member can restore the same state.
pub(super) fn restore(
    disk: &SharedDisk,
    versions: &Versions,
    backup: &Path,
    dir: &Path,
    unix_ms: Option<u64>,
) -> io::Result<LogId> {
    let (label, mut reader) = open_backup(disk, backup)?;
    let mut state = Vec::new();
    reader.read_to_end(&mut state)?;
    let mut decoded = State::read(versions, Applied { last: label.meta.last, ..Applied::default() }, &state)
        .map_err(|why| at(backup)(io::Error::new(ErrorKind::InvalidData, why)))?;

    let staging = restore_dir(dir);
    let check_is_empty = || {
        // A node that has only waited for a cluster has promised nothing.
        let has_waited =
            identity::load(&**disk, dir).is_ok_and(|it| it.is_some_and(|it| it.cluster.is_none()));
        let is_free = |name: &String| {
            [LOCK_FILE, crate::datadir::LOST_AND_FOUND].contains(&name.as_str())
                || staging.ends_with(name)
                || (has_waited && IDENTITY_FILES.contains(&name.as_str()))
        };
        if disk.list(dir)?.iter().all(is_free) {
            return Ok(());
        }
        Err(io::Error::new(ErrorKind::DirectoryNotEmpty, "it is not empty; restore into a new directory"))
    };
    // Before the lock, which leaves a file, and after it, because a node may have run meanwhile.
    disk.create_dir_all(dir).and_then(|()| check_is_empty()).map_err(at(dir))?;
    let _lock = disk.lock_dir(dir).map_err(at(dir))?;
    check_is_empty()
        // The restored member may have another id.
        .and_then(|()| {
            IDENTITY_FILES
                .iter()
                .try_for_each(|name| remove::file(disk.as_ref(), &dir.join(name), Replacement::NoData))
        })
        .and_then(|()| disk.sync_dir(dir))
        .and_then(|()| {
            crate::recovery::empty(disk.as_ref(), &staging, Replacement::Source, is_operators_file)
        })
        .map_err(at(dir))?;
    let last = decoded.visible_id(label.meta.last);
    stage(disk, &staging, label.meta.last, |out| {
        let Some(unix_ms) = unix_ms else { return out.write_all(&state) };
        decoded.mark_recovered(unix_ms);
        decoded.write_to(out)
    })?;
    // An ancestor that this process may not open was not created by it, and needs no sync.
    dir.ancestors().for_each(|ancestor| _ = disk.sync_dir(ancestor));
    Ok(last)
}

/// Writes the state with which a new cluster starts into an empty folder.
pub(super) fn stage(
    disk: &SharedDisk,
    staging: &Path,
    last: LogId,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<Origin> {
    // The new cluster determines its own members when it forms.
    let meta = SnapshotMeta { last, configuration: Configuration::default() };
    let mut writer = SnapshotDir::open(disk.clone(), staging, NO_CLUSTER)?.create(&meta)?;
    write(&mut writer)?;
    Ok(writer.commit()?.origin())
}
