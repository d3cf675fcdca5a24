//! Backups: a snapshot file outside the data directory, from which a new cluster can form.

use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use super::state::State;
use super::versions::Versions;
use crate::core::{Configuration, LogId, NodeId, SnapshotMeta};
use crate::disk::remove::{self, Replacement};
use crate::disk::{LOCK_FILE, OpenMode, SharedDisk};
use crate::identity;
use crate::snapshot::backup::is_operators_file;
use crate::snapshot::{ChunkReader, NO_CLUSTER, Origin, SnapshotDir, open_backup, restore_dir};
use crate::state_machine::Applied;

/// In the order of their removal.
const IDENTITY_FILES: [&str; 2] = [identity::COPY_FILE, identity::IDENTITY_FILE];

fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Copies a snapshot to `path`, and verifies it on the way. An older file there stays until the new one is durable.
pub(super) fn save(
    disk: &SharedDisk,
    member: NodeId,
    mut frames: ChunkReader,
    path: &Path,
) -> io::Result<()> {
    // If two backups to one path shared their temporary file, one would rename the other's unfinished copy. So each member has its
    // own, and its backups take turns.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _turn = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    let partial = path.with_added_extension(format!("{}.partial", member.0));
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
