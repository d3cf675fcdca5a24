//! Reads a range in steps, so that a large range does not hold up other reads.

use super::range::{Found, Page, ReadError, State};
use super::reader::KvReader;
use super::view::Pinned;
use crate::command::{Caller, KeyRange, Range, RangeResult};
use crate::store::staged::Staged;
use crate::store::versions::Values;

/// The number of keys that a step looks at.
pub(super) const KEYS: usize = 16 << 10;
/// The size of the values that a step reads.
const BYTES: usize = 1 << 20;
/// The first step shares its worker with reads of single keys. So it looks at fewer keys, and reads only values that are tiny
/// together.
const FIRST_KEYS: usize = 1 << 10;
const FIRST_BYTES: usize = 64 << 10;

/// A range that is being read. All steps see the same revision.
pub(crate) struct Reading {
    view: Pinned,
    range: Range,
    page: Page,
    bytes_max: usize,
    found: Found,
    /// Set once all keys are found.
    values: Option<Values>,
}

/// The outcome of a step.
pub(crate) enum Step {
    Done(RangeResult),
    /// The result would be larger than allowed.
    TooLarge,
    Next(Box<Reading>),
}

impl KvReader {
    /// Runs the first step of a read of a range, or of a page of it, if `caller` may read it. The read ends early if the
    /// result would have more than `bytes_max` bytes.
    pub(crate) fn begin(
        &self,
        caller: &Caller,
        (range, page): (Range, Page),
        bytes_max: usize,
    ) -> Result<Step, ReadError> {
        let view = self.pin_for(caller, &range)?;
        let reading = Reading { view, range, page, bytes_max, found: Found::default(), values: None };
        Box::new(reading).step_up_to(raft::drawn!(FIRST_KEYS), raft::drawn!(FIRST_BYTES))
    }
}

impl Reading {
    /// Runs the next step.
    pub(crate) fn step(self: Box<Self>) -> Result<Step, ReadError> {
        self.step_up_to(raft::drawn!(KEYS), usize::MAX)
    }

    /// Looks at `keys_max` keys. Begins to read values only if all pairs are found, and have at most `found_bytes_max`.
    fn step_up_to(mut self: Box<Self>, keys_max: usize, found_bytes_max: usize) -> Result<Step, ReadError> {
        let Self { view, range, page, bytes_max, found, values } = &mut *self;
        let values = match values {
            Some(values) => values,
            None => {
                let state =
                    State { versions: &view.versions, revision: view.floor, staged: &Staged::default() };
                let is_complete = state.find(range, page, found, keys_max);
                if found.bytes() > *bytes_max {
                    return Ok(Step::TooLarge);
                }
                if !is_complete {
                    return Ok(Step::Next(self));
                }
                let stamps = found.stamps(range);
                if let (KeyRange::Key(_), [stamp]) = (&range.range, stamps.as_slice()) {
                    let value = view.versions.value_to_cache(stamp)?;
                    return Ok(Step::Done(std::mem::take(found).result(range, view.floor, vec![value])));
                }
                values.insert(Values::of(&stamps))
            }
        };
        if found.bytes() > found_bytes_max || !view.versions.read_values(values, raft::drawn!(BYTES))? {
            return Ok(Step::Next(self));
        }
        let (values, found) = (std::mem::take(&mut values.read), std::mem::take(found));
        Ok(Step::Done(found.result(range, view.floor, values)))
    }
}
