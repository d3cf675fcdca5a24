//! The behaviour of each command. Tests whose result could depend on the storage engine run on both.

use bytes::Bytes;
use kv::command::{
    Command, CommandBody, Compare, CompareTarget, DeleteRange, KeyRange, KeyValue, LeaseId, Operation,
    OperationResult, Put, Range, Refusal, Relation, Response, Txn, TxnOperation, TxnResult, Update,
};
use kv::limits::KEY_BYTES_MAX;
use kv::state_machine::ReadError;
use raft::core::{Index, Payload};
use raft::state_machine::StateMachine;

use super::harness::{KINDS, Kind, TestNode, configuration, put, put_of, range, result, revision};

pub(crate) fn all() -> KeyRange {
    KeyRange::Prefix(Bytes::new())
}

pub(crate) fn key(key: &str) -> KeyRange {
    KeyRange::Key(key.to_owned().into())
}

fn delete(range: KeyRange) -> Operation {
    Operation::DeleteRange(DeleteRange { range, prev_kv: false })
}

fn compare(key: &str, relation: Relation, target: CompareTarget) -> Compare {
    Compare::of(key.to_owned(), relation, target)
}

pub(crate) fn keys(found: &kv::command::RangeResult) -> Vec<&[u8]> {
    found.kvs.iter().map(|kv| kv.key.as_ref()).collect()
}

fn kv(key: &str, value: &str, create_revision: u64, mod_revision: u64, version: u64) -> KeyValue {
    KeyValue {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        create_revision,
        mod_revision,
        version,
        lease: None,
    }
}

fn refused<T: std::fmt::Debug>(result: Result<T, ReadError>) -> Refusal {
    match result {
        Err(ReadError::Refused(refusal)) => refusal,
        other => panic!("{other:?}"),
    }
}

// Every command that changes a key creates one revision. A key records its create revision, its mod revision, and its
// number of changes. After it is deleted and put again, it counts as a new key.
#[test]
fn revisions_count_changes_as_in_etcd() {
    for kind in KINDS {
        let mut node = TestNode::new(kind);
        assert_eq!(node.reader.revision(), 1);
        assert_eq!(node.put("a", "1"), 2);
        assert_eq!(node.put("b", "1"), 3);
        assert_eq!(node.put("a", "2"), 4);
        let found = node.range(&range(all())).unwrap();
        assert_eq!(found.kvs, [kv("a", "2", 2, 4, 2), kv("b", "1", 3, 3, 1)]);
        assert_eq!((found.revision, found.count, found.more), (4, 2, false));

        assert_eq!(
            result(node.operate(delete(key("a")))),
            OperationResult::Deleted { count: 1, prev_kvs: vec![] }
        );
        assert_eq!(node.get("a"), None);
        assert_eq!(node.put("a", "3"), 6);
        assert_eq!(node.range(&range(key("a"))).unwrap().kvs, [kv("a", "3", 6, 6, 1)]);
    }
}

#[test]
fn a_command_that_changes_nothing_creates_no_revision() {
    let mut node = TestNode::new(Kind::Memory);
    node.put("a", "1");
    assert_eq!(revision(&node.operate(delete(key("b")))), 2);
    let empty = KeyRange::HalfOpen { start: "z".into(), end: "a".into() };
    assert_eq!(result(node.operate(delete(empty))), OperationResult::Deleted { count: 0, prev_kvs: vec![] });
    let reads = Txn { compares: vec![], success: vec![TxnOperation::Range(range(all()))], failure: vec![] };
    assert_eq!(revision(&node.operate(Operation::Txn(reads))), 2);
    assert_eq!(node.reader.revision(), 2);
}

#[test]
fn the_previous_pair_is_returned_on_request() {
    for kind in KINDS {
        let mut node = TestNode::new(kind);
        let ask = |value| Operation::Put(put_of("a", value, true));
        assert_eq!(result(node.operate(ask("1"))), OperationResult::Put { prev_kv: None });
        node.checkpoint();
        let before = Some(kv("a", "1", 2, 2, 1));
        assert_eq!(result(node.operate(ask("2"))), OperationResult::Put { prev_kv: before });
        let gone = node.operate(Operation::DeleteRange(DeleteRange { range: all(), prev_kv: true }));
        let prev_kvs = vec![kv("a", "2", 2, 3, 2)];
        assert_eq!(result(gone), OperationResult::Deleted { count: 1, prev_kvs });
        // A deleted key has no previous pair.
        assert_eq!(result(node.operate(ask("3"))), OperationResult::Put { prev_kv: None });
    }
}

// The end of a prefix range is the prefix with its last byte incremented, so a prefix of FF bytes has no end. Bytes of
// 0 and FF sort like all others.
#[test]
fn ranges_follow_byte_order_for_all_bytes() {
    for kind in KINDS {
        let mut node = TestNode::new(kind);
        let names: [&[u8]; 9] =
            [b"\0", b"\0\0", b"\0\x01", b"a", b"a\0", b"a\0b", b"a\xFF", b"b", b"\xFF\xFF"];
        for (turn, name) in names.iter().rev().enumerate() {
            let put = kv::command::Put::new(Bytes::copy_from_slice(name), "v");
            node.operate(Operation::Put(put));
            if turn == 4 {
                node.checkpoint();
            }
        }
        assert_eq!(keys(&node.range(&range(all())).unwrap()), names);
        let of =
            |r: KeyRange| node.range(&range(r)).unwrap().kvs.into_iter().map(|kv| kv.key).collect::<Vec<_>>();
        assert_eq!(of(KeyRange::Prefix("a".into())), [&b"a"[..], b"a\0", b"a\0b", b"a\xFF"]);
        assert_eq!(of(KeyRange::Prefix(Bytes::from_static(b"\xFF"))), [&b"\xFF\xFF"[..]]);
        assert_eq!(of(KeyRange::Prefix(Bytes::from_static(b"\0"))), [&b"\0"[..], b"\0\0", b"\0\x01"]);
        let half_open = KeyRange::HalfOpen { start: Bytes::from_static(b"a\0"), end: "b".into() };
        assert_eq!(of(half_open), [&b"a\0"[..], b"a\0b", b"a\xFF"]);
        assert_eq!(of(KeyRange::From(Bytes::from_static(b"a\xFF"))), [&b"a\xFF"[..], b"b", b"\xFF\xFF"]);
        assert_eq!(of(KeyRange::Key(Bytes::from_static(b"a\0"))), [&b"a\0"[..]]);
    }
}

// If a limit leaves pairs out, `more` is set. `count` always covers the whole range.
#[test]
fn the_options_of_a_range_read() {
    let mut node = TestNode::new(Kind::Memory);
    for i in 0..5 {
        node.put(&format!("k{i}"), "v");
        if i == 2 {
            node.checkpoint();
        }
    }
    let two = node.range(&Range { limit: 2, ..range(all()) }).unwrap();
    assert_eq!((keys(&two), two.more, two.count), (vec![&b"k0"[..], b"k1"], true, 5));
    let five = node.range(&Range { limit: 5, ..range(all()) }).unwrap();
    assert_eq!((five.kvs.len(), five.more, five.count), (5, false, 5));
    let names = node.range(&Range { keys_only: true, limit: 4, ..range(all()) }).unwrap();
    assert!(names.kvs.iter().all(|kv| kv.value.is_empty() && kv.version == 1));
    assert_eq!((names.kvs.len(), names.more), (4, true));
    let count = node.range(&Range { count_only: true, limit: 1, ..range(all()) }).unwrap();
    assert_eq!((count.kvs.len(), count.more, count.count), (0, false, 5));
    let one = node.range(&Range { count_only: true, ..range(key("k1")) }).unwrap();
    assert_eq!((one.kvs.len(), one.count), (0, 1));
}

// Old revisions stay readable until they are compacted, even after checkpoints and deletions.
#[test]
fn old_revisions_are_readable_until_they_are_compacted() {
    for kind in KINDS {
        let mut node = TestNode::new(kind);
        node.put("a", "1");
        node.put("a", "2");
        node.checkpoint();
        node.operate(delete(key("a")));
        node.put("a", "4");
        let at = |node: &TestNode, revision| {
            let found = node.range(&Range { revision: Some(revision), ..range(key("a")) })?;
            Ok(found.kvs.first().map(|kv| kv.value.clone()))
        };
        for round in 0..3 {
            assert_eq!(at(&node, 1).unwrap(), None, "round {round}");
            assert_eq!(at(&node, 2).unwrap(), Some("1".into()));
            assert_eq!(at(&node, 3).unwrap(), Some("2".into()));
            assert_eq!(at(&node, 4).unwrap(), None);
            assert_eq!(at(&node, 5).unwrap(), Some("4".into()));
            assert_eq!(refused(at(&node, 6)), Refusal::RevisionInFuture { requested: 6, newest: 5 });
            node.checkpoint();
            if round == 1 {
                node.crash();
            }
        }
        assert_eq!(result(node.operate(Operation::Compact { revision: 3 })), OperationResult::Compacted);
        for _ in 0..2 {
            assert_eq!(refused(at(&node, 2)), Refusal::RevisionCompacted { requested: 2, oldest: 3 });
            assert_eq!(at(&node, 3).unwrap(), Some("2".into()));
            assert_eq!(at(&node, 4).unwrap(), None);
            assert_eq!(node.get("a").as_deref(), Some("4"));
            node.checkpoint();
        }
        // As in etcd, compacting again needs a newer revision.
        for requested in [2, 3] {
            let again = node.operate(Operation::Compact { revision: requested });
            assert_eq!(again, Response::Refused(Refusal::AlreadyCompacted { requested, compacted: 3 }));
        }
        let beyond = node.operate(Operation::Compact { revision: 9 });
        assert_eq!(beyond, Response::Refused(Refusal::RevisionInFuture { requested: 9, newest: 5 }));
        assert_eq!((node.reader.compacted(), node.reader.revision()), (3, 5));
    }
}

#[test]
fn the_compares_choose_the_branch_of_a_transaction() {
    let mut node = TestNode::new(Kind::Memory);
    node.put("a", "5");
    node.put("a", "5");
    use CompareTarget::{CreateRevision, ModRevision, Value, Version};
    use Relation::{Equal, Greater, Less, NotEqual};
    let cases = [
        (vec![], true),
        (vec![compare("a", Equal, Value("5".into()))], true),
        (vec![compare("a", Greater, Value("4".into()))], true),
        (vec![compare("a", Less, Value("4".into()))], false),
        (vec![compare("a", NotEqual, Value("5".into()))], false),
        (vec![compare("a", Equal, Version(2))], true),
        (vec![compare("a", Greater, Version(2))], false),
        (vec![compare("a", Equal, CreateRevision(2)), compare("a", Equal, ModRevision(3))], true),
        (vec![compare("a", Equal, CreateRevision(2)), compare("a", Equal, ModRevision(2))], false),
        // An absent key has version 0 and revisions 0, but no value. As in etcd, no comparison of its value holds.
        (vec![compare("x", Equal, Version(0)), compare("x", Less, CreateRevision(1))], true),
        (vec![compare("x", Equal, Value("".into()))], false),
        (vec![compare("x", Less, Value("z".into()))], false),
        (vec![compare("x", NotEqual, Value("".into()))], false),
    ];
    for (compares, holds) in cases {
        let txn = Txn { compares: compares.clone(), success: vec![], failure: vec![] };
        let done = result(node.operate(Operation::Txn(txn)));
        assert_eq!(done, OperationResult::Txn { succeeded: holds, results: vec![] }, "{compares:?}");
    }
}

#[test]
fn a_transaction_is_one_revision_and_sees_its_own_changes() {
    for kind in KINDS {
        let mut node = TestNode::new(kind);
        node.put("a", "1");
        node.put("b", "1");
        node.checkpoint();
        let history = Range { revision: Some(2), ..range(all()) };
        let txn = Txn {
            compares: vec![compare("a", Relation::Equal, CompareTarget::Value("1".into()))],
            success: vec![
                TxnOperation::Range(range(all())),
                TxnOperation::Put(put_of("c", "2", false)),
                TxnOperation::DeleteRange(DeleteRange { range: key("a"), prev_kv: true }),
                TxnOperation::Range(range(all())),
                TxnOperation::Range(Range { limit: 1, ..range(all()) }),
                TxnOperation::Range(history),
                TxnOperation::DeleteRange(DeleteRange { range: key("a"), prev_kv: true }),
            ],
            failure: vec![],
        };
        let response = node.operate(Operation::Txn(txn));
        assert_eq!(revision(&response), 4);
        let OperationResult::Txn { succeeded: true, results } = result(response) else { panic!() };
        let ranges: Vec<_> = results
            .iter()
            .filter_map(|result| match result {
                TxnResult::Range(found) => Some((keys(found), found.revision, found.count, found.more)),
                _ => None,
            })
            .collect();
        assert_eq!(ranges[0], (vec![&b"a"[..], b"b"], 3, 2, false));
        assert_eq!(ranges[1], (vec![&b"b"[..], b"c"], 4, 2, false));
        assert_eq!(ranges[2], (vec![&b"b"[..]], 4, 2, true));
        assert_eq!(ranges[3], (vec![&b"a"[..]], 2, 1, false));
        assert_eq!(results[2], TxnResult::Deleted { count: 1, prev_kvs: vec![kv("a", "1", 2, 2, 1)] });
        assert_eq!(results[6], TxnResult::Deleted { count: 0, prev_kvs: vec![] });
        assert_eq!(node.range(&range(key("c"))).unwrap().kvs, [kv("c", "2", 4, 4, 1)]);
    }
}

// Clients that watch keys see the changes of a transaction in the order of its operations, so the order is part of the
// state.
#[test]
fn the_order_of_changes_in_a_transaction_counts() {
    let history = |names: [&str; 2]| {
        let mut node = TestNode::new(Kind::Memory);
        let success = names.map(|name| TxnOperation::Put(put_of(name, "1", false))).to_vec();
        node.operate(Operation::Txn(Txn { compares: vec![], success, failure: vec![] }));
        (node.range(&range(all())).unwrap(), node.reader.state_hash(), node.reader.audit().unwrap())
    };
    let (one, other) = (history(["a", "b"]), history(["b", "a"]));
    assert_eq!(one.0, other.0);
    assert!(one.1 != other.1 && one.2 != other.2);
}

// A transaction that could change a key twice is refused as a whole, in every state.
#[test]
fn a_transaction_that_changes_a_key_twice_changes_nothing() {
    let mut node = TestNode::new(Kind::Memory);
    node.put("a", "1");
    let a = || TxnOperation::Put(put_of("a", "2", false));
    let gone = || TxnOperation::DeleteRange(DeleteRange { range: all(), prev_kv: false });
    let other = || TxnOperation::Put(put_of("b", "2", false));
    for steps in [vec![other(), a(), a()], vec![a(), gone()], vec![gone(), a()]] {
        for (success, failure) in [(steps.clone(), vec![]), (vec![], steps)] {
            let refusal = Refusal::DuplicateKey { key: "a".into() };
            let response = node.operate(Operation::Txn(Txn { compares: vec![], success, failure }));
            assert_eq!(response, Response::Refused(refusal));
        }
    }
    assert_eq!((node.get("a").as_deref(), node.get("b"), node.reader.revision()), (Some("1"), None, 2));
    // Deleting an absent key is not a change.
    let txn = Txn { compares: vec![], success: vec![gone(), gone()], failure: vec![] };
    assert_eq!(revision(&node.operate(Operation::Txn(txn))), 3);
}

fn nested(compares: Vec<Compare>, success: Vec<TxnOperation>, failure: Vec<TxnOperation>) -> TxnOperation {
    TxnOperation::Txn(Box::new(Txn { compares, success, failure }))
}

// The inner compare sees the state before the outer transaction, although the put comes first.
#[test]
fn nested_compares_are_evaluated_before_the_first_change() {
    for kind in KINDS {
        let mut node = TestNode::new(kind);
        let put = |key, value| TxnOperation::Put(put_of(key, value, false));
        let is_absent = compare("a", Relation::Equal, CompareTarget::Version(0));
        let success = vec![
            put("a", "1"),
            nested(
                vec![is_absent],
                vec![put("b", "absent"), TxnOperation::Range(range(key("a")))],
                vec![put("b", "present")],
            ),
        ];
        let response = node.operate(Operation::Txn(Txn { compares: vec![], success, failure: vec![] }));
        assert_eq!(revision(&response), 2);
        let OperationResult::Txn { succeeded: true, results } = result(response) else { panic!() };
        let [_, TxnResult::Txn { succeeded: true, results }] = &results[..] else { panic!("{results:?}") };
        let [_, TxnResult::Range(found)] = &results[..] else { panic!("{results:?}") };
        assert_eq!((found.revision, &found.kvs[..]), (2, &[kv("a", "1", 2, 2, 1)][..]));
        assert_eq!(node.get("b").as_deref(), Some("absent"));
    }
}

// As in etcd, a nested transaction may delete what an earlier one beside it has put.
#[test]
fn a_key_that_is_put_and_deleted_in_one_revision_is_gone() {
    for kind in KINDS {
        let mut node = TestNode::new(kind);
        node.put("old", "1");
        let put = |key| TxnOperation::Put(put_of(key, "2", false));
        let gone = TxnOperation::DeleteRange(DeleteRange { range: all(), prev_kv: true });
        let success = vec![
            nested(vec![], vec![put("old"), put("new"), put("a")], vec![]),
            nested(vec![], vec![gone], vec![]),
        ];
        let response = node.operate(Operation::Txn(Txn { compares: vec![], success, failure: vec![] }));
        let OperationResult::Txn { results, .. } = result(response) else { panic!() };
        let prev_kvs = vec![kv("a", "2", 3, 3, 1), kv("new", "2", 3, 3, 1), kv("old", "2", 2, 3, 2)];
        let deleted = TxnResult::Deleted { count: 3, prev_kvs };
        assert_eq!(results[1], TxnResult::Txn { succeeded: true, results: vec![deleted] });
        for _ in 0..2 {
            assert_eq!(node.range(&range(all())).unwrap().count, 0);
            assert_eq!(node.range(&Range { revision: Some(2), ..range(all()) }).unwrap().count, 1);
            node.checkpoint();
            node.crash();
        }
        assert_eq!(node.put("new", "3"), 4);
        node.operate(Operation::Compact { revision: 4 });
        node.checkpoint();
        assert_eq!(node.range(&range(all())).unwrap().kvs, [kv("new", "3", 4, 4, 1)]);
    }
}

#[test]
fn a_compare_of_a_range_holds_if_it_holds_for_every_key() {
    let mut node = TestNode::new(Kind::Memory);
    for (key, value) in [("a/1", "x"), ("a/2", "x"), ("b", "y")] {
        node.put(key, value);
    }
    let under = |prefix: &str| KeyRange::Prefix(prefix.to_owned().into());
    let value = |value: &str| CompareTarget::Value(value.to_owned().into());
    let cases = [
        (under("a/"), Relation::Equal, value("x"), true),
        (under(""), Relation::Equal, value("x"), false),
        (under("a/"), Relation::Greater, CompareTarget::CreateRevision(1), true),
        (under("a/"), Relation::Greater, CompareTarget::CreateRevision(2), false),
        // An empty range is like an absent key.
        (under("c/"), Relation::Equal, CompareTarget::Version(0), true),
        (under("c/"), Relation::NotEqual, value("x"), false),
    ];
    for (range, relation, target, holds) in cases {
        let compares = vec![Compare { range, relation, target }];
        let txn = Txn { compares: compares.clone(), success: vec![], failure: vec![] };
        let done = result(node.operate(Operation::Txn(txn)));
        assert_eq!(done, OperationResult::Txn { succeeded: holds, results: vec![] }, "{compares:?}");
    }
}

#[test]
fn an_update_keeps_the_value_or_the_lease_of_a_key_that_exists() {
    for kind in KINDS {
        let mut node = TestNode::new(kind);
        let lease = LeaseId::new(7);
        node.operate(Operation::GrantLease { lease, ttl_ms: 1_000 });
        node.operate(Operation::Put(Put { lease, ..put_of("a", "1", false) }));
        node.checkpoint();
        let update = |key, value, keep_value, keep_lease| {
            Operation::Update(Update { put: put_of(key, value, true), keep_value, keep_lease })
        };
        let before = KeyValue { lease, ..kv("a", "1", 2, 2, 1) };
        let done = result(node.operate(update("a", "2", false, true)));
        assert_eq!(done, OperationResult::Put { prev_kv: Some(before) });
        assert_eq!(node.range(&range(key("a"))).unwrap().kvs, [KeyValue { lease, ..kv("a", "2", 2, 3, 2) }]);
        node.operate(update("a", "", true, false));
        assert_eq!(node.range(&range(key("a"))).unwrap().kvs, [kv("a", "2", 2, 4, 3)]);
        let absent = node.operate(update("b", "2", false, true));
        assert_eq!(absent, Response::Refused(Refusal::KeyNotFound { key: "b".into() }));
    }
}

#[test]
fn a_transaction_with_a_refused_step_changes_nothing() {
    let mut node = TestNode::new(Kind::Memory);
    node.put("a", "1");
    let future = Range { revision: Some(4), ..range(all()) };
    let success = vec![TxnOperation::Put(put_of("a", "2", false)), TxnOperation::Range(future)];
    let response = node.operate(Operation::Txn(Txn { compares: vec![], success, failure: vec![] }));
    assert_eq!(response, Response::Refused(Refusal::RevisionInFuture { requested: 4, newest: 2 }));
    assert_eq!((node.get("a").as_deref(), node.reader.revision()), (Some("1"), 2));
}

fn leased(key: &str, lease: LeaseId) -> Put {
    Put { lease: Some(lease), ..put_of(key, "v", false) }
}

fn grant(node: &mut TestNode, lease: Option<LeaseId>) -> LeaseId {
    match result(node.operate(Operation::GrantLease { lease, ttl_ms: 1_000 })) {
        OperationResult::LeaseGranted { lease } => lease,
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_end_of_a_lease_removes_its_keys_at_one_revision_in_key_order() {
    for kind in KINDS {
        let mut node = TestNode::new(kind);
        let seven = LeaseId::new(7).unwrap();
        assert_eq!(grant(&mut node, Some(seven)), seven);
        let chosen = grant(&mut node, None);
        assert_ne!(grant(&mut node, None), chosen);
        let exists = Response::Refused(Refusal::LeaseExists { lease: seven });
        assert_eq!(node.operate(Operation::GrantLease { lease: Some(seven), ttl_ms: 9 }), exists);
        for name in ["c", "left", "moved", "a", "deleted"] {
            node.operate(Operation::Put(leased(name, seven)));
        }
        node.put("other", "v");
        node.put("left", "without a lease");
        node.operate(Operation::Put(leased("moved", chosen)));
        node.operate(delete(key("deleted")));
        let steps = vec![TxnOperation::Put(leased("b", seven))];
        node.operate(Operation::Txn(Txn { compares: vec![], success: steps, failure: vec![] }));
        let found = node.range(&range(key("b"))).unwrap();
        assert_eq!(found.kvs[0].lease, Some(seven));
        // Half of it comes from the store, half from the log.
        node.checkpoint();
        node.put("later", "v");
        node.crash();
        node.replay();
        let revoked = node.operate(Operation::RevokeLease { lease: seven });
        let before = found.revision + 1;
        assert_eq!(
            (revision(&revoked), result(revoked)),
            (before + 1, OperationResult::LeaseRevoked { count: 3 })
        );
        let left = node.range(&range(all())).unwrap();
        assert_eq!(keys(&left), [&b"later"[..], b"left", b"moved", b"other"]);
        assert_eq!(node.range(&Range { revision: Some(before), ..range(all()) }).unwrap().count, 7);
        let gone = Response::Refused(Refusal::LeaseNotFound { lease: seven });
        assert_eq!(node.operate(Operation::RevokeLease { lease: seven }), gone);
        assert_eq!(node.operate(Operation::Put(leased("x", seven))), gone);
        let steps = vec![TxnOperation::Put(put_of("y", "v", false)), TxnOperation::Put(leased("x", seven))];
        assert_eq!(
            node.operate(Operation::Txn(Txn { compares: vec![], success: steps, failure: vec![] })),
            gone
        );
        assert_eq!(node.get("y"), None);
    }
}

// No proposer should write such commands to the log. If one does, all nodes must refuse them in the same way.
#[test]
fn invalid_commands_in_the_log_are_refused() {
    let mut node = TestNode::new(Kind::Memory);
    let unreadable = |response: Response| matches!(response, Response::Refused(Refusal::Unreadable { .. }));
    assert!(unreadable(node.operate(put("", "v"))));
    assert!(unreadable(node.operate(put(&"k".repeat(KEY_BYTES_MAX + 1), "v"))));
    let longest = "k".repeat(KEY_BYTES_MAX);
    node.put(&longest, &"v".repeat(9_000));
    node.checkpoint();
    assert_eq!(node.get(&longest).map(|value| value.len()), Some(9_000));
    assert_eq!(node.applied().index, Index(3));
}

// No-ops and configurations advance the applied position.
#[test]
fn the_configuration_survives_a_restart() {
    for kind in KINDS {
        let mut node = TestNode::new(kind);
        assert_eq!(node.machine().applied().configuration, None);
        node.apply(vec![Payload::Noop, Payload::Configuration(configuration()), Payload::Noop]);
        node.checkpoint();
        node.crash();
        let applied = node.machine().applied();
        assert_eq!((applied.last.index, applied.configuration), (Index(3), Some(configuration())));
    }
}

// Equal histories have equal hashes. After the first different effect, all later hashes differ.
#[test]
fn different_histories_have_different_state_hashes() {
    let history = |kind, values: &[&str]| {
        let mut node = TestNode::new(kind);
        let mut hashes = vec![node.reader.state_hash()];
        for value in values {
            node.put("k", value);
            hashes.push(node.reader.state_hash());
        }
        hashes
    };
    let one = history(Kind::Memory, &["a", "b", "c"]);
    assert_eq!(one, history(Kind::Sled, &["a", "b", "c"]));
    let other = history(Kind::Memory, &["a", "x", "c"]);
    assert_eq!(one[..2], other[..2]);
    assert!(one[2] != other[2] && one[3] != other[3]);
    // The same value written twice is another history than written once.
    let twice = history(Kind::Memory, &["a", "a"]);
    assert_ne!(twice[2].1, history(Kind::Memory, &["a"])[1].1);
}

// Leases are part of the state, although no key shows them.
#[test]
fn leases_count_in_both_hashes() {
    let with_lease = |ttl_ms| {
        let mut node = TestNode::new(Kind::Memory);
        node.put("k", "v");
        node.operate(Operation::GrantLease { lease: LeaseId::new(7), ttl_ms });
        (node.reader.state_hash(), node.reader.audit().unwrap())
    };
    let (long, short) = (with_lease(2_000), with_lease(1_000));
    assert_eq!(long, with_lease(2_000));
    assert!(long.0.1 != short.0.1 && long.1.1 != short.1.1, "{long:?} and {short:?}");
}

// If one node applies a command that another recognises as a retry, their hashes differ at once, even if all keys are
// equal.
#[test]
fn the_state_hash_reveals_a_retry_that_was_applied() {
    let history = |requests: [u64; 2]| {
        let mut node = TestNode::new(Kind::Memory);
        let s = node.open_session(1_000);
        for request in requests {
            node.stamped(s, request, 0, delete(key("nothing")));
        }
        node.reader.state_hash()
    };
    assert_ne!(history([1, 1]), history([1, 2]));
}

#[test]
fn the_grouping_of_entries_does_not_change_the_state() {
    let commands: Vec<_> = (0..20)
        .map(|i| {
            let operation = put(&format!("k{}", i % 3), &i.to_string());
            let body = CommandBody::of(operation);
            Payload::Command(Command { cluster_time_ms: i, body }.encode())
        })
        .collect();
    let (mut one, mut other) = (TestNode::new(Kind::Memory), TestNode::new(Kind::Memory));
    one.apply(commands.clone());
    for command in commands {
        other.apply(vec![command]);
    }
    assert_eq!(one.fingerprint(), other.fingerprint());
}

#[test]
fn a_condemned_store_is_never_opened_again() {
    for kind in KINDS {
        let mut node = TestNode::new(kind);
        node.put("a", "1");
        node.checkpoint();
        let hashes = node.machine().state_hashes().unwrap();
        assert!(hashes.at(Index(1)).is_some());
        node.machine().condemn("it is wrong").unwrap();
        node.crash();
        assert!(node.machine().lost().is_some_and(|why| why.contains("found to be wrong")), "{kind:?}");
        assert_eq!(node.applied().index, Index(0));
        node.replay();
        assert_eq!(node.get("a").as_deref(), Some("1"), "the log rebuilds the state");
        node.checkpoint();
        node.crash();
        assert_eq!(node.machine().lost(), None, "the new store is not condemned");
    }
}
