//! Storage of versions: blocks in an ordered engine, with an index in memory.
//!
//! ```text
//!   apply ──► active table ──freeze──► frozen table ──checkpoint job──► blocks (store.N)
//!     └─────► index (key ──► revisions and positions) ◄── reads, which get the values from the tables or blocks
//! ```
//!
//! - The *engine* keeps sorted rows on disk, behind the trait [`Store`]. There are two: sled ([`sled_engine`], the
//!   default) and memory ([`memory`], for fast simulation).
//! - Versions are stored in *blocks* of consecutive revisions, which are written once. When most of a store has been
//!   compacted, the rest is copied to a new store.
//! - Large values are in *value files* beside the engine, compressed.
//! - The *index* finds the versions of a key. It is in memory, and saved to a file from time to time. A start reads that
//!   file and the later blocks.
//! - The *cache* keeps values that were read one at a time.
//!
//! The reasons are in `docs/adr/0014-blocks-by-revision.md`.
//!
//! A read takes references to all of this under one lock, and then works without it. It still sees a consistent state:
//! versions are immutable, and a read only considers revisions that were published before it began. The *floor* is the
//! oldest revision that can be read. Versions are removed only when no read at the floor or later returns them, and the
//! floor is never above a revision that a read needs.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

use std::io;
use std::ops::ControlFlow;

mod anchored_dir;
pub(crate) mod block;
pub(crate) mod blocks;
mod bounds;
mod cache;
pub(crate) mod current_copy;
pub(crate) mod directory;
pub mod engine;
pub(crate) mod index;
pub(crate) mod lost;
pub mod memory;
pub(crate) mod panics;
pub mod power_safe;
pub(crate) mod recent;
pub(crate) mod row;
pub(crate) mod rows;
pub(crate) mod saved_index;
#[path = "sled.rs"]
pub mod sled_engine;
pub(crate) mod staged;
pub(crate) mod summary;
mod tombstones;
pub(crate) mod values;
pub(crate) mod varint;
pub(crate) mod versions;

pub use engine::{AfterFlush, StoreKind};
pub use memory::MemoryDisk;
#[expect(deprecated, reason = "its old path")]
pub use memory::MemoryPlatter;
pub use sled_engine::SledOptions;
pub(crate) use sled_engine::{BATCH_COPIES, store_bytes};

use bytes::Bytes;
use raft::state_machine::StateMachineError;

/// The engine failed or holds corrupt data. The node must stop (rule 2).
#[derive(Debug, thiserror::Error)]
#[error("{context}: {source}")]
pub struct StoreError {
    /// The failed operation and its object, such as "read" and a path.
    pub context: String,
    /// The cause.
    #[source]
    pub source: io::Error,
}

impl StoreError {
    /// Creates an error from an I/O error. `context` names the failed operation.
    pub fn io(context: impl Into<String>, source: io::Error) -> Self {
        Self { context: context.into(), source }
    }

    /// Creates an error for corrupt data. `context` names the failed operation, `what` the damage.
    pub fn corrupt(context: impl Into<String>, what: impl Into<String>) -> Self {
        Self { context: context.into(), source: io::Error::new(io::ErrorKind::InvalidData, what.into()) }
    }

    /// Creates an error for intact data that another release wrote. It must never be treated as damage.
    pub(crate) fn unknown_format(
        context: impl Into<String>,
        what: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> Self {
        Self { context: context.into(), source: io::Error::new(io::ErrorKind::Unsupported, what) }
    }

    pub(crate) fn is_unknown_format(&self) -> bool {
        self.source.kind() == io::ErrorKind::Unsupported
    }

    /// Whether a single value in a file is damaged. The rest of the store can be used.
    pub(crate) fn is_damaged_value(&self) -> bool {
        self.damaged_value().is_some()
    }

    pub(crate) fn damaged_value(&self) -> Option<values::DamagedValue> {
        self.source.get_ref()?.downcast_ref().copied()
    }

    /// Whether a single value is damaged, and its repair should not be waited for.
    pub(crate) fn is_absent_value(&self) -> bool {
        self.damaged_value().is_some_and(|value| value.outlook != values::Outlook::Sought)
    }

    /// Whether the data is corrupt or cut off. Otherwise the disk has failed, and the data may still be good.
    pub(crate) fn is_damage(&self) -> bool {
        matches!(self.source.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
    }
}

impl From<StoreError> for StateMachineError {
    fn from(error: StoreError) -> Self {
        Self { context: error.context, source: error.source }
    }
}

/// A change of one row: its key, and the new value or `None` to remove the row.
pub type RowChange = (Vec<u8>, Option<Vec<u8>>);

/// The size of the rows that these changes write.
fn added_bytes(changes: &[RowChange]) -> u64 {
    changes.iter().filter_map(|(key, value)| Some((key.len() + value.as_ref()?.len()) as u64)).sum()
}

/// The callback of a scan, which gets the key and value of each row. It must not call the store.
pub type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// A storage engine: rows sorted by the bytes of their keys.
///
/// Only [`flush`](Self::flush) makes changes durable. Everything written before the call survives a crash after it has
/// returned. Without a flush, a change may or may not survive.
pub trait Store: Send + Sync {
    /// Returns the value of one row.
    ///
    /// # Errors
    /// The disk failed.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// Calls `visit` with every row from `from` up to but not including `to`, in order, until `visit` breaks. This is
    /// not a snapshot: a row that changes during the scan may be seen before or after its change.
    ///
    /// # Errors
    /// The disk failed.
    fn scan(&self, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) -> Result<(), StoreError>;

    /// Changes rows atomically: after a crash, either all changes are there or none.
    ///
    /// # Errors
    /// The disk failed.
    fn write(&self, changes: Vec<RowChange>) -> Result<(), StoreError>;

    /// Adds rows with new keys, and removes others. After a crash, some of these changes may be there, and added rows
    /// may be empty. Use it for rows that no reader needs yet, and that would be written again after a crash.
    ///
    /// # Errors
    /// The disk failed.
    fn load(&self, changes: Vec<RowChange>) -> Result<(), StoreError>;

    /// Makes all earlier changes durable.
    ///
    /// # Errors
    /// The disk failed.
    fn flush(&self) -> Result<(), StoreError>;

    /// The maximum size of a row in bytes, key and value together.
    fn row_bytes_max(&self) -> usize;

    /// Returns the size on disk in bytes.
    ///
    /// # Errors
    /// The disk failed.
    fn disk_bytes(&self) -> Result<u64, StoreError>;

    /// Checks that its files are there, and can be written. Otherwise an idle member would count as a spare until its next flush.
    ///
    /// # Errors
    /// They are gone, or their file system is read-only.
    #[doc(hidden)]
    fn expect_files(&self) -> Result<(), StoreError> {
        Ok(())
    }
}
