//! The file of a sled store is damaged. The state must never be wrong, and starting the node again must repair it.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::FileExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use kv::command::{KeyRange, LeaseId, Operation};

use super::crash::copy;
use super::harness::{Fingerprint, Kind, TestNode, range};

const SEGMENT_BYTES: u64 = 512 << 10;

pub(crate) fn store(node: &TestNode) -> PathBuf {
    node.dir.path().join("node/store")
}

/// Closes the node, and waits until sled's threads have ended. They hold the lock on its file until then.
pub(crate) fn close(node: &mut TestNode) {
    node.close();
    for entry in std::fs::read_dir(store(node)).unwrap() {
        if let Ok(file) = std::fs::File::open(entry.unwrap().path().join("db")) {
            file.lock().unwrap();
        }
    }
}

/// A stopped node, with a copy of its files.
struct Stopped {
    node: TestNode,
    expected: Fingerprint,
    whole: PathBuf,
}

impl Stopped {
    /// With a saved index, the next start does not read the blocks.
    fn new(mut node: TestNode, has_index: bool) -> Self {
        let expected = node.fingerprint();
        if has_index {
            node.checkpoint();
            assert!(store(&node).join("INDEX").exists());
        }
        close(&mut node);
        let whole = node.dir.path().join("whole");
        copy(&store(&node), &whole);
        Self { node, expected, whole }
    }

    /// Starts the node with a damaged directory of sled, and again if it fails. Returns whether the store was rebuilt.
    fn recovers_from(&mut self, damage: impl FnOnce(&Path)) -> bool {
        let node = &mut self.node;
        std::fs::remove_dir_all(store(node)).unwrap();
        copy(&self.whole, &store(node));
        damage(&store(node).join("store.1"));
        let is_readable = || {
            node.try_crash()?;
            let all = node.range(&range(KeyRange::Prefix("".into())));
            let is_readable = all.is_ok() && node.reader.audit().is_ok() && node.clean_up(usize::MAX).is_ok();
            Ok::<_, raft::state_machine::StateMachineError>(is_readable)
        };
        if !catch_unwind(AssertUnwindSafe(is_readable)).is_ok_and(Result::unwrap) {
            // With a saved index, this start is the first to read the damaged part, and sled may panic at that.
            catch_unwind(AssertUnwindSafe(|| node.crash())).unwrap_or_else(|_| node.crash());
            assert!(node.machine().lost().is_some(), "the store is used again");
        }
        let is_rebuilt = node.machine().lost().is_some();
        node.replay();
        assert_eq!(node.fingerprint(), self.expected);
        close(node);
        is_rebuilt
    }
}

fn file(dir: &Path) -> std::fs::File {
    std::fs::File::options().write(true).open(dir.join("db")).unwrap()
}

#[test]
#[ignore = "ci tier"]
fn a_store_with_a_damaged_file_is_rebuilt() {
    // sled scans each part of its file only at the first start after it was written.
    for (was_restarted, has_index) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut node = TestNode::new(Kind::Sled);
        for key in 0..8 {
            node.put(&format!("k{key}"), &"x".repeat(300_000));
            node.save();
        }
        if was_restarted {
            node.crash();
        }
        let mut stopped = Stopped::new(node, has_index);
        for at in (0..4).flat_map(|segment| [0, 123 << 10, 400 << 10].map(|at| segment * SEGMENT_BYTES + at))
        {
            println!("restarted: {was_restarted}, saved index: {has_index}, offset {at}");
            stopped.recovers_from(|dir| file(dir).write_all_at(b"????", at).unwrap());
            stopped.recovers_from(|dir| file(dir).write_all_at(&[0; 512], at).unwrap());
            assert!(stopped.recovers_from(|dir| file(dir).set_len(at).unwrap()));
        }
    }
}

/// Opens the directory with sled itself.
pub(crate) fn with_sled<T>(dir: &Path, job: impl FnOnce(&sled::Db) -> T) -> T {
    // The threads of a store that was just closed may still hold its lock.
    file(dir).lock().unwrap();
    let db = sled::Config::new().path(dir).flush_every_ms(None).open().unwrap();
    let result = job(&db);
    db.flush().unwrap();
    drop(db);
    file(dir).lock().unwrap();
    result
}

pub(crate) fn rows(dir: &Path) -> BTreeMap<sled::IVec, sled::IVec> {
    with_sled(dir, |db| db.iter().map(Result::unwrap).collect())
}

/// When sled opens a store, it skips the rest of a damaged segment without an error, and continues with the next one. Some
/// rows are then as they were before, although later checkpoints are there.
#[test]
fn a_store_that_has_lost_any_one_change_is_rebuilt() {
    for has_index in [false, true] {
        let mut node = TestNode::new(Kind::Sled);
        let grant = |id| Operation::GrantLease { lease: LeaseId::new(id), ttl_ms: 1_000 };
        node.operate(grant(1));
        node.put("deleted", "1");
        let session = node.open_session(1_000);
        node.save();
        close(&mut node);
        let old = rows(&store(&node).join("store.1"));
        node.crash();
        node.delete("deleted");
        node.operate(Operation::RevokeLease { lease: LeaseId::new(1).unwrap() });
        node.stamped(session, 1, 0, grant(2));
        node.save();
        node.put("large", &"x".repeat(15_000));
        node.put("last", "1");
        node.save();
        let mut stopped = Stopped::new(node, has_index);
        let new = rows(&stopped.whole.join("store.1"));
        // Without its seal, the saved index is only ignored.
        let keys = old.keys().chain(new.keys()).filter(|key| *key != b"U");
        let changed: BTreeSet<_> = keys.filter(|key| old.get(*key) != new.get(*key)).collect();
        assert!(changed.len() >= 9, "{changed:?}");
        for key in changed {
            println!("saved index: {has_index}, row {key:?}");
            let undo = |db: &sled::Db| _ = db.update_and_fetch(key, |_| old.get(key)).unwrap();
            assert!(stopped.recovers_from(|dir| with_sled(dir, undo)));
        }
        assert!(!stopped.recovers_from(|_| {}), "a whole store is kept");
    }
}
