//! The places in a data directory that can have a copy of a value. A value is lost only if none of them has it, on any member.

use std::path::Path;

use raft::disk::SharedDisk;
use raft::snapshot::links_dir;

use super::salvage;
use crate::state_machine::repair::WantedValue;
use crate::store::values::{self, FileList};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// The value's own file, under any of its names.
    OwnFile,
    /// Other value files, also those of a lost store.
    OtherFiles,
    /// Files that were kept because they could not be read.
    Remains,
    /// The entry that has written the value.
    Log,
    /// In a recovery, the store of another survivor counts as one.
    Snapshots,
}

impl Place {
    /// The cheapest comes first.
    pub(super) const ALL: [Self; 5] =
        [Self::OwnFile, Self::OtherFiles, Self::Remains, Self::Log, Self::Snapshots];

    /// Whether a search reads far more than the value. A running member asks the others before that.
    pub(super) const fn is_slow(self) -> bool {
        matches!(self, Self::Log | Self::Snapshots)
    }
}

/// Reads the log and the snapshots, which a running member does in another way than a recovery.
pub(super) trait SlowPlaces {
    fn search_log(&mut self, wanted: &mut Vec<WantedValue>);
    fn search_snapshots(&mut self, wanted: &mut Vec<WantedValue>);
}

/// The folders of one data directory.
pub(super) struct Folders<'a> {
    pub(super) disk: &'a SharedDisk,
    pub(super) store: &'a Path,
    pub(super) snapshots: &'a Path,
    /// The value files of the state that lacks the values.
    pub(super) files: &'a FileList,
}

impl Folders<'_> {
    /// Searches the places that `is_due` accepts. Restores what it finds, and removes that from `wanted`. Blocks.
    pub(super) fn search(
        &self,
        is_due: fn(Place) -> bool,
        slow: &mut dyn SlowPlaces,
        wanted: &mut Vec<WantedValue>,
    ) {
        let links = links_dir(self.snapshots);
        for place in Place::ALL.into_iter().filter(|place| is_due(*place)) {
            match place {
                Place::OwnFile => {
                    let folders = [self.store.join(values::FOLDER), links.clone()];
                    salvage::from_files(wanted, &**self.disk, self.files, &folders);
                }
                Place::OtherFiles => salvage::from_tables(wanted, self.disk, self.store, &links),
                Place::Remains => salvage::from_remains(wanted, self.disk, self.store),
                Place::Log => slow.search_log(wanted),
                Place::Snapshots => slow.search_snapshots(wanted),
            }
        }
    }
}
