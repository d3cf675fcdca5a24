//! Damages the value files of running nodes. That is no reason for a node to stop, or to give up its store.

use std::path::PathBuf;

use kv::state_machine::KvReader;
use raft::disk::Disk;

use super::damaged_values::failure;
use super::{StepState, StoreSteps};
use crate::cluster::damage::{Mark, Region, damage_region, files_in};
use crate::cluster::data_dir;
use crate::env::disk::SimDisk;
use crate::random::Random;
use crate::report::Failure;

impl StepState {
    /// Repair would otherwise hide a value that a node has lost by itself.
    pub(crate) fn values_are_intact(&self, node: u8, reader: &KvReader) -> Result<(), Failure> {
        if reader.value_stats().damaged_values_total > 0 && !self.damaged_values.lock().contains(&node) {
            return Err(failure(
                "values are durable",
                node,
                "has a damaged value, but no fault has damaged one",
            ));
        }
        Ok(())
    }
}

impl StoreSteps<'_> {
    fn value_files(&self, node: u8) -> (SimDisk, Vec<Region>) {
        let disk = self.cluster.machine(node).disk().clone();
        let files = files_in(&disk, &data_dir(node).join("store/values"));
        (disk, files)
    }

    /// Damages or removes one value file, or with `is_all` removes all of them.
    pub(super) fn damage_values(&self, node: u8, is_all: bool, random: &mut Random) {
        self.state.damaged_values.lock().insert(node);
        let (disk, files) = self.value_files(node);
        let remove = |file: &Region| {
            disk.remove_file(&file.path).ok().map(|()| format!("{} is gone", file.path.display()))
        };
        let damaged = match &files[..] {
            [] => None,
            all if is_all => Some(all.iter().filter_map(remove).count())
                .map(|count| format!("all {count} value files are gone")),
            all => match random.pick(all) {
                file if random.chance(200) => remove(file),
                file => damage_region(&disk, file, random).map(|mark| mark.to_string()),
            },
        };
        self.cluster.note_damage(node, damaged);
    }

    /// The value files that have these bytes, each with their offset.
    fn find_value(&self, node: u8, value: &[u8]) -> Vec<(PathBuf, u64)> {
        let (disk, files) = self.value_files(node);
        let find = |file: Region| {
            let at = disk.content(&file.path).ok()?.windows(value.len()).position(|part| part == value)?;
            Some((file.path, at as u64))
        };
        files.into_iter().filter_map(find).collect()
    }

    pub(super) fn has_value(&self, node: u8, value: &[u8]) -> bool {
        !self.find_value(node, value).is_empty()
    }

    /// Flips a bit of a value that is stored as it is. Returns what the value has become.
    pub(super) fn flip_value(&self, node: u8, value: &[u8]) -> Vec<u8> {
        let mut damaged = value.to_vec();
        damaged[0] ^= 1;
        self.state.damaged_values.lock().insert(node);
        let (disk, _) = self.value_files(node);
        for (path, at) in self.find_value(node, value) {
            self.cluster.note_damage(node, Mark::write(&disk, &path, at, vec![damaged[0]]));
        }
        damaged
    }

    /// Whether a node has a snapshot file, intact or not.
    pub(super) fn has_snapshot(&self, node: u8) -> bool {
        let files = files_in(self.cluster.machine(node).disk(), &data_dir(node).join("snapshots"));
        files.iter().any(|file| file.path.extension() == Some("snap".as_ref()))
    }
}
