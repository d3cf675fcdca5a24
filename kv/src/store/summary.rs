//! A row that describes all other rows of a store, so that a start notices if some are missing or old.
//!
//! When sled opens a store, it skips the rest of a damaged segment of its file without an error, and continues with the next
//! segment. Keys or leases can then be lost although the last checkpoint is there. The state hash does not show that, because it
//! describes what was applied.
//!
//! So each checkpoint ends with a summary, in the same atomic batch. Blocks never change, so their total size is enough. For
//! all other rows, it has the sum of their checksums.
//!
//! The blocks that a [saved index](super::saved_index) lists count as present. If one of them is missing, reading it fails.

use std::ops::ControlFlow;

use crc32c::{crc32c, crc32c_append};

use super::blocks::Blocks;
use super::{RowChange, Store, StoreError, rows};

fn checksum(key: &[u8], value: Option<&[u8]>) -> u32 {
    value.map_or(0, |value| crc32c_append(crc32c(key), value))
}

fn encode(checksums: u32, blocks: &Blocks) -> Vec<u8> {
    [&checksums.to_le_bytes()[..], &blocks.bytes().to_le_bytes()].concat()
}

/// Adds the summary to the last changes of a checkpoint or of a new store. All blocks must be written, and no row may change
/// twice.
pub(crate) fn add(blocks: &Blocks, batch: &mut Vec<RowChange>) -> Result<(), StoreError> {
    let engine = blocks.engine();
    let before = engine.get(rows::SUMMARY)?.unwrap_or_default();
    let mut checksums = before.first_chunk().copied().map_or(0, u32::from_le_bytes);
    for (key, value) in &*batch {
        let replaced = checksum(key, engine.get(key)?.as_deref());
        checksums = checksums.wrapping_sub(replaced).wrapping_add(checksum(key, value.as_deref()));
    }
    batch.push((rows::SUMMARY.to_vec(), Some(encode(checksums, blocks))));
    Ok(())
}

/// Whether a store that was just opened has the rows that its summary describes.
pub(crate) fn matches(blocks: &Blocks) -> Result<bool, StoreError> {
    let checksums = checksums(blocks.engine())?;
    Ok(blocks.engine().get(rows::SUMMARY)?.is_some_and(|summary| summary == encode(checksums, blocks)))
}

/// Whether an engine that was reopened still has the summary from `before`, and the other rows that this describes. Its blocks count as
/// present.
pub(crate) fn is_kept(engine: &dyn Store, before: Option<&[u8]>) -> Result<bool, StoreError> {
    let expected = before.and_then(<[u8]>::first_chunk).copied().map_or(0, u32::from_le_bytes);
    Ok(engine.get(rows::SUMMARY)?.as_deref() == before && checksums(engine)? == expected)
}

fn checksums(engine: &dyn Store) -> Result<u32, StoreError> {
    let mut checksums = 0_u32;
    engine.scan(&[], Some(rows::SUMMARY), &mut |key, value| {
        checksums = checksums.wrapping_add(checksum(key, Some(value)));
        ControlFlow::Continue(())
    })?;
    Ok(checksums)
}
