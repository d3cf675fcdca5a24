//! Reads the numbers and sizes that operators ask for. It needs only the index, and never the disk.

use std::convert::Infallible;
use std::ops::Bound;

use bytes::Bytes;

use super::operation_counts::OperationCounts;
use super::reader::KvReader;
use super::view::Pinned;

/// The keys that are visited while the index is locked, and how often a step does that.
const LOCKED_KEYS: usize = 256;
const LOCKS_PER_STEP: usize = 16;

impl KvReader {
    fn pin_newest(&self) -> Pinned {
        let Ok(view) = self.shared.pin(|now| Ok::<_, Infallible>(now.revision));
        view
    }

    pub(crate) fn operation_counts(&self) -> &OperationCounts {
        &self.shared.operations
    }

    /// The number of keys that exist. It looks at every page of the index, so call it on a worker.
    pub(crate) fn key_count(&self) -> u64 {
        let view = self.pin_newest();
        view.versions.index.keys(view.floor)
    }

    /// Runs one bounded step of passing each key that exists to `visit`, with the length of its value. Returns the `after` of
    /// the next step, or `None` at the end.
    pub(crate) fn visit_sizes(
        &self,
        mut after: Option<Bytes>,
        mut visit: impl FnMut(&[u8], u32),
    ) -> Option<Bytes> {
        let view = self.pin_newest();
        for _ in 0..LOCKS_PER_STEP {
            let from = after.as_deref().map_or(Bound::Included(&[][..]), Bound::Excluded);
            after = Some(view.versions.index.scan(from, None, view.floor, LOCKED_KEYS, |key, stamp| {
                if !stamp.is_deletion() {
                    visit(key, stamp.value_bytes);
                }
            })?);
        }
        after
    }
}
