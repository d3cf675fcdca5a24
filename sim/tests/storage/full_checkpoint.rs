//! A checkpoint whose disk fills up at any of its writes.

use std::io::ErrorKind;
use std::ops::ControlFlow;

use kv::command::{Command, CommandBody, Operation, Put};
use kv::state_machine::{KvOptions, KvStateMachine};
use kv::store::{MemoryDisk, StoreKind};
use raft::core::{Entry, Index, Payload, Term};
use raft::state_machine::StateMachine;
use raftkv_sim::disk::SimDisk;
use raftkv_sim::random::Random;

use crate::storage::model::{new_disk, shared};

/// Small and large values, which do not compress.
fn entries() -> Vec<Entry> {
    let mut random = Random::stream(1, "values");
    let put = |number: usize| {
        let value = Vec::from_iter((0..[20, 2_000][number % 2]).map(|_| random.below(256) as u8));
        let body = CommandBody::of(Operation::Put(Put::new(format!("k{number}"), value)));
        Command { cluster_time_ms: 0, body }.encode()
    };
    let raise_to_version_4 = vec![2, 4, 0, 0, 0].into();
    let commands = [raise_to_version_4].into_iter().chain((0..40).map(put));
    let entry =
        |(index, command)| Entry { term: Term(1), index: Index(index), payload: Payload::Command(command) };
    (1..).zip(commands).map(entry).collect()
}

/// Writes a checkpoint. Returns whether a step was repeated, and a snapshot of the store after a restart.
fn checkpoint(disk: &SimDisk, writes: Option<u64>) -> (bool, Vec<u8>) {
    let stores = MemoryDisk::default();
    let metered = disk.clone();
    kv::internal::meter_stores(&stores, move |bytes| metered.set_store_bytes(bytes));
    let mut options = KvOptions::new("/n1/store", StoreKind::Memory(stores));
    options.step_bytes = 2_000;
    let open = || KvStateMachine::open(shared(disk), options.clone()).unwrap().0;

    let mut machine = open();
    machine.apply(&entries()).unwrap();
    writes.into_iter().for_each(|writes| disk.fill_after_writes("store", writes));
    let mut job = machine.begin_checkpoint();
    let mut was_repeated = false;
    loop {
        match job.step() {
            Ok(ControlFlow::Continue(_)) => {}
            Ok(ControlFlow::Break(_)) => break,
            Err(error) => {
                assert!(error.source.kind() == ErrorKind::StorageFull && job.can_repeat_step(), "{error}");
                assert!(!std::mem::replace(&mut was_repeated, true), "{error}");
                disk.set_free(None);
            }
        }
    }
    disk.set_free(None);
    drop((job, machine));

    let mut snapshot = Vec::new();
    open().begin_snapshot().run(&mut snapshot).unwrap();
    (was_repeated, snapshot)
}

#[test]
fn a_step_that_finds_the_disk_full_is_repeated_with_the_same_result() {
    let value_files = |disk: &SimDisk| {
        disk.files().iter().filter(|(path, _)| path.extension() == Some("values".as_ref())).count()
    };
    let roomy = new_disk(0);
    let (_, expected) = checkpoint(&roomy, None);
    assert!(value_files(&roomy) > 1);
    let mut repetitions = 0;
    for writes in 0..48 {
        let disk = new_disk(0);
        let (was_repeated, snapshot) = checkpoint(&disk, Some(writes));
        assert!(snapshot == expected, "full after {writes} writes");
        assert_eq!(value_files(&disk), value_files(&roomy), "full after {writes} writes");
        repetitions += u32::from(was_repeated);
    }
    assert!((8..48).contains(&repetitions), "{repetitions} writes were reached");
}
