//! Judges the answers that other clients get about keys: ranges, the events of watches, and backups.
//!
//! Each such answer names a revision. The entry that made it is committed by then, so the model has it.

use std::fmt::Display;
use std::ops::RangeInclusive;

use bytes::Bytes;
use etcd::proto::mvccpb;
use kv::command::{KeyRange, KeyValue, LeaseId, Range, RangeResult, Revision};
use kv::watch::{WatchEvent, WatchRequest};

use super::commands::{self, native_pair};
use super::keys::{Execution, Keys};
use super::replay::Replay;
use crate::explain::Site;
use crate::report::Failure;
use crate::workload::record::Effects;
use crate::workload::writer_of;

pub const RANGES: &str = "ranges are answered";
pub const LEASES: &str = "leases are reported as they are";
pub const EVENTS: &str = "watches report every change once and in order";

/// How an answer differs from the model's.
pub struct Difference {
    text: String,
    /// The first version that only one side has.
    version: Option<(Revision, Bytes)>,
}

impl From<String> for Difference {
    fn from(text: String) -> Self {
        Self { text, version: None }
    }
}

impl Difference {
    /// Says what was asked.
    #[must_use]
    pub fn of(self, what: impl Display) -> Self {
        Self { text: format!("{what}: {}", self.text), ..self }
    }

    pub(super) fn followed_by(self, lines: &str) -> Self {
        Self { text: self.text + lines, ..self }
    }

    pub fn failure(self, rule: &str, site: Site) -> Failure {
        let site =
            self.version.into_iter().fold(site, |site, (revision, key)| site.revision(revision).key(key));
        Failure::new(rule, self.text).at(site)
    }
}

/// A pair in a few words.
pub fn show_pair(pair: Option<&KeyValue>) -> String {
    const VALUE_BYTES_MAX: usize = 32;
    let Some(KeyValue { key, value, create_revision, mod_revision, version, lease }) = pair else {
        return "nothing".to_owned();
    };
    let key = key.escape_ascii();
    if *version == 0 {
        return format!("the deletion of {key} at revision {mod_revision}");
    }
    let lease = lease.map(|lease| format!(", lease {lease}")).unwrap_or_default();
    // What fills a value says nothing about its writer.
    let value = &value[value.iter().rposition(|byte| *byte == b'v').unwrap_or(0)..];
    let more = if value.len() > VALUE_BYTES_MAX { "…" } else { "" };
    let value = value[..value.len().min(VALUE_BYTES_MAX)].escape_ascii();
    format!(
        "{key} = \"{value}{more}\" of revision {mod_revision} (version {version}, created at {create_revision}{lease})"
    )
}

/// Finds the first difference between two lists of pairs.
pub fn same(found: &[KeyValue], expected: &[KeyValue]) -> Result<(), Difference> {
    let mut both = (0..found.len().max(expected.len())).map(|at| (found.get(at), expected.get(at)));
    let Some((found, expected)) = both.find(|(found, expected)| found != expected) else { return Ok(()) };
    let text = match found.zip(expected) {
        Some((found, expected))
            if found.key == expected.key && found.mod_revision == expected.mod_revision =>
        {
            let key = found.key.escape_ascii();
            format!(
                "{key} of revision {} has {}",
                found.mod_revision,
                crate::explain::difference(found, expected)
            )
        }
        _ => format!("it has {} instead of {}", show_pair(found), show_pair(expected)),
    };
    Err(Difference { text, version: expected.or(found).map(|pair| (pair.mod_revision, pair.key.clone())) })
}

impl Replay {
    /// The newest revision that is committed.
    pub fn revision(&self) -> Revision {
        self.newest().revision as Revision
    }

    pub fn compacted(&self) -> Revision {
        self.newest().compacted as Revision
    }

    /// Whether a lease that had a key still exists.
    pub fn has_lease(&self, lease: LeaseId) -> bool {
        self.newest().leases.contains_key(&lease.get().cast_signed())
    }

    /// Refuses a revision that the committed log has not made.
    pub fn has_revision(&self, revision: Revision) -> Result<(), Difference> {
        let newest = self.revision();
        if revision > newest {
            Err(format!("it names revision {revision}, but the last one is {newest}").into())
        } else {
            Ok(())
        }
    }

    fn keys(&self, revision: Revision) -> &Keys {
        &self.past[revision as usize]
    }

    /// The pair of a key at a revision, whether or not that is compacted.
    pub fn at(&self, key: &[u8], revision: Revision) -> Option<KeyValue> {
        self.keys(revision).get(key).cloned().map(native_pair)
    }

    /// The pairs in a range at a revision, in the order of their keys.
    pub fn pairs(&self, range: &KeyRange, revision: Revision) -> Vec<KeyValue> {
        self.keys(revision)
            .values()
            .filter(|pair| range.contains(&pair.key))
            .cloned()
            .map(native_pair)
            .collect()
    }

    /// The changes of these revisions in their order, with the previous pairs. A deletion has the version 0.
    pub fn events(&self, revisions: RangeInclusive<Revision>) -> impl Iterator<Item = WatchEvent> {
        revisions.flat_map(move |revision| {
            self.points[self.indexes[revision as usize]].state.changed.iter().map(move |key| {
                let deletion = mvccpb::KeyValue {
                    key: key.clone(),
                    mod_revision: revision as i64,
                    ..Default::default()
                };
                let kv = self.at(key, revision).unwrap_or_else(|| native_pair(deletion));
                WatchEvent { kv, prev_kv: self.at(key, revision - 1) }
            })
        })
    }

    /// The result of a read must be the model's at the revision that was asked for, or else at the one that it names.
    pub fn check_range(&self, range: &Range, found: &RangeResult) -> Result<(), Difference> {
        let revision = range.revision.unwrap_or(found.revision);
        let what = || format!("a read of {:?} at revision {revision}", range.range);
        self.has_revision(revision).map_err(|difference| difference.of(what()))?;
        let execution = Execution::new(&self.past[..=revision as usize], 0, &self.newest().leases);
        let expected = execution.range(&commands::range(range)).unwrap_or_default();
        let pairs: Vec<_> = expected.kvs.into_iter().map(native_pair).collect();
        same(&found.kvs, &pairs).map_err(|difference| difference.of(what()))?;
        match ((found.revision, found.count, found.more), (revision, expected.count as u64, expected.more)) {
            (found, expected) if found == expected => Ok(()),
            (found, expected) => {
                Err(format!("{range:?} has the revision, count and `more` {found:?} instead of {expected:?}")
                    .into())
            }
        }
    }

    /// These must be all events of a watch in these revisions. Previous pairs up to `compacted` may be missing.
    pub fn check_events(
        &self,
        WatchRequest { range, prev_kv, no_put, no_delete, .. }: &WatchRequest,
        revisions: RangeInclusive<Revision>,
        found: &[WatchEvent],
        compacted: Revision,
    ) -> Result<(), Difference> {
        let what = format!("the events of {range:?} in revisions {revisions:?}");
        if !revisions.is_empty() {
            self.has_revision(*revisions.end()).map_err(|difference| difference.of(&what))?;
        }
        let is_filtered = |event: &WatchEvent| if event.is_deletion() { *no_delete } else { *no_put };
        let expected: Vec<_> = self
            .events(revisions)
            .filter(|event| range.contains(&event.kv.key) && !is_filtered(event))
            .collect();
        let pairs = |events: &[WatchEvent]| events.iter().map(|event| event.kv.clone()).collect::<Vec<_>>();
        same(&pairs(found), &pairs(&expected)).map_err(|difference| difference.of(&what))?;
        for (found, expected) in found.iter().zip(expected) {
            if found.prev_kv.is_some() || found.kv.mod_revision > compacted.min(self.compacted()) {
                let wanted = expected.prev_kv.filter(|_| *prev_kv);
                same(found.prev_kv.as_slice(), wanted.as_slice()).map_err(|difference| {
                    difference.of(format_args!("before {}", show_pair(Some(&found.kv))))
                })?;
            }
        }
        Ok(())
    }

    /// The revisions at which the plan's operations have taken effect. Fails if one has done so twice.
    pub fn effects(&self) -> Result<Effects, Failure> {
        let mut effects = Effects::default();
        for WatchEvent { kv, .. } in
            self.events(1..=self.revision()).filter(|event| event.kv.key.starts_with(b"k"))
        {
            let key = String::from_utf8_lossy(&kv.key);
            if kv.version == 0 {
                effects.removed.entry(key.into_owned()).or_default().push(kv.mod_revision);
            } else if let Some(number) = writer_of(&String::from_utf8_lossy(&kv.value)) {
                effects.written.found(number, kv.mod_revision, &key)?;
            }
        }
        Ok(effects)
    }
}

#[cfg(test)]
mod tests {
    use kv::command::{Command, CommandBody, Operation, Put};
    use raft::core::{Entry, Index, Payload, Term};

    use super::*;
    use crate::scenario::Scenario;

    /// `k0` is written at the revisions 2 and 4, and `k1` at 3.
    fn model() -> Replay {
        let mut model = Replay::new(&Scenario::draw(0, Default::default()).workload);
        for (index, key) in (1..).zip(["k0", "k1", "k0"]) {
            let body = CommandBody::of(Operation::Put(Put::new(key, format!("v{index}"))));
            let payload = Payload::Command(Command { cluster_time_ms: 0, body }.encode());
            model.apply(&Entry { term: Term(1), index: Index(index), payload });
        }
        model
    }

    #[test]
    fn a_range_must_have_the_pairs_of_its_revision() {
        let (model, range) = (model(), Range::of(KeyRange::Prefix("k".into())));
        let right = RangeResult { revision: 3, kvs: model.pairs(&range.range, 3), more: false, count: 2 };
        assert!(model.check_range(&range, &right).is_ok());
        let wrong: [fn(&mut RangeResult); 4] = [
            |it| it.revision = 4,
            |it| it.revision = 5,
            |it| it.count = 1,
            |it| it.kvs[1].value = "v9".into(),
        ];
        for change in wrong {
            let mut found = right.clone();
            change(&mut found);
            assert!(model.check_range(&range, &found).is_err(), "{found:?}");
        }
    }

    #[test]
    fn a_watch_must_report_each_change_once_and_in_order() {
        let (model, request) =
            (model(), WatchRequest { prev_kv: true, ..WatchRequest::new(KeyRange::Prefix("k".into())) });
        let right: Vec<_> = model.events(2..=4).collect();
        assert!(right.len() == 3 && model.check_events(&request, 2..=4, &right, 0).is_ok());
        assert!(model.check_events(&request, 2..=5, &right, 0).is_err(), "it runs ahead");
        let wrong: [fn(&mut Vec<WatchEvent>); 4] =
            [|it| it.truncate(2), |it| it.swap(0, 1), |it| it.push(it[2].clone()), |it| it[2].prev_kv = None];
        for change in wrong {
            let mut found = right.clone();
            change(&mut found);
            assert!(model.check_events(&request, 2..=4, &found, 4).is_err(), "{found:?}");
        }
    }
}
