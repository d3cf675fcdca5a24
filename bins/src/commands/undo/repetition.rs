//! Notices that an undo with an age would take back an earlier one.
//!
//! An age means a later time at each run, so a repeated command can aim between the mistake and the undo that has mended it. No
//! write is marked as that of an undo. But each value that an undo has put back is one that its key had shortly before the new target.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv::command::KeyValue;
use kv::undo::{Change, Outcome};

use crate::cli::Moment;
use crate::output::terminal;

/// How long the earlier run may have taken, with the wait for its confirmation.
const RUN_MS_MAX: u64 = 60_000;

/// Finds the keys whose current value is one that they had before the target.
pub(super) struct Returns {
    /// The earliest target of a run with the same age that has ended after this one's target.
    pub(super) since_unix_ms: u64,
    current: BTreeMap<Bytes, KeyValue>,
    keys: BTreeSet<Bytes>,
}

impl Returns {
    /// `None` if the moment means the same at each run.
    pub(super) fn new(moment: Option<Moment>, current: &[KeyValue]) -> Option<Self> {
        let Some(Moment::Ago { unix_ms }) = moment else { return None };
        let age_ms = jiff::Timestamp::now().as_millisecond().max(0).cast_unsigned().saturating_sub(unix_ms);
        Some(Self {
            since_unix_ms: unix_ms.saturating_sub(age_ms + RUN_MS_MAX),
            current: current.iter().map(|pair| (pair.key.clone(), pair.clone())).collect(),
            keys: BTreeSet::new(),
        })
    }

    /// Takes a pair that was overwritten or deleted between `since_unix_ms` and the target.
    pub(super) fn note(&mut self, replaced: &KeyValue) {
        let current = self.current.get(&replaced.key);
        if current.is_some_and(|it| it.value == replaced.value && it.lease == replaced.lease) {
            self.keys.insert(replaced.key.clone());
        }
    }

    /// Says so if the plan deletes such a key, or at least half of it overwrites them. Fewer are taken for keys that alternate.
    pub(super) fn suspicion(&self, changes: &[Change]) -> Option<String> {
        let planned = || changes.iter().filter(|change| change.outcome == Outcome::Planned);
        let returned: Vec<_> = planned().filter(|change| self.keys.contains(&change.key)).collect();
        let (key, count) = (terminal::cell(&returned.first()?.key), returned.len());
        (returned.iter().any(|change| change.target.is_none()) || 2 * count >= planned().count()).then(|| {
            format!(
                "this may take back an earlier undo, because an age means a later time at each run: {count} of these keys, such as \
                 {key}, got an earlier value back after that time"
            )
        })
    }
}
