//! A start reads the saved index and the blocks after it. It finds the same state as a start that reads all blocks.

use std::path::PathBuf;

use kv::command::{KeyRange, LeaseId, Operation, Put};
use raft::state_machine::StateMachine;

use super::crash::copy;
use super::damage::{close, rows, store, with_sled};
use super::harness::{KINDS, Kind, TestNode, range};

fn path(node: &TestNode) -> PathBuf {
    store(node).join("INDEX")
}

/// Changes keys all over the index, one of them so often that it has a history.
fn write(node: &mut TestNode, keys: usize, value: &str) {
    for key in 0..keys {
        node.put(&format!("k{}", key * 7919 % 2_000), value);
        if key % 10 == 0 {
            node.put("hot", value);
        }
    }
    node.delete(&format!("k{}", keys / 2 * 7919 % 2_000));
}

/// A node whose index is saved, and takes several steps for that.
fn node(kind: Kind, value: &str) -> TestNode {
    let mut node = TestNode::new(kind);
    write(&mut node, 1_500, value);
    node.checkpoint();
    assert!(path(&node).exists());
    node
}

/// Restarts the node. It must keep its store and its state. Returns whether it has believed a saved index.
fn restart(node: &mut TestNode) -> bool {
    let before = node.fingerprint();
    node.crash();
    assert_eq!(node.machine().lost(), None);
    node.replay();
    assert_eq!(node.fingerprint(), before);
    path(node).exists()
}

#[test]
#[ignore = "ci tier"]
fn a_start_adds_the_later_blocks_to_the_saved_index() {
    for kind in KINDS {
        let mut node = node(kind, "1");
        let lease = LeaseId::new(7);
        node.operate(Operation::GrantLease { lease, ttl_ms: 1_000 });
        for round in 0..4 {
            node.operate(Operation::Put(Put { lease, ..Put::new(format!("leased{round}"), "1") }));
            write(&mut node, 1_000 + 300 * round, "2");
            node.operate(Operation::Compact { revision: node.reader.revision() - 500 });
            if round == 1 {
                node.checkpoint()
            } else {
                node.save()
            }
            node.put("k4", "unsaved");
            assert!(restart(&mut node), "{kind:?}, round {round}");
        }
        node.operate(Operation::RevokeLease { lease: lease.unwrap() });
        assert_eq!(node.range(&range(KeyRange::Prefix("leased".into()))).unwrap().kvs, []);
    }
}

#[test]
fn entries_are_applied_and_compacted_while_the_index_is_saved() {
    for kind in KINDS {
        let mut node = TestNode::new(kind);
        write(&mut node, 1_500, "1");
        node.save();
        let mut steps = 0;
        while !path(&node).exists() {
            node.clean_up(1).unwrap();
            steps += 1;
            write(&mut node, 100 + steps, "2");
            if steps == 2 {
                node.operate(Operation::Compact { revision: node.reader.revision() });
                node.save();
            }
        }
        assert!(steps > 1, "{steps} steps");
        assert!(restart(&mut node), "{kind:?}");
    }
}

#[test]
fn a_loss_of_power_at_any_point_of_saving_is_safe() {
    for kind in KINDS {
        let mut outcomes = Vec::new();
        for calls in 0.. {
            let mut node = TestNode::new(kind);
            write(&mut node, 50, "1");
            node.checkpoint();
            write(&mut node, 100, "2");
            node.save();
            node.cut_power_after(calls);
            let is_complete = node.clean_up(usize::MAX).is_ok();
            outcomes.push(restart(&mut node));
            assert!(!store(&node).join("INDEX.new").exists());
            if is_complete {
                break;
            }
        }
        outcomes.dedup();
        assert_eq!(outcomes, [true, false, true], "{kind:?}: the old file, none, the new file");
    }
}

#[test]
fn a_damaged_index_is_not_believed() {
    let mut node = TestNode::new(Kind::Memory);
    write(&mut node, 100, "1");
    node.checkpoint();
    let saved = std::fs::read(path(&node)).unwrap();
    for at in (0..saved.len()).filter(|at| *at < 40 || at % 13 == 0) {
        let mut flipped = saved.clone();
        flipped[at] ^= 1 << (at % 8);
        for bytes in [&flipped, &saved[..at], &[&saved, &saved[..=at]].concat()] {
            std::fs::write(path(&node), bytes).unwrap();
            assert!(!restart(&mut node), "byte {at} of {}", bytes.len());
        }
    }
    std::fs::write(path(&node), saved).unwrap();
    assert!(restart(&mut node));
}

#[test]
fn the_index_of_another_store_is_not_believed() {
    for kind in KINDS {
        // The same number, revisions and sizes of blocks.
        let [mut one, other] = ["a", "b"].map(|prefix| {
            let mut node = TestNode::new(kind);
            (0..100).for_each(|key| _ = node.put(&format!("{prefix}{key}"), "1"));
            node.checkpoint();
            node
        });
        std::fs::copy(path(&other), path(&one)).unwrap();
        assert!(!restart(&mut one), "{kind:?}");
    }
}

#[test]
fn the_index_of_a_replaced_store_is_removed_and_not_believed() {
    for (kind, is_installed) in KINDS.into_iter().flat_map(|kind| [(kind, false), (kind, true)]) {
        let mut node = node(kind, "1");
        let saved = std::fs::read(path(&node)).unwrap();
        let mut ahead = self::node(kind, "1");
        let changing = if is_installed { &mut ahead } else { &mut node };
        let all = kv::command::DeleteRange { range: KeyRange::From("a".into()), prev_kv: false };
        changing.operate(Operation::DeleteRange(all));
        let revision = changing.put("last", "1");
        changing.operate(Operation::Compact { revision });
        if is_installed {
            let (meta, state) = ahead.snapshot();
            node.install(&meta, &state).unwrap();
            (node.log, node.responses) = (ahead.log, ahead.responses);
        }
        node.checkpoint();
        assert!(!path(&node).exists(), "{kind:?}: it would only take space");
        std::fs::write(path(&node), saved).unwrap();
        assert!(!restart(&mut node), "{kind:?}");
    }
}

#[test]
fn an_index_that_is_ahead_of_its_store_is_not_believed() {
    let mut node = node(Kind::Sled, "1");
    let (before, entries) = (node.fingerprint(), node.log.len());
    close(&mut node);
    let earlier = node.dir.path().join("earlier");
    copy(&store(&node), &earlier);
    node.crash();
    write(&mut node, 2_000, "2");
    node.checkpoint();
    close(&mut node);
    std::fs::copy(path(&node), earlier.join("INDEX")).unwrap();
    std::fs::remove_dir_all(store(&node)).unwrap();
    copy(&earlier, &store(&node));
    node.crash();
    assert_eq!(node.applied().index.0, entries as u64);
    assert_eq!((node.fingerprint(), path(&node).exists()), (before, false));
}

#[test]
fn a_missing_block_is_found_after_the_start_and_never_hides_a_key() {
    for is_found_by_reader in [false, true] {
        let mut node = node(Kind::Sled, "1");
        let before = node.fingerprint();
        close(&mut node);
        let dir = store(&node).join("store.1");
        let first_block = rows(&dir).into_keys().find(|key| key.starts_with(b"V")).unwrap();
        with_sled(&dir, |db| db.remove(first_block).unwrap());
        node.crash();
        assert_eq!(node.machine().lost(), None, "the start does not read that block");
        if is_found_by_reader {
            assert!(node.range(&range(KeyRange::Key("k0".into()))).is_err());
        } else {
            assert!(node.clean_up(usize::MAX).unwrap_err().to_string().contains("is missing"));
        }
        node.crash();
        assert!(node.machine().lost().is_some());
        node.replay();
        assert_eq!(node.fingerprint(), before);
    }
}

#[test]
fn saving_writes_no_more_than_the_blocks_take() {
    let mut node = TestNode::new(Kind::Memory);
    let (value, mut last, mut written) = ("x".repeat(30), 0, 0);
    for key in 0..3_000 {
        node.put(&format!("key{key:05}"), &value);
        if key % 10 == 0 {
            node.checkpoint();
            let bytes = std::fs::metadata(path(&node)).map_or(0, |file| file.len());
            written += if std::mem::replace(&mut last, bytes) == bytes { 0 } else { bytes };
        }
    }
    let blocks = node.machine().snapshot_bytes().unwrap();
    assert!((blocks / 2..blocks * 3 / 2).contains(&written), "{written} bytes for {blocks}");
}

#[test]
fn an_index_is_saved_only_if_there_is_space() {
    let mut node = TestNode::new(Kind::Memory);
    write(&mut node, 1_500, "1");
    node.save();
    let cleanup = node.machine().cleanup().unwrap();
    let staged = store(&node).join("INDEX.new");
    assert_eq!((cleanup.step(1_000).unwrap(), staged.exists()), (None, false));
    cleanup.step(u64::MAX).unwrap();
    assert!(staged.exists());
    cleanup.step(0).unwrap();
    assert_eq!((cleanup.step(u64::MAX).unwrap(), staged.exists()), (None, false), "not again at once");
}

/// How much of sled's log lies after its last page table, which is named after its place in the log.
fn replay_bytes(node: &TestNode) -> u64 {
    let is_engine = |path: &PathBuf| path.join("db").exists();
    let list = |dir: PathBuf| std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let engine = list(store(node)).filter(is_engine).max().unwrap();
    let place =
        |path: PathBuf| u64::from_str_radix(path.file_name()?.to_str()?.strip_prefix("snap.")?, 16).ok();
    let saved = list(engine.clone()).filter_map(place).max().unwrap_or(0);
    std::fs::metadata(engine.join("db")).unwrap().len().saturating_sub(saved)
}

#[test]
#[ignore = "ci tier"]
fn a_start_replays_little_however_much_was_written_or_installed() {
    const REPLAY_BYTES_MAX: u64 = 24 << 20;
    let mut node = TestNode::new(Kind::Sled);
    // In the first cluster version, a large value stays in its row.
    let value = "v".repeat(1 << 20);
    for number in 0..36 {
        node.put(&format!("k{number}"), &value);
        node.checkpoint();
    }
    assert!(replay_bytes(&node) < REPLAY_BYTES_MAX, "{} bytes", replay_bytes(&node));
    assert!(node.get("k0").unwrap() == value);
    restart(&mut node);

    let (meta, bytes) = node.snapshot();
    let mut other = TestNode::new(Kind::Sled);
    other.install(&meta, &bytes).unwrap();
    assert!(replay_bytes(&other) < REPLAY_BYTES_MAX, "{} bytes", replay_bytes(&other));
    assert!(other.get("k35").unwrap() == value);
}

#[test]
#[ignore = "ci tier"]
fn a_reopening_that_loses_a_damaged_change_stops_the_member() {
    use std::os::unix::fs::FileExt;
    const LEASE: u64 = 0x1122_3344_5566_7788;
    let mut node = TestNode::new(Kind::Sled);
    for number in 0..33 {
        node.put(&format!("k{number}"), &"v".repeat(1 << 20));
    }
    node.save();
    node.operate(Operation::GrantLease { lease: LeaseId::new(LEASE), ttl_ms: 1_000 });
    node.save();

    let db = store(&node).join("store.1/db");
    let content = std::fs::read(&db).unwrap();
    let id = LEASE.to_be_bytes();
    let at =
        (0..content.len()).rev().find(|at| content[*at] == id[0] && content[*at..].starts_with(&id)).unwrap();
    std::fs::File::options().write(true).open(&db).unwrap().write_all_at(&[0], at as u64).unwrap();

    let error = node.clean_up(usize::MAX).unwrap_err();
    assert!(error.to_string().contains("some rows are missing"), "{error}");
}
