//! Takes each damaged value of a rebuilt state from whichever survivor has it.

use raft::datadir;
use raft::recovery::{Recoverable, Source, Survivor};

use super::places::{Folders, SlowPlaces};
use super::salvage;
use super::snapshots::from_snapshot;
use crate::recovery::{DataDir, Progress, RecoveryError, scratch};
use crate::state_machine::KvReader;
use crate::state_machine::repair::{WantedValue, wanted_values};
use crate::store::StoreError;
use crate::store::values::Repair;

/// How much of a log is in memory at a time.
const LOG_BYTES: u64 = 1 << 20;

/// The values that the state is known to lack, and that can be read from revision `floor` on.
pub(crate) fn lacking(reader: &KvReader, floor: u64) -> Result<Vec<WantedValue>, StoreError> {
    let (versions, _) = reader.versions();
    let mut wanted = Vec::new();
    for file in versions.blocks.files().iter() {
        wanted.extend(wanted_values(&versions, floor, file)?);
    }
    Ok(wanted)
}

/// Verifies all values of a state that was just loaded from a base of the survivor `owner`. Those that no survivor has are lost
/// afterwards. Returns how many were damaged.
pub(crate) fn repair<D: Recoverable<Error = RecoveryError> + AsRef<DataDir>>(
    reader: &KvReader,
    survivors: &mut [Survivor<D>],
    owner: usize,
    progress: Progress<'_>,
) -> Result<usize, RecoveryError> {
    let files = reader.value_files().1;
    for (done, file) in files.iter().enumerate() {
        progress(format_args!("verifying the values: file {} of {}", done + 1, files.len()));
        reader.verify_file(file);
    }
    // The entries in the log may read any version that is not compacted.
    let mut wanted = lacking(reader, reader.compacted())?;
    let damaged = wanted.len();
    for (number, survivor) in survivors.iter_mut().enumerate() {
        if wanted.is_empty() || (number != owner && raft::mutant!("recover-one-survivor")) {
            continue;
        }
        let DataDir { disk, path, kv, .. } = survivor.dir.as_ref().clone();
        progress(format_args!("looking for {} damaged values in {}", wanted.len(), path.display()));
        let folders =
            Folders { disk: &disk, store: &kv.dir, snapshots: &path.join(datadir::SNAPSHOTS), files: &files };
        let mut slow = OfSurvivor { survivor, reader, is_owner: number == owner, progress, failure: None };
        folders.search(|_| true, &mut slow, &mut wanted);
        slow.failure.map_or(Ok(()), Err)?;
        if wanted.iter_mut().fold(false, |any, value| any | std::mem::take(&mut value.may_be_here)) {
            let text = format!(
                "a file in {} cannot be read, and may have a lost value; check the disk and the file's rights",
                path.display()
            );
            survivor.note(text);
        }
    }
    wanted.iter().for_each(|value| value.file.repair(value.slot, Repair::Lost));
    Ok(damaged)
}

/// The log, the snapshots and the store of one survivor.
struct OfSurvivor<'a, 'p, D: Recoverable> {
    survivor: &'a mut Survivor<D>,
    /// The state that lacks the values.
    reader: &'a KvReader,
    /// Whether that state was loaded from this survivor.
    is_owner: bool,
    progress: Progress<'p>,
    /// An error that is no damage.
    failure: Option<RecoveryError>,
}

impl<D: Recoverable<Error = RecoveryError> + AsRef<DataDir>> SlowPlaces for OfSurvivor<'_, '_, D> {
    fn search_log(&mut self, wanted: &mut Vec<WantedValue>) {
        for log in self.survivor.logs() {
            let batches = log.batches(log.start().index, log.last().index, LOG_BYTES);
            salvage::from_log(wanted, salvage::point_of(self.reader), batches);
        }
    }

    fn search_snapshots(&mut self, wanted: &mut Vec<WantedValue>) {
        for base in self.survivor.bases.clone() {
            let dir = self.survivor.dir.as_ref();
            let searched = match &base.source {
                _ if wanted.is_empty() || self.failure.is_some() => break,
                Source::Snapshot(path) => from_snapshot(wanted, &dir.disk, path),
                // The owner's temporary store is in use, and its value files were searched before.
                Source::Store if !self.is_owner => from_store(wanted, dir, self.progress),
                Source::Store | Source::Empty => Ok(()),
            };
            self.failure = self.survivor.unless_damaged(searched).err();
        }
    }
}

fn from_store(
    wanted: &mut Vec<WantedValue>,
    dir: &DataDir,
    progress: Progress<'_>,
) -> Result<(), RecoveryError> {
    scratch::read_store(dir, progress, |versions, _| {
        wanted.retain(|value| !versions.value(&value.row.stamp).is_ok_and(|found| value.restore(&found)));
        Ok(())
    })
}
