//! Commands: decodes the bytes of a log entry, and runs lists of commands on the state machine and on a simple model
//! of it.

use std::sync::Arc;

use kv::command::{Command, CommandBody, Operation};
use kv::limits::Limits;
use kv::state_machine::{KvOptions, KvStateMachine};
use kv::store::{MemoryDisk, StoreKind};
use raft::core::{Entry, Index, Payload, Term};
use raft::state_machine::StateMachine;

use super::harness::LIMITS;
use super::reference::Reference;
use raftkv_sim::disk::SimDisk;

const COMMANDS_MAX: usize = 64;

pub(super) fn commands(bytes: &[u8]) -> bool {
    let decoded = Command::decode(bytes);
    if let Ok(command) = &decoded {
        assert_eq!(&Command::decode(&command.encode()).expect("an encoded command"), command);
    }
    let decompressed = kv::state_machine::command_of(&bytes.to_vec().into());
    assert!(decoded.is_err() || decompressed.as_ref() == decoded.as_ref().ok());
    let done = carry_out(&super::list(bytes, COMMANDS_MAX));
    decompressed.is_some() || done > 0
}

/// A state machine on a simulated disk.
pub(super) fn open(disk: &SimDisk) -> KvStateMachine {
    let store = StoreKind::Memory(MemoryDisk::default());
    let options = KvOptions { sessions: LIMITS, ..KvOptions::new("/n1/store", store) };
    KvStateMachine::open(Arc::new(disk.clone()), options).expect("a good disk").0
}

/// Applies the commands that are within the limits, and compares each answer with the model's. Returns their number.
fn carry_out(commands: &[Command]) -> u64 {
    let allowed = |command: &&Command| match &command.body {
        // The model cannot choose the id of a lease, and has no users and alarms.
        CommandBody::Operate {
            operation:
                Operation::GrantLease { lease: None, .. } | Operation::Auth(_) | Operation::SetAlarm { .. },
            ..
        } => false,
        CommandBody::Operate { operation, .. } => Limits::default().check(operation).is_ok(),
        CommandBody::OpenSession { .. }
        | CommandBody::KeepAlive { .. }
        | CommandBody::CloseSession { .. } => true,
    };
    let mut machine = open(&SimDisk::new(1));
    let mut reference = Reference::default();
    let mut index = 0;
    for command in commands.iter().filter(allowed) {
        index += 1;
        let payload = Payload::Command(command.encode());
        let entry = Entry { term: Term(1), index: Index(index), payload };
        let answers = machine.apply(&[entry]).expect("a good disk");
        assert_eq!(answers, [reference.apply(index, command)], "entry {index}: {command:?}");
    }
    index
}
