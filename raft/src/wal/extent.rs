//! The *extent* of a log: which segments it must have.
//!
//! Segments show a gap between them, but not that the first or the last one is gone, or that the last one is truncated. A node would
//! then forget its vote, or take entries for compacted and so for committed. So the name of an empty file records both ends. It is
//! renamed after a segment is started and before anything is appended to it, and before old segments are removed.
//!
//! Release 0.2.0 ignores the file. It then names an older segment, and says nothing, or an older start, before which the state machine has
//! stored all entries. A log without the file is not damaged.

use crate::core::Index;
use crate::datadir;

const SUFFIX: &str = datadir::EXTENT_SUFFIX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Extent {
    /// The sequence number of the newest segment.
    pub(super) newest: u64,
    /// The least length of its file. Once the segment has a durable [trailer](super::trailer), this is where that ends.
    pub(super) bytes: u64,
    /// Only entries up to this one were compacted.
    pub(super) start: Index,
}

impl Extent {
    pub(super) fn name(self) -> String {
        format!("{:016x}-{:x}-{:x}{SUFFIX}", self.newest, self.bytes, self.start.0)
    }

    pub(super) fn named(name: &str) -> Option<Self> {
        let mut numbers =
            name.strip_suffix(SUFFIX)?.split('-').map(|digits| u64::from_str_radix(digits, 16).ok());
        let found =
            Self { newest: numbers.next()??, bytes: numbers.next()??, start: Index(numbers.next()??) };
        (found.name() == name).then_some(found)
    }

    /// The newest one among the sorted names in a directory.
    pub(super) fn among(names: &[String]) -> Option<Self> {
        names.iter().rev().find_map(|name| Self::named(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_does_not_change() {
        let extent = Extent { newest: 26, bytes: 4096, start: Index(255) };
        assert_eq!(Extent::named("000000000000001a-1000-ff.extent"), Some(extent));
        assert_eq!(Extent::named("000000000000001a-1000-ff-1.extent"), None);
    }
}
