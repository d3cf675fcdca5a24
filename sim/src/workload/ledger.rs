//! The ledger: the store's own history, read from the nodes during the run.
//!
//! For each new revision, the ledger asks the most advanced node which keys were written or deleted. So it knows all
//! changes, even those whose clients never got an answer. Compaction deletes history, so clients compact only
//! revisions that the ledger has read.
//!
//! The other nodes take turns in showing their keys, which must be those that the ledger read at the same revision.
//! So a store that lost data in a crash is noticed even if no client reads from it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use kv::command::{KeyRange, KeyValue, Range, Revision};
use kv::state_machine::{KvReader, ReadError};
use parking_lot::Mutex;

use super::queries;
use super::record::Effects;
use super::versions::Versions;
use super::view::KvView;
use super::writer_of;
use crate::app::Views;
use crate::explain::{Site, trace};
use crate::random::Random;
use crate::report::Failure;

/// How many of the last revisions nodes are asked about.
const RECENT: usize = 32;

/// The ledger. Clones share their state.
#[derive(Clone, Default)]
pub struct Ledger {
    shared: Arc<Mutex<State>>,
}

struct State {
    effects: Effects,
    versions: Versions,
    /// All revisions up to this one were read.
    read: Revision,
    /// The keys at that revision.
    keys: BTreeMap<Bytes, KeyState>,
    /// The hash of all keys and values at each revision.
    hashes: BTreeMap<Revision, u64>,
    /// All pairs at the last revisions.
    recent: VecDeque<(Revision, Vec<KeyValue>)>,
    /// The oldest revision that is readable on every node.
    compacted: Revision,
    /// Counts the updates, so that the nodes take turns.
    updates: usize,
}

/// What a store tells about a key besides its value. Clients build locks and elections from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct KeyState {
    created: Revision,
    changed: Revision,
    /// How often the key was written since it was created.
    version: u64,
}

impl KeyState {
    const fn of(pair: &KeyValue) -> Self {
        Self { created: pair.create_revision, changed: pair.mod_revision, version: pair.version }
    }

    /// The state of a key that is written at `revision`.
    fn written(before: Option<Self>, revision: Revision) -> Self {
        let new = Self { created: revision, changed: revision, version: 1 };
        before.map_or(new, |before| Self { changed: revision, version: before.version + 1, ..before })
    }
}

impl Default for State {
    fn default() -> Self {
        // The empty store has revision 1.
        let (effects, keys, hashes) = (Effects::default(), BTreeMap::new(), BTreeMap::new());
        Self {
            effects,
            versions: Versions::default(),
            read: 1,
            keys,
            hashes,
            recent: VecDeque::new(),
            compacted: 0,
            updates: 0,
        }
    }
}

impl Ledger {
    /// The last revision up to which the ledger is complete.
    pub fn read(&self) -> Revision {
        self.shared.lock().read
    }

    /// The oldest revision that is readable on every node.
    pub fn compacted(&self) -> Revision {
        self.shared.lock().compacted
    }

    /// Reads the new revisions from the node that has most of them, and compares another node with what was read.
    ///
    /// # Errors
    /// A node's history is inconsistent.
    pub fn update(&self, machines: u8, views: &Views) -> Result<(), Failure> {
        let views: Vec<_> = (1..=machines).filter_map(|node| Some((node, views(node)?))).collect();
        let readers = || {
            views
                .iter()
                .filter_map(|(node, view)| Some((*node, &view.as_any().downcast_ref::<KvView>()?.reader)))
        };
        if let Some((node, reader)) = readers().max_by_key(|(_, reader)| reader.revision()) {
            self.read_from(node, reader)?;
        }
        let mut state = self.shared.lock();
        state.updates += 1;
        let compacted = readers().map(|(_, reader)| reader.compacted()).max();
        state.compacted = state.compacted.max(compacted.unwrap_or_default());
        match readers().nth(state.updates % views.len().max(1)) {
            Some((node, reader)) => state.compare(node, reader).and_then(|()| state.ask(node, reader)),
            None => Ok(()),
        }
    }

    fn read_from(&self, node: u8, reader: &KvReader) -> Result<(), Failure> {
        let mut state = self.shared.lock();
        let newest = reader.revision();
        while state.read < newest {
            let revision = state.read + 1;
            let site = Site::on(node).revision(revision);
            let read = |range, keys_only| {
                let range = Range { revision: Some(revision), keys_only, ..Range::of(range) };
                reader.range(&range).map(|found| found.kvs).map_err(|error| {
                    Failure::new("history is readable", format!("revision {revision} of {newest}: {error}"))
                        .at(site.clone())
                })
            };
            let mut pairs = read(KeyRange::Prefix(Bytes::new()), true)?;
            for pair in &mut pairs {
                // Only the values that have changed are read.
                pair.value = match state.known_value(pair) {
                    Some(value) => value,
                    None => read(KeyRange::Key(pair.key.clone()), false)?
                        .pop()
                        .map_or_else(Bytes::new, |pair| pair.value),
                };
            }
            state.add(site, revision, pairs)?;
        }
        Ok(())
    }

    /// Calls `look` with every version that was read.
    pub fn with_versions<T>(&self, look: impl FnOnce(&Versions) -> T) -> T {
        look(&self.shared.lock().versions)
    }

    /// Passes all pairs at each of the last revisions after `after` to `visit`, until it fails.
    pub fn visit_after<E>(
        &self,
        after: Revision,
        visit: impl Fn(Revision, &[KeyValue]) -> Result<(), E>,
    ) -> Result<(), E> {
        let state = self.shared.lock();
        state.recent.iter().filter(|(at, _)| *at > after).try_for_each(|(at, pairs)| visit(*at, pairs))
    }

    /// Removes and returns the changes found so far.
    pub fn take(&self) -> Effects {
        std::mem::take(&mut self.shared.lock().effects)
    }
}

/// A hash of these keys with their states and values.
fn hash(pairs: &[KeyValue]) -> u64 {
    pairs.iter().fold(0, |before, pair| {
        trace::hash(&(before, &pair.key, &pair.value, pair.lease, KeyState::of(pair)))
    })
}

/// Names the first pair that only one side has, and the revision that wrote it.
fn first_difference(node: u8, revision: Revision, found: &[KeyValue], expected: Option<&[KeyValue]>) -> Site {
    let differs = expected.and_then(|expected| {
        expected.iter().chain(found).find(|pair| !found.contains(pair) || !expected.contains(pair))
    });
    let site = Site::on(node).revision(revision);
    differs.map_or(site.clone(), |pair| site.revision(pair.mod_revision).key(&pair.key))
}

impl State {
    /// The value of a pair that has not changed since the last revision that was read.
    fn known_value(&self, pair: &KeyValue) -> Option<Bytes> {
        let (_, pairs) = self.recent.back()?;
        let at = pairs.binary_search_by(|before| before.key.cmp(&pair.key)).ok()?;
        let before = pairs.get(at).filter(|before| before.mod_revision == pair.mod_revision)?;
        Some(before.value.clone())
    }

    /// Compares the current keys of a node with those that were read at the same revision.
    fn compare(&self, node: u8, reader: &KvReader) -> Result<(), Failure> {
        let Some(expected) = self.hashes.get(&reader.revision()) else { return Ok(()) };
        // The node may be about to crash, and its disk may have failed.
        let Ok(found) = reader.range(&Range::of(KeyRange::Prefix(Bytes::new()))) else { return Ok(()) };
        if hash(&found.kvs) == *expected {
            return Ok(());
        }
        let text = format!("n{node} has other keys than another node at revision {}", found.revision);
        let known = self.recent.iter().find(|(revision, _)| *revision == found.revision);
        let site = first_difference(node, found.revision, &found.kvs, known.map(|(_, pairs)| &pairs[..]));
        Err(Failure::new("state machine safety", text).at(site))
    }

    /// Asks a node for a random part of a recent revision, as programs do.
    fn ask(&self, node: u8, reader: &KvReader) -> Result<(), Failure> {
        let mut random = Random::new(self.updates as u64);
        let readable = reader.compacted()..=reader.revision();
        let known: Vec<_> = self.recent.iter().filter(|(revision, _)| readable.contains(revision)).collect();
        if known.is_empty() {
            return Ok(());
        }
        let (revision, pairs) = *random.pick(&known);
        let range = queries::draw(&mut random, *revision, pairs);
        let found = match reader.range(&range) {
            Ok(found) => found,
            // The node is about to stop.
            Err(ReadError::Store(_)) => return Ok(()),
            Err(ReadError::Refused(refusal)) => {
                let failure = Failure::new("ranges are answered", format!("n{node}, {range:?}: {refusal}"));
                return Err(failure.at(Site::on(node).revision(*revision)));
            }
        };
        let expected = queries::answer(&range, pairs);
        if found == expected {
            return Ok(());
        }
        let text = format!("n{node} answers {range:?} with {found:?} instead of {expected:?}");
        let site = first_difference(node, *revision, &found.kvs, Some(&expected.kvs));
        Err(Failure::new("ranges are answered", text).at(site))
    }

    fn add(&mut self, site: Site, revision: Revision, pairs: Vec<KeyValue>) -> Result<(), Failure> {
        self.hashes.insert(revision, hash(&pairs));
        self.versions.add(revision, self.recent.back().map_or(&[], |(_, before)| before), &pairs);
        self.recent.push_back((revision, pairs.clone()));
        if self.recent.len() > RECENT {
            self.recent.pop_front();
        }
        let mut keys = BTreeMap::new();
        let mut changes = 0;
        for pair in pairs {
            let (found, before) = (KeyState::of(&pair), self.keys.get(&pair.key).copied());
            let is_changed = pair.mod_revision == revision;
            let expected = if is_changed { Some(KeyState::written(before, revision)) } else { before };
            if expected != Some(found) {
                let text = format!("{:?} is {found:?} at revision {revision}, after {before:?}", pair.key);
                return Err(Failure::new("history is readable", text).at(site.key(&pair.key)));
            }
            if is_changed {
                changes += 1;
                let (key, value) = (String::from_utf8_lossy(&pair.key), String::from_utf8_lossy(&pair.value));
                let changes = self.effects.values.entry(key.clone().into_owned()).or_default();
                changes.push((revision, Some(value.clone().into_owned())));
                if let Some(number) = writer_of(&value) {
                    self.effects.written.found(number, revision, &key)?;
                }
            }
            keys.insert(pair.key, found);
        }
        for key in self.keys.keys().filter(|key| !keys.contains_key(*key)) {
            changes += 1;
            let key = String::from_utf8_lossy(key).into_owned();
            self.effects.values.entry(key.clone()).or_default().push((revision, None));
            self.effects.removed.entry(key).or_default().push(revision);
        }
        if changes == 0 {
            let text = format!("revision {revision} changed nothing");
            return Err(Failure::new("history is readable", text).at(site));
        }
        self.keys = keys;
        self.read = revision;
        self.effects.newest = revision;
        Ok(())
    }
}
