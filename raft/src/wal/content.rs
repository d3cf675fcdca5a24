//! The bytes of a whole segment, and which of them are unknown.

use std::ops::Range;
use std::path::Path;

use crate::disk::{File, read_despite_damage};

use super::WalError;
use super::error::Context;
use super::trailer::Trailer;

pub(super) struct Content {
    /// With zeros for bad sectors.
    pub(super) bytes: Vec<u8>,
    /// The parts that cannot be read or are missing, in order.
    pub(super) unknown: Vec<Range<u64>>,
}

impl Content {
    pub(super) fn read(file: &dyn File, path: &Path) -> Result<Self, WalError> {
        let len = file.len().during("get the length of", path)?;
        let mut bytes = vec![0; usize::try_from(len).unwrap_or(usize::MAX)];
        let Some(trailer_at) = Trailer::offset(len) else {
            let read = read_despite_damage(file, &mut bytes, 0).during("read", path)?;
            bytes.truncate(read.bytes);
            return Ok(Self { bytes, unknown: read.unreadable });
        };
        // The trailer is read first. Otherwise that of a running node could cover records that were written after they were read.
        let (front, back) = bytes.split_at_mut(trailer_at as usize);
        let rest = read_despite_damage(file, back, trailer_at).during("read", path)?;
        let records = read_despite_damage(file, front, 0).during("read", path)?;
        bytes.truncate(records.bytes + rest.bytes);
        Ok(Self { bytes, unknown: [records.unreadable, rest.unreadable].concat() })
    }

    /// Notes that the file had at least this length.
    pub(super) fn expecting(mut self, len: u64) -> Self {
        let missing = self.bytes.len() as u64..len;
        self.unknown.extend((!missing.is_empty()).then_some(missing));
        self
    }

    /// The first unknown offset in `part`.
    pub(super) fn first_unknown(&self, part: Range<u64>) -> Option<u64> {
        let overlaps = |unknown: &&Range<u64>| unknown.start < part.end && part.start < unknown.end;
        self.unknown.iter().find(overlaps).map(|unknown| unknown.start.max(part.start))
    }
}
