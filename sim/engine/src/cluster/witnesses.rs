//! The damage of harsh runs to what shows how far a log has come: its trailer and its extent, or the whole log against the store.
//!
//! Some witness always stays. A log without a current extent, and without the trailer or the segment that this would require, is exactly
//! what an earlier release leaves. And nothing shows that a log is an older copy unless another file is ahead of it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft::core::{Entry, Index, LogId, NodeId};
use raft::disk::SharedDisk;
use raft::wal::SegmentInspection;

use super::damage::{self, HEADER_BYTES, Mark, PAGE_BYTES, Region, files_in};
use super::{Cluster, data_dir};
use crate::check::invariants::durability;
use crate::env::disk::SimDisk;
use crate::plan::{Harm, Part};
use crate::random::Random;

/// The part of the last page that a trailer uses.
const TRAILER_BYTES: u64 = 142;

/// What has happened to the witnesses of one machine's log.
#[derive(Default)]
pub(super) struct LogWitnesses {
    was_extent_lost: bool,
    /// The disk at the time of [`Harm::Copy`].
    copy: Option<SimDisk>,
    /// Whether that log was put back. No process may start then.
    pub(super) is_older_copy: bool,
}

impl Cluster {
    /// Whether this harm would take the last witness of an earlier one.
    pub(super) fn would_hide_damage(&self, node: u8, part: Part, harm: Harm) -> bool {
        let machine = self.machine(node);
        if machine.witnesses.is_older_copy {
            return true;
        }
        if part != Part::Log || !machine.witnesses.was_extent_lost {
            return false;
        }
        let extent = current_extent(machine.disk(), &logs_of(node));
        match harm {
            Harm::Remove | Harm::Truncate => extent.is_none(),
            Harm::DestroyEnd | Harm::Trailer => !extent.is_some_and(|extent| requires_trailer(&extent)),
            _ => false,
        }
    }

    /// Removes the extent, or gives it the name that it had for the segment before. That is no excuse for anything that the node does.
    pub(super) fn lose_extent(&self, node: u8, random: &mut Random) -> Option<String> {
        let mut machine = self.machine(node);
        if machine.was_hit(Part::Log) {
            return None;
        }
        let path = current_extent(machine.disk(), &logs_of(node))?;
        let (newest, rest) = path.file_name()?.to_str()?.split_once('-')?;
        let before = u64::from_str_radix(newest, 16).ok()? - 1;
        machine.disk().lose_name(&path).ok()?;
        machine.witnesses.was_extent_lost = true;
        // A running node would leave the older name beside its own.
        if machine.is_up() || random.chance(500) {
            return Some(format!("{} is gone", path.display()));
        }
        machine.disk().put_file(&path.with_file_name(format!("{before:016x}-{rest}")), &[]).ok()?;
        Some(format!("{} is replaced by an older one", path.display()))
    }

    /// Keeps a copy of the log, if its node has completed its start and nothing is wrong with it.
    pub(super) fn copy_log(&self, node: u8) {
        let is_ready = self.view(node).is_some();
        let mut machine = self.machine(node);
        if is_ready && !machine.has_damage() {
            machine.witnesses.copy = Some(machine.disk().process_crash_image());
        }
    }

    /// Replaces the log of a stopped node with its copy, if the store shows that this is older.
    pub(super) fn put_log_back(&self, node: u8) -> Option<String> {
        let stored = self.machine(node).stored().0.checked_sub(1)?;
        let stored = self.context().invariants.rules().committed_log.entries().get(stored as usize)?.log_id();
        let mut machine = self.machine(node);
        let logs = logs_of(node);
        let copy = machine.witnesses.copy.take()?;
        trailer_offset(&newest_segment(&copy, &logs)?)?;
        let found = durability::recovered(
            copy.process_crash_image(),
            &data_dir(node),
            NodeId(node.into()),
            Index::ZERO,
        )?;
        let lost = found.damage.map_or(LogId::ZERO, |damage| damage.last);
        let end = found.entries.last().map_or(found.prev, Entry::log_id).max(lost);
        if end >= stored || machine.is_up() || machine.was_hit(Part::Other) {
            return None;
        }
        for file in files_in(machine.disk(), &logs) {
            machine.disk().lose_name(&file.path).ok()?;
        }
        for file in files_in(&copy, &logs) {
            machine.disk().put_file(&file.path, &copy.content(&file.path).ok()?).ok()?;
        }
        machine.witnesses.is_older_copy = true;
        Some(format!("{} is an older copy that ends with {end}", logs.display()))
    }
}

fn logs_of(node: u8) -> PathBuf {
    data_dir(node).join("logs")
}

fn newest_segment(disk: &SimDisk, logs: &Path) -> Option<SegmentInspection> {
    let shared: SharedDisk = Arc::new(disk.process_crash_image());
    raft::wal::inspect(&shared, logs).ok()?.segments.pop()
}

/// A segment of less than two pages has no trailer.
fn trailer_offset(segment: &SegmentInspection) -> Option<u64> {
    (segment.bytes >= 2 * PAGE_BYTES).then(|| (segment.bytes / PAGE_BYTES - 1) * PAGE_BYTES)
}

/// The extent, if it names the newest segment.
fn current_extent(disk: &SimDisk, logs: &Path) -> Option<PathBuf> {
    let paths: Vec<PathBuf> = files_in(disk, logs).into_iter().map(|file| file.path).collect();
    let last_with = |extension: &str| paths.iter().rfind(|path| path.extension() == Some(extension.as_ref()));
    let extent = last_with("extent")?;
    let sequence = last_with("wal")?.file_stem()?.to_str()?;
    extent.file_name()?.to_str()?.starts_with(sequence).then(|| extent.clone())
}

/// Whether the length in the name of an extent ends with a trailer.
fn requires_trailer(extent: &Path) -> bool {
    let bytes = || u64::from_str_radix(extent.file_name()?.to_str()?.split('-').nth(1)?, 16).ok();
    bytes().is_some_and(|bytes| bytes % PAGE_BYTES == TRAILER_BYTES)
}

/// Overwrites the newest segment from its last write, or up to a page before that, to the end of its file.
pub(super) fn destroy_end(disk: &SimDisk, logs: &Path, random: &mut Random) -> Option<Mark> {
    let segment = newest_segment(disk, logs)?;
    trailer_offset(&segment)?;
    let content = segment.content.ok()?;
    let synced = content.synced.min(content.end);
    let earliest = synced.saturating_sub(PAGE_BYTES).max(HEADER_BYTES);
    let from = if random.chance(300) { synced } else { random.between(earliest, synced) };
    let filler = *random.pick(&[0, 0xA5]);
    Mark::write(disk, &segment.path, from, vec![filler; (segment.bytes - from) as usize])
}

/// Overwrites the trailer of the newest segment, or makes it unreadable.
pub(super) fn damage_trailer(disk: &SimDisk, logs: &Path, random: &mut Random) -> Option<String> {
    let segment = newest_segment(disk, logs)?;
    let at = trailer_offset(&segment)?;
    if random.chance(300) {
        disk.make_unreadable(&segment.path, at, false).ok()?;
        return Some(format!("the trailer of {} cannot be read", segment.path.display()));
    }
    let mark = if random.chance(500) {
        Mark::write(disk, &segment.path, at, vec![*random.pick(&[0, 0xA5]); PAGE_BYTES as usize])?
    } else {
        damage::damage_region(disk, &Region::new(segment.path, at..at + TRAILER_BYTES), random)?
    };
    Some(format!("the trailer in {mark}"))
}
