//! Damages files as failing disks do: silently, and also in the durable content.
//!
//! Only data that was known to be durable is damaged. A node cannot tell damage to its last writes from writes that a
//! crash interrupted, and no node survives that (`raft::wal`).

use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft::disk::SharedDisk;

use crate::env::disk::SimDisk;
use crate::plan::DamagedFile;
use crate::random::Random;

/// The size of the largest damaged part: a sector.
const BYTES_MAX: u64 = 512;
/// The first sector of the newest segment is never damaged. It can hold the only copy of the node's vote, and without
/// that the node never starts again.
const HEADER_BYTES: u64 = 512;

/// A part of a file.
struct Region {
    path: PathBuf,
    from: u64,
    to: u64,
}

/// Damages a file in the data directory `dir`. Returns a description, or `None` if there is no such file.
pub(super) fn damage(disk: &SimDisk, dir: &Path, file: DamagedFile, random: &mut Random) -> Option<String> {
    let mut regions = match file {
        DamagedFile::Log => log_regions(disk, &dir.join("logs")),
        DamagedFile::Snapshot => files_in(disk, &dir.join("snapshots")),
        DamagedFile::Store => files_in(disk, &dir.join("store")),
    };
    regions.retain(|region| region.from < region.to);
    // Usually the newest file, which has the data that other nodes may not have.
    let last = regions.pop()?;
    let region = if regions.is_empty() || random.chance(600) { &last } else { random.pick(&regions) };
    let from = random.between(region.from, region.to - 1);
    let length = random.between(1, BYTES_MAX).min(region.to - from);
    let mut bytes = disk.content(&region.path).ok()?;
    bytes = bytes.drain(from as usize..(from + length) as usize).collect();
    // A lost sector, or flipped bits. The first byte changes in any case.
    match random.chance(300) {
        true => bytes.fill(0),
        false => bytes.iter_mut().for_each(|byte| *byte ^= random.between(1, 255) as u8),
    }
    disk.damage(&region.path, from, &bytes).ok()?;
    Some(format!("{length} bytes at {from} of {}", region.path.display()))
}

/// The parts of the log that were known to be synced, oldest first.
fn log_regions(disk: &SimDisk, dir: &Path) -> Vec<Region> {
    let shared: SharedDisk = Arc::new(disk.clone());
    let Ok(found) = raft::wal::inspect(&shared, dir) else { return Vec::new() };
    let live = found.segments.into_iter().filter(|segment| segment.is_live);
    let mut regions: Vec<Region> = live
        .filter_map(|segment| {
            let content = segment.content.ok()?;
            Some(Region { path: segment.path, from: 0, to: content.synced.min(content.end) })
        })
        .collect();
    if let Some(newest) = regions.last_mut() {
        newest.from = HEADER_BYTES;
    }
    regions
}

/// All files in a directory.
fn files_in(disk: &SimDisk, dir: &Path) -> Vec<Region> {
    let files = disk.files().into_iter().filter(|(path, _)| path.parent() == Some(dir));
    files.map(|(path, bytes)| Region { path, from: 0, to: bytes }).collect()
}
