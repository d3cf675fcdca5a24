//! The versions in a state whose values are lost or damaged.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;

use crate::command::Revision;
use crate::store::row::RowRef;

/// A version of a key whose value is lost or damaged.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DamagedVersion {
    /// The key.
    pub key: Bytes,
    /// The revision that wrote the value.
    pub revision: Revision,
    /// Whether it is the key's newest version. Otherwise it is history.
    pub is_current: bool,
}

impl fmt::Display for DamagedVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_current { "the value" } else { "an earlier value" };
        write!(f, "{kind} of \"{}\" (revision {})", self.key.escape_ascii(), self.revision)
    }
}

/// Collects such versions from rows that come in order.
#[derive(Default)]
pub(super) struct Losses {
    pub(super) found: Vec<DamagedVersion>,
    /// The places in `found` of those that are current.
    current: BTreeMap<Bytes, usize>,
}

impl Losses {
    pub(super) fn add(&mut self, row: RowRef<'_>, has_value: bool) {
        if let Some(earlier) = self.current.remove(row.key).and_then(|at| self.found.get_mut(at)) {
            earlier.is_current = false;
        }
        if !has_value {
            let key = Bytes::copy_from_slice(row.key);
            self.current.insert(key.clone(), self.found.len());
            self.found.push(DamagedVersion { key, revision: row.stamp.revision, is_current: true });
        }
    }
}
