//! Every version of every key, as the ledger has read them. Compaction removes nothing here.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::Bytes;
use kv::command::{KeyRange, KeyValue, Revision};
use kv::watch::WatchEvent;

/// The store's whole history. A deletion has the version 0.
#[derive(Default)]
pub struct Versions {
    by_key: BTreeMap<Bytes, Vec<KeyValue>>,
    /// In the order of the keys.
    by_revision: BTreeMap<Revision, Vec<WatchEvent>>,
}

impl Versions {
    /// Adds the next revision, at which these pairs exist. `before` are those of the last one. Both are sorted by key.
    pub(super) fn add(&mut self, revision: Revision, before: &[KeyValue], pairs: &[KeyValue]) {
        let written = pairs.iter().filter(|pair| pair.mod_revision == revision).cloned();
        let is_gone = |old: &&KeyValue| pairs.binary_search_by(|pair| pair.key.cmp(&old.key)).is_err();
        let deleted = before.iter().filter(is_gone).map(|old| KeyValue {
            key: old.key.clone(),
            value: Bytes::new(),
            create_revision: 0,
            mod_revision: revision,
            version: 0,
            lease: None,
        });
        let mut events = Vec::new();
        for kv in written.chain(deleted) {
            events.push(WatchEvent { prev_kv: self.at(&kv.key, revision).cloned(), kv: kv.clone() });
            self.by_key.entry(kv.key.clone()).or_default().push(kv);
        }
        events.sort_by(|a, b| a.kv.key.cmp(&b.kv.key));
        self.by_revision.insert(revision, events);
    }

    /// The pair of a key at a revision, if it exists.
    pub fn at(&self, key: &[u8], revision: Revision) -> Option<&KeyValue> {
        let versions = self.by_key.get(key)?;
        let older = versions.partition_point(|version| version.mod_revision <= revision);
        versions[..older].last().filter(|pair| pair.version > 0)
    }

    /// The pairs in a range at a revision, sorted by key.
    pub fn pairs(&self, range: &KeyRange, revision: Revision) -> Vec<KeyValue> {
        let keys = self.by_key.keys().filter(|key| range.contains(key));
        keys.filter_map(|key| self.at(key, revision)).cloned().collect()
    }

    /// The changes of these revisions with their previous pairs, sorted by revision and key.
    pub fn events(&self, revisions: RangeInclusive<Revision>) -> impl Iterator<Item = &WatchEvent> {
        let (first, last) = revisions.into_inner();
        let revisions = self.by_revision.range(first..).take_while(move |(revision, _)| **revision <= last);
        revisions.flat_map(|(_, events)| events)
    }
}

/// A pair in a few words, for messages.
pub fn show(pair: Option<&KeyValue>) -> String {
    let Some(KeyValue { key, value, create_revision, mod_revision, version, lease }) = pair else {
        return "nothing".to_owned();
    };
    let (key, value) = (String::from_utf8_lossy(key), String::from_utf8_lossy(value));
    if *version == 0 {
        return format!("the deletion of {key} at revision {mod_revision}");
    }
    let lease = lease.map(|lease| format!(", lease {lease}")).unwrap_or_default();
    let value = value.trim_start_matches('.');
    format!(
        "{key} = {value:?} of revision {mod_revision} (version {version}, created at {create_revision}{lease})"
    )
}

/// Describes the first difference between two lists of pairs.
pub fn same(found: &[KeyValue], expected: &[KeyValue]) -> Result<(), String> {
    match (0..found.len().max(expected.len())).find(|at| found.get(*at) != expected.get(*at)) {
        Some(at) => Err(format!("it has {} instead of {}", show(found.get(at)), show(expected.get(at)))),
        None => Ok(()),
    }
}
