//! Selecting and reading keys.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{KeyValue, Revision};

/// Selects keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyRange {
    /// One key.
    Key(Bytes),
    /// All keys with this prefix. The empty prefix selects every key.
    Prefix(Bytes),
    /// The keys from `start` up to but not including `end`.
    HalfOpen {
        /// The first key.
        start: Bytes,
        /// The end of the range, which is not part of it.
        end: Bytes,
    },
    /// This key and all greater keys.
    From(Bytes),
}

impl KeyRange {
    /// Whether a key is in the range.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::Key(only) => key == only,
            Self::Prefix(prefix) => key.starts_with(prefix),
            Self::HalfOpen { start, end } => key >= &start[..] && key < &end[..],
            Self::From(start) => key >= &start[..],
        }
    }
}

/// Reads the pairs of a range at one revision. The filter applies first, then the order, then the limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    /// The keys to read.
    pub range: KeyRange,
    /// The revision to read at; `None` is the newest.
    pub revision: Option<Revision>,
    /// The maximum number of pairs to return; 0 sets no limit.
    pub limit: u64,
    /// Return the keys without their values.
    pub keys_only: bool,
    /// Return only the number of pairs.
    pub count_only: bool,
    /// Which of the pairs to return.
    pub filter: Filter,
    /// The order of the pairs.
    pub order: Order,
}

impl Range {
    /// Reads all pairs of a range at the newest revision, in key order.
    #[must_use]
    pub fn of(range: KeyRange) -> Self {
        Self {
            range,
            revision: None,
            limit: 0,
            keys_only: false,
            count_only: false,
            filter: Filter::default(),
            order: Order::default(),
        }
    }

    /// Whether the pairs are returned in key order, without a filter. Only such a range can be read page by page.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        let in_key_order =
            matches!(self.order, Order { by: OrderBy::Key, direction: None | Some(Direction::Ascending) });
        in_key_order && self.filter == Filter::default()
    }
}

/// Leaves out pairs by the revisions that created and last changed them. 0 sets no bound.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Filter {
    /// The lowest create revision.
    pub create_revision_min: Revision,
    /// The highest create revision.
    pub create_revision_max: Revision,
    /// The lowest mod revision.
    pub mod_revision_min: Revision,
    /// The highest mod revision.
    pub mod_revision_max: Revision,
}

impl Filter {
    /// Whether a pair with these revisions is returned.
    #[must_use]
    pub fn admits(&self, create_revision: Revision, mod_revision: Revision) -> bool {
        let within = |revision, min, max| revision >= min && (max == 0 || revision <= max);
        within(create_revision, self.create_revision_min, self.create_revision_max)
            && within(mod_revision, self.mod_revision_min, self.mod_revision_max)
    }
}

/// The order of the pairs of a range. Pairs that are equal in it come in key order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// The property that is compared.
    pub by: OrderBy,
    /// Without a direction, the order is ascending, but the limit is applied before: only the first pairs in key
    /// order, and one more, are sorted. etcd does the same, and programs see it.
    pub direction: Option<Direction>,
}

/// A property by which pairs are ordered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OrderBy {
    /// The key.
    #[default]
    Key,
    /// The number of changes since the key was created.
    Version,
    /// The revision that created the key.
    CreateRevision,
    /// The revision that last changed it.
    ModRevision,
    /// The value.
    Value,
}

/// The direction of an [`Order`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Direction {
    /// The smallest value first.
    Ascending,
    /// The largest value first.
    Descending,
}

/// The result of reading a [`Range`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeResult {
    /// The revision that was read.
    pub revision: Revision,
    /// At most `limit` pairs; none if only the count was requested.
    pub kvs: Vec<KeyValue>,
    /// Whether pairs are missing in `kvs` because of a limit.
    pub more: bool,
    /// The number of pairs in the range, regardless of the filter and the limit.
    pub count: u64,
}
