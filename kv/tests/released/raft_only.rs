//! A program with its own state machine opens its data directory of fc3e643, whose log has no configurations.

use std::io::{Read, Write};
use std::path::Path;

use raft::core::{Entry, NodeId, Payload, SnapshotMeta};
use raft::node::{self, Environment, RaftHandle};
use raft::state_machine::{Applied, CheckpointJob, SnapshotJob, StateMachine, StateMachineError};
use raft::wal::{self, Inspection};

use crate::released::harness::{run, setup, unpack};
use crate::released::{disk, members};

/// Accepts all commands and snapshots, and has no store.
#[derive(Default)]
struct Stateless(Applied);

impl StateMachine for Stateless {
    type Response = ();

    fn applied(&self) -> Applied {
        self.0.clone()
    }

    fn apply(&mut self, entries: &[Entry]) -> Result<Vec<()>, StateMachineError> {
        for entry in entries {
            self.0.last = entry.log_id();
            if let Payload::Configuration(configuration) = &entry.payload {
                self.0.configuration = Some(configuration.clone());
            }
        }
        Ok(vec![(); entries.len()])
    }

    fn unsaved_bytes(&self) -> u64 {
        0
    }

    fn begin_checkpoint(&mut self) -> Box<dyn CheckpointJob> {
        let last = self.0.last;
        Box::new(move || Ok(last))
    }

    fn begin_snapshot(&mut self) -> Box<dyn SnapshotJob> {
        Box::new(|_: &mut dyn Write| Ok(()))
    }

    fn install(&mut self, meta: &SnapshotMeta, _: &mut dyn Read) -> Result<(), StateMachineError> {
        self.0 = Applied { last: meta.last, configuration: Some(meta.configuration.clone()) };
        Ok(())
    }
}

fn inspect(dir: &Path) -> Inspection {
    wal::inspect(&disk(), &dir.join("n2/logs")).unwrap()
}

/// Starts member 2 alone, and checks that it knows the newest members and keeps its log.
fn assert_opens(dir: &Path) {
    let before = inspect(dir);
    run(async {
        let options = setup(dir, 2, &members(&[1, 2, 4])).raft;
        let started = Box::pin(node::start(options, Environment::real(), || Ok(Stateless::default())));
        let raft: RaftHandle<()> = started.await.unwrap();
        let configuration = raft.membership().borrow().configuration.clone();
        assert_eq!(configuration.voters, [1, 2, 4].map(NodeId).into());
        assert!(configuration.lease.is_some());
        raft.shutdown().await;
    });
    let after = inspect(dir);
    assert_eq!((after.hard_state, after.entries.last()), (before.hard_state, before.entries.last()));
    assert!(before.entries.ends_with(&after.entries) && after.is_clean());
}

#[test]
fn a_log_with_membership_changes_in_older_segments_is_upgraded() {
    let dir = unpack("fc3e643/cluster");
    assert_opens(dir.path());
    assert_opens(dir.path());
}

#[test]
fn a_log_whose_membership_changes_were_compacted_takes_them_from_the_snapshot() {
    let dir = unpack("fc3e643/cluster");
    let log = inspect(dir.path());
    let change =
        log.entries.iter().rfind(|entry| matches!(entry.payload, Payload::Configuration(_))).unwrap();
    for segment in log.segments.iter().filter(|it| it.content.as_ref().unwrap().prev.index < change.index) {
        std::fs::remove_file(&segment.path).unwrap();
    }
    assert_opens(dir.path());
}
