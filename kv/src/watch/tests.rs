use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use raft::blocking::{Job, Worker};
use raft::clock;
use raft::core::{Configuration, Entry, Index, NodeId, Payload, SnapshotMeta, Term};
use raft::disk::RealDisk;
use raft::state_machine::StateMachine;

use super::*;
use crate::command::{
    Command, CommandBody, DeleteRange, KeyRange, Operation, Put, Response, Revision, Txn, TxnOperation,
};
use crate::state_machine::{KvOptions, KvReader, KvStateMachine};
use crate::store::{MemoryDisk, StoreKind};
use testkit::in_memory::{TestClock, run};

mod crowds;
mod memory;

/// Runs jobs at once, and counts them.
#[derive(Clone, Default)]
struct Inline(std::sync::Arc<AtomicUsize>);

impl Worker for Inline {
    fn submit(&self, job: Job) {
        self.0.fetch_add(1, Ordering::Relaxed);
        job();
    }
}

/// A member without consensus: it applies the entries that it is given.
struct Member {
    machine: KvStateMachine,
    reader: KvReader,
    hub: WatchHub,
    worker: Inline,
    _dir: tempfile::TempDir,
}

impl Member {
    fn new(kept_bytes_max: usize) -> Self {
        // No test here needs a real disk.
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let store = StoreKind::Memory(MemoryDisk::default());
        let options = KvOptions::new(dir.path().join("store"), store);
        let (machine, reader) = KvStateMachine::open(std::sync::Arc::new(RealDisk), options).unwrap();
        let fail = |error: &crate::store::StoreError| panic!("{error}");
        let worker = Inline::default();
        let (hub, task) = WatchHub::new(
            reader.clone(),
            std::sync::Arc::new(TestClock),
            std::sync::Arc::new(worker.clone()),
            kept_bytes_max,
            fail,
        );
        tokio::spawn(task);
        Self { machine, reader, hub, worker, _dir: dir }
    }

    /// Applies one command. Returns the new revision.
    fn apply(&mut self, operation: Operation) -> Revision {
        let command = Command { cluster_time_ms: 0, body: CommandBody::of(operation) };
        let index = self.machine.applied().last.index.next();
        let entry = Entry { term: Term(1), index, payload: Payload::Command(command.encode()) };
        match self.machine.apply(&[entry]).unwrap().pop() {
            Some(Response::Done { revision, .. }) => revision,
            other => panic!("{other:?}"),
        }
    }

    fn put(&mut self, key: &str, value: &str) -> Revision {
        self.apply(Operation::Put(put(key, value)))
    }

    fn checkpoint(&mut self) {
        self.machine.begin_checkpoint().run().unwrap();
    }

    /// Replaces the state with that of another member.
    fn install(&mut self, other: &mut Self) {
        let configuration = Configuration::of_voters([NodeId(1)]);
        let meta = SnapshotMeta { last: other.machine.applied().last, configuration };
        let mut bytes = Vec::new();
        other.machine.begin_snapshot().run(&mut bytes).unwrap();
        self.machine.install(&meta, &mut bytes.as_slice()).unwrap();
    }

    fn watch(&self, range: KeyRange, from: Option<Revision>) -> Watcher {
        self.hub.watch(&WatchRequest { from, ..WatchRequest::new(range) })
    }
}

fn put(key: &str, value: &str) -> Put {
    Put {
        key: Bytes::from(key.to_owned()),
        value: Bytes::from(value.to_owned()),
        prev_kv: false,
        lease: None,
    }
}

fn delete(key: &str) -> DeleteRange {
    DeleteRange { range: KeyRange::Key(key.to_owned().into()), prev_kv: false }
}

fn all() -> KeyRange {
    KeyRange::Prefix(Bytes::new())
}

/// An event as text: `revision key=value`, or `revision key` for a deletion.
fn text(event: &WatchEvent) -> String {
    let key = event.kv.key.escape_ascii();
    let revision = event.kv.mod_revision;
    if event.is_deletion() {
        assert_eq!((event.kv.create_revision, event.kv.value.len()), (0, 0));
        return format!("{revision} {key}");
    }
    format!("{revision} {key}={}", event.kv.value.escape_ascii())
}

/// All events that a watcher gets without waiting for another change.
async fn events(watcher: &mut Watcher) -> Result<Vec<String>, WatchError> {
    let mut events = Vec::new();
    while let Ok(batch) = clock::timeout(&TestClock, Duration::from_secs(1), watcher.next()).await {
        let batch = batch?;
        assert!(batch.events().last().unwrap().kv.mod_revision <= batch.through);
        assert_eq!(watcher.position(), batch.through);
        events.extend(batch.events().map(text));
    }
    assert!(watcher.progress().is_some_and(|revision| revision > 0));
    Ok(events)
}

#[test]
fn a_watch_reports_changes_from_its_first_revision_on() {
    run(async {
        let mut member = Member::new(1 << 20);
        assert_eq!(member.put("a", "1"), 2);
        let mut from_now = member.watch(all(), None);
        let mut from_past = member.watch(all(), Some(2));
        let mut from_future = member.watch(all(), Some(5));
        let mut of_one = member.watch(KeyRange::Key("b".into()), None);
        assert_eq!((from_now.started_at(), from_now.progress()), (2, Some(2)));
        assert_eq!((from_past.started_at(), from_past.progress()), (2, None));
        member.put("a", "2");
        member.put("b", "3");
        member.put("c", "4");
        assert_eq!(events(&mut from_now).await.unwrap(), ["3 a=2", "4 b=3", "5 c=4"]);
        assert_eq!(events(&mut from_past).await.unwrap(), ["2 a=1", "3 a=2", "4 b=3", "5 c=4"]);
        assert_eq!(events(&mut from_future).await.unwrap(), ["5 c=4"]);
        assert_eq!(events(&mut of_one).await.unwrap(), ["4 b=3"]);
        member.apply(Operation::DeleteRange(delete("b")));
        assert_eq!(events(&mut of_one).await.unwrap(), ["6 b"]);
    });
}

#[test]
fn events_of_a_transaction_keep_the_order_of_its_operations() {
    run(async {
        let mut member = Member::new(1 << 20);
        member.put("b", "old");
        let mut watcher = member.watch(all(), None);
        let steps = vec![
            TxnOperation::Put(put("z", "1")),
            TxnOperation::DeleteRange(delete("b")),
            TxnOperation::Put(put("a", "2")),
        ];
        member.apply(Operation::Txn(Txn { compares: vec![], success: steps, failure: vec![] }));
        let expected = ["3 z=1", "3 b", "3 a=2"];
        assert_eq!(events(&mut watcher).await.unwrap(), expected);
        member.checkpoint();
        assert_eq!(
            events(&mut member.watch(all(), Some(3))).await.unwrap(),
            expected,
            "also from the history"
        );
    });
}

/// Otherwise the member would do nothing else for so long that it loses its office as leader.
#[test]
#[ignore = "ci tier"]
fn the_worker_finds_the_events_of_a_revision_with_very_many_changes() {
    run(async {
        let mut member = Member::new(64 << 20);
        let mut watcher = member.watch(all(), None);
        member.put("k7", "old");
        assert_eq!(events(&mut watcher).await.unwrap(), ["2 k7=old"]);
        assert_eq!(member.worker.0.load(Ordering::Relaxed), 0);
        let change = |value: &str| {
            let puts = (0..20_000).map(|n| TxnOperation::Put(put(&format!("k{n}"), value)));
            Operation::Txn(Txn { compares: vec![], success: puts.collect(), failure: vec![] })
        };
        let expected = |revision, value| {
            (0..20_000).map(|n| format!("{revision} k{n}={value}")).collect::<Vec<String>>()
        };
        member.apply(change("new"));
        assert!(events(&mut watcher).await.unwrap() == expected(3, "new"));
        assert!(member.worker.0.load(Ordering::Relaxed) > 0, "the runtime's thread found them");

        let previous = WatchRequest { prev_kv: true, ..WatchRequest::new(KeyRange::Key("k7".into())) };
        let mut previous = member.hub.watch(&previous);
        member.apply(change("newer"));
        let mut late = member.watch(all(), Some(4));
        let batch = previous.next().await.unwrap();
        let event = batch.events().next().unwrap();
        assert_eq!((text(event), event.prev_kv.as_ref().unwrap().mod_revision), ("4 k7=newer".to_owned(), 3));
        for watcher in [&mut watcher, &mut late] {
            assert!(events(watcher).await.unwrap() == expected(4, "newer"));
        }
        member.put("a", "1");
        for watcher in [&mut watcher, &mut late] {
            assert_eq!(events(watcher).await.unwrap(), ["5 a=1"]);
        }
    });
}

#[test]
fn the_compacted_revision_is_the_first_that_can_be_watched() {
    run(async {
        let mut member = Member::new(1 << 20);
        let mut recent = member.watch(all(), None);
        for value in 2..=6 {
            member.put("a", &value.to_string());
        }
        member.apply(Operation::DeleteRange(delete("a")));
        assert_eq!(events(&mut recent).await.unwrap().len(), 6);
        let mut slow = member.watch(KeyRange::Key("a".into()), Some(3));
        member.apply(Operation::Compact { revision: 7 });
        member.checkpoint();
        assert_eq!(events(&mut member.watch(all(), Some(7))).await.unwrap(), ["7 a"]);
        member.put("a", "8");
        assert_eq!(events(&mut recent).await.unwrap(), ["8 a=8"], "it keeps a log of recent events");
        let compacted = Err(WatchError::Compacted { compacted: 7 });
        assert_eq!(events(&mut member.watch(all(), Some(6))).await, compacted);
        assert_eq!(events(&mut slow).await, compacted);
    });
}

#[test]
fn a_watch_without_events_does_not_need_compacted_history() {
    run(async {
        let mut member = Member::new(1 << 20);
        let mut quiet = member.watch(KeyRange::Key("quiet".into()), None);
        assert_eq!(events(&mut quiet).await.unwrap(), [""; 0]);
        let mut source = Member::new(0);
        for value in 2..=9 {
            source.put("a", &value.to_string());
            if value <= 6 {
                member.put("a", &value.to_string());
            }
        }
        assert_eq!(events(&mut quiet).await.unwrap(), [""; 0]);
        // The member has seen everything up to revision 6, and gets the rest as a snapshot.
        source.put("quiet", "10");
        source.apply(Operation::Compact { revision: 7 });
        member.install(&mut source);
        assert_eq!(events(&mut quiet).await.unwrap(), ["10 quiet=10"]);
    });
}

#[test]
fn previous_pairs_and_filters() {
    run(async {
        let mut member = Member::new(1 << 20);
        member.put("a", "1");
        let watch = |no_put, no_delete| {
            let request = WatchRequest { prev_kv: true, no_put, no_delete, ..WatchRequest::new(all()) };
            member.hub.watch(&request)
        };
        let (mut both, mut deletes, mut puts) = (watch(false, false), watch(true, false), watch(false, true));
        member.put("a", "2");
        member.apply(Operation::DeleteRange(delete("a")));
        member.put("a", "3");
        let batch = both.next().await.unwrap();
        let previous =
            batch.events().map(|event| event.prev_kv.clone().map(|kv| (kv.mod_revision, kv.value)));
        let previous: Vec<_> = previous.collect();
        assert_eq!(previous, [Some((2, "1".into())), Some((3, "2".into())), None]);
        assert_eq!(events(&mut deletes).await.unwrap(), ["4 a"]);
        assert_eq!(events(&mut puts).await.unwrap(), ["3 a=2", "5 a=3"]);
        drop((both, deletes, puts));
        member.apply(Operation::Compact { revision: 3 });
        let request = WatchRequest { prev_kv: true, from: Some(3), ..WatchRequest::new(all()) };
        let batch = member.hub.watch(&request).next().await.unwrap();
        let has_previous: Vec<bool> = batch.events().map(|event| event.prev_kv.is_some()).collect();
        assert_eq!(has_previous[..2], [false, true], "the first previous pair is compacted");
    });
}

#[test]
fn equal_watches_share_events_and_their_encoding() {
    run(async {
        let mut member = Member::new(1 << 20);
        let mut watchers: Vec<_> = (0..3).map(|_| member.watch(all(), None)).collect();
        member.put("a", "1");
        let mut encoded = 0;
        for watcher in &mut watchers {
            let batch = watcher.next().await.unwrap();
            let bytes = batch.parts[0].encoded(|_| {
                encoded += 1;
                Bytes::from_static(b"encoded")
            });
            assert_eq!(bytes, "encoded");
        }
        assert_eq!(encoded, 1);
    });
}

#[test]
fn slow_watchers_share_the_history_wherever_they_are() {
    run(async {
        let mut member = Member::new(0);
        let value = "v".repeat(1_000);
        (0..600).for_each(|_| _ = member.put("a", &value));
        member.checkpoint();
        let mut encoded = 0;
        for from in 2..22 {
            let batch = member.watch(all(), Some(from)).next().await.unwrap();
            assert!(batch.events().map(|event| event.kv.mod_revision).eq(from..=601));
            for part in &batch.parts {
                part.encoded(|events| {
                    encoded += events.len();
                    Bytes::new()
                });
            }
        }
        assert!(encoded < 2 * 600, "{encoded} events were encoded");
    });
}

#[test]
fn a_batch_never_ends_inside_a_revision() {
    run(async {
        let mut member = Member::new(64 << 20);
        let recent = member.watch(all(), None);
        let value = "v".repeat(5_000);
        for _ in 0..200 {
            let success = ["a", "b", "c", "d", "e"].map(|key| TxnOperation::Put(put(key, &value))).into();
            member.apply(Operation::Txn(Txn { compares: vec![], success, failure: vec![] }));
        }
        tokio::task::yield_now().await;
        for mut watcher in [recent, member.watch(KeyRange::From("a".into()), Some(2))] {
            let mut batches = 0;
            while watcher.position() < 201 {
                let (before, batch) = (watcher.position(), watcher.next().await.unwrap());
                assert_eq!(batch.events().count() as u64, 5 * (batch.through - before));
                batches += 1;
            }
            assert!(batches >= 5, "{batches}");
        }
    });
}

#[test]
fn a_stopped_hub_ends_all_watches() {
    run(async {
        let member = Member::new(1 << 20);
        let mut watcher = member.watch(all(), None);
        let waiting = tokio::spawn(async move { watcher.next().await.err() });
        tokio::task::yield_now().await;
        member.hub.stop();
        assert_eq!(waiting.await.unwrap(), Some(WatchError::Stopped));
        assert_eq!(member.watch(all(), None).next().await.err(), Some(WatchError::Stopped));
    });
}

/// A watcher of the random test, and what it should see.
struct Checked {
    watcher: Watcher,
    request: WatchRequest,
    seen: Vec<String>,
    /// Whether it may need compacted history.
    is_over: bool,
}

impl Checked {
    fn wants(&self, change: &(Revision, String, Option<String>)) -> bool {
        let (revision, key, value) = change;
        let in_range = match &self.request.range {
            KeyRange::Key(only) => key.as_bytes() == only,
            KeyRange::Prefix(prefix) => key.as_bytes().starts_with(prefix),
            KeyRange::HalfOpen { start, end } => (start.as_ref()..end.as_ref()).contains(&key.as_bytes()),
            KeyRange::From(start) => key.as_bytes() >= start.as_ref(),
        };
        let is_filtered = if value.is_some() { self.request.no_put } else { self.request.no_delete };
        in_range && !is_filtered && Some(*revision) >= self.request.from
    }
}

/// Applies random commands on two members, one of which falls behind and gets snapshots. All watchers must see exactly
/// the changes that the commands made, or end because their history was compacted.
#[test]
#[ignore = "ci tier"]
fn watchers_see_every_change_once_and_in_order() {
    let complete: usize = (1..=25).map(|seed| run(random_run(seed))).sum();
    assert!(complete > 50, "{complete}");
}

/// Returns the number of watchers that have seen everything.
async fn random_run(seed: u64) -> usize {
    let mut state = seed;
    let mut below = move |bound: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % bound
    };
    let mut members = [Member::new(2_000), Member::new(500)];
    let mut log: Vec<Operation> = Vec::new();
    let mut changes: Vec<(Revision, String, Option<String>)> = Vec::new();
    let (mut keys, mut revision, mut compacted) = (BTreeSet::new(), 1, 0);
    let mut watchers: Vec<Checked> = Vec::new();
    for step in 0..300_u64 {
        let key = format!("k{}", below(6));
        let value = format!("v{step}");
        match below(20) {
            0..8 => {
                revision += 1;
                keys.insert(key.clone());
                changes.push((revision, key.clone(), Some(value.clone())));
                log.push(Operation::Put(put(&key, &value)));
            }
            8..10 => {
                if keys.remove(&key) {
                    revision += 1;
                    changes.push((revision, key.clone(), None));
                }
                log.push(Operation::DeleteRange(delete(&key)));
            }
            10 => {
                revision += 1;
                let names = ["z", "k3", "a"];
                changes.extend(names.map(|name| (revision, name.to_owned(), Some(value.clone()))));
                keys.insert("k3".to_owned());
                let success = names.map(|name| TxnOperation::Put(put(name, &value))).into();
                log.push(Operation::Txn(Txn { compares: vec![], success, failure: vec![] }));
            }
            11 if revision > compacted + 60 => {
                compacted = revision - below(20);
                log.push(Operation::Compact { revision: compacted });
            }
            12 => members[below(2) as usize].checkpoint(),
            13..15 => {
                let range = match below(4) {
                    0 => KeyRange::Key(key.into()),
                    1 => KeyRange::Prefix("k".into()),
                    2 => KeyRange::HalfOpen { start: "a".into(), end: "k3".into() },
                    _ => KeyRange::From("k2".into()),
                };
                let from = (revision + 3).saturating_sub(below(30)).max(1);
                let (no_put, no_delete) = (below(5) == 0, below(5) == 0);
                let request =
                    WatchRequest { range, from: Some(from), prev_kv: below(2) == 0, no_put, no_delete };
                let watcher = members[below(2) as usize].hub.watch(&request);
                watchers.push(Checked { watcher, request, seen: Vec::new(), is_over: false });
            }
            15..19 if !watchers.is_empty() => {
                let at = below(watchers.len() as u64) as usize;
                let checked = &mut watchers[at];
                if below(4) == 0 {
                    // Continues on another member.
                    let from = Some(checked.watcher.position() + 1);
                    let request = WatchRequest { from, ..checked.request.clone() };
                    checked.watcher = members[below(2) as usize].hub.watch(&request);
                }
                take(checked, compacted).await;
            }
            _ => {}
        }
        // The first member applies everything at once. The second sometimes gets a snapshot instead.
        let [first, second] = &mut members;
        catch_up(first, &log);
        match below(12) {
            0 if applied(second) < log.len() => second.install(first),
            1..4 => catch_up(second, &log),
            _ => {}
        }
    }
    for member in &mut members {
        catch_up(member, &log);
    }
    for checked in &mut watchers {
        take(checked, compacted).await;
        let expected: Vec<String> = changes
            .iter()
            .filter(|change| checked.wants(change))
            .map(|(revision, key, value)| match value {
                Some(value) => format!("{revision} {key}={value}"),
                None => format!("{revision} {key}"),
            })
            .collect();
        if checked.is_over {
            assert_eq!(checked.seen, expected[..checked.seen.len()], "seed {seed}: {:?}", checked.request);
        } else {
            assert_eq!(checked.seen, expected, "seed {seed}: {:?}", checked.request);
        }
    }
    watchers.iter().filter(|checked| !checked.is_over).count()
}

fn applied(member: &Member) -> usize {
    member.machine.applied().last.index.0 as usize
}

fn catch_up(member: &mut Member, log: &[Operation]) {
    assert!(member.machine.applied().last.index <= Index(log.len() as u64));
    for operation in &log[applied(member)..] {
        member.apply(operation.clone());
    }
}

async fn take(checked: &mut Checked, newest_compacted: Revision) {
    if checked.is_over {
        return;
    }
    let next = checked.watcher.position() + 1;
    match events(&mut checked.watcher).await {
        Ok(events) => checked.seen.extend(events),
        Err(WatchError::Compacted { compacted }) => {
            assert!(next < compacted && compacted <= newest_compacted, "{next} {compacted}");
            checked.is_over = true;
        }
        Err(error) => panic!("{error}"),
    }
}
