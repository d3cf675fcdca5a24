//! Keeps the segments that a damaged log cuts off.
//!
//! If all members have damage in different entries, each has the last copy of some. So before a log is cut, the damaged segment and
//! all that are dropped get a second name, which release 0.2.0 ignores. The log never reads them: only a [`Salvage`](super::Salvage)
//! does. One is removed when the log has regained all lost entries, or when a snapshot has its entries.

use std::path::{Path, PathBuf};

use crate::core::Index;
use crate::datadir;
use crate::disk::SharedDisk;
use crate::disk::remove::{self, Replacement};

use super::WalError;
use super::error::Context;

const SUFFIX: &str = datadir::CUT_SUFFIX;

/// A segment that was cut off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cut {
    pub(super) sequence: u64,
    /// None of its entries after this one was part of the log.
    pub(super) through: Index,
}

impl Cut {
    fn name(self) -> String {
        format!("{:016x}-{:x}{SUFFIX}", self.sequence, self.through.0)
    }

    pub(super) fn named(name: &str) -> Option<Self> {
        let (sequence, through) = name.strip_suffix(SUFFIX)?.split_once('-')?;
        let number = |digits| u64::from_str_radix(digits, 16).ok();
        let found = Self { sequence: number(sequence)?, through: Index(number(through)?) };
        (found.name() == name).then_some(found)
    }
}

/// The segments that are kept in a log's directory.
pub(super) struct CutSegments {
    disk: SharedDisk,
    dir: PathBuf,
    all: Vec<Cut>,
}

impl CutSegments {
    pub(super) fn among(disk: SharedDisk, dir: &Path, names: &[String]) -> Self {
        Self { disk, dir: dir.to_owned(), all: names.iter().filter_map(|name| Cut::named(name)).collect() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Whether this segment is kept. Its file must not be reused then.
    pub(super) fn has(&self, sequence: u64) -> bool {
        self.all.iter().any(|cut| cut.sequence == sequence)
    }

    /// Keeps these segments, durably.
    pub(super) fn keep(&mut self, segments: &[(PathBuf, Cut)]) -> Result<(), WalError> {
        if segments.is_empty() || crate::mutant!("cut-not-kept") {
            return Ok(());
        }
        for (path, cut) in segments {
            if !self.has(cut.sequence) {
                // Without hard links it is copied, which a crash can interrupt.
                let staged = self.dir.join(datadir::CUT_STAGED);
                remove::file(&*self.disk, &staged, Replacement::Source).during("remove", &staged)?;
                self.disk.link(path, &staged).during("link", path)?;
                self.disk.rename(&staged, &self.dir.join(cut.name())).during("rename", &staged)?;
                self.all.push(*cut);
            }
        }
        self.disk.sync_dir(&self.dir).during("sync directory", &self.dir)
    }

    /// Removes the segments whose last entry satisfies `is_replaced`.
    pub(super) fn release(
        &mut self,
        by: Replacement,
        is_replaced: impl Fn(Index) -> bool,
    ) -> Result<(), WalError> {
        let released: Vec<Cut> = self.all.extract_if(.., |cut| is_replaced(cut.through)).collect();
        for cut in &released {
            let path = self.dir.join(cut.name());
            remove::file(&*self.disk, &path, by).during("remove", &path)?;
        }
        // A name must not reappear after its file was reused.
        if released.is_empty() {
            Ok(())
        } else {
            self.disk.sync_dir(&self.dir).during("sync directory", &self.dir)
        }
    }
}

/// The segments in `dir` that were cut off after damage and are still kept, oldest first. Each comes with the last entry that it may
/// have.
///
/// # Errors
/// The disk failed.
pub fn cut_segments(disk: &SharedDisk, dir: &Path) -> Result<Vec<(PathBuf, Index)>, WalError> {
    let names = disk.list(dir).during("list", dir)?;
    Ok(names.iter().filter_map(|name| Some((dir.join(name), Cut::named(name)?.through))).collect())
}
