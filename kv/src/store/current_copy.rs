//! A copy of the file `CURRENT`, so that one flipped bit does not cost the whole store.
//!
//! It is the name of an empty file: the bytes of `CURRENT` in hex, and `.current`. So it needs no fsync of its own. Release 0.2.0 ignores
//! it, and it then names an earlier entry or a store that is gone. An intact `CURRENT` always wins.

use std::io::{self, ErrorKind};
use std::path::Path;

use raft::datadir;
use raft::disk::remove::{self, Replacement};
use raft::disk::{Disk, OpenMode};

/// The names of the copies in `dir`. There is one at most, unless a crash has interrupted a rename.
pub(crate) fn names(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<String>> {
    let all = if disk.exists(dir)? { disk.list(dir)? } else { Vec::new() };
    Ok(all.into_iter().filter(|name| name.ends_with(datadir::CURRENT_COPY_SUFFIX)).collect())
}

/// The bytes of the copy, if there is exactly one.
pub(super) fn read(disk: &dyn Disk, dir: &Path) -> io::Result<Option<Vec<u8>>> {
    let names = names(disk, dir)?;
    let [name] = &names[..] else { return Ok(None) };
    let byte = |at: usize| u8::from_str_radix(name.get(at..at + 2)?, 16).ok();
    Ok((0..name.len() - datadir::CURRENT_COPY_SUFFIX.len()).step_by(2).map(byte).collect())
}

/// Replaces the copy. Returns whether it was another one. The caller must sync the directory.
pub(super) fn write(disk: &dyn Disk, dir: &Path, bytes: &[u8]) -> io::Result<bool> {
    let name =
        bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>() + datadir::CURRENT_COPY_SUFFIX;
    let mut old = names(disk, dir)?;
    if old == [name.as_str()] {
        return Ok(false);
    }
    let (last, path) = (old.pop(), dir.join(name));
    for other in old {
        remove::file(disk, &dir.join(other), Replacement::NoData)?;
    }
    match last {
        Some(last) => disk.rename(&dir.join(last), &path)?,
        None => match disk.open(&path, OpenMode::CreateNew) {
            // A node must start on a full disk. The next checkpoint tries again.
            Err(error) if error.kind() == ErrorKind::StorageFull => {}
            created => drop(created?),
        },
    }
    Ok(true)
}
