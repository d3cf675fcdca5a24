//! A program can still use the names that items had in the release fc3e643.
#![expect(deprecated, reason = "that is what is tested")]

use std::sync::Arc;

use raft::blocking::{Lane, run_on};
use raft::core::StepError;
use raft::driver::{self, RaftHandle, Seams, StopReason};
use raft::snapshot::{open_loose, verify_loose};
use raft::transport::handshake::Refusal;

use crate::released::harness::{alone, released, run, setup};

#[test]
fn a_node_runs_under_the_old_names() {
    let dir = tempfile::tempdir().unwrap();
    let (setup, seams) = (setup(dir.path(), 1, &alone()), Seams::real());
    let store = kv::store::StoreKind::Memory(kv::store::MemoryPlatter::default());
    let (disk, kv) = (seams.disk.clone(), kv::state_machine::KvOptions { store, ..setup.kv });
    run(async {
        let lane: Arc<dyn Lane> = seams.blocking.lane("test");
        assert_eq!(run_on(&*lane, || 7).await, Some(7));
        let open = || kv::state_machine::KvStateMachine::open(disk, kv).map(|(machine, _)| machine);
        let raft: RaftHandle<_> = Box::pin(driver::start(setup.raft, seams, open)).await.unwrap();
        assert_eq!(*raft.shutdown().await, StopReason::Shutdown);
    });
}

#[test]
fn functions_and_variants_have_their_old_names() {
    let (disk, file) = (super::disk(), released("fc3e643/backup.snap"));
    assert_eq!(open_loose(&disk, &file).unwrap().0, verify_loose(&disk, &file).unwrap());
    assert!(matches!(
        (StepError::ComparesStates, Refusal::TooManyUnknown),
        (StepError::AboutStates, Refusal::Crowded)
    ));
}
