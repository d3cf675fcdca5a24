//! Golden bytes of everything that the state machine stores: a log with every variant of a command, its responses and state
//! hashes, the state in a snapshot, the rows of the store with their blocks, the saved index and the file `CURRENT`.
//!
//! Each released format has a file in `tests/golden`. The one of format 2 is the output of commit `38be29ae`. A file is written
//! if it does not exist, and never changed.

use std::fmt::Write;
use std::path::Path;

use bytes::Bytes;
use kv::command::{
    Access, AuthChange, AuthError, Caller, Command, CommandBody, Compare, CompareTarget, DeleteRange,
    Direction, Filter, KeyRange, LeaseId, Operation, Order, OrderBy, Permission, Put, Range, Refusal,
    Relation, Response, SessionId, SessionStamp, Txn, TxnOperation, Update,
};
use kv::state_machine::SessionLimits;
use raft::core::Payload;

use super::damage::{rows, with_sled};
use super::harness::{Kind, TestNode, configuration, put, put_of};

const LEASE: LeaseId = LeaseId::new(0x1234).unwrap();

fn ranges() -> [KeyRange; 4] {
    let half_open = KeyRange::HalfOpen { start: "a".into(), end: "c".into() };
    [KeyRange::Key("a".into()), KeyRange::Prefix("b".into()), half_open, KeyRange::From("b".into())]
}

fn transactions() -> [Operation; 2] {
    let relations = [Relation::Equal, Relation::NotEqual, Relation::Greater, Relation::Less];
    let targets = [
        CompareTarget::Value("1".into()),
        CompareTarget::Version(1),
        CompareTarget::CreateRevision(2),
        CompareTarget::ModRevision(3),
        CompareTarget::Lease(Some(LEASE)),
    ];
    let compares = targets.into_iter().zip(relations.into_iter().cycle().zip(ranges().into_iter().cycle()));
    let compares = compares.map(|(target, (relation, range))| Compare { range, relation, target }).collect();
    let orders =
        [OrderBy::Key, OrderBy::Version, OrderBy::CreateRevision, OrderBy::ModRevision, OrderBy::Value];
    let directions = [None, Some(Direction::Ascending), Some(Direction::Descending)].into_iter().cycle();
    let filter =
        Filter { create_revision_min: 1, create_revision_max: 20, mod_revision_min: 2, mod_revision_max: 30 };
    let reads = orders.into_iter().zip(directions).map(|(by, direction)| {
        let all = Range {
            limit: 2,
            filter,
            order: Order { by, direction },
            ..Range::of(KeyRange::From("a".into()))
        };
        let (keys_only, count_only) = (by == OrderBy::Version, by == OrderBy::ModRevision);
        TxnOperation::Range(Range { keys_only, count_only, revision: count_only.then_some(3), ..all })
    });
    let nested =
        Txn { compares: vec![], success: vec![TxnOperation::Put(put_of("c", "3", false))], failure: vec![] };
    let writes = vec![
        TxnOperation::Put(put_of("a", "2", true)),
        TxnOperation::DeleteRange(DeleteRange { range: KeyRange::Key("b2".into()), prev_kv: true }),
        TxnOperation::Update(Update { put: put_of("b1", "new", true), keep_value: false, keep_lease: true }),
        TxnOperation::Txn(Box::new(nested)),
    ];
    [
        Operation::Txn(Txn { compares, success: vec![], failure: reads.collect() }),
        Operation::Txn(Txn { compares: vec![], success: writes, failure: vec![] }),
    ]
}

fn auth_changes() -> Vec<AuthChange> {
    let user = |name: &str, password: Option<&str>| AuthChange::AddUser {
        name: name.into(),
        password: password.map(str::to_owned),
    };
    let role = |name: &str| AuthChange::AddRole { name: name.into() };
    let grant = |user: &str, role: &str| AuthChange::GrantRole { user: user.into(), role: role.into() };
    let mut changes = vec![user("root", Some("hash")), user("u", None), user("gone", None)];
    changes.extend([
        role("root"),
        role("r"),
        role("gone"),
        grant("root", "root"),
        grant("u", "r"),
        grant("u", "gone"),
    ]);
    let accesses = [Access::Read, Access::Write, Access::ReadWrite, Access::Read];
    changes.extend(ranges().into_iter().zip(accesses).map(|(range, access)| AuthChange::GrantPermission {
        role: "r".into(),
        permission: Permission { range, access },
    }));
    changes.extend([
        AuthChange::RevokePermission { role: "r".into(), range: KeyRange::From("b".into()) },
        AuthChange::RevokeRole { user: "u".into(), role: "gone".into() },
        AuthChange::DeleteRole { name: "gone".into() },
        AuthChange::DeleteUser { name: "gone".into() },
        AuthChange::ChangePassword { name: "root".into(), password: "other".into() },
        AuthChange::Disable,
        AuthChange::Enable { secret: Bytes::from_static(&[7; 32]) },
    ]);
    changes
}

/// Every variant of a command. The first one opens `session`.
fn commands(session: SessionId) -> Vec<CommandBody> {
    let mut operations = vec![
        Operation::GrantLease { lease: Some(LEASE), ttl_ms: 5_000 },
        Operation::GrantLease { lease: None, ttl_ms: 6_000 },
        Operation::GrantLease { lease: LeaseId::new(7), ttl_ms: 7_000 },
        put("a", "1"),
        Operation::Put(Put { lease: Some(LEASE), ..put_of("b1", "leased", true) }),
        put("b2", &"long ".repeat(30)),
        Operation::Put(Put { lease: LeaseId::new(7), ..put_of("d", "", false) }),
        Operation::Update(Update { put: put_of("a", "", true), keep_value: true, keep_lease: false }),
    ];
    operations.extend(transactions());
    operations.extend([
        Operation::DeleteRange(DeleteRange { range: KeyRange::Key("c".into()), prev_kv: true }),
        Operation::RevokeLease { lease: LeaseId::new(7).unwrap() },
        Operation::RevokeLease { lease: LeaseId::new(8).unwrap() },
        Operation::Compact { revision: 4 },
    ]);
    operations.extend(auth_changes().into_iter().map(Operation::Auth));
    let mut commands =
        vec![CommandBody::OpenSession { ttl_ms: 60_000 }, CommandBody::OpenSession { ttl_ms: 9 }];
    commands.extend(operations.into_iter().zip(1..).map(|(operation, request)| CommandBody::Operate {
        stamp: (request < 15).then_some(SessionStamp { session, request, acked_below: request.min(2) }),
        caller: Caller::Anonymous,
        operation,
    }));
    let user = Caller::User { name: "u".into(), since: 3 };
    let callers = [Caller::Anonymous, Caller::Unknown, user, Caller::Cluster];
    commands.extend(callers.map(|caller| CommandBody::Operate {
        stamp: None,
        caller,
        operation: put("b3", "x"),
    }));
    let alarm = Operation::SetAlarm { member: 2, is_on: true };
    commands.extend([
        CommandBody::Operate { stamp: None, caller: Caller::Cluster, operation: alarm },
        CommandBody::KeepAlive { session },
        CommandBody::CloseSession { session: SessionId(session.0 + 1) },
    ]);
    commands
}

/// Every variant of a refusal. Sessions store them.
fn refusals() -> Vec<Refusal> {
    use AuthError::*;
    let mut refusals = vec![
        Refusal::SessionExpired { session: SessionId(1) },
        Refusal::ResponseForgotten { request: 2 },
        Refusal::SessionFull { kept: 3 },
        Refusal::RevisionCompacted { requested: 4, oldest: 5 },
        Refusal::AlreadyCompacted { requested: 6, compacted: 7 },
        Refusal::RevisionInFuture { requested: 9, newest: 8 },
        Refusal::DuplicateKey { key: "k".into() },
        Refusal::KeyNotFound { key: "k".into() },
        Refusal::LeaseNotFound { lease: LEASE },
        Refusal::LeaseExists { lease: LEASE },
        Refusal::Alarm,
        Refusal::Unreadable { reason: "r".into() },
        Refusal::AnswerTooLarge,
    ];
    let of_users = [UserEmpty, InvalidToken, PermissionDenied, WrongPassword, NotEnabled, RootUserNotFound];
    let of_changes = [RootRoleNotGranted, UserExists, UserNotFound, RoleExists, RoleNotFound, RoleEmpty];
    let others = [RoleNotGranted, PermissionNotGranted, InvalidChange, Behind];
    refusals.extend(of_users.into_iter().chain(of_changes).chain(others).map(Refusal::Auth));
    refusals
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Applies `first` and all commands, and lists the bytes that this gives.
fn bytes_after(first: &[Payload]) -> String {
    let mut text = String::new();
    let mut line = |name: &str, bytes: &[u8]| writeln!(text, "{name}: {}", hex(bytes)).unwrap();
    let mut node = TestNode::with_limits(Kind::Sled, SessionLimits::default());
    let mut log = [first, &[Payload::Noop, Payload::Configuration(configuration())]].concat();
    let commands = commands(SessionId(log.len() as u64 + 1)).into_iter().zip(1_000..);
    log.extend(
        commands.map(|(body, cluster_time_ms)| Payload::Command(Command { cluster_time_ms, body }.encode())),
    );
    for (payload, index) in log.into_iter().zip(1..) {
        if let Payload::Command(command) = &payload {
            line(&format!("command {index}"), command);
        }
        line(&format!("response {index}"), &postcard::to_stdvec(&node.apply(vec![payload])[0]).unwrap());
        line(&format!("state hash {index}"), &node.reader.state_hash().1.to_be_bytes());
    }
    for (number, refusal) in refusals().into_iter().enumerate() {
        line(&format!("refusal {number}"), &postcard::to_stdvec(&Response::Refused(refusal)).unwrap());
    }
    line("hash of the history", &node.reader.hash(None).unwrap().hash.to_be_bytes());
    line("state in a snapshot", &node.snapshot().1);
    node.save();
    node.close();
    line("CURRENT", &std::fs::read(node.dir.path().join("node/store/CURRENT")).unwrap());
    for (key, value) in rows(&node.dir.path().join("node/store/store.1")) {
        line(&format!("row {}", key.escape_ascii()), &value);
    }
    text
}

/// The saved index of format 1, which only earlier releases write.
const OLD_INDEX: &str = "INDEX: ";

fn compare(file: &str, actual: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(file);
    let Ok(golden) = std::fs::read_to_string(&path) else {
        std::fs::write(&path, actual).unwrap();
        panic!("{} did not exist; check it and commit it", path.display());
    };
    let advice = "these bytes are released: give new bytes a new format number, behind a new cluster version";
    let golden: Vec<&str> = golden.lines().filter(|line| !line.starts_with(OLD_INDEX)).collect();
    golden.iter().zip(actual.lines()).for_each(|(golden, actual)| assert_eq!(actual, *golden, "{advice}"));
    assert_eq!(actual.lines().count(), golden.len(), "{advice}");
}

#[test]
fn format_2_does_not_change() {
    compare("state-machine-2.txt", &bytes_after(&[]));
}

#[test]
fn format_3_does_not_change() {
    let raise = Payload::Command(Bytes::from_static(&[2, 3, 0, 0, 0]));
    compare("state-machine-3.txt", &bytes_after(&[raise]));
}

#[test]
fn format_4_does_not_change() {
    let raise = Payload::Command(Bytes::from_static(&[2, 4, 0, 0, 0]));
    compare("state-machine-4.txt", &bytes_after(&[raise]));
}

#[test]
fn format_2_of_the_saved_index_does_not_change_and_format_1_is_ignored() {
    let mut node = TestNode::new(Kind::Sled);
    (0..40).for_each(|number| _ = node.put(&format!("k{}", number % 30 * (number % 3)), "v"));
    node.delete("k1");
    node.checkpoint();
    let (before, dir) = (node.fingerprint(), node.dir.path().join("node/store"));
    node.close();
    let (file, seal) = (std::fs::read(dir.join("INDEX")).unwrap(), &rows(&dir.join("store.1"))[&b"U"[..]]);
    compare("saved-index-2.txt", &format!("file: {}\nseal: {}\n", hex(&file), hex(seal)));

    let old =
        include_str!("../golden/state-machine-3.txt").lines().find_map(|line| line.strip_prefix(OLD_INDEX));
    let byte = |digits: &[u8]| u8::from_str_radix(str::from_utf8(digits).unwrap(), 16).unwrap();
    std::fs::write(dir.join("INDEX"), old.unwrap().as_bytes().chunks(2).map(byte).collect::<Vec<_>>())
        .unwrap();
    with_sled(&dir.join("store.1"), |db| db.remove("U").and_then(|_| db.flush())).unwrap();
    node.crash();
    assert_eq!((node.fingerprint(), dir.join("INDEX").exists()), (before, false));
}
