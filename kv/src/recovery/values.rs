//! Takes each damaged value of a rebuilt state from whichever survivor has it.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::Path;

use raft::datadir;
use raft::disk::SharedDisk;
use raft::recovery::{Damage, Source, Survivor};
use raft::snapshot::{self, OwnPart, SnapshotError, links_dir};

use super::{DataDir, Progress, RecoveryError, scratch};

use crate::state_machine::repair::{WantedValue, wanted_values};
use crate::state_machine::snapshot::{Part, StateReader};
use crate::state_machine::{KvReader, salvage};
use crate::store::StoreError;
use crate::store::row::Position;
use crate::store::values::{self, Content, Repair};

/// How much of a log is in memory at a time.
const LOG_BYTES: u64 = 1 << 20;

/// The values that the state is known to lack, and that can be read from revision `floor` on.
pub(super) fn lacking(reader: &KvReader, floor: u64) -> Result<Vec<WantedValue>, StoreError> {
    let (versions, _) = reader.versions();
    let mut wanted = Vec::new();
    for file in versions.blocks.files().iter() {
        wanted.extend(wanted_values(&versions, floor, file)?);
    }
    Ok(wanted)
}

/// Verifies all values of a state that was just loaded from a base of the survivor `owner`. Those that no survivor has are lost
/// afterwards. Returns how many were damaged.
pub(super) fn repair<D: raft::recovery::Recoverable<Error = RecoveryError> + AsRef<DataDir>>(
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
        let DataDir { path, kv, .. } = survivor.dir.as_ref();
        progress(format_args!("looking for {} damaged values in {}", wanted.len(), path.display()));
        let folders = [kv.dir.join(values::FOLDER), links_dir(&path.join(datadir::SNAPSHOTS))];
        salvage::from_files(&mut wanted, &*survivor.dir.as_ref().disk, &files, &folders);
        salvage::from_tables(&mut wanted, &survivor.dir.as_ref().disk, &kv.dir, &folders[1]);
        salvage::from_remains(&mut wanted, &survivor.dir.as_ref().disk, &kv.dir);
        for base in survivor.bases.clone() {
            let searched = match &base.source {
                _ if wanted.is_empty() => break,
                Source::Snapshot(path) => from_snapshot(&mut wanted, &survivor.dir.as_ref().disk, path),
                // The owner's temporary store is in use, and its value files were searched above.
                Source::Store if number != owner => from_store(&mut wanted, survivor.dir.as_ref(), progress),
                Source::Store | Source::Empty => Ok(()),
            };
            survivor.unless_damaged(searched)?;
        }
        if wanted.iter_mut().fold(false, |any, value| any | std::mem::take(&mut value.may_be_here)) {
            let text = format!(
                "a file in {} cannot be read, and may have a lost value; check the disk and the file's rights",
                survivor.dir.as_ref().path.display()
            );
            survivor.note(text);
        }
        for log in survivor.logs() {
            let state =
                (reader.applied().index, if reader.has_single_steps() { reader.revision() } else { 0 });
            salvage::from_log(
                &mut wanted,
                state,
                log.batches(log.start().index, log.last().index, LOG_BYTES),
            );
        }
    }
    wanted.iter().for_each(|value| value.file.repair(value.slot, Repair::Lost));
    Ok(damaged)
}

/// Searches the snapshots of a running member. Marks the values if one cannot be read.
pub(crate) fn from_snapshots(wanted: &mut Vec<WantedValue>, disk: &SharedDisk, dir: &Path) {
    let paths = snapshot::files(disk, dir);
    let mut is_whole = paths.is_ok();
    for path in paths.iter().flatten() {
        if !wanted.is_empty()
            && let Err(error) = from_snapshot(wanted, disk, path)
        {
            is_whole &= (error.damage().is_some() && !is_unreadable(&error))
                || raft::mutant!("unreadable-value-lost");
        }
    }
    wanted.iter_mut().for_each(|value| value.may_be_here |= !is_whole);
}

/// Whether a bad sector has caused the error. Its data may be intact.
fn is_unreadable(error: &RecoveryError) -> bool {
    let cause = match error {
        RecoveryError::Snapshot(error) => Some(error),
        RecoveryError::State(error) => error.source.get_ref().and_then(|inner| inner.downcast_ref()),
        _ => None,
    };
    cause.is_some_and(SnapshotError::is_unreadable)
}

fn from_snapshot(wanted: &mut Vec<WantedValue>, disk: &SharedDisk, path: &Path) -> Result<(), RecoveryError> {
    let from = OwnPart::open(disk, path)?;
    let mut left = wanted.drain(..).map(|value| (value.position(), value)).collect();
    let searched = from_own_part(&mut left, disk, from);
    wanted.extend(left.into_values());
    Ok(searched?)
}

/// Reads only the wanted records of the linked files.
fn from_own_part(
    left: &mut BTreeMap<Position, WantedValue>,
    disk: &SharedDisk,
    mut from: OwnPart,
) -> Result<(), StoreError> {
    let (_, mut state) = StateReader::open(&mut from)?;
    state.accepts_damaged_files = true;
    let mut reached = Position::default();
    while left.last_key_value().is_some_and(|(last, _)| *last > reached) {
        match state.next_part(&mut from, |_| {})? {
            Some(Part::File(Content { table, .. })) => {
                let Some(link) = from.take_link() else { continue };
                let found =
                    |_: &Position, value: &mut WantedValue| salvage::from_table(value, &**disk, table, &link);
                left.extract_if(table.first()..=table.last(), found).for_each(drop);
            }
            Some(Part::Block(block)) => {
                for row in block.rows().unwrap_or_default() {
                    if let Entry::Occupied(wanted) = left.entry(row.stamp.position())
                        && state.value(&block, row).is_some_and(|value| wanted.get().restore(&value))
                    {
                        wanted.remove();
                    }
                }
                reached = block.last;
            }
            None => break,
        }
    }
    Ok(())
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
