//! The addresses of a recovered member's former peers.
//!
//! Their majority may return between a recovery and its first start, and that start would stop it. The recovered member has
//! forgotten its old configuration, and the operator's list may be empty or half-written. So the recovery leaves the addresses
//! beside the recovered state, and the first start removes both.

use std::io;
use std::path::Path;

use super::{FORMER_PEERS, RESTORE, stage};
use crate::disk::{Disk, OpenMode};

/// How much of the file is read.
const BYTES_MAX: u64 = 1 << 20;

/// Writes the file, durably. It counts only once the recovery is committed, so it needs no atomic replace.
pub(crate) fn store(disk: &dyn Disk, dir: &Path, addresses: &[&str]) -> io::Result<()> {
    let folder = dir.join(RESTORE);
    stage(disk, &folder.join(FORMER_PEERS), addresses.join("\n").as_bytes())?;
    disk.sync_dir(&folder)
}

/// A recovery by release 0.3.0 has left none.
pub(crate) fn load(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<String>> {
    let path = dir.join(RESTORE).join(FORMER_PEERS);
    if !disk.exists(&path)? {
        return Ok(Vec::new());
    }
    let file = disk.open(&path, OpenMode::Read)?;
    let mut bytes = vec![0; file.len()?.min(BYTES_MAX) as usize];
    file.read_at(&mut bytes, 0)?;
    Ok(String::from_utf8_lossy(&bytes).split_whitespace().map(str::to_owned).collect())
}
