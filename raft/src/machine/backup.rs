//! Backups: a snapshot file outside the data directory, from which a new cluster can form.

use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;

use super::state::State;
use super::versions::Versions;
use crate::core::{Configuration, LogId, SnapshotMeta};
use crate::disk::remove::{self, Replacement};
use crate::disk::{LOCK_FILE, OpenMode, SharedDisk};
use crate::snapshot::{ChunkReader, NO_CLUSTER, SnapshotDir, open_backup, restore_dir};
use crate::state_machine::Applied;

fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Copies a snapshot to `path`, and verifies it on the way. An older file there stays until the new one is durable.
pub(super) fn save(disk: &SharedDisk, mut frames: ChunkReader, path: &Path) -> io::Result<()> {
    let partial = path.with_added_extension("partial");
    let mut copy = || {
        remove::file(disk.as_ref(), &partial, Replacement::Source)?;
        let (file, mut offset) = (disk.open(&partial, OpenMode::CreateNew)?, 0);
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

/// Prepares an empty data directory, so that its node starts with the state in a backup.
pub(super) fn restore(
    disk: &SharedDisk,
    versions: &Versions,
    backup: &Path,
    dir: &Path,
) -> io::Result<LogId> {
    let (label, mut reader) = open_backup(disk, backup)?;
    let mut state = Vec::new();
    reader.read_to_end(&mut state)?;
    State::read(versions, Applied::default(), &state)
        .map_err(|why| at(backup)(io::Error::new(ErrorKind::InvalidData, why)))?;

    let staging = restore_dir(dir);
    let check_is_empty = || {
        if disk.list(dir)?.iter().all(|name| name == LOCK_FILE || staging.ends_with(name)) {
            return Ok(());
        }
        Err(io::Error::new(ErrorKind::DirectoryNotEmpty, "it is not empty; restore into a new directory"))
    };
    // Before the lock, which leaves a file, and after it, because a node may have run meanwhile.
    disk.create_dir_all(dir).and_then(|()| check_is_empty()).map_err(at(dir))?;
    let _lock = disk.lock_dir(dir).map_err(at(dir))?;
    check_is_empty()
        .and_then(|()| remove::tree(disk.as_ref(), &staging, Replacement::Source))
        .map_err(at(dir))?;
    // The new cluster determines its own members when it forms.
    let meta = SnapshotMeta { last: label.meta.last, configuration: Configuration::default() };
    let mut writer = SnapshotDir::open(disk.clone(), &staging, NO_CLUSTER)?.create(&meta)?;
    writer.write_all(&state)?;
    writer.commit()?;
    // An ancestor that this process may not open was not created by it, and needs no sync.
    dir.ancestors().for_each(|ancestor| _ = disk.sync_dir(ancestor));
    Ok(meta.last)
}
