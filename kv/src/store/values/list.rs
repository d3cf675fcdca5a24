//! The value files of a store.

use std::ops::Deref;
use std::sync::Arc;

use super::ValueFile;
use crate::store::row::Position;

/// Files in the order of their positions, which do not overlap. Cheap to clone, and a clone keeps the files on disk.
#[derive(Clone, Default)]
pub(crate) struct FileList {
    files: Arc<[Arc<ValueFile>]>,
    /// The last position of each. A search in the files themselves would miss the processor's cache twice at each step.
    ends: Arc<[Position]>,
}

impl Deref for FileList {
    type Target = [Arc<ValueFile>];

    fn deref(&self) -> &Self::Target {
        &self.files
    }
}

impl FileList {
    /// Returns `None` if two of the files overlap.
    pub(crate) fn of(mut files: Vec<Arc<ValueFile>>) -> Option<Self> {
        files.sort_by_key(|file| file.table.first());
        let is_apart = files.iter().zip(files.iter().skip(1)).all(|(a, b)| a.table.last() < b.table.first());
        is_apart
            .then(|| Self { ends: files.iter().map(|file| file.table.last()).collect(), files: files.into() })
    }

    /// The same list without some files, and with others.
    pub(crate) fn changed(&self, removed: &[Arc<ValueFile>], added: &[Arc<ValueFile>]) -> Self {
        let kept = self.iter().filter(|file| removed.iter().all(|other| other.number != file.number));
        Self::of(kept.chain(added).cloned().collect()).unwrap_or_else(|| panic!("two value files overlap"))
    }

    /// The first file that ends at `position` or later.
    pub(crate) fn reaching(&self, position: Position) -> Option<&Arc<ValueFile>> {
        self.get(self.ends.partition_point(|end| *end < position))
    }

    /// A file that covers one of the positions from `first` to `last`.
    pub(crate) fn covering(&self, first: Position, last: Position) -> Option<&Arc<ValueFile>> {
        self.reaching(first).filter(|file| file.table.first() <= last)
    }

    /// The file and slot of a value.
    pub(crate) fn find(&self, position: Position) -> Option<(&Arc<ValueFile>, usize)> {
        let file = self.covering(position, position)?;
        Some((file, file.table.find(position)?))
    }

    /// The size of the largest file, or 0.
    pub(crate) fn largest_bytes(&self) -> u64 {
        self.iter().map(|file| file.table.bytes()).max().unwrap_or(0)
    }

    /// The size of all files.
    pub(crate) fn bytes(&self) -> u64 {
        self.iter().map(|file| file.table.bytes()).sum()
    }
}
