//! The copies of the tables of value files, under power loss.

use std::path::Path;

use kv::command::{Command, CommandBody, Operation, Put};
use kv::state_machine::{KvOptions, KvStateMachine};
use kv::store::{MemoryDisk, StoreKind};
use raft::core::{Entry, Index, Payload, Term};
use raft::state_machine::StateMachine;

use crate::storage::model::{new_disk, shared};

#[test]
fn the_copy_of_a_table_is_durable_with_its_checkpoint() {
    let disk = new_disk(0);
    let options = KvOptions::new("/n1/store", StoreKind::Memory(MemoryDisk::default()));
    let (mut machine, _reader) = KvStateMachine::open(shared(&disk), options).unwrap();
    let raise_to_version_4 = vec![2, 4, 0, 0, 0].into();
    let body = CommandBody::of(Operation::Put(Put::new("k", vec![1; 2_000])));
    let commands = (1..).zip([raise_to_version_4, Command { cluster_time_ms: 0, body }.encode()]);
    let entry =
        |(index, command)| Entry { term: Term(1), index: Index(index), payload: Payload::Command(command) };
    machine.apply(&commands.map(entry).collect::<Vec<_>>()).unwrap();
    machine.begin_checkpoint().run().unwrap();
    let copy = Path::new("/n1/store/tables/1.table");
    for seed in 0..32 {
        assert_eq!(
            disk.power_loss_image(seed).content(copy).ok(),
            Some(disk.content(copy).unwrap()),
            "seed {seed}"
        );
    }
}
