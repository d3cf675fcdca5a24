//! Keeps a machine's [journal](raft::why::Journal) across restarts, and tells the [`FaultLog`] what its core does.
//!
//! The journal's file is on a disk of its own, and its jobs run at once. So it adds no task, timer or disk call to a run.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use raft::blocking::{Job, Worker};
use raft::clock::Clock;
use raft::core::{Event, NodeId, RoleName};
use raft::why::Journal;

use crate::env::clock::SimClock;
use crate::env::disk::SimDisk;
use crate::env::fault_log::{Condition, FaultLog};
use crate::env::time::VirtualTime;

/// What a machine keeps of its journal. Clones share their state.
#[derive(Clone)]
pub(crate) struct JournalDisk {
    disk: SimDisk,
    clock: SimClock,
    time: VirtualTime,
    /// The true time of each entry, by the milliseconds that the machine's clock showed.
    times: Arc<Mutex<BTreeMap<u64, u64>>>,
}

/// The journal's worker in one process, which has this data disk.
pub(super) struct JournalWorker(pub(super) JournalDisk, pub(super) SimDisk);

impl JournalDisk {
    pub(super) fn new(clock: SimClock, time: VirtualTime) -> Self {
        Self { disk: SimDisk::new(0), clock, time, times: Arc::default() }
    }

    pub(super) fn wipe(&mut self) {
        self.disk = SimDisk::new(0);
    }

    fn clock_ms(&self) -> u64 {
        self.clock.now().0 / 1_000_000
    }

    /// The true time of the entry that is `age_ms` old by the machine's clock.
    pub(crate) fn time_of(&self, age_ms: u64) -> Option<u64> {
        self.times.lock().get(&self.clock_ms().checked_sub(age_ms)?).copied()
    }
}

impl JournalWorker {
    pub(super) fn keep(self, journal: &Journal) {
        // The clocks of the machines differ by days.
        let (disk, now_ms) = (Arc::new(self.0.disk.clone()), self.0.clock_ms());
        journal.keep_in(disk, "/".into(), Arc::new(self), now_ms);
    }
}

impl Worker for JournalWorker {
    fn submit(&self, job: Job) {
        let Self(journal, data_disk) = self;
        if !data_disk.is_off() {
            journal.times.lock().insert(journal.clock_ms(), journal.time.now_ns());
            job();
        }
    }
}

impl FaultLog {
    pub(super) fn core_event(&self, node: u8, event: &Event) {
        match event {
            Event::RoleChanged { role, term } => {
                self.end(|condition| matches!(condition, Condition::Leads(leader, _) if leader == node));
                self.set(Condition::Leads(node, term.0), *role == RoleName::Leader);
            }
            Event::ConfigurationChanged { configuration, .. } => {
                self.set(Condition::NoVoter(node), !configuration.is_voter(NodeId(node.into())));
            }
            Event::SnapshotAccepted { .. } => self.set(Condition::Loading(node), true),
            Event::TransferBegan { .. } => self.add(Condition::Transfers(node), 0),
            _ => {}
        }
    }

    /// The node's process is gone. That is a crash unless it has ended by itself.
    pub(super) fn process_ended(&self, node: u8, is_crash: bool) {
        self.end(
            |condition| matches!(condition, Condition::Leads(id, _) | Condition::Paused(id) if id == node),
        );
        if is_crash {
            self.set(Condition::Crashed(node), true);
        }
    }

    pub(super) fn process_ready(&self, node: u8) {
        let down = [Condition::Crashed(node), Condition::ShutDown(node), Condition::DiskFailed(node)];
        self.end(|condition| down.contains(&condition));
        self.set(Condition::Loading(node), true);
    }
}
