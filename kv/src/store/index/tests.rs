use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

fn stamp(revision: Revision, before: Option<&Stamp>) -> Stamp {
    let before = before.filter(|stamp| !stamp.is_deletion());
    let (create_revision, version) = before.map_or((revision, 1), |b| (b.create_revision, b.version + 1));
    Stamp { revision, order: 0, value_bytes: 100, create_revision, version, lease: None }
}

/// Everything that was written.
#[derive(Default)]
struct Model {
    /// The versions of each key, from oldest to newest.
    keys: BTreeMap<Vec<u8>, Vec<Stamp>>,
}

impl Model {
    fn at(&self, key: &[u8], revision: Revision) -> Option<Stamp> {
        self.keys.get(key)?.iter().rev().find(|stamp| stamp.revision <= revision).copied()
    }

    fn live(&self, revision: Revision) -> Vec<(Vec<u8>, Stamp)> {
        let keys = self.keys.keys().filter_map(|key| Some((key.clone(), self.at(key, revision)?)));
        keys.filter(|(_, stamp)| !stamp.is_deletion()).collect()
    }
}

fn live(index: &Index, revision: Revision, step: usize) -> Vec<(Vec<u8>, Stamp)> {
    let (mut found, mut from) = (Vec::new(), Some(Bound::Included(Bytes::new())));
    while let Some(bound) = from {
        let last = index.scan(bound.as_ref().map(Bytes::as_ref), None, revision, step, |key, stamp| {
            if !stamp.is_deletion() {
                found.push((key.to_vec(), stamp));
            }
        });
        from = last.map(Bound::Excluded);
    }
    found
}

/// The rows of a store.
type Disk = BTreeMap<Position, Vec<u8>>;

/// An index with its model, as the state machine uses it.
#[derive(Default)]
struct Run {
    index: Index,
    model: Model,
    disk: Disk,
    /// A store that is being filled with the live rows, and the last position that was considered.
    copy: Option<(Disk, Position)>,
    newest: Revision,
    floor: Revision,
    dropped: usize,
}

impl Run {
    fn change(&mut self, key: &[u8], delete: bool) {
        let before = self.model.at(key, self.newest);
        if delete && before.is_none_or(|stamp| stamp.is_deletion()) {
            return;
        }
        self.newest += 1;
        let position = Position { revision: self.newest, order: 0 };
        let stamp = if delete { Stamp::deletion(position) } else { stamp(self.newest, before.as_ref()) };
        self.index.insert(key, stamp);
        self.model.keys.entry(key.to_vec()).or_default().push(stamp);
        self.disk.insert(position, key.to_vec());
    }

    fn trim(&mut self) {
        let limit = Limit { floor: self.floor, keep_deletions: self.copy.is_some() };
        let mut from = Some(Vec::new());
        while from.is_some() {
            self.dropped += self.index.trim(&mut from, limit).versions;
        }
    }

    /// Copies the live ones among the next `rows` to a new store. At the end, it replaces the old one.
    fn copy(&mut self, rows: usize) {
        let (copy, at) = self.copy.get_or_insert_default();
        let mut next = self.disk.range((Bound::Excluded(*at), Bound::Unbounded));
        for _ in 0..rows {
            let Some((position, key)) = next.next() else {
                self.disk = self.copy.take().unwrap().0;
                return self.trim();
            };
            *at = *position;
            if self.index.contains(key, *position) {
                copy.insert(*position, key.clone());
            }
        }
    }

    fn check(&self) {
        for revision in self.floor..=self.newest {
            let expected = self.model.live(revision);
            assert_eq!(live(&self.index, revision, 7), expected, "at revision {revision} of {}", self.newest);
            for key in self.model.keys.keys() {
                let exists = |stamp: Option<Stamp>| stamp.filter(|stamp| !stamp.is_deletion());
                assert_eq!(exists(self.index.get(key, revision)), exists(self.model.at(key, revision)));
            }
        }
        // A restart builds the index from what is on disk.
        let mut builder = IndexBuilder::default();
        for (position, key) in &self.disk {
            builder.push(key, self.model.at(key, position.revision).unwrap());
        }
        let (again, _) = builder.finish(self.floor);
        for revision in self.floor..=self.newest {
            assert_eq!(live(&again, revision, 1_000), self.model.live(revision), "after a restart");
        }
    }
}

#[derive(Clone, Debug)]
enum Step {
    Put(u8),
    Delete(u8),
    Compact(u8),
    Copy(usize),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => (0..12_u8).prop_map(Step::Put),
        4 => (0..12_u8).prop_map(Step::Delete),
        2 => any::<u8>().prop_map(Step::Compact),
        6 => (1..40_usize).prop_map(Step::Copy),
    ]
}

fn key(number: u8) -> Vec<u8> {
    [b"k".repeat(usize::from(number % 3)), vec![number]].concat()
}

proptest! {
    #[test]
    #[ignore = "ci tier"]
    fn the_index_agrees_with_a_list_of_all_versions(steps in prop::collection::vec(step(), 1..200)) {
        let mut run = Run::default();
        for step in steps {
            match step {
                Step::Put(number) => run.change(&key(number), false),
                Step::Delete(number) => run.change(&key(number), true),
                Step::Compact(part) => {
                    run.floor += (run.newest - run.floor) * u64::from(part) / 255;
                    run.trim();
                }
                Step::Copy(rows) => run.copy(rows),
            }
        }
        run.check();
        run.floor = run.newest;
        for _ in 0..2 {
            run.copy(usize::MAX);
        }
        run.check();
        let existing = run.model.live(run.newest).len();
        let at_floor = run.model.keys.values().filter_map(|stamps| stamps.last());
        let deleted_at_floor = at_floor.filter(|s| s.is_deletion() && s.revision == run.floor).count();
        prop_assert_eq!(run.disk.len(), existing + deleted_at_floor);
    }
}

// A page is split as keys arrive, whatever their order. An index that is built at once is the same.
#[test]
fn many_keys_in_any_order() {
    let mut run = Run::default();
    for number in 0..5_000_u32 {
        run.change(format!("/registry/pods/{:05}", number * 7_919 % 5_000).as_bytes(), false);
    }
    let found = live(&run.index, run.newest, 300);
    assert_eq!(found.len(), 5_000);
    assert!(found.is_sorted_by(|(a, _), (b, _)| a < b));
    assert_eq!(run.index.keys(run.newest), 5_000);
    let mut builder = IndexBuilder::default();
    found.iter().rev().for_each(|(key, stamp)| builder.push(key, *stamp));
    let built = builder.finish(0).0;
    assert_eq!(live(&built, run.newest, 300), found);
    for (name, index) in [("grown", &run.index), ("built", &built)] {
        let each = index.bytes() / 5_000;
        assert!(each < 40, "{name}: {each} bytes for each key");
    }
}

#[test]
fn an_index_can_be_built_from_many_versions() {
    let (keys, revisions) = (7_000_u64, 100_000);
    let mut builder = IndexBuilder::default();
    for revision in 1..=revisions {
        let key = revision * 7_919 % keys;
        builder.push(format!("key-{key}").as_bytes(), stamp(revision, None));
    }
    let (built, dropped) = builder.finish(revisions);
    assert_eq!(dropped.versions as u64, revisions - keys);
    let found = live(&built, revisions, 1_000);
    assert_eq!(found.len() as u64, keys);
    assert!(
        found.iter().all(|(_, stamp)| stamp.revision > revisions - keys),
        "only the newest version is left"
    );
}

proptest! {
    // Keys end inside each other, have zeros, and differ only after long equal parts.
    #[test]
    fn a_built_index_has_keys_and_versions_in_order(
        keys in proptest::collection::vec(proptest::collection::vec(0..4_usize, 1..6), 1..200),
    ) {
        const PARTS: [&[u8]; 4] = [b"\0", b"\xff", b"\0\0\0\0\0\0", b"/registry/"];
        let (mut builder, mut newest) = (IndexBuilder::default(), BTreeMap::new());
        for (revision, key) in (1..).zip(&keys) {
            let key: Bytes = key.iter().flat_map(|part| PARTS[*part]).copied().collect();
            builder.push(&key, stamp(revision, None));
            newest.insert(key, revision);
        }
        let found = live(&builder.finish(0).0, u64::MAX, 1_000);
        let found: Vec<_> = found.into_iter().map(|(key, stamp)| (Bytes::from(key), stamp.revision)).collect();
        prop_assert_eq!(found, Vec::from_iter(newest));
    }
}

// Changing one key again and again must not become slower, and all its versions stay readable until compacted.
#[test]
fn one_key_with_many_versions() {
    let mut run = Run::default();
    for _ in 0..20_000 {
        run.change(b"counter", false);
    }
    for revision in [1, 2, 9, 10_000, 19_990, 20_000] {
        assert_eq!(run.index.get(b"counter", revision).map(|stamp| stamp.version), Some(revision));
    }
    run.floor = 15_000;
    run.trim();
    assert_eq!(run.dropped, 14_999);
    assert_eq!(run.index.get(b"counter", 14_999), None);
    assert_eq!(run.index.get(b"counter", 15_000).map(|stamp| stamp.version), Some(15_000));
    run.floor = 20_000;
    run.trim();
    assert_eq!(run.dropped, 19_999);
}

#[test]
fn counts_agree_with_the_keys_while_pages_change() {
    let key = |number: u32| (number % 400).to_be_bytes();
    let mut run = Run::default();
    (0..400).for_each(|number| run.change(&key(number * 7), false));
    for round in 0..40 {
        (0..5).for_each(|number| run.change(&key(round * 37 + number * 3), round % 3 > 0));
        if round % 10 == 0 {
            run.floor = run.newest - 3;
            run.trim();
        }
        let (start, end) = (key(round * 11), (round % 4 > 0).then(|| key(400 - round * 3)));
        for revision in [run.floor, run.newest - 1, run.newest] {
            let (mut count, mut from) = (0, Some(Bytes::copy_from_slice(&start)));
            while let Some(start) = from {
                let (counted, next) = run.index.count(&start, end.as_ref().map(|end| &end[..]), revision);
                (count, from) = (count + counted, next);
            }
            let is_in_range = |key: &[u8]| key >= &start[..] && end.is_none_or(|end| key < &end[..]);
            let expected = run.model.live(revision).iter().filter(|(key, _)| is_in_range(key)).count();
            assert_eq!(count, expected as u64, "round {round}, revision {revision}");
        }
    }
}
