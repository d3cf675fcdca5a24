use std::sync::Arc;

use raft::core::{Entry, Payload, Term};
use raft::disk::RealDisk;
use raft::state_machine::StateMachine;

use super::*;
use crate::command::{
    Access, AuthChange, Caller, Command, CommandBody, DeleteRange, KeyRange, LeaseId, Operation, Permission,
    Put, SessionId, SessionStamp,
};
use crate::state_machine::{KvOptions, KvReader, KvStateMachine};
use crate::store::{MemoryDisk, StoreKind};
use crate::version::{ClusterVersion, encode_raise};

const LEASE: LeaseId = LeaseId::new(7).unwrap();

struct Member {
    machine: KvStateMachine,
    reader: KvReader,
    options: KvOptions,
    _dir: tempfile::TempDir,
}

fn delete(prefix: &'static str) -> Operation {
    Operation::DeleteRange(DeleteRange { range: KeyRange::Prefix(prefix.into()), prev_kv: false })
}

impl Member {
    /// It has 50 keys under each of `0/` to `3/`, written in turns. Those under `0/` have the lease.
    fn with_values_of(value_bytes: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let options = KvOptions::new(dir.path(), StoreKind::Memory(MemoryDisk::default()));
        let (machine, reader) = KvStateMachine::open(Arc::new(RealDisk), options.clone()).unwrap();
        let mut member = Self { machine, reader, options, _dir: dir };
        member.apply(encode_raise(ClusterVersion::V4));
        member.operate(Operation::GrantLease { lease: Some(LEASE), ttl_ms: 1_000 });
        for n in 0..200 {
            let put = Put::new(format!("{}/{n}", n % 4), vec![b'v'; value_bytes]);
            member.operate(Operation::Put(Put { lease: (n % 4 == 0).then_some(LEASE), ..put }));
        }
        member.checkpoint();
        member
    }

    fn apply(&mut self, command: bytes::Bytes) {
        let index = self.machine.applied().last.index.next();
        self.machine.apply(&[Entry { term: Term(1), index, payload: Payload::Command(command) }]).unwrap();
    }

    fn operate(&mut self, operation: Operation) {
        self.command(CommandBody::of(operation));
    }

    fn command(&mut self, body: CommandBody) {
        self.apply(Command { cluster_time_ms: 0, body }.encode());
    }

    fn delete_and_compact(&mut self, prefix: &'static str) {
        self.operate(delete(prefix));
        self.operate(Operation::Compact { revision: self.reader.revision() });
        self.checkpoint();
    }

    fn checkpoint(&mut self) {
        self.machine.begin_checkpoint().run().unwrap();
    }

    fn needs(&self) -> SpaceNeeds {
        self.reader.shared.space().needs()
    }

    fn block_bytes(&self) -> u64 {
        self.reader.versions().0.blocks.bytes()
    }
}

#[test]
fn a_delete_takes_no_more_space_than_was_said_before() {
    let mut member = Member::with_values_of(10);
    let said = member.reader.bytes_to_delete(&delete("0/"), &Caller::Anonymous);
    assert_eq!(said, member.reader.bytes_to_revoke(LEASE));
    let before = member.block_bytes();
    member.operate(delete("0/"));
    let promised = member.needs().checkpoint_bytes;
    member.checkpoint();
    let taken = member.block_bytes() - before;
    assert!(taken <= promised && promised <= said && said < 2 * taken, "{taken}, {promised}, {said}");
    assert_eq!(member.reader.bytes_to_delete(&delete("0/"), &Caller::Anonymous), 0);
    assert_eq!(member.reader.bytes_to_revoke(LEASE), 0);
}

#[test]
fn a_revocation_that_will_be_denied_needs_no_space() {
    let mut member = Member::with_values_of(10);
    for change in [
        AuthChange::AddUser { name: "root".into(), password: None },
        AuthChange::AddUser { name: "guest".into(), password: None },
        AuthChange::GrantRole { user: "root".into(), role: "root".into() },
        AuthChange::Enable { secret: vec![1; 32].into() },
    ] {
        member.operate(Operation::Auth(change));
    }
    let bytes_for = |name: &str| {
        let caller = member.reader.auth().caller(name).unwrap();
        member.reader.bytes_to_delete(&Operation::RevokeLease { lease: LEASE }, &caller)
    };
    assert!(bytes_for("root") > 0);
    assert_eq!(bytes_for("guest"), 0);
}

#[test]
fn the_reserve_is_the_same_after_a_restart_and_ends_when_the_deleted_keys_are_freed() {
    let mut member = Member::with_values_of(10);
    member.operate(delete("1/"));
    member.operate(Operation::Put(Put::new("2/2", vec![b'v'; 900])));
    member.checkpoint();
    let before = member.needs();
    assert!(before.cleanup_bytes > 0);
    (member.machine, member.reader) =
        KvStateMachine::open(Arc::new(RealDisk), member.options.clone()).unwrap();
    assert_eq!(member.needs(), before);
    member.delete_and_compact("");
    let only_the_reserve = member.needs().cleanup_bytes;
    let stored_bytes = member.block_bytes();
    while member.machine.cleanup().unwrap().step(only_the_reserve).unwrap().is_some() {}
    assert!(member.block_bytes() < stored_bytes / 2, "the copy of the tombstones fits");
    assert_eq!(member.needs(), SpaceNeeds::default());
}

#[test]
fn a_kept_response_counts_until_its_session_ends() {
    const OLD_VALUES_BYTES: u64 = 50 * 2_000;
    let mut member = Member::with_values_of(2_000);
    member.command(CommandBody::OpenSession { ttl_ms: 1_000 });
    let session = SessionId(member.machine.applied().last.index.0);
    let stamp = Some(SessionStamp { session, request: 1, acked_below: 1 });
    let operation =
        Operation::DeleteRange(DeleteRange { range: KeyRange::Prefix("1/".into()), prev_kv: true });
    let said = member.reader.bytes_to_keep_response(&operation);
    let before = member.needs().cleanup_bytes;

    member.command(CommandBody::Operate { stamp, caller: Caller::Anonymous, operation });
    let needs = member.needs();
    assert!(needs.checkpoint_bytes > OLD_VALUES_BYTES && needs.cleanup_bytes > before + OLD_VALUES_BYTES);
    assert!(needs.checkpoint_bytes + needs.cleanup_bytes <= before + said, "{needs:?}, {said}");
    assert!(member.machine.snapshot_bytes() > Some(OLD_VALUES_BYTES));

    member.checkpoint();
    (member.machine, member.reader) =
        KvStateMachine::open(Arc::new(RealDisk), member.options.clone()).unwrap();
    assert_eq!(member.needs(), SpaceNeeds { checkpoint_bytes: 0, ..needs });
    member.command(CommandBody::CloseSession { session });
    assert!(member.needs().cleanup_bytes <= before);
}

#[test]
fn the_size_of_a_snapshot_includes_the_values_of_a_running_checkpoint() {
    let mut member = Member::with_values_of(0);
    member.operate(Operation::Put(Put::new("large", vec![b'v'; 100_000])));
    let mut checkpoint = member.machine.begin_checkpoint();
    assert!(member.machine.snapshot_bytes() > Some(100_000));
    checkpoint.run().unwrap();
    assert!(member.machine.snapshot_bytes() < Some(50_000));
}

#[test]
fn a_start_after_the_last_value_file_has_gone_takes_no_live_row_for_dead() {
    let mut member = Member::with_values_of(10);
    member.operate(Operation::Put(Put::new("large", vec![b'v'; 100_000])));
    member.checkpoint();
    member.delete_and_compact("large");
    let cleanup = member.machine.cleanup().unwrap();
    while cleanup.step(u64::MAX).unwrap().is_some() {}
    member.checkpoint();
    let blocks = |reader: &KvReader| Arc::clone(&reader.versions().0.blocks);
    assert!(blocks(&member.reader).files().is_empty());
    let before = blocks(&member.reader).sizes().live_bytes;

    let Member { machine, reader, options, _dir } = member;
    drop((machine, reader, cleanup));
    let (_machine, reader) = KvStateMachine::open(Arc::new(RealDisk), options).unwrap();
    assert_eq!(blocks(&reader).sizes().live_bytes, before);
}

#[test]
fn a_command_that_changes_nothing_makes_no_snapshot_larger() {
    let mut member = Member::with_values_of(0);
    member.machine.begin_checkpoint().run().unwrap();
    let before = member.machine.snapshot_bytes();
    member.operate(delete("absent"));
    assert_eq!(member.machine.snapshot_bytes(), before);
    let _running = member.machine.begin_checkpoint();
    assert_eq!(member.machine.snapshot_bytes(), before);
}

#[test]
fn an_idle_cleanup_fails_if_the_store_was_deleted_but_not_for_an_empty_folder() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("store");
    let options = KvOptions::new(&dir, StoreKind::Sled(crate::store::SledOptions::new(&dir)));
    let (mut machine, _reader) = KvStateMachine::open(Arc::new(RealDisk), options).unwrap();
    let cleanup = machine.cleanup().unwrap();
    let stores = std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path().join("blobs"));
    assert_eq!(stores.filter(|blobs| std::fs::remove_dir(blobs).is_ok()).count(), 1);
    machine.begin_checkpoint().run().unwrap();
    cleanup.step(u64::MAX).unwrap();

    std::fs::remove_dir_all(&dir).unwrap();
    let error = cleanup.step(u64::MAX).unwrap_err().to_string();
    assert!(error.contains("it has been deleted or moved"), "{error}");
}

#[test]
fn the_node_is_told_while_the_store_is_copied() {
    let mut member = Member::with_values_of(400);
    let in_many_steps = KvOptions { step_bytes: 4_000, ..member.options.clone() };
    (member.machine, member.reader) = KvStateMachine::open(Arc::new(RealDisk), in_many_steps).unwrap();
    member.delete_and_compact("0/");
    let only_the_reserve = member.needs().cleanup_bytes;
    let cleanup = member.machine.cleanup().unwrap();
    let mut told = vec![member.needs().is_copying];
    while cleanup.step(only_the_reserve).unwrap().is_some() {
        told.push(member.needs().is_copying);
    }
    told.push(member.needs().is_copying);
    told.dedup();
    assert_eq!(told, [false, true, false]);
}

#[test]
fn a_quarter_of_dead_bytes_is_freed_only_when_space_is_scarce() {
    let in_rows: fn(&Member) -> u64 = Member::block_bytes;
    let in_files: fn(&Member) -> u64 = |member| member.machine.linked_bytes();
    for (value_bytes, size) in [(400, in_rows), (2_000, in_files)] {
        let mut member = Member::with_values_of(value_bytes);
        // Long keys, so that the reserve has room for the rewrite of the value file.
        member.operate(Operation::Put(Put::new("k".repeat(8_000), "")));
        member.delete_and_compact("0/");
        let before = size(&member);
        let cleanup = member.machine.cleanup().unwrap();
        while cleanup.step(1 << 30).unwrap().is_some() {}
        assert_eq!(size(&member), before);
        let only_the_reserve = member.needs().cleanup_bytes;
        while cleanup.step(only_the_reserve).unwrap().is_some() {}
        assert!(size(&member) < before * 4 / 5, "values of {value_bytes} bytes");
    }
}

#[test]
fn the_reserve_alone_is_enough_to_free_a_twentieth_while_writes_are_refused() {
    let in_rows: fn(&Member) -> u64 = Member::block_bytes;
    let in_files: fn(&Member) -> u64 = |member| member.machine.linked_bytes();
    for (value_bytes, size) in [(400, in_rows), (2_000, in_files)] {
        let mut member = Member::with_values_of(0);
        for n in 0..200_u64 {
            let incompressible =
                (0..value_bytes).map(|at: u64| crc32c::crc32c(&at.pow(3).to_le_bytes()) as u8);
            member
                .operate(Operation::Put(Put::new(format!("{}-{n}", n % 20), Vec::from_iter(incompressible))));
        }
        member.checkpoint();
        member.delete_and_compact("0-");
        let before = size(&member);
        let cleanup = member.machine.cleanup().unwrap();
        while cleanup.step(1 << 30).unwrap().is_some() {}
        assert_eq!(size(&member), before);
        cleanup.set_space_low(true);
        let only_the_reserve = member.needs().cleanup_bytes;
        while cleanup.step(only_the_reserve).unwrap().is_some() {}
        assert!(size(&member) < before * 97 / 100, "values of {value_bytes} bytes");
    }
}

#[test]
fn compacted_tombstones_need_no_reserve_even_without_a_copy() {
    let mut member = Member::with_values_of(10);
    let cleanup = member.machine.cleanup().unwrap();
    member.delete_and_compact("0/");
    while cleanup.step(1 << 30).unwrap().is_some() {}
    assert!(member.reader.shared.space().deleted_bytes > 0, "a watch can begin at their revision");

    member.operate(Operation::Put(Put::new("later", "")));
    member.delete_and_compact("none");
    while cleanup.step(1 << 30).unwrap().is_some() {}
    assert_eq!(member.reader.shared.space().deleted_bytes, 0);
}

#[test]
fn a_restart_does_not_change_the_reserve_for_tombstones() {
    // With little space, the store is copied before the restart.
    for spare_bytes in [20_000, 1 << 30] {
        let mut member = Member::with_values_of(100);
        let clean = |machine: &mut KvStateMachine| {
            let cleanup = machine.cleanup().unwrap();
            while cleanup.step(spare_bytes).unwrap().is_some() {}
        };
        member.delete_and_compact("");
        clean(&mut member.machine);
        member.checkpoint();
        let Member { machine, reader, options, _dir } = member;
        let before = reader.shared.space().deleted_bytes;
        drop((machine, reader));
        let (mut machine, reader) = KvStateMachine::open(Arc::new(RealDisk), options).unwrap();
        clean(&mut machine);
        assert_eq!(reader.shared.space().deleted_bytes, before);
    }
}

#[test]
fn a_start_finishes_a_discard() {
    let Member { machine, reader, options, _dir } = Member::with_values_of(2_000);
    let value_files = || std::fs::read_dir(options.dir.join("values")).unwrap().count();
    machine.cleanup().unwrap().discard().unwrap();
    drop((machine, reader));
    assert!(value_files() > 0);
    KvStateMachine::open(Arc::new(RealDisk), options.clone()).unwrap();
    assert_eq!(value_files(), 0);
}

#[test]
fn the_reserve_has_room_for_the_links_of_a_snapshot() {
    let needs = SpaceCounts { value_files: 100, ..SpaceCounts::default() }.needs();
    assert_eq!(needs.link_bytes, 100 * LINK_BYTES);
    assert!(needs.cleanup_bytes >= needs.link_bytes);
}

#[test]
fn large_roles_are_in_the_reserve_and_their_deletion_frees_the_store() {
    let mut member = Member::with_values_of(10);
    let reserve = |member: &Member| member.machine.shared.space().needs().cleanup_bytes;
    let before = reserve(&member);
    member.operate(Operation::Auth(AuthChange::AddRole { name: "large".into() }));
    for key in 0..10 {
        let permission = Permission { range: KeyRange::Key(vec![key; 10_000].into()), access: Access::Read };
        member.operate(Operation::Auth(AuthChange::GrantPermission { role: "large".into(), permission }));
    }
    member.checkpoint();
    assert!(reserve(&member) >= before + 500_000, "{}", reserve(&member));

    let store = member.reader.stats().unwrap().store_number;
    member.operate(Operation::Auth(AuthChange::DeleteRole { name: "large".into() }));
    member.checkpoint();
    assert_eq!(reserve(&member), before);
    let cleanup = member.machine.cleanup().unwrap();
    while cleanup.step(before + 100_000).unwrap().is_some() {}
    assert_eq!(member.reader.stats().unwrap().store_number, store + 1, "it is copied once");
}
