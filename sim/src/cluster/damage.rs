//! Damages files as failing disks do: silently, and also in the durable content.
//!
//! Faults damage only data that was known to be durable. A node cannot tell damage to its last writes from writes that a
//! crash interrupted (`raft::wal`), so a cluster survives [that](lose_tail) only if nothing else fails.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft::core::Index;
use raft::disk::{Disk, SharedDisk};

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
    damage_region(disk, region, random)
}

/// Damages the newest snapshot of a running node, unless the node still has to load it.
pub(super) fn damage_snapshot(
    disk: &SimDisk,
    dir: &Path,
    applied: Index,
    random: &mut Random,
) -> Option<String> {
    let mut files = files_in(disk, &dir.join("snapshots")).into_iter();
    let newest = files.rfind(|file| file.path.extension().is_some_and(|extension| extension == "snap"))?;
    let (index, _) = newest.path.file_name()?.to_str()?.split_once('-')?;
    if u64::from_str_radix(index, 16).ok()? > applied.0 {
        return None;
    }
    damage_region(disk, &newest, random)
}

/// Damages or removes one value file, or with `is_all` removes all of them.
pub(super) fn damage_values(disk: &SimDisk, dir: &Path, is_all: bool, random: &mut Random) -> Option<String> {
    let files = Some(files_in(disk, &dir.join("store/values"))).filter(|files| !files.is_empty())?;
    if is_all {
        files.iter().try_for_each(|file| disk.remove_file(&file.path)).ok()?;
        return Some("all value files are gone".to_owned());
    }
    let file = random.pick(&files);
    if random.chance(200) {
        return disk.remove_file(&file.path).ok().map(|()| format!("{} is gone", file.path.display()));
    }
    damage_region(disk, file, random)
}

/// The value files that have these bytes, each with their offset.
pub(super) fn find_value(disk: &SimDisk, dir: &Path, value: &[u8]) -> Vec<(PathBuf, u64)> {
    let find = |file: Region| {
        let at = disk.content(&file.path).ok()?.windows(value.len()).position(|part| part == value)?;
        Some((file.path, at as u64))
    };
    files_in(disk, &dir.join("store/values")).into_iter().filter_map(find).collect()
}

/// Flips a bit of a value that is stored as it is.
pub(super) fn flip_value(disk: &SimDisk, dir: &Path, value: &[u8]) -> Option<String> {
    let found = find_value(disk, dir, value);
    found.iter().try_for_each(|(path, at)| disk.damage(path, *at, &[value[0] ^ 1])).ok()?;
    found.last().map(|(path, at)| format!("a bit at {at} of {}", path.display()))
}

fn damage_region(disk: &SimDisk, region: &Region, random: &mut Random) -> Option<String> {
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

/// Clears the last writes to the log, which the log does not know to be durable.
pub(super) fn lose_tail(disk: &SimDisk, dir: &Path) -> Option<String> {
    let shared: SharedDisk = Arc::new(disk.clone());
    let segments = raft::wal::inspect(&shared, &dir.join("logs")).ok()?.segments;
    let newest = segments.into_iter().rfind(|segment| segment.is_live)?;
    let content = newest.content.ok().filter(|content| content.synced >= HEADER_BYTES)?;
    let length = content.end.checked_sub(content.synced).filter(|length| *length > 0)?;
    disk.damage(&newest.path, content.synced, &vec![0; length as usize]).ok()?;
    Some(format!("the last {length} bytes of {}", newest.path.display()))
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
