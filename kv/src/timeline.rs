//! The approximate times of revisions.
//!
//! While revisions are made, the leader proposes a [`Mark`] a few times per second: a revision, and its own wall clock. Marks are
//! replicated state, so every member and every backup has them. They only serve operators, and no other state depends on them.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::command::Revision;

/// The first byte of the log entry with a mark. It needs cluster version 3.
const FORMAT: u8 = 7;

/// With more marks, the old ones are thinned out.
const MARKS_MAX: usize = 2048;

/// Says that a revision existed at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Mark {
    /// The newest revision that the leader had applied.
    pub revision: Revision,
    /// The leader's wall clock, in milliseconds since 1970.
    pub unix_ms: u64,
}

impl Mark {
    pub(crate) fn encode(self) -> Bytes {
        [&[FORMAT][..], &self.revision.to_le_bytes(), &self.unix_ms.to_le_bytes()].concat().into()
    }

    /// `None` if the payload is something else.
    pub(crate) fn decode(payload: &[u8]) -> Option<Self> {
        let (revision, unix_ms) = payload.strip_prefix(&[FORMAT])?.split_first_chunk()?;
        let unix_ms = u64::from_le_bytes(unix_ms.try_into().ok()?);
        Some(Self { revision: u64::from_le_bytes(*revision), unix_ms })
    }
}

/// The marks of readable revisions, in the order of the revisions. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeline(Arc<Vec<Mark>>);

impl Timeline {
    /// The newest revision that is known to have existed at a time. Leaders' clocks may differ, so marks are not sorted by time.
    #[must_use]
    pub fn at(&self, unix_ms: u64) -> Option<Mark> {
        let earlier = self.0.iter().filter(|mark| mark.unix_ms <= unix_ms || raft::mutant!("time-newest"));
        earlier.max_by_key(|mark| mark.unix_ms).copied()
    }

    /// The mark of the oldest revision.
    #[must_use]
    pub fn first(&self) -> Option<Mark> {
        self.0.first().copied()
    }

    /// Whether a mark of this revision would say something new.
    pub(crate) fn lacks(&self, revision: Revision) -> bool {
        self.0.last().is_none_or(|last| last.revision < revision)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Adds a mark, and removes those of revisions before `compacted`.
    pub(crate) fn add(&mut self, mark: Mark, compacted: Revision) {
        if !self.lacks(mark.revision) {
            return;
        }
        let marks = Arc::make_mut(&mut self.0);
        marks.push(mark);
        marks.retain(|mark| mark.revision >= compacted);
        if marks.len() > raft::drawn!(MARKS_MAX, 8) {
            // Removes the mark that leaves the smallest gap for its age, so the error stays proportional to the age.
            let gaps = marks.array_windows().map(|[before, this, after]| {
                let age_ms = u128::from(mark.unix_ms.abs_diff(this.unix_ms)) + 1;
                (u128::from(after.unix_ms.abs_diff(before.unix_ms)) << 32) / age_ms
            });
            let smallest = gaps.enumerate().min_by_key(|(_, gap)| *gap).map_or(0, |(at, _)| at + 1);
            marks.remove(smallest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timeline(marks: impl IntoIterator<Item = (Revision, u64)>) -> Timeline {
        let mut timeline = Timeline::default();
        marks.into_iter().for_each(|(revision, unix_ms)| timeline.add(Mark { revision, unix_ms }, 0));
        timeline
    }

    #[test]
    fn the_entry_does_not_change() {
        let (mark, bytes) =
            (Mark { revision: 2, unix_ms: 0x0103 }, b"\x07\x02\0\0\0\0\0\0\0\x03\x01\0\0\0\0\0\0");
        assert_eq!(mark.encode(), &bytes[..]);
        assert_eq!((Mark::decode(bytes), Mark::decode(&bytes[..16])), (Some(mark), None));
    }

    #[test]
    fn a_leader_with_a_wrong_clock_spoils_only_its_own_marks() {
        let mut timeline = timeline([(2, 100), (3, 200), (3, 250), (4, 9_000), (5, 1), (6, 500)]);
        let found = [0, 150, 200, 499, 600].map(|unix_ms| timeline.at(unix_ms).map(|mark| mark.revision));
        assert_eq!(found, [None, Some(2), Some(3), Some(3), Some(6)]);
        timeline.add(Mark { revision: 7, unix_ms: 700 }, 6);
        assert_eq!((timeline.at(499), timeline.len()), (None, 2));
    }

    #[test]
    fn the_error_of_old_times_is_a_small_part_of_their_age() {
        const END: u64 = 4_000;
        let timeline = timeline((0..=END).map(|revision| (revision, revision * 250)));
        assert_eq!(timeline.len(), MARKS_MAX);
        for revision in (0..=END).step_by(7) {
            let error = revision - timeline.at(revision * 250).unwrap().revision;
            assert!(error * 100 <= END - revision, "{error} marks are missing before {revision}");
        }
    }
}
