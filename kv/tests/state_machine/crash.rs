//! Crashes between any two disk calls, lost stores, damaged snapshots, and readers that run while entries are applied.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, mpsc};

use bytes::Bytes;
use kv::command::{Command, CommandBody, KeyRange, Operation, Range, Response, Txn, TxnOperation};
use kv::state_machine::{KvReader, SessionLimits};
use kv::store::{MemoryDisk, StoreKind};
use raft::core::{LogId, Payload};
use raft::state_machine::StateMachine;

use super::harness::{KINDS, Kind, TestNode, put, put_of, range, revision};

/// Applies commands with a session, large values and a compaction, and takes a checkpoint in the middle.
fn history(node: &mut TestNode) {
    let s = node.open_session(1_000_000);
    for i in 0..6 {
        node.stamped(s, i + 1, i, put(&format!("k{}", i % 4), &"v".repeat(3_000 * i as usize)));
    }
    node.checkpoint();
    node.stamped(s, 7, 5, put("k1", "late"));
    node.operate(Operation::Compact { revision: 3 });
    node.put("k9", "unsaved");
}

// If the power fails after any disk call of a checkpoint, the node restarts from the previous checkpoint or from this
// one. From either, replaying the log gives the same state.
#[test]
fn a_crash_at_any_point_of_a_checkpoint_is_safe() {
    for kind in KINDS {
        let (mut calls, mut failures) = (0, 0);
        loop {
            let mut node = TestNode::new(kind);
            history(&mut node);
            let before = node.fingerprint();
            let mut job = node.machine().begin_checkpoint();
            node.cut_power_after(calls);
            let done = job.run();
            drop(job);
            node.crash();
            assert_eq!(node.machine().lost(), None, "{kind:?}, {calls} calls");
            node.replay();
            assert_eq!(node.fingerprint(), before, "{kind:?}, {calls} calls");
            match done {
                Ok(_) => break,
                Err(_) => failures += 1,
            }
            calls += 1;
        }
        assert!(failures >= 3, "{failures} crash points");
    }
}

// If the power fails during a cleanup, the node restarts with the old store or with the copy. Both have the same state.
#[test]
fn a_crash_at_any_point_of_a_cleanup_is_safe() {
    for kind in KINDS {
        let (mut calls, mut numbers) = (0, Vec::new());
        loop {
            let mut node = TestNode::new(kind);
            history(&mut node);
            for i in 0..20 {
                node.put(&format!("k{}", i % 5), &"w".repeat(2_000));
            }
            node.put("k1", "removed");
            node.delete("k1");
            let revision = node.put("k2", "kept");
            node.operate(Operation::Compact { revision });
            node.save();
            node.put("k9", "after the checkpoint");
            let before = node.fingerprint();
            node.cut_power_after(calls);
            let done = node.clean_up(usize::MAX);
            node.crash();
            assert_eq!(node.machine().lost(), None, "{kind:?}, {calls} calls");
            node.replay();
            assert_eq!(node.fingerprint(), before, "{kind:?}, {calls} calls");
            assert_eq!(node.get("k1"), None);
            numbers.push(node.reader.stats().unwrap().store_number);
            if done.is_ok() {
                break;
            }
            calls += 1;
        }
        assert!(numbers.is_sorted() && numbers.len() > 4, "{numbers:?}");
        assert_eq!((numbers.first(), numbers.last()), (Some(&1), Some(&2)));
    }
}

// The copy may already have the key's value. So it needs the deletion too, although that was compacted.
#[test]
fn a_key_that_is_deleted_and_compacted_during_a_copy_does_not_return() {
    for steps in 0.. {
        let mut node = TestNode::new(Kind::Memory);
        let compact = |node: &mut TestNode| {
            let revision = node.put("other", "1");
            node.operate(Operation::Compact { revision });
            node.save();
        };
        node.put("deleted", "1");
        for i in 0..20 {
            node.put(&format!("k{}", i % 5), &"w".repeat(2_000));
        }
        compact(&mut node);
        if !node.clean_up(steps).unwrap() {
            return assert!(steps > 4, "the copy took only {steps} steps");
        }
        node.delete("deleted");
        compact(&mut node);
        node.checkpoint();
        node.lose_saved_index();
        node.crash();
        assert_eq!(node.machine().lost(), None);
        assert_eq!(node.get("deleted"), None, "after {steps} steps");
    }
}

// If the power fails during an install, the node restarts with either the complete old state or the complete new one.
#[test]
fn a_crash_at_any_point_of_an_install_is_safe() {
    for kind in KINDS {
        let mut source = TestNode::new(kind);
        history(&mut source);
        let new = source.fingerprint();
        let (meta, bytes) = source.snapshot();
        let (mut calls, mut outcomes) = (0, [0, 0]);
        loop {
            let mut node = TestNode::new(kind);
            node.put("old", "state");
            node.checkpoint();
            let old = node.fingerprint();
            node.cut_power_after(calls);
            let done = node.install(&meta, &bytes);
            node.crash();
            assert_eq!(node.machine().lost(), None, "{kind:?}, {calls} calls");
            let installed = node.applied() == meta.last;
            assert_eq!(
                node.fingerprint(),
                if installed { &new } else { &old }.clone(),
                "{kind:?}, {calls} calls"
            );
            outcomes[usize::from(installed)] += 1;
            // Files left over from the interrupted install do not disturb the node.
            if installed {
                node.log.clone_from(&source.log);
            }
            node.put("k", "v");
            node.checkpoint();
            if done.is_ok() {
                assert!(installed);
                break;
            }
            calls += 1;
        }
        assert!(outcomes[0] >= 3 && outcomes[1] >= 1, "{outcomes:?}");
    }
}

fn store_dirs(node: &TestNode) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(node.dir.path().join("node/store")).unwrap();
    let mut dirs: Vec<_> = entries.map(|entry| entry.unwrap().path()).filter(|path| path.is_dir()).collect();
    dirs.sort();
    dirs
}

pub(crate) fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let target = to.join(path.file_name().unwrap());
        if path.is_dir() { copy(&path, &target) } else { _ = std::fs::copy(&path, &target).unwrap() }
    }
}

// A store is lost if it is missing, empty, unreadable, or older than what was recorded as durable. The node reports
// that, starts with an empty store, and rebuilds the state from the log.
#[test]
fn a_lost_store_is_detected_and_rebuilt() {
    type Damage = fn(&Path, &Path);
    let damages: [(&str, Damage); 4] = [
        ("missing", |store, _| std::fs::remove_dir_all(store).unwrap()),
        ("empty", |store, _| {
            std::fs::remove_dir_all(store).unwrap();
            std::fs::create_dir(store).unwrap();
        }),
        ("older", |store, image| {
            std::fs::remove_dir_all(store).unwrap();
            copy(image, store);
        }),
        ("truncated", |store, _| {
            let db = std::fs::OpenOptions::new().write(true).open(store.join("db")).unwrap();
            db.set_len(0).unwrap();
        }),
    ];
    for (name, damage) in damages {
        let mut node = TestNode::new(Kind::Sled);
        node.put("a", "1");
        node.checkpoint();
        node.close();
        let image = node.dir.path().join("image");
        copy(&store_dirs(&node)[0], &image);
        node.crash();
        node.put("b", "2");
        node.checkpoint();
        let before = node.fingerprint();
        node.close();
        damage(&store_dirs(&node)[0], &image);
        let was_left = !store_dirs(&node).is_empty();
        node.crash();
        assert!(node.machine().lost().is_some(), "{name}");
        assert_eq!(node.applied(), LogId::ZERO);
        assert_eq!(node.get("a"), None);
        assert_eq!(store_dirs(&node).len(), 1 + usize::from(was_left), "{name}: the lost store stays");
        node.replay();
        assert_eq!(node.fingerprint(), before);
        node.checkpoint();
        assert_eq!(store_dirs(&node).len(), 1, "{name}: the lost store is removed");
        node.crash();
        assert_eq!(node.machine().lost(), None);
        assert_eq!(node.fingerprint(), before);
    }
}

// The same with the memory engine, whose simulated disk is replaced by an empty one.
#[test]
fn a_lost_memory_store_is_detected() {
    let mut node = TestNode::new(Kind::Memory);
    node.put("a", "1");
    node.checkpoint();
    node.store = StoreKind::Memory(MemoryDisk::default());
    node.crash();
    assert!(node.machine().lost().is_some());
    assert_eq!(node.applied(), LogId::ZERO);
}

// With a damaged CURRENT file and no copy of it, the store counts as lost. A file with a newer format is an error, and the store is kept,
// because a newer version can read it.
#[test]
fn a_damaged_current_file_loses_the_store_only_without_its_copy() {
    for (at, has_copy) in [0, 9, 20, 35].into_iter().flat_map(|at| [(at, true), (at, false)]) {
        let mut node = TestNode::new(Kind::Memory);
        node.put("a", "1");
        node.checkpoint();
        node.close();
        let path = node.dir.path().join("node/store/CURRENT");
        let mut bytes = std::fs::read(&path).unwrap();
        let intact = bytes.clone();
        bytes[at] ^= 1;
        std::fs::write(&path, &bytes).unwrap();
        let mut names = std::fs::read_dir(path.parent().unwrap()).unwrap().map(|it| it.unwrap().path());
        let copy = names.find(|it| it.extension() == Some("current".as_ref())).unwrap();
        let hex: String = intact.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(copy.file_stem().unwrap(), &*hex);
        if !has_copy {
            std::fs::remove_file(copy).unwrap();
        }
        node.crash();
        assert_eq!(
            node.machine().lost().map(|why| why.contains("CURRENT")),
            (!has_copy).then_some(true),
            "byte {at}"
        );
        assert_eq!(std::fs::read(&path).unwrap() == intact, has_copy);
    }
    let mut node = TestNode::new(Kind::Memory);
    node.close();
    let path = node.dir.path().join("node/store/CURRENT");
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[4] = 2;
    let crc = crc32c::crc32c(&bytes[..32]).to_le_bytes();
    bytes[32..].copy_from_slice(&crc);
    std::fs::write(&path, &bytes).unwrap();
    let error = node.try_crash().unwrap_err().to_string();
    assert!(error.contains("newer") && error.contains("CURRENT"), "{error}");
}

// Later versions must be able to find the store, so format 1 of the CURRENT file must not change.
#[test]
fn format_1_of_the_current_file_does_not_change() {
    let mut node = TestNode::new(Kind::Memory);
    node.put("a", "1");
    node.checkpoint();
    let bytes = std::fs::read(node.dir.path().join("node/store/CURRENT")).unwrap();
    let numbers = [1_u32.to_le_bytes().to_vec(), [1_u64, 1, 1].map(u64::to_le_bytes).concat()].concat();
    assert_eq!(bytes[..32], [b"rkvC".to_vec(), numbers].concat());
}

// If any byte of a snapshot is damaged or missing, the install is refused and the old state stays.
#[test]
fn a_damaged_snapshot_is_refused() {
    let mut source = TestNode::new(Kind::Memory);
    let s = source.open_session(1_000);
    source.stamped(s, 1, 0, put("a", "1"));
    source.put("b", "2");
    let (meta, bytes) = source.snapshot();
    let mut node = TestNode::new(Kind::Memory);
    node.put("old", "state");
    let old = node.fingerprint();
    for at in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[at] ^= 1 << (at % 8);
        assert!(node.install(&meta, &damaged).is_err(), "byte {at} of {}", bytes.len());
        assert!(node.install(&meta, &bytes[..at]).is_err(), "cut at {at}");
    }
    let longer = [&bytes[..], &[0]].concat();
    assert!(node.install(&meta, &longer).is_err());
    let mut other = meta.clone();
    other.last.index = other.last.index.next();
    let error = node.install(&other, &bytes).unwrap_err().to_string();
    assert!(error.contains("its header names"), "{error}");
    assert_eq!(node.fingerprint(), old);
    assert_eq!(node.reader.stats().unwrap().store_number, 1);
    node.install(&meta, &bytes).unwrap();
    assert_eq!(node.fingerprint(), source.fingerprint());
}

#[test]
fn a_snapshot_of_one_engine_can_be_installed_into_the_other() {
    for (from, to) in [(Kind::Memory, Kind::Sled), (Kind::Sled, Kind::Memory)] {
        let mut source = TestNode::new(from);
        history(&mut source);
        let (meta, bytes) = source.snapshot();
        let mut node = TestNode::new(to);
        node.install(&meta, &bytes).unwrap();
        assert_eq!(node.fingerprint(), source.fingerprint());
        let applied = node.machine().applied();
        assert_eq!((applied.last, applied.configuration), (meta.last, Some(meta.configuration)));
    }
}

// If an install replaces the store while a checkpoint of the old one is running, the old store must not become the
// current one again.
#[test]
fn an_install_during_a_checkpoint_wins() {
    for kind in KINDS {
        let mut source = TestNode::new(kind);
        history(&mut source);
        let (meta, bytes) = source.snapshot();
        let mut node = TestNode::new(kind);
        node.put("old", "state");
        let mut job = node.machine().begin_checkpoint();
        node.install(&meta, &bytes).unwrap();
        assert_eq!(job.run().unwrap(), meta.last);
        drop(job);
        assert_eq!(node.reader.stats().unwrap().store_number, 2);
        node.crash();
        assert_eq!(node.machine().lost(), None);
        assert_eq!(node.fingerprint(), source.fingerprint());
        if kind == Kind::Sled {
            assert_eq!(store_dirs(&node).len(), 1);
        }
    }
}

// A node drops an installation when a newer snapshot has arrived.
#[test]
fn an_install_that_is_dropped_after_any_step_leaves_the_old_state() {
    for kind in KINDS {
        let mut source = TestNode::new(kind);
        history(&mut source);
        let (meta, bytes) = source.snapshot();
        let mut node = TestNode::new(kind);
        node.put("old", "state");
        let old = node.fingerprint();
        let mut steps_max = 0;
        loop {
            let mut job = node.machine().begin_install(&meta);
            let mut state = &bytes[..];
            let is_done = (0..=steps_max).any(|_| job.step(node.machine(), &mut state).unwrap().is_break());
            drop(job);
            if is_done {
                break;
            }
            assert_eq!(node.fingerprint(), old);
            if kind == Kind::Sled {
                assert_eq!(store_dirs(&node).len(), 1);
            }
            steps_max += 1;
        }
        assert!(steps_max > 5, "{steps_max}");
        assert_eq!(node.fingerprint(), source.fingerprint());
    }
}

// If an install replaces the store while it is being copied, the copy must not become the current store.
#[test]
fn an_install_during_a_cleanup_wins() {
    for kind in KINDS {
        let mut source = TestNode::new(kind);
        (0..60).for_each(|i| _ = source.put("new", &i.to_string()));
        let (meta, bytes) = source.snapshot();
        let mut steps = 0;
        loop {
            let mut node = TestNode::new(kind);
            for i in 0..40 {
                node.put("old", &format!("{i}{}", "x".repeat(2_000)));
            }
            node.operate(Operation::Compact { revision: node.reader.revision() });
            node.save();
            let is_busy = node.clean_up(steps).unwrap();
            node.install(&meta, &bytes).unwrap();
            node.checkpoint();
            assert_eq!(node.fingerprint(), source.fingerprint());
            node.crash();
            assert_eq!(node.fingerprint(), source.fingerprint());
            if kind == Kind::Sled {
                assert_eq!(store_dirs(&node).len(), 1);
            }
            if !is_busy {
                break;
            }
            steps += 1;
        }
        assert!(steps > 5, "{steps}");
    }
}

// They run on different threads, so both can end at the same time.
#[test]
fn an_install_and_a_cleanup_that_end_together_leave_one_store() {
    let mut source = TestNode::new(Kind::Sled);
    (0..60).for_each(|i| _ = source.put("new", &i.to_string()));
    let (meta, bytes) = source.snapshot();

    let mut node = TestNode::new(Kind::Sled);
    node.close();
    let StoreKind::Sled(options) = &mut node.store else { panic!() };
    let (reader, last) = (Arc::new(OnceLock::<KvReader>::new()), meta.last);
    let (copied, is_copied) = mpsc::channel();
    options.after_flush = Some({
        let reader = reader.clone();
        Arc::new(move |_: &Path| {
            if std::thread::current().name() == Some("cleanup") {
                copied.send(()).unwrap();
                while reader.get().unwrap().applied() != last {
                    std::thread::yield_now();
                }
            }
        })
    });
    node.crash();
    reader.set(node.reader.clone()).ok().unwrap();
    for i in 0..40 {
        node.put("old", &format!("{i}{}", "x".repeat(2_000)));
    }
    node.operate(Operation::Compact { revision: node.reader.revision() });
    node.save();
    let cleanup = node.machine().cleanup().unwrap();
    std::thread::scope(|scope| {
        let clean_up = || while cleanup.step(u64::MAX).unwrap().is_some() {};
        std::thread::Builder::new().name("cleanup".to_owned()).spawn_scoped(scope, clean_up).unwrap();
        is_copied.recv().unwrap();
        node.install(&meta, &bytes).unwrap();
    });
    assert!(!node.clean_up(usize::MAX).unwrap());
    assert_eq!(store_dirs(&node).len(), 1);
    assert_eq!(node.fingerprint(), source.fingerprint());
}

// Something else can use up the disk space while the store is copied. The node must not fill the disk, and it works
// with the old store.
#[test]
fn a_copy_that_does_not_fit_any_more_is_given_up() {
    for kind in KINDS {
        let mut node = TestNode::new(kind);
        for i in 0..40 {
            node.put(&format!("k{}", i % 10), &format!("{i}{}", "x".repeat(2_000)));
        }
        node.operate(Operation::Compact { revision: node.reader.revision() });
        node.save();
        let state = node.fingerprint();
        let cleanup = node.machine().cleanup().unwrap();
        let stores = |node: &TestNode| if kind == Kind::Sled { store_dirs(node).len() } else { 1 };
        while cleanup.step(1_000).unwrap().is_some() {}
        assert_eq!(stores(&node), 1, "a copy that does not fit does not begin");
        let mut given_up = 0;
        for steps in 0.. {
            let is_done = (0..steps).any(|_| cleanup.step(u64::MAX).unwrap().is_none());
            if is_done {
                break;
            }
            while cleanup.step(1_000).unwrap().is_some() {
                given_up += 1;
            }
            assert_eq!((stores(&node), node.fingerprint()), (1, state.clone()), "after {steps} steps");
        }
        assert!(given_up > 5, "{given_up}");
        drop(cleanup);
        node.crash();
        assert_eq!(node.fingerprint(), state);
    }
}

// A snapshot that is being written during an install still reads the old store, which is removed afterwards.
#[test]
fn writing_a_snapshot_continues_during_an_install() {
    for kind in KINDS {
        let mut node = TestNode::new(kind);
        history(&mut node);
        node.checkpoint();
        let (_, expected) = node.snapshot();
        let mut job = node.machine().begin_snapshot();
        let mut source = TestNode::new(kind);
        for i in 0..40 {
            source.put("a", &i.to_string());
        }
        let (meta, bytes) = source.snapshot();
        node.install(&meta, &bytes).unwrap();
        if kind == Kind::Sled {
            assert_eq!(store_dirs(&node).len(), 2);
        }
        let mut written = Vec::new();
        job.run(&mut written).unwrap();
        drop(job);
        assert_eq!(written, expected);
        // Removing a large store takes long, so its last reader must not do that.
        assert_eq!(store_dirs(&node).len(), if kind == Kind::Sled { 2 } else { 0 });
        assert!(!node.clean_up(usize::MAX).unwrap());
        assert_eq!(store_dirs(&node).len(), if kind == Kind::Sled { 1 } else { 0 });
        assert_eq!(node.get("a").as_deref(), Some("39"));
    }
}

// `after_flush` is called after each flush. A copy of the store's directory made there can be opened as a store.
#[test]
fn a_copy_made_after_a_flush_can_be_opened() {
    let mut node = TestNode::new(Kind::Sled);
    node.close();
    let (images, calls) = (node.dir.path().join("images"), Arc::new(AtomicUsize::new(0)));
    let StoreKind::Sled(options) = &mut node.store else { panic!() };
    let seen = Arc::new(Mutex::new(Vec::new()));
    options.after_flush = Some({
        let (images, calls, seen) = (images.clone(), calls.clone(), seen.clone());
        Arc::new(move |dir: &Path| {
            let call = calls.fetch_add(1, Ordering::Relaxed);
            copy(dir, &images.join(call.to_string()));
            seen.lock().unwrap().push(dir.to_owned());
        })
    });
    node.crash();
    for i in 0..50 {
        node.put(&format!("k{i}"), "v");
    }
    node.checkpoint();
    let calls = calls.load(Ordering::Relaxed);
    assert!(calls >= 1);
    node.put("k0", "not durable");
    node.close();
    let dir = seen.lock().unwrap().last().unwrap().clone();
    std::fs::remove_dir_all(&dir).unwrap();
    copy(&images.join((calls - 1).to_string()), &dir);
    node.crash();
    assert_eq!(node.machine().lost(), None);
    assert_eq!(node.range(&range(KeyRange::Prefix("k".into()))).unwrap().count, 50);
    assert_eq!(node.get("k0").as_deref(), Some("v"));
}

// While one thread writes two keys in each transaction, compacts and takes checkpoints, readers always see equal
// values in both keys, and their revision never goes back.
#[test]
#[ignore = "ci tier"]
fn readers_never_see_part_of_a_transaction() {
    for kind in KINDS {
        let mut node = TestNode::new(kind);
        let stop = AtomicBool::new(false);
        let both = |i: u64| {
            let put = |key| TxnOperation::Put(put_of(key, &format!("{i}{}", "x".repeat(7_000)), false));
            let txn = Txn { compares: vec![], success: vec![put("x"), put("y")], failure: vec![] };
            let body = CommandBody::of(Operation::Txn(txn));
            Payload::Command(Command { cluster_time_ms: 0, body }.encode())
        };
        node.apply(vec![both(0)]);
        std::thread::scope(|scope| {
            let _stop = StopOnDrop(&stop);
            for _ in 0..2 {
                let (reader, stop) = (node.reader.clone(), &stop);
                scope.spawn(move || {
                    let (mut last, mut reads) = (0, 0);
                    while !stop.load(Ordering::Relaxed) || reads == 0 {
                        let found = reader.range(&range(KeyRange::Prefix(Bytes::new()))).unwrap();
                        let [x, y] = &found.kvs[..] else { panic!("{} pairs", found.kvs.len()) };
                        assert_eq!(x.value, y.value, "at revision {}", found.revision);
                        assert!(found.revision >= last);
                        last = found.revision;
                        reads += 1;
                    }
                });
            }
            for round in 0..60 {
                let group = (0..5).map(|i| both(round * 5 + i)).collect();
                let newest = revision(node.apply(group).last().unwrap());
                if round % 3 == 0 {
                    node.operate(Operation::Compact { revision: newest });
                }
                if round % 2 == 0 {
                    node.checkpoint();
                }
            }
        });
    }
}

struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

// The checkpoint after a compaction removes the rows that no readable revision shows, and no others.
#[test]
fn compacted_history_is_removed_from_the_store() {
    for kind in KINDS {
        let mut node = TestNode::new(kind);
        for round in 0..30 {
            for key in 0..10 {
                node.put(&format!("k{key}"), &format!("{round}{}", "x".repeat(8_000)));
            }
        }
        node.delete("k0");
        node.checkpoint();
        let StoreKind::Memory(_) = &node.store else {
            let newest = node.reader.revision();
            node.operate(Operation::Compact { revision: newest });
            node.checkpoint();
            node.crash();
            assert_eq!(node.range(&range(KeyRange::Prefix("k".into()))).unwrap().count, 9);
            continue;
        };
        let full = node.reader.stats().unwrap().disk_bytes;
        let newest = node.reader.revision();
        assert_eq!(revision(&node.operate(Operation::Compact { revision: newest - 5 })), newest);
        let before = node.fingerprint();
        let pinned = node.machine().begin_snapshot();
        node.checkpoint();
        node.checkpoint();
        assert_eq!(node.fingerprint(), before);
        let swept = node.reader.stats().unwrap().disk_bytes;
        assert!(swept < full / 15, "{swept} of {full} bytes");
        drop(pinned);
        let all = Range { revision: Some(newest - 5), ..range(KeyRange::Prefix("k".into())) };
        assert_eq!(node.range(&all).unwrap().count, 10);
        node.operate(Operation::Compact { revision: newest });
        node.checkpoint();
        assert_eq!(node.range(&range(KeyRange::Prefix("k".into()))).unwrap().count, 9);
        assert!(matches!(node.operate(put("k0", "again")), Response::Done { .. }));
        node.crash();
        node.replay();
        assert_eq!(node.range(&range(KeyRange::Key("k0".into()))).unwrap().kvs[0].version, 1);
    }
}

// A large session takes several rows. When it shrinks, the surplus rows must be removed, or they would corrupt it.
#[test]
fn a_session_can_shrink() {
    for kind in KINDS {
        let mut node = TestNode::with_limits(kind, SessionLimits::default());
        let s = node.open_session(1_000);
        node.put("a", &"x".repeat(30_000));
        let first = node.stamped(s, 1, 0, Operation::Put(put_of("a", "1", true)));
        node.checkpoint();
        node.crash();
        assert_eq!(node.stamped(s, 1, 0, put("a", "9")), first);
        node.stamped(s, 2, 2, put("a", "2"));
        node.checkpoint();
        node.crash();
        assert_eq!(node.machine().lost(), None);
        node.stamped(s, 3, 3, put("a", "3"));
        node.command(CommandBody::CloseSession { session: s });
        node.checkpoint();
        node.crash();
        assert_eq!(node.reader.stats().unwrap().sessions, 0);
    }
}

// Compacted history is not removed while a snapshot that needs it is being written.
#[test]
fn a_snapshot_pins_its_history() {
    let mut node = TestNode::new(Kind::Memory);
    for i in 0..10 {
        node.put("k", &i.to_string());
    }
    node.checkpoint();
    let (_, expected) = node.snapshot();
    let mut job = node.machine().begin_snapshot();
    node.operate(Operation::Compact { revision: 10 });
    node.checkpoint();
    node.checkpoint();
    let mut written = Vec::new();
    job.run(&mut written).unwrap();
    drop(job);
    assert_eq!(written, expected);
    let full = node.reader.stats().unwrap().disk_bytes;
    node.checkpoint();
    assert!(node.reader.stats().unwrap().disk_bytes < full);
}
