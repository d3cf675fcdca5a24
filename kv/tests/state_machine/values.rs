//! Large values in files beside the engine: their space, crashes, snapshots that link them, and damage.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use kv::command::{Command, CommandBody, KeyRange, Operation};
use raft::core::{Entry, Index, Payload, SplitMix64, Term};
use raft::state_machine::StateMachine;

use super::commands::all;
use super::harness::{KINDS, Kind, TestNode, put_of, range};
use super::versions::raise;

const VALUE_BYTES: usize = 3_000;

/// Hexadecimal digits, which shrink to about half.
pub(super) fn value(seed: u32) -> String {
    let mut random = SplitMix64::new(seed.into());
    (0..VALUE_BYTES / 8).map(|_| format!("{:08x}", random.next_u64() as u32)).collect()
}

pub(super) fn raised(kind: Kind) -> TestNode {
    let mut node = TestNode::new(kind);
    node.apply(vec![raise(3)]);
    node
}

/// Writes a version of each of these keys.
pub(super) fn write(node: &mut TestNode, keys: impl IntoIterator<Item = u32>, round: u32) {
    keys.into_iter().for_each(|key| _ = node.put(&format!("k{key:02}"), &value(100 * round + key)));
}

pub(super) fn compact(node: &mut TestNode) {
    let revision = node.put("last", "1");
    node.operate(Operation::Compact { revision });
    node.save();
}

/// A state in which some files are dead, some half dead, and some live.
fn half_dead(kind: Kind) -> TestNode {
    let mut node = raised(kind);
    write(&mut node, 0..70, 0);
    node.save();
    write(&mut node, (0..55).filter(|key| *key < 15 || key % 4 > 0), 1);
    compact(&mut node);
    node
}

pub(super) fn files_in(dir: &Path) -> BTreeMap<PathBuf, std::fs::Metadata> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().map(Result::unwrap);
    entries.map(|entry| (entry.path(), entry.metadata().unwrap())).collect()
}

pub(super) fn files(node: &TestNode) -> BTreeMap<PathBuf, std::fs::Metadata> {
    files_in(&node.dir.path().join("node/store/values"))
}

fn bytes(node: &TestNode) -> u64 {
    let bytes = files(node).values().map(MetadataExt::size).sum();
    assert_eq!(node.reader.value_stats().bytes, bytes, "files are left over");
    bytes
}

/// They stay until the node applies its log, because that may have lost the entries with their values.
fn expect_no_leftovers(node: &mut TestNode) {
    node.machine().apply(&[]).unwrap();
    bytes(node);
}

#[test]
fn large_values_are_compressed_and_their_space_is_freed_after_a_compaction() {
    for kind in KINDS {
        let mut node = raised(kind);
        write(&mut node, 0..40, 0);
        node.checkpoint();
        let once = bytes(&node);
        assert!((1..=40 * VALUE_BYTES as u64 * 2 / 3).contains(&once), "{once} bytes");
        (1..=4).for_each(|round| write(&mut node, (0..40).filter(|key| key % 8 > 0), round));
        node.checkpoint();
        assert!(bytes(&node) > 4 * once, "the history is kept");
        compact(&mut node);
        let before = node.fingerprint();
        node.checkpoint();
        assert!(bytes(&node) < once * 5 / 4, "{} bytes are left of {once} live ones", bytes(&node));
        node.crash();
        assert_eq!(node.get("k08"), Some(value(8)));
        assert_eq!(node.fingerprint(), before);
    }
}

#[test]
fn the_files_of_many_small_checkpoints_are_merged() {
    let mut node = raised(Kind::Memory);
    for key in 0..200 {
        node.put(&format!("k{key}"), &value(key)[..200]);
        node.checkpoint();
    }
    assert!(files(&node).len() < 30, "{} files", files(&node).len());
    assert_eq!(node.get("k7").unwrap(), value(7)[..200]);
}

#[test]
fn values_move_into_files_only_after_the_cluster_version_has_risen() {
    for (kind, has_index) in [(Kind::Memory, false), (Kind::Sled, true)] {
        let mut node = TestNode::new(kind);
        write(&mut node, 0..30, 0);
        if has_index {
            node.checkpoint()
        } else {
            node.save()
        }
        node.crash();
        node.checkpoint();
        assert!(!node.dir.path().join("node/store/values").exists());
        node.apply(vec![raise(3)]);
        node.save();
        // Checkpoints add files while the old values are moved.
        for key in 30..36 {
            assert!(node.clean_up(2).unwrap());
            write(&mut node, [key], 0);
            node.save();
        }
        let before = node.fingerprint();
        node.checkpoint();
        assert!(node.machine().snapshot_bytes().unwrap() < VALUE_BYTES as u64, "a value is left in its row");
        node.crash();
        node.checkpoint();
        assert_eq!((node.fingerprint(), node.reader.stats().unwrap().store_number), (before, 2));
    }
}

/// Cuts the power after each disk call of `job`. The node then has the same state, and no file that it does not need.
fn crash_everywhere(prepare: impl Fn(Kind) -> TestNode, job: impl Fn(&mut TestNode) -> bool) {
    for kind in KINDS {
        for calls in 0.. {
            let mut node = prepare(kind);
            let before = node.fingerprint();
            node.cut_power_after(calls);
            let is_done = job(&mut node);
            node.crash();
            assert_eq!(node.machine().lost(), None, "{kind:?}, {calls} calls");
            expect_no_leftovers(&mut node);
            node.replay();
            assert_eq!(node.fingerprint(), before, "{kind:?}, {calls} calls");
            node.checkpoint();
            assert_eq!(node.fingerprint(), before, "{kind:?}, {calls} calls");
            if is_done {
                assert!(calls > 8, "only {calls} calls");
                break;
            }
        }
    }
}

#[test]
fn a_crash_at_any_point_of_writing_files_is_safe() {
    let prepare = |kind| {
        let mut node = raised(kind);
        write(&mut node, 0..15, 0);
        node
    };
    crash_everywhere(prepare, |node| node.machine().begin_checkpoint().run().is_ok());
}

#[test]
#[ignore = "ci tier"]
fn a_crash_at_any_point_of_rewriting_files_is_safe() {
    crash_everywhere(half_dead, |node| node.clean_up(usize::MAX).is_ok());
}

#[test]
fn a_crash_at_any_point_of_moving_values_into_files_is_safe() {
    let prepare = |kind| {
        let mut node = TestNode::new(kind);
        write(&mut node, 0..15, 0);
        node.save();
        node.apply(vec![raise(3)]);
        node
    };
    crash_everywhere(prepare, |node| node.clean_up(usize::MAX).is_ok());
}

#[test]
fn a_crash_at_any_point_of_installing_files_is_safe() {
    let mut source = half_dead(Kind::Memory);
    write(&mut source, 0..3, 2);
    let ((meta, state), expected) = (source.linked_snapshot(), source.fingerprint());
    for calls in 0.. {
        let mut node = raised(Kind::Memory);
        write(&mut node, 80..83, 0);
        node.checkpoint();
        let old = node.fingerprint();
        node.cut_power_after(calls);
        let is_done = node.install(&meta, &state).is_ok();
        node.crash();
        expect_no_leftovers(&mut node);
        let is_installed = node.applied() == meta.last;
        assert_eq!(&node.fingerprint(), if is_installed { &expected } else { &old }, "{calls} calls");
        if is_done {
            return assert!(is_installed && calls > 20, "{calls} calls");
        }
    }
}

#[test]
fn a_snapshot_links_the_files_and_keeps_them_from_the_cleanup() {
    let mut node = half_dead(Kind::Memory);
    let expected = node.fingerprint();
    let (snapshots, mut writer, meta) = node.begin_snapshot_file();
    let mut job = node.machine().begin_snapshot();
    assert!(job.step_linking(&mut writer).unwrap().is_continue());
    let shared = files(&node);
    write(&mut node, 0..70, 2);
    compact(&mut node);
    node.checkpoint();
    while job.step_linking(&mut writer).unwrap().is_continue() {}
    let file = writer.commit().unwrap();
    drop(job);
    node.checkpoint();
    assert!(files(&node).keys().all(|path| !shared.contains_key(path)), "the store has dropped them");

    let links = files_in(&node.dir.path().join("snapshots/links"));
    assert!(links.len() > 3 && links.values().all(|link| shared.values().any(|it| it.ino() == link.ino())));
    assert!(std::fs::metadata(file.path()).unwrap().len() < file.bytes / 10);
    let mut other = TestNode::new(Kind::Sled);
    other.machine().install(&meta, &mut snapshots.reader(&file).unwrap()).unwrap();
    assert_eq!(other.fingerprint(), expected);
    let (_, versions) = kv::backup::read(snapshots.reader(&file).unwrap()).unwrap();
    let values: BTreeMap<_, _> = versions.map(Result::unwrap).map(|it| (it.kv.key, it.kv.value)).collect();
    assert_eq!(
        values,
        other.range(&range(all())).unwrap().kvs.into_iter().map(|kv| (kv.key, kv.value)).collect()
    );
}

#[test]
fn a_snapshot_with_files_is_refused_if_any_byte_is_damaged() {
    let mut source = raised(Kind::Memory);
    source.put("a", &value(1)[..200]);
    source.save();
    let (meta, state) = source.linked_snapshot();
    assert_eq!(state[4], 7, "the format");
    let mut node = TestNode::new(Kind::Memory);
    for at in 0..state.len() {
        let mut damaged = state.clone();
        damaged[at] ^= 1 << (at % 8);
        assert!(
            node.install(&meta, &damaged).is_err() && node.install(&meta, &state[..at]).is_err(),
            "byte {at}"
        );
    }
    node.install(&meta, &state).unwrap();
    node.checkpoint();
    assert_eq!((node.fingerprint(), bytes(&node)), (source.fingerprint(), bytes(&source)));
}

#[test]
fn a_start_reads_no_value_and_a_damaged_one_is_never_returned() {
    let mut node = raised(Kind::Sled);
    node.put("a", &value(1)[..300]);
    node.put("b", &value(2)[..300]);
    node.checkpoint();
    let (path, _) = files(&node).pop_first().unwrap();
    let whole = std::fs::read(&path).unwrap();
    let read = |node: &TestNode| {
        ["a", "b"].map(|key| {
            node.range(&range(KeyRange::Key(key.into()))).map(|found| found.kvs[0].value.clone()).ok()
        })
    };
    let expected = read(&node);
    for at in 0..whole.len() {
        let mut damaged = whole.clone();
        damaged[at] ^= 1 << (at % 8);
        std::fs::write(&path, damaged).unwrap();
        let found = read(&node);
        assert!(found == [None, expected[1].clone()] || found == [expected[0].clone(), None], "byte {at}");
    }
    std::fs::remove_file(&path).unwrap();
    node.crash();
    assert_eq!(node.machine().lost(), None);
    assert_eq!(node.reader.value_stats().damaged_values_total, 0);
    node.reader.verify_values().unwrap();
    assert_eq!((read(&node), node.reader.value_stats().damaged_values_total), ([None, None], 2));

    // Without a server, nothing repairs the value, and an entry that needs it fails. The store is kept.
    let body = CommandBody::of(Operation::Put(put_of("a", "new", true)));
    let payload = Payload::Command(Command { cluster_time_ms: 0, body }.encode());
    let error = node.machine().apply(&[Entry { term: Term(1), index: Index(4), payload }]).unwrap_err();
    assert!(error.to_string().contains("the value of revision 2 is damaged"), "{error}");
    node.crash();
    assert_eq!(node.machine().lost(), None);
    // New values and a compaction remove the damage.
    node.put("a", "new");
    node.delete("b");
    compact(&mut node);
    node.checkpoint();
    assert_eq!(node.reader.value_stats().files, 0);
}

/// A node with one value file, whose records have the same lengths for any `seed`.
fn with_one_file(seed: u8) -> TestNode {
    let mut node = raised(Kind::Memory);
    node.put("same", &"s".repeat(300));
    node.put("other", &char::from(b'a' + seed).to_string().repeat(300));
    node.checkpoint();
    node
}

#[test]
fn a_value_of_another_cluster_is_never_returned() {
    let other_node = with_one_file(1);
    let foreign = std::fs::read(files(&other_node).keys().next().unwrap()).unwrap();
    for restarts in [false, true] {
        let mut node = with_one_file(0);
        let (path, own) = files(&node).pop_first().unwrap();
        assert_eq!(own.len(), foreign.len() as u64);
        std::fs::write(path, &foreign).unwrap();
        if restarts {
            node.crash();
        }
        let error = node.range(&range(KeyRange::Key("other".into()))).unwrap_err();
        assert!(error.to_string().contains("the value of revision 3 is damaged"), "{error}");
        assert_eq!(node.get("same"), Some("s".repeat(300)));
    }
}

/// A node with one file, whose value ends with its own CRC32C.
fn with_checksummed_value(data: &[u8]) -> TestNode {
    let mut node = raised(Kind::Memory);
    let value = [data, &crc32c::crc32c(data).to_le_bytes()].concat();
    node.operate(Operation::Put(kv::command::Put::new("key", value)));
    node.checkpoint();
    node
}

#[test]
fn a_value_of_another_cluster_is_not_returned_if_it_ends_with_its_own_checksum() {
    let random = |seed| {
        let mut random = SplitMix64::new(seed);
        Vec::from_iter((0..300).map(|_| random.next_u64() as u8))
    };
    for (own, other) in [(random(1), random(2)), (vec![b'a'; 300], vec![b'b'; 300])] {
        let other_node = with_checksummed_value(&other);
        let foreign = std::fs::read(files(&other_node).keys().next().unwrap()).unwrap();
        for restarts in [false, true] {
            let mut node = with_checksummed_value(&own);
            let read = |node: &TestNode| node.range(&range(KeyRange::Key("key".into())));
            if restarts {
                node.crash();
            }
            assert!(read(&node).unwrap().kvs[0].value.starts_with(&own));
            let (path, file) = files(&node).pop_first().unwrap();
            assert_eq!(file.len(), foreign.len() as u64);
            std::fs::write(path, &foreign).unwrap();
            let error = read(&node).unwrap_err();
            assert!(error.to_string().contains("the value of revision 2 is damaged"), "{error}");
        }
    }
}

#[test]
fn a_snapshot_is_given_up_if_a_file_is_damaged_after_it_was_linked() {
    let mut node = half_dead(Kind::Memory);
    let (_snapshots, mut writer, _) = node.begin_snapshot_file();
    let (mut job, links) = (node.machine().begin_snapshot(), node.dir.path().join("snapshots/links"));
    while files_in(&links).is_empty() {
        assert!(job.step_linking(&mut writer).unwrap().is_continue());
    }
    std::fs::write(files_in(&links).pop_first().unwrap().0, "damaged").unwrap();
    node.reader.verify_values().unwrap();
    let mut steps = std::iter::repeat_with(|| job.step_linking(&mut writer));
    let end = steps.find(|step| !step.as_ref().is_ok_and(|next| next.is_continue())).unwrap();
    assert_eq!(end.unwrap_err().source.kind(), std::io::ErrorKind::WouldBlock);
}

#[test]
fn a_lost_store_without_its_record_stays_until_the_new_one_has_its_values() {
    let mut node = raised(Kind::Memory);
    write(&mut node, 0..20, 0);
    node.checkpoint();
    let old = files(&node);
    let kept = |node: &TestNode| old.keys().filter(|path| files(node).contains_key(*path)).count();
    node.close();
    for file in std::fs::read_dir(node.dir.path().join("node/store")).unwrap().map(|it| it.unwrap().path()) {
        if file.to_string_lossy().to_lowercase().ends_with("current") {
            std::fs::remove_file(file).unwrap();
        }
    }
    node.crash();
    let first = node.log[..10].to_vec();
    node.machine().apply(&first).unwrap();
    node.checkpoint();
    assert_eq!(kept(&node), old.len());
    node.replay();
    node.checkpoint();
    assert_eq!(kept(&node), 0);
}

#[test]
fn the_files_of_a_lost_store_stay_until_the_new_one_is_as_far() {
    for (kind, calls) in KINDS.into_iter().flat_map(|kind| [(kind, 0), (kind, 3)]) {
        let mut node = raised(kind);
        write(&mut node, 0..20, 0);
        node.checkpoint();
        let (expected, old) = (node.fingerprint(), files(&node));
        let kept = |node: &TestNode| old.keys().filter(|path| files(node).contains_key(*path)).count();
        node.machine().condemn("it is wrong").unwrap();
        node.crash();
        // A part of the state is no replacement, also after further starts, and after another loss.
        for is_lost_again in [true, false] {
            let first = node.log[..10].to_vec();
            node.machine().apply(&first).unwrap();
            node.checkpoint();
            if is_lost_again {
                node.machine().condemn("it is wrong").unwrap();
            }
            node.crash();
            assert_eq!(kept(&node), old.len());
        }
        node.replay();
        node.save();
        node.cut_power_after(calls);
        node.clean_up(usize::MAX).unwrap_err();
        node.crash();
        node.checkpoint();
        assert_eq!((kept(&node), node.fingerprint()), (0, expected));
        bytes(&node);
    }
}
