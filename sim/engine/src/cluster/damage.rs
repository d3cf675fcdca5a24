//! Damages files as failing disks do: silently, and also in the durable content.
//!
//! Faults damage only data that was known to be durable. A node cannot tell damage to its last writes from writes that a
//! crash interrupted (`raft::wal`), so a cluster survives [that](lose_tail) only if nothing else fails.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft::core::Index;
use raft::disk::SharedDisk;

use crate::check::conservation;
use crate::env::disk::SimDisk;
use crate::plan::DamagedFile;
use crate::random::Random;

/// The size of the largest damaged part: a sector.
const BYTES_MAX: u64 = 512;
/// The first sector of the newest segment is never damaged. It can hold the only copy of the node's vote, and without
/// that the node never starts again.
pub(super) const HEADER_BYTES: u64 = 512;
pub(super) const PAGE_BYTES: u64 = 4096;

/// What a fault has written to a file.
#[derive(Clone)]
pub struct Mark {
    pub(super) path: PathBuf,
    at: u64,
    bytes: Vec<u8>,
}

impl Mark {
    /// Overwrites a part of a file.
    pub fn write(disk: &SimDisk, path: &Path, at: u64, bytes: Vec<u8>) -> Option<Self> {
        disk.damage(path, at, &bytes).ok().map(|()| Self { path: path.to_owned(), at, bytes })
    }

    /// Whether the file at `path` has this damage.
    pub(super) fn is_in(&self, disk: &SimDisk, path: &Path) -> bool {
        disk.content(path).is_ok_and(|content| {
            content.get(self.at as usize..).is_some_and(|rest| rest.starts_with(&self.bytes))
        })
    }
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes at {} of {}", self.bytes.len(), self.at, self.path.display())
    }
}

/// A part of a file.
pub struct Region {
    pub path: PathBuf,
    pub(super) from: u64,
    pub(super) to: u64,
}

impl Region {
    pub(crate) fn new(path: PathBuf, bytes: std::ops::Range<u64>) -> Self {
        Self { path, from: bytes.start, to: bytes.end }
    }
}

/// Damages a file in the data directory `dir`. Returns `None` if there is no such file.
pub(super) fn damage(disk: &SimDisk, dir: &Path, file: DamagedFile, random: &mut Random) -> Option<Mark> {
    let mut regions = match file {
        DamagedFile::Log => log_regions(disk, &dir.join("logs")),
        DamagedFile::Snapshot => files_in(disk, &dir.join("snapshots")),
        DamagedFile::Store => {
            lose_copy_of_current(disk, dir);
            files_in(disk, &dir.join("store"))
        }
    };
    regions.retain(|region| region.from < region.to);
    // Usually the newest file, which has the data that other nodes may not have.
    let last = regions.pop()?;
    let region = if regions.is_empty() || random.chance(600) { &last } else { random.pick(&regions) };
    damage_region(disk, region, random)
}

/// Removes the copy of the file that names the store. Damage to that file then loses the store.
pub(super) fn lose_copy_of_current(disk: &SimDisk, dir: &Path) {
    let is_copy = |path: &PathBuf| {
        path.parent() == Some(&dir.join("store")) && path.extension() == Some("current".as_ref())
    };
    disk.files().into_iter().map(|(path, _)| path).filter(is_copy).for_each(|path| _ = disk.lose_name(&path));
}

/// Damages the newest snapshot of a running node, unless the node still has to load it.
pub(super) fn damage_snapshot(
    disk: &SimDisk,
    dir: &Path,
    applied: Index,
    random: &mut Random,
) -> Option<Mark> {
    let mut files = files_in(disk, &dir.join("snapshots")).into_iter();
    let newest = files.rfind(|file| file.path.extension().is_some_and(|extension| extension == "snap"))?;
    let (index, _) = newest.path.file_name()?.to_str()?.split_once('-')?;
    if u64::from_str_radix(index, 16).ok()? > applied.0 {
        return None;
    }
    damage_region(disk, &newest, random)
}

/// Overwrites up to a sector of a region.
pub fn damage_region(disk: &SimDisk, region: &Region, random: &mut Random) -> Option<Mark> {
    let from = random.between(region.from, region.to - 1);
    let length = random.between(1, BYTES_MAX).min(region.to - from);
    let mut bytes = disk.content(&region.path).ok()?;
    bytes = bytes.drain(from as usize..(from + length) as usize).collect();
    // A lost sector, or flipped bits. The first byte changes in any case.
    match random.chance(300) {
        true => bytes.fill(0),
        false => bytes.iter_mut().for_each(|byte| *byte ^= random.between(1, 255) as u8),
    }
    Mark::write(disk, &region.path, from, bytes)
}

/// Clears the last writes to the log, which the log does not know to be durable.
pub(super) fn lose_tail(disk: &SimDisk, dir: &Path) -> Option<Mark> {
    let shared: SharedDisk = Arc::new(disk.clone());
    let segments = raft::wal::inspect(&shared, &dir.join("logs")).ok()?.segments;
    let newest = segments.into_iter().rfind(|segment| segment.is_live)?;
    let content = newest.content.ok().filter(|content| content.synced >= HEADER_BYTES)?;
    let length = content.end.checked_sub(content.synced).filter(|length| *length > 0)?;
    Mark::write(disk, &newest.path, content.synced, vec![0; length as usize])
}

/// Clears the end of the records in the log in `logs`, with their markers. That begins before the last write, so the segment's trailer
/// shows the loss. Small segments have no trailer, and are spared.
pub(super) fn clear_log_end(disk: &SimDisk, logs: &Path, random: &mut Random) -> Option<Mark> {
    let newest = |disk: &SimDisk| {
        let shared: SharedDisk = Arc::new(disk.clone());
        let segment = raft::wal::inspect(&shared, logs).ok()?.segments.pop()?;
        Some((segment.path, segment.content.ok()?))
    };
    let (path, content) = newest(disk)?;
    let zeros_from = |from: u64| Some(vec![0; content.end.checked_sub(from)? as usize]);
    // In a copy without these markers, only the trailer says how far the segment was synced.
    let copy = disk.durable_image();
    copy.damage(&path, HEADER_BYTES, &zeros_from(HEADER_BYTES)?).ok()?;
    let synced = newest(&copy)?.1.synced.min(content.end);
    if synced <= HEADER_BYTES {
        return None;
    }
    let from = random.between(synced.saturating_sub(PAGE_BYTES).max(HEADER_BYTES), synced - 1);
    // Clearing bytes that are zero anyway would harm only the last write.
    let last_nonzero =
        disk.content(&path).ok()?.get(..synced as usize)?.iter().rposition(|byte| *byte != 0)? as u64;
    let from = Some(from.min(last_nonzero)).filter(|from| *from >= HEADER_BYTES)?;
    Mark::write(disk, &path, from, zeros_from(from)?)
}

/// Changes the value in this region of a value file, and gives its record the matching checksum.
pub(super) fn swap_value(disk: &SimDisk, value: &Region) -> Option<Mark> {
    /// Flipping the highest bit of the last byte flips these bits of a CRC32C.
    const POLYNOMIAL: u32 = 0x82F6_3B78;
    let folder = value.path.parent()?;
    if !folder.ends_with("values") && !folder.ends_with("links") {
        return None;
    }
    let from = value.from.checked_sub(4)?;
    let mut record = disk.content(&value.path).ok()?.get(from as usize..value.to as usize)?.to_vec();
    let (checksum, payload) = record.split_first_chunk_mut()?;
    // The file may have two names, and must not be changed back.
    conservation::id_of(payload)?;
    *payload.last_mut()? ^= 0x80;
    *checksum = (u32::from_le_bytes(*checksum) ^ POLYNOMIAL).to_le_bytes();
    Mark::write(disk, &value.path, from, record)
}

/// The parts of the log that were known to be synced, oldest first.
pub(super) fn log_regions(disk: &SimDisk, dir: &Path) -> Vec<Region> {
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
pub fn files_in(disk: &SimDisk, dir: &Path) -> Vec<Region> {
    let files = disk.files().into_iter().filter(|(path, _)| path.parent() == Some(dir));
    files.map(|(path, bytes)| Region { path, from: 0, to: bytes }).collect()
}
