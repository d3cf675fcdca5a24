//! A snapshot from another member needs space only for the values that are not on the disk yet.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use kv::command::KeyRange;
use raft::core::{LogId, SplitMix64};
use raft::disk::RealDisk;
use raft::snapshot::{SnapshotDir, SnapshotError, SnapshotFile};
use raft::state_machine::StateMachine;

use super::harness::{Kind, TestNode, range};
use super::values::{compact, files, files_in, raised, value, write};

/// The size of one value in its file, roughly.
const RECORD_BYTES: u64 = 1_600;

/// Sends a snapshot of `from` in chunks of this size.
fn send(
    from: &mut TestNode,
    to: &mut TestNode,
    chunk_bytes: usize,
) -> Result<(SnapshotDir, SnapshotFile), SnapshotError> {
    let ((meta, state), outbox) = (from.linked_snapshot(), tempfile::tempdir().unwrap());
    let open = |dir: &Path| SnapshotDir::open(Arc::new(RealDisk), &dir.join("snapshots"), 1).unwrap();
    let sender = open(outbox.path()).with_chunk_bytes(chunk_bytes);
    let mut writer = sender.create(&meta)?;
    std::io::Write::write_all(&mut writer, &state).unwrap();
    let mut chunks = sender.chunks(&writer.commit()?)?;
    let snapshots = open(to.dir.path()).with_importer(to.machine().importer());
    let mut receiver = snapshots.receive(&meta)?;
    while let Some(chunk) = chunks.next_chunk()? {
        receiver.chunk(&chunk)?;
    }
    receiver.commit().map(|file| (snapshots, file))
}

/// The size of all value files and links. Each file counts once.
fn used_bytes(node: &TestNode) -> u64 {
    let all =
        files(node).into_values().chain(files_in(&node.dir.path().join("snapshots/links")).into_values());
    all.map(|file| (file.ino(), file.size())).collect::<BTreeMap<_, _>>().values().sum()
}

/// Replaces the state of `to` by that of `from`. Returns how much space the values have needed beside the old ones.
fn rebuild(from: &mut TestNode, to: &mut TestNode, chunk_bytes: usize) -> u64 {
    let before = used_bytes(to);
    let (snapshots, file) = send(from, to, chunk_bytes).unwrap();
    let (mut job, mut state) = (to.machine().begin_install(&file.meta), snapshots.reader(&file).unwrap());
    while job.step_linking(to.machine(), &mut state).unwrap().is_continue() {}
    let needed = used_bytes(to) - before;
    assert_eq!(to.fingerprint(), from.fingerprint());
    to.checkpoint();
    to.crash();
    assert_eq!(to.fingerprint(), from.fingerprint());
    needed
}

/// Two members with the same values in different files. The first one is an entry ahead.
fn members() -> (TestNode, TestNode) {
    let [mut from, to] = [7, 11].map(|keys_per_checkpoint| {
        let mut node = raised(Kind::Memory);
        for first in (0..77).step_by(keys_per_checkpoint) {
            write(&mut node, first..first + keys_per_checkpoint as u32, 0);
            node.save();
        }
        node
    });
    from.put("ahead", "1");
    (from, to)
}

#[test]
fn an_empty_member_writes_the_values_once() {
    let (mut from, _) = members();
    assert_eq!(rebuild(&mut from, &mut TestNode::new(Kind::Sled), 1 << 20), used_bytes(&from));
}

#[test]
#[ignore = "ci tier"]
fn a_member_that_is_behind_writes_only_the_new_values() {
    for chunk_bytes in [3, 1_000, 1 << 20] {
        let (mut from, mut to) = members();
        write(&mut from, (0..77).step_by(8), 1);
        compact(&mut from);
        from.checkpoint();
        let needed = rebuild(&mut from, &mut to, chunk_bytes);
        assert!((9 * RECORD_BYTES..11 * RECORD_BYTES).contains(&needed), "{needed} bytes");
    }
}

#[test]
fn the_intact_files_of_a_lost_store_are_used_again() {
    let (mut from, mut to) = members();
    // A start writes the copies that are missing, such as those for files of an earlier release.
    std::fs::remove_dir_all(to.dir.path().join("node/store/tables")).ok();
    to.crash();
    let (path, damaged) = files(&to).pop_first().unwrap();
    let mut content = std::fs::read(&path).unwrap();
    content[100] ^= 1;
    std::fs::write(path, content).unwrap();
    to.machine().condemn("a test").unwrap();
    to.crash();
    assert!(to.machine().lost().is_some());
    assert_eq!(rebuild(&mut from, &mut to, 1_000), damaged.size());
    assert_eq!(files_in(&to.dir.path().join("node/store/tables")).len(), files(&to).len());
}

#[test]
fn the_files_that_an_earlier_member_has_set_aside_are_used_again() {
    let (mut from, mut earlier) = members();
    earlier.close();
    let mut to = TestNode::new(Kind::Memory);
    let folder = to.dir.path().join("node/removed-2");
    std::fs::rename(earlier.dir.path().join("node"), &folder).unwrap();
    rebuild(&mut from, &mut to, 1_000);
    let inodes =
        |files: BTreeMap<_, std::fs::Metadata>| BTreeSet::from_iter(files.values().map(|it| it.ino()));
    assert_eq!(inodes(files(&to)), inodes(files_in(&folder.join("store/values"))));
}

#[test]
fn wrong_files_that_were_set_aside_are_neither_used_nor_changed() {
    let [mut from, mut earlier] = [1_000, 2_000].map(|differing| {
        let mut node = raised(Kind::Memory);
        node.put("differs", &value(differing));
        write(&mut node, 0..30, 0);
        node.save();
        node
    });
    earlier.close();
    let mut to = TestNode::new(Kind::Memory);
    let folder = to.dir.path().join("node/removed-2");
    std::fs::rename(earlier.dir.path().join("node"), &folder).unwrap();
    let tables = || std::fs::read_dir(folder.join("store/tables")).unwrap().count();
    let before = tables();
    let refused = send(&mut from, &mut to, 1_000).err().unwrap().to_string();
    assert!(refused.contains("has another value than the sender"), "{refused}");
    rebuild(&mut from, &mut to, 1_000);
    assert_eq!(tables(), before);
}

/// A member whose store is discarded, and one with the same state.
fn discarded(kind: Kind) -> (TestNode, TestNode) {
    let [from, mut to] = [Kind::Memory, kind].map(|kind| {
        let mut node = raised(kind);
        write(&mut node, 0..30, 0);
        node.put("small", "1");
        node.save();
        node
    });
    to.machine().cleanup().unwrap().discard().unwrap();
    to.clean_up(usize::MAX).unwrap();
    (from, to)
}

#[test]
fn a_discarded_store_frees_its_files_and_gives_no_wrong_answer() {
    let (mut from, mut to) = discarded(Kind::Sled);
    assert_eq!(used_bytes(&to), 0);
    assert!(!to.dir.path().join("node/store/store.1").exists());
    for key in ["k07", "small"] {
        let error = to.range(&range(KeyRange::Key(key.into()))).unwrap_err();
        assert!(error.to_string().contains("not repaired yet"), "{error}");
    }
    assert!(to.reader.hash(None).is_err());
    rebuild(&mut from, &mut to, 1_000);
}

#[test]
fn a_discarded_store_is_empty_after_a_crash() {
    let (mut from, mut to) = discarded(Kind::Memory);
    to.crash();
    assert_eq!(to.applied(), LogId::ZERO);
    rebuild(&mut from, &mut to, 1_000);
}

#[test]
fn the_files_of_a_wrong_state_are_not_used() {
    // The sender has another large value at the position, or a small one.
    for right in [value(1_000), "small".to_owned()] {
        let [mut from, mut to] = [right, value(2_000)].map(|differing| {
            let mut node = raised(Kind::Memory);
            write(&mut node, 0..30, 0);
            node.put("differs", &differing);
            write(&mut node, 30..60, 0);
            node.save();
            node
        });
        from.put("ahead", "1");
        let refused = send(&mut from, &mut to, 1_000).err().unwrap().to_string();
        assert!(refused.contains("has another value than the sender"), "{refused}");
        assert!(rebuild(&mut from, &mut to, 1_000) < 45 * RECORD_BYTES, "the earlier files are used");
    }
}

#[test]
#[ignore = "ci tier"]
fn members_with_any_files_get_the_same_state() {
    for seed in 0..12 {
        let mut random = SplitMix64::new(seed);
        let (mut from, mut to) = (raised(Kind::Memory), raised(Kind::Memory));
        for step in 0..120 {
            let (key, kind) = (format!("k{}", random.below(25)), random.below(20));
            for node in [&mut from, &mut to].into_iter().take(if step < 90 { 2 } else { 1 }) {
                match kind {
                    0 => compact(node),
                    1..4 => node.delete(&key),
                    4..8 => _ = node.put(&key, "small"),
                    _ => _ = node.put(&key, &value(step)),
                }
                match random.below(12) {
                    0 => node.save(),
                    1 => node.checkpoint(),
                    _ => {}
                }
            }
        }
        rebuild(&mut from, &mut to, 1 + random.below(5_000) as usize);
    }
}
