//! The damage of harsh runs: to any file, also of a running node, and whatever it loses.
//!
//! The last write to the log is damaged only together with earlier ones. Alone, that looks like a crash, and the node forgets what it has promised.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use raft::core::NodeId;
use raft::disk::SharedDisk;

use super::damage::{self, Mark, Region, files_in};
use super::{Cluster, Machine, data_dir, witnesses};
use crate::check::conservation::UsableFiles;
use crate::env::disk::SECTOR_BYTES;
use crate::env::disk::SimDisk;
use crate::plan::{Harm, Part};
use crate::random::Random;

impl Machine {
    /// Chooses a file of this kind, if there is one.
    pub(crate) fn region_of(&self, part: Part, random: &mut Random) -> Option<Region> {
        let (disk, dir) = (self.disk(), data_dir(self.node()));
        let values = [dir.join("store/values"), dir.join("snapshots/links")];
        let (logs, snapshots, current) = (dir.join("logs"), dir.join("snapshots"), dir.join("store/CURRENT"));
        let is_other = |path: &Path| {
            !values.iter().chain([&logs, &snapshots]).any(|folder| path.parent() == Some(folder))
        };
        let all = || disk.files().into_iter().map(|(path, bytes)| Region::new(path, 0..bytes));
        let mut regions: Vec<Region> = match part {
            Part::Record | Part::Values => values.iter().flat_map(|folder| files_in(disk, folder)).collect(),
            Part::Log => {
                let mut regions = damage::log_regions(disk, &logs);
                // The header of the newest segment too. It has the vote.
                regions
                    .last_mut()
                    .filter(|_| random.chance(200))
                    .into_iter()
                    .for_each(|newest| newest.from = 0);
                regions
            }
            Part::Snapshot => files_in(disk, &snapshots),
            Part::Store => all().filter(|file| file.path == current).collect(),
            // Otherwise the many files of one folder would hide the others.
            Part::Other => {
                let others: Vec<Region> = all().filter(|file| is_other(&file.path) && file.to > 0).collect();
                let folders: BTreeSet<_> =
                    others.iter().filter_map(|file| Some(file.path.parent()?.to_owned())).collect();
                let folder = folders.iter().nth(random.below(folders.len().max(1) as u64) as usize)?;
                others.into_iter().filter(|file| file.path.parent() == Some(folder)).collect()
            }
        };
        regions.retain(|region| region.from < region.to);
        (!regions.is_empty()).then(|| regions.swap_remove(random.range(0..regions.len())))
    }

    pub(crate) fn usable_files(&self) -> UsableFiles {
        let disk: SharedDisk = Arc::new(self.disk().process_crash_image());
        let log = (!self.was_hit(Part::Log))
            .then(|| raft::wal::inspect(&disk, &data_dir(self.node()).join("logs")).ok());
        let intact = log.flatten().filter(|log| log.fault.is_none() || !self.was_damaged());
        let segments = intact.into_iter().flat_map(|log| log.segments).filter(|segment| segment.is_live);
        UsableFiles {
            segments: segments.map(|segment| segment.path).collect(),
            has_tables: !(self.was_hit(Part::Store) && self.was_hit(Part::Other)),
        }
    }
}

impl Cluster {
    /// Damages a region of a file of a node.
    pub fn decay(&self, node: u8, region: &Region, part: Part, harm: Harm, random: &mut Random) {
        let disk = self.machine(node).disk().clone();

        // A running process would extend its newest segment with zeros, or write on without a name. That is damage to its last writes.
        let segments = || damage::log_regions(&disk, &data_dir(node).join("logs"));
        let is_open = part == Part::Log
            && self.machine(node).is_up()
            && segments().last().is_some_and(|last| last.path == region.path);
        let needs_stop = matches!(harm, Harm::ClearEnd | Harm::DestroyEnd);
        if needs_stop && (part != Part::Log || self.machine(node).is_up()) {
            return;
        }
        let harm =
            if is_open && matches!(harm, Harm::Truncate | Harm::Remove) { Harm::Overwrite } else { harm };
        if self.would_hide_damage(node, part, harm) {
            return;
        }
        let damaged = match harm {
            Harm::Copy => return self.copy_log(node),
            Harm::Extent => return self.note_damage(node, self.lose_extent(node, random)),
            Harm::PutBack => self.put_log_back(node),
            _ => do_harm(&disk, region, harm, is_open, random),
        };
        let Some(damaged) = damaged else { return };
        self.machine(node).hit(part);
        if part == Part::Store {
            damage::lose_copy_of_current(&disk, &data_dir(node));
            self.context().invariants.rules().stable_storage.store_damaged(NodeId(node.into()));
        }
        self.note_damage(node, Some(damaged));
    }

    /// Damages the first byte of each file in a folder of a node, or of one file.
    pub fn decay_all(&self, node: u8, part: Part, path: &str) {
        let (files, path) = (self.machine(node).disk().files(), data_dir(node).join(path));
        for (file, _) in files.into_iter().filter(|(file, _)| *file == path || file.parent() == Some(&path)) {
            self.decay(node, &Region::new(file, 0..1), part, Harm::Flip, &mut Random::new(0));
        }
    }

    /// Makes each sync of every disk take this long.
    pub(crate) fn slow_syncs(&self, sync_ns: u64) {
        self.machines().for_each(|node| self.machine(node).slow_syncs(sync_ns));
    }
}

/// Returns what it has done. `is_open`: a running node appends to its log after the region.
fn do_harm(
    disk: &SimDisk,
    region: &Region,
    harm: Harm,
    is_open: bool,
    random: &mut Random,
) -> Option<String> {
    let (path, at) = (&region.path, random.between(region.from, region.to - 1));
    let shown = path.display();
    // The next write makes this sector readable. Garbage before it would look like a torn last write; a real one comes from the page cache.
    let is_written_again = is_open && at / SECTOR_BYTES == region.to / SECTOR_BYTES;
    match harm {
        Harm::Flip => {
            let byte = *disk.content(path).ok()?.get(at as usize)?;
            Mark::write(disk, path, at, vec![byte ^ 1 << random.below(8)]).map(|mark| mark.to_string())
        }
        Harm::Overwrite => damage::damage_region(disk, region, random).map(|mark| mark.to_string()),
        Harm::Unreadable | Harm::Outage => disk
            .make_unreadable(path, at, harm == Harm::Outage || is_written_again)
            .ok()
            .map(|()| format!("byte {at} of {shown} cannot be read")),
        Harm::Truncate => disk.lose_end(path, at).ok().map(|()| format!("{shown} ends at {at}")),
        Harm::Remove => disk.lose_name(path).ok().map(|()| format!("{shown} is gone")),
        Harm::Swap => damage::swap_value(disk, region).map(|mark| format!("another value in {mark}")),
        Harm::ClearEnd => damage::clear_log_end(disk, path.parent()?, random)
            .map(|mark| format!("the end of the log in {mark}")),
        Harm::DestroyEnd => witnesses::destroy_end(disk, path.parent()?, random)
            .map(|mark| format!("the end of the log and its trailer in {mark}")),
        Harm::Trailer => witnesses::damage_trailer(disk, path.parent()?, random),
        Harm::Extent | Harm::Copy | Harm::PutBack => None,
    }
}
