//! The cluster version, and data of other releases.

use std::io::ErrorKind;

use bytes::Bytes;
use kv::version::ClusterVersion;
use raft::core::{Entry, Index, Payload, Term};
use raft::state_machine::StateMachine;

use super::damage::with_sled;
use super::harness::{KINDS, Kind, TestNode};

pub(crate) fn raise(to: u8) -> Payload {
    Payload::Command(Bytes::from(vec![2, to, 0, 0, 0]))
}

#[test]
fn the_version_counts_from_its_entry_and_survives_a_crash() {
    for kind in KINDS {
        let mut node = TestNode::new(kind);
        node.put("a", "1");
        node.checkpoint();
        assert_eq!(node.reader.cluster_version(), ClusterVersion::V2);
        node.apply(vec![raise(3), raise(2)]);
        let raised = node.fingerprint();
        node.crash();
        assert_eq!(node.reader.cluster_version(), ClusterVersion::V2, "the entry is not in the store yet");
        node.replay();
        node.checkpoint();
        node.crash();
        assert_eq!((node.reader.cluster_version(), node.fingerprint()), (ClusterVersion::V3, raised));
    }
}

#[test]
fn a_snapshot_carries_the_cluster_version() {
    let mut source = TestNode::new(Kind::Memory);
    source.apply(vec![raise(3)]);
    let (meta, bytes) = source.snapshot();
    let mut node = TestNode::new(Kind::Memory);
    node.install(&meta, &bytes).unwrap();
    node.crash();
    assert_eq!(node.reader.cluster_version(), ClusterVersion::V3);
    let current = std::fs::read(node.dir.path().join("node/store/CURRENT")).unwrap();
    assert_eq!(current[4], 3, "the directory is marked");
}

#[test]
fn an_entry_that_cannot_be_decoded_is_an_error_and_changes_nothing() {
    let garbage = [&b""[..], b"\x01", b"\x07abc", b"\x01\xFF\xFF\xFF", b"\x02\x03"];
    for payload in
        garbage.map(|bytes| Payload::Command(Bytes::from_static(bytes))).into_iter().chain([raise(5)])
    {
        let mut node = TestNode::new(Kind::Memory);
        node.put("a", "1");
        let before = node.fingerprint();
        let error = node.machine().apply(&[Entry { term: Term(1), index: Index(2), payload }]).unwrap_err();
        assert_eq!(error.source.kind(), ErrorKind::Unsupported);
        let message = error.to_string();
        assert!(message.contains("entry 2") && message.contains("release newer than"), "{message}");
        assert_eq!(node.fingerprint(), before);
    }
}

#[test]
fn a_snapshot_of_an_unknown_format_is_not_damage() {
    let mut source = TestNode::new(Kind::Memory);
    source.put("a", "1");
    let (meta, mut bytes) = source.snapshot();
    for (format, release) in [(1, "fc3e643"), (10, "release newer than")] {
        bytes[4] = format;
        let error = TestNode::new(Kind::Memory).install(&meta, &bytes).unwrap_err();
        assert_eq!(error.source.kind(), ErrorKind::Unsupported);
        assert!(error.to_string().contains(release), "{error}");
    }
}

#[test]
fn a_store_with_unknown_metadata_is_refused_and_kept() {
    for (format, release) in [(1, "fc3e643"), (7, "release newer than")] {
        let mut node = TestNode::new(Kind::Sled);
        node.put("a", "1");
        node.put("enough for a saved index", &"x".repeat(300));
        node.checkpoint();
        node.close();
        let set_format = |node: &TestNode, format: u8| {
            with_sled(&node.dir.path().join("node/store/store.1"), |db| {
                let (key, value) = db.scan_prefix(b"M").next().unwrap().unwrap();
                db.insert(key, [&[format], &value[1..]].concat()).unwrap();
            });
        };
        set_format(&node, format);
        let error = node.try_crash().unwrap_err().to_string();
        assert!(error.contains(release), "{error}");
        assert!(node.dir.path().join("node/store/INDEX").exists());
        set_format(&node, 3);
        node.crash();
        assert_eq!((node.machine().lost().map(str::to_owned), node.get("a")), (None, Some("1".to_owned())));
    }
}
