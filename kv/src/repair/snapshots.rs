//! Looks for copies of values in snapshot files.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::Path;

use raft::disk::SharedDisk;
use raft::recovery::Damage;
use raft::snapshot::{self, OwnPart, SnapshotError};

use super::salvage;
use crate::recovery::RecoveryError;
use crate::state_machine::repair::WantedValue;
use crate::state_machine::snapshot::{Part, StateReader};
use crate::store::StoreError;
use crate::store::row::Position;
use crate::store::values::Content;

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

pub(super) fn from_snapshot(
    wanted: &mut Vec<WantedValue>,
    disk: &SharedDisk,
    path: &Path,
) -> Result<(), RecoveryError> {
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
