//! A member that lacks a value must stay in the same state as one that has it.

use raft::core::{Entry, Index, Payload, Term};
use raft::disk::RealDisk;
use raft::state_machine::StateMachine;

use super::*;
use crate::command::{
    Caller, Command, CommandBody, Compare, CompareTarget, DeleteRange, KeyRange, Operation, Put, Range,
    Relation, Response, SessionId, SessionStamp, Txn, TxnOperation, Update,
};
use crate::repair::salvage;
use crate::state_machine::{KvOptions, KvStateMachine, RESULT_DAMAGED};
use crate::store::row::value_checksum;
use crate::store::{MemoryDisk, StoreKind};
use crate::version::{ClusterVersion, encode_raise};

const VALUE: &[u8] = &[b'v'; 2_000];
const MISSING: Repair = Repair::Wanted(Search {
    since: None,
    is_overdue: true,
    is_exhausted_here: true,
    has_kept_unreadable: false,
});

struct Member {
    machine: KvStateMachine,
    reader: KvReader,
    options: KvOptions,
    _dir: tempfile::TempDir,
}

fn entry(index: u64, body: CommandBody) -> Entry {
    let payload = Payload::Command(Command { cluster_time_ms: 0, body }.encode());
    Entry { term: Term(1), index: Index(index), payload }
}

fn put(value: &[u8]) -> Put {
    Put::new("k", value.to_vec())
}

impl Member {
    /// It has session 2, which keeps responses of up to `kept_bytes`, and the key `k` in a value file, in this state.
    fn new(kept_bytes: u64, state: Option<Repair>) -> Self {
        Self::of_version(ClusterVersion::V4, kept_bytes, state)
    }

    fn of_version(version: ClusterVersion, kept_bytes: u64, state: Option<Repair>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut options = KvOptions::new(dir.path(), StoreKind::Memory(MemoryDisk::default()));
        options.sessions.response_bytes_max = kept_bytes;
        let (mut machine, reader) = KvStateMachine::open(Arc::new(RealDisk), options.clone()).unwrap();
        machine.expect_repairs();
        let raise =
            Entry { term: Term(1), index: Index(1), payload: Payload::Command(encode_raise(version)) };
        let session = entry(2, CommandBody::OpenSession { ttl_ms: 1_000 });
        machine.apply(&[raise, session, entry(3, CommandBody::of(Operation::Put(put(VALUE))))]).unwrap();
        machine.begin_checkpoint().run().unwrap();
        if let Some(state) = state {
            let file = Arc::clone(&reader.value_files().1[0]);
            std::fs::write(file.path(), "damaged").unwrap();
            file.repair(0, state);
        }
        Self { machine, reader, options, _dir: dir }
    }

    /// Applies an operation in the session, and its retry.
    fn apply_twice(&mut self, operation: &Operation) -> Vec<Response> {
        let stamp = Some(SessionStamp { session: SessionId(2), request: 1, acked_below: 0 });
        let body = CommandBody::Operate { stamp, caller: Caller::Anonymous, operation: operation.clone() };
        self.machine.apply(&[entry(4, body.clone()), entry(5, body)]).unwrap()
    }
}

fn compare(relation: Relation, target: &[u8]) -> Operation {
    let compares = vec![Compare::of("k", relation, CompareTarget::Value(target.to_vec().into()))];
    Operation::Txn(Txn { compares, success: vec![TxnOperation::Put(put(b"new"))], failure: Vec::new() })
}

#[test]
fn an_entry_that_only_returns_an_absent_value_has_its_usual_effect_and_no_answer() {
    let key = || KeyRange::Key("k".into());
    let steps = vec![TxnOperation::Range(Range::of(key())), TxnOperation::Put(put(b"new"))];
    let operations = [
        Operation::Put(Put { prev_kv: true, ..put(b"new") }),
        Operation::DeleteRange(DeleteRange { range: key(), prev_kv: true }),
        Operation::Txn(Txn { compares: Vec::new(), success: steps, failure: Vec::new() }),
    ];
    for (operation, kept_bytes) in operations.iter().flat_map(|it| [(it, 1_000), (it, 10_000)]) {
        let mut intact = Member::new(kept_bytes, None);
        let expected = intact.apply_twice(operation);
        for state in [MISSING, Repair::Lost] {
            let mut damaged = Member::new(kept_bytes, Some(state));
            let retry = if expected[0] == expected[1] { RESULT_DAMAGED } else { expected[1].clone() };
            assert_eq!(damaged.apply_twice(operation), [RESULT_DAMAGED, retry], "{operation:?}");
            assert_eq!(damaged.reader.state_hash(), intact.reader.state_hash(), "{operation:?}");
        }
        let mut sought = Member::new(kept_bytes, Some(Repair::Wanted(Search::default())));
        assert_eq!((sought.apply_twice(operation), sought.reader.is_blocked()), (Vec::new(), true));
    }
}

#[test]
fn an_entry_whose_effect_depends_on_an_absent_value_goes_on_only_if_that_effect_is_known() {
    let (other, keep) = ([b'w'; 2_000], Update { put: put(b""), keep_value: true, keep_lease: false });
    // Whether it is applied while the value is missing, and when it is lost.
    for (operation, expected) in [
        (compare(Relation::Equal, &other), [true, true]),
        (compare(Relation::NotEqual, &other), [true, true]),
        (compare(Relation::Equal, VALUE), [false, true]),
        (compare(Relation::Less, &other), [false, false]),
        (Operation::Update(keep), [false, false]),
    ] {
        let mut intact = Member::new(1_000, None);
        let responses = intact.apply_twice(&operation);
        for (state, is_applied) in [MISSING, Repair::Lost].into_iter().zip(expected) {
            let mut damaged = Member::new(1_000, Some(state));
            let found = damaged.apply_twice(&operation);
            assert_eq!(damaged.reader.is_blocked(), !is_applied, "{operation:?}");
            assert!(
                !is_applied
                    || (&found, damaged.reader.state_hash()) == (&responses, intact.reader.state_hash())
            );
        }
    }
}

#[test]
fn a_compacted_value_is_served_to_other_members_while_it_is_on_disk() {
    let (mut member, at) = (Member::new(0, None), |revision| Position { revision, order: 0 });
    let later = [Operation::Put(put(b"new")), Operation::Compact { revision: 3 }];
    member
        .machine
        .apply(&(4..).zip(later).map(|(index, it)| entry(index, CommandBody::of(it))).collect::<Vec<_>>())
        .unwrap();
    member.machine.begin_checkpoint().run().unwrap();
    assert_eq!(member.reader.holding(b"k", at(2)).unwrap(), Holding::Value(VALUE.into()));
    while member.machine.cleanup().unwrap().step(u64::MAX).unwrap().is_some() {}
    assert_eq!(member.reader.holding(b"k", at(2)).unwrap(), Holding::Unknown);
    assert_eq!(member.reader.holding(b"k", at(4)).unwrap(), Holding::Unknown);
}

/// Damages two value files that a snapshot links, and repairs them. The spare space lacks so many of their sizes, beside the room that
/// must stay. Returns whether each link is freed.
fn links_freed_by_repairs(missing_files: u64, damage: impl Fn(&ValueFile, &ValueDir)) -> (Member, Vec<bool>) {
    let mut member = Member::new(0, None);
    let other = Operation::Put(Put::new("other", VALUE));
    member.machine.apply(&[entry(4, CommandBody::of(other))]).unwrap();
    member.machine.begin_checkpoint().run().unwrap();
    let mut links = Vec::new();
    let mut bytes = 0;
    for file in member.reader.value_files().1.iter() {
        links.push(file.path().with_extension("link"));
        std::fs::hard_link(file.path(), links.last().unwrap()).unwrap();
        std::fs::write(file.path(), "damaged").unwrap();
        damage(file, &member.reader.value_files().0);
        bytes = file.table.bytes();
    }
    let cleanup = member.machine.cleanup().unwrap();
    let kept_bytes = member.reader.blocks().sizes().live_bytes.max(bytes);
    while cleanup.step(kept_bytes + 2 * bytes - missing_files * bytes).unwrap().is_some() {}
    assert_eq!(member.reader.value_stats().damaged_files, 0);
    let freed = links.iter().map(|link| link.metadata().unwrap().len() == 0).collect();
    (member, freed)
}

#[test]
fn a_repaired_file_is_freed_in_the_snapshot_only_if_the_repairs_would_leave_too_little() {
    for (missing_files, expected) in [(2, [true, true]), (1, [true, false]), (0, [false, false])] {
        let (member, freed) = links_freed_by_repairs(missing_files, |file, _| {
            file.repair(0, Repair::Done(record::encode(file.table.position(0), VALUE).into()));
        });
        assert_eq!(freed, expected, "{missing_files}");
        let all = member.reader.range(&Range::of(KeyRange::Prefix("".into()))).unwrap();
        assert_eq!(all.kvs.iter().map(|pair| &pair.value).collect::<Vec<_>>(), [VALUE; 2]);
    }
}

#[test]
fn a_file_with_a_lost_value_is_freed_too_unless_its_bytes_may_become_readable() {
    assert_eq!(links_freed_by_repairs(2, |file, _| file.repair(0, Repair::Lost)).1, [true, true]);
    let (_, freed) = links_freed_by_repairs(2, |file, dir| {
        let place = Place { path: file.path().to_owned(), bytes: file.table.place(0) };
        dir.remains.keep_unreadable(file.table.position(0), &[place]).unwrap();
        file.repair(0, Repair::Lost);
    });
    assert_eq!(freed, [false, false]);
}

#[test]
fn on_a_full_disk_a_repair_links_a_twin_but_no_file_that_only_has_an_equal_value() {
    for (has_link, is_found_by_table) in [(true, false), (true, true), (false, false)] {
        let mut member = Member::new(0, None);
        member.machine.apply(&[entry(4, CommandBody::of(Operation::Put(Put::new("other", VALUE))))]).unwrap();
        member.machine.begin_checkpoint().run().unwrap();
        let (dir, files) = member.reader.value_files();
        let links = dir.store_dir().join("links");
        std::fs::create_dir(&links).unwrap();
        let elsewhere = if has_link { links.join("7") } else { dir.store_dir().join("7") };
        std::fs::rename(files[0].path(), &elsewhere).unwrap();
        member.reader.verify_file(&files[0]);
        let mut wanted = wanted_values(&member.reader.versions().0, 0, &files[0]).unwrap();
        if is_found_by_table {
            salvage::from_tables(&mut wanted, &dir.disk, dir.store_dir(), &links);
        } else {
            salvage::from_files(&mut wanted, &*dir.disk, &files, &[links, dir.path.clone()]);
        }
        assert!(wanted.is_empty());
        let bytes = files[0].table.bytes();
        drop(files);
        let cleanup = member.machine.cleanup().unwrap();
        while cleanup.step(bytes).unwrap().is_some() {}

        let inode = |path: &std::path::Path| dir.disk.inode(path).unwrap();
        assert_eq!(inode(&member.reader.value_files().1[0].path()) == inode(&elsewhere), has_link);
        member.reader.verify_values().unwrap();
        assert_eq!(member.reader.value_stats().damaged_files, 0);
        let all = member.reader.range(&Range::of(KeyRange::Prefix("".into()))).unwrap();
        assert_eq!(all.kvs.iter().map(|pair| &pair.value).collect::<Vec<_>>(), [VALUE; 2]);
    }
}

#[test]
fn on_a_full_disk_a_damaged_link_is_freed_although_its_file_has_lost_its_name() {
    let mut member = Member::new(0, None);
    for (index, key) in [(4, "a"), (5, "b")] {
        member.machine.apply(&[entry(index, CommandBody::of(Operation::Put(Put::new(key, VALUE))))]).unwrap();
    }
    member.machine.begin_checkpoint().run().unwrap();
    let (dir, files) = member.reader.value_files();
    let links = dir.store_dir().join("links");
    let link = links.join("7");
    std::fs::create_dir(&links).unwrap();
    let mut content = std::fs::read(files[1].path()).unwrap();
    *content.last_mut().unwrap() ^= 1;
    std::fs::write(&link, content).unwrap();
    std::fs::remove_file(files[1].path()).unwrap();

    member.reader.verify_file(&files[1]);
    let mut wanted = wanted_values(&member.reader.versions().0, 0, &files[1]).unwrap();
    salvage::from_files(&mut wanted, &*dir.disk, &files, &[links]);
    assert!(wanted.drain(..).all(|value| value.restore(VALUE)));
    let bytes = files[1].table.bytes();
    drop(files);
    let cleanup = member.machine.cleanup().unwrap();
    while cleanup.step(bytes).unwrap().is_some() {}

    assert_eq!(std::fs::metadata(&link).unwrap().len(), 0);
    let all = member.reader.range(&Range::of(KeyRange::Prefix("".into()))).unwrap();
    assert_eq!(all.kvs.iter().map(|pair| &pair.value).collect::<Vec<_>>(), [VALUE; 3]);
}

#[test]
fn a_name_that_leads_to_the_values_of_another_file_is_not_truncated() {
    let mut member = Member::new(0, None);
    member.machine.apply(&[entry(4, CommandBody::of(Operation::Put(Put::new("other", VALUE))))]).unwrap();
    member.machine.begin_checkpoint().run().unwrap();
    let files = member.reader.value_files().1;
    std::fs::remove_file(files[0].path()).unwrap();
    std::fs::hard_link(files[1].path(), files[0].path()).unwrap();
    files[0].repair(0, Repair::Done(record::encode(files[0].table.position(0), VALUE).into()));
    let bytes = files[0].table.bytes();
    drop(files);
    let cleanup = member.machine.cleanup().unwrap();
    while cleanup.step(bytes).unwrap().is_some() {}
    member.reader.verify_values().unwrap();
    assert_eq!(member.reader.value_stats().damaged_files, 0);
}

#[test]
fn a_merge_of_intact_files_leaves_half_of_the_spare_space() {
    let mut member = Member::new(0, None);
    for index in 4..11 {
        let other = Operation::Put(Put::new(format!("k{index}"), VALUE));
        member.machine.apply(&[entry(index, CommandBody::of(other))]).unwrap();
        member.machine.begin_checkpoint().run().unwrap();
    }
    let bytes: u64 = member.reader.value_files().1.iter().map(|file| file.table.bytes()).sum();
    let enough = 2 * bytes + member.machine.snapshot_bytes().unwrap();
    for (spare_bytes, files) in [(enough - 1, 8), (enough, 1)] {
        while member.machine.cleanup().unwrap().step(spare_bytes).unwrap().is_some() {}
        assert_eq!(member.reader.value_files().1.len(), files);
    }
}

#[test]
fn a_value_is_found_in_a_link_whose_snapshot_and_other_name_are_gone() {
    let member = Member::new(0, None);
    let (dir, files) = member.reader.value_files();
    let links = dir.store_dir().join("links");
    std::fs::create_dir(&links).unwrap();
    std::fs::rename(files[0].path(), links.join("7")).unwrap();
    member.reader.verify_file(&files[0]);
    let mut wanted = wanted_values(&member.reader.versions().0, 0, &files[0]).unwrap();
    assert_eq!(wanted.len(), 1);
    salvage::from_tables(&mut wanted, &dir.disk, dir.store_dir(), &links);
    assert_eq!(member.reader.range(&Range::of(KeyRange::Key("k".into()))).unwrap().kvs[0].value, VALUE);
}

#[test]
fn value_files_are_still_freed_after_a_switch_that_could_not_begin() {
    let Member { machine, reader, options, _dir } = Member::new(0, None);
    let unused = reader.value_files().1[0].path().with_file_name("900.values");
    drop((machine, reader));
    std::fs::write(&unused, "left over").unwrap();
    let (machine, reader) = KvStateMachine::open(Arc::new(RealDisk), options.clone()).unwrap();
    std::fs::create_dir(options.dir.join("CURRENT.new")).unwrap();
    assert!(machine.store_dir.switch(reader.versions().0.blocks.engine(), reader.applied()).is_err());
    while machine.cleanup().unwrap().step(u64::MAX).unwrap().is_some() {}
    assert!(!unused.exists());
}

/// A store that has lost its last write names a file that the cleanup has replaced.
#[test]
fn a_file_that_the_store_does_not_name_stays_while_a_named_one_is_missing() {
    for is_missing in [false, true] {
        let Member { machine, reader, options, _dir } = Member::new(0, None);
        let named = reader.value_files().1[0].path();
        let other = named.with_file_name("900.values");
        drop((machine, reader));
        if is_missing { std::fs::rename(named, &other) } else { std::fs::hard_link(named, &other) }.unwrap();
        let (mut machine, reader) = KvStateMachine::open(Arc::new(RealDisk), options).unwrap();
        assert!(other.exists(), "the log may lack its entries, and refuse the start");
        machine.apply(&[entry(4, CommandBody::OpenSession { ttl_ms: 1_000 })]).unwrap();
        assert_eq!(other.exists(), is_missing);
        if is_missing {
            let file = Arc::clone(&reader.value_files().1[0]);
            file.repair(0, Repair::Done(record::encode(file.table.position(0), VALUE).into()));
            drop(file);
            let cleanup = machine.cleanup().unwrap();
            while cleanup.step(u64::MAX).unwrap().is_some() {}
            assert!(!other.exists());
        }
    }
}

#[test]
fn an_entry_with_a_copy_of_a_lost_value_is_applied_and_repairs_it() {
    let keep = Operation::Update(Update { put: put(b""), keep_value: true, keep_lease: false });
    for operation in [keep, compare(Relation::Less, b"w"), compare(Relation::Equal, VALUE)] {
        let (mut intact, mut damaged) = (Member::new(0, None), Member::new(0, Some(Repair::Lost)));
        let copies = intact.reader.read_deciding(&Caller::Anonymous, &operation, usize::MAX).unwrap();
        let payload = copies.with(Command::encode_body(0, &CommandBody::of(operation)));
        assert!(payload.len() < VALUE.len() + 100, "the value is in the entry once");
        let payload = Payload::Command(payload);
        let entries = [Entry { term: Term(1), index: Index(4), payload }];
        assert_eq!(damaged.machine.apply(&entries).unwrap(), intact.machine.apply(&entries).unwrap());
        assert_eq!(damaged.reader.audit().unwrap(), intact.reader.audit().unwrap());
    }
}

#[test]
fn version_3_gets_no_bytes_that_release_0_2_0_misreads() {
    let mut lost = Member::of_version(ClusterVersion::V3, 10_000, Some(Repair::Lost));
    while lost.machine.cleanup().unwrap().step(u64::MAX).unwrap().is_some() {}
    assert!(lost.reader.value_files().1.iter().all(|file| file.table.holes().is_empty()));

    let (intact, operation) =
        (Member::of_version(ClusterVersion::V3, 0, None), compare(Relation::Less, b"w"));
    let copies = intact.reader.read_deciding(&Caller::Anonymous, &operation, usize::MAX).unwrap();
    assert_eq!(copies.with("command".into()), "command");

    // A response is marked only for a value that is lost, and then the old release refuses the directory.
    let operation = Operation::Put(Put { prev_kv: true, ..put(b"new") });
    assert_eq!(Member::of_version(ClusterVersion::V3, 10_000, Some(MISSING)).apply_twice(&operation), []);
    assert_eq!(lost.machine.store_dir.current().version, ClusterVersion::V3);
    assert_eq!(lost.apply_twice(&operation), [RESULT_DAMAGED; 2]);
    assert_eq!(lost.machine.store_dir.current().version, ClusterVersion::V4);
}

#[test]
fn a_put_in_the_log_is_taken_only_if_no_other_one_looks_the_same() {
    // Adding the generator polynomial does not change a CRC.
    let mut twin = VALUE.to_vec();
    twin.iter_mut().zip([0xF1, 0x76, 0xEC, 0x05, 0x01]).for_each(|(byte, bits)| *byte ^= bits);
    assert_eq!(value_checksum(&twin), value_checksum(VALUE));
    for (values, is_found) in [([VALUE, b"other"], true), ([VALUE, &twin], false)] {
        let member = Member::new(0, Some(MISSING));
        let mut wanted =
            wanted_values(&member.reader.versions().0, 0, &member.reader.value_files().1[0]).unwrap();
        let entries =
            (2..).zip(values).map(|(index, value)| entry(index, CommandBody::of(Operation::Put(put(value)))));
        salvage::from_log(&mut wanted, (Index(3), 2), [Ok::<_, ()>(entries.collect())].into_iter());
        assert_eq!(wanted.is_empty(), is_found);
    }
}
