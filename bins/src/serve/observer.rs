//! Measures what a node does: how long it takes until entries are durable in the log, and the traffic with other members.
//! Keeps its journal on disk.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use kv::server::Node;
use raft::blocking::{Blocking, RealBlocking};
use raft::clock::{Clock, Monotonic, RealClock};
use raft::core::{Entry, Event, HardState, LogId, NodeId, ReadyNumber};
use raft::disk::RealDisk;
use raft::node::Observer;
use raft::transport::PeerEvent;
use raft::why::Journal;

/// Makes the node's journal survive restarts, and returns it.
pub(super) fn keep_journal(node: &Node, data_dir: PathBuf) -> Journal {
    let (journal, unix_ms) = (node.raft().journal(), jiff::Timestamp::now().as_millisecond().max(0));
    journal.keep_in(Arc::new(RealDisk), data_dir, RealBlocking.worker("journal"), unix_ms.cast_unsigned());
    journal.clone()
}

/// Passes what it observes to the metrics.
pub(crate) struct Measurements {
    metrics: etcd::Metrics,
    /// The writes that are not durable yet, oldest first.
    writes: Mutex<VecDeque<(ReadyNumber, Monotonic)>>,
}

impl Measurements {
    pub(crate) fn new(metrics: etcd::Metrics) -> Self {
        Self { metrics, writes: Mutex::default() }
    }
}

impl Observer for Measurements {
    fn event(&self, _: &Event) {}

    fn applied(&self, _: LogId) {}

    fn writes(&self, number: ReadyNumber, _: Option<HardState>, _: &[Entry]) {
        let mut writes = self.writes.lock().unwrap_or_else(PoisonError::into_inner);
        writes.push_back((number, RealClock.now()));
    }

    fn durable(&self, number: ReadyNumber) {
        let mut writes = self.writes.lock().unwrap_or_else(PoisonError::into_inner);
        let now = RealClock.now();
        while let Some((_, began)) = writes.pop_front_if(|(write, _)| *write <= number) {
            self.metrics.log_written(now.since(began));
        }
    }

    fn peer(&self, peer: NodeId, event: PeerEvent) {
        self.metrics.peer(peer, event);
    }
}
