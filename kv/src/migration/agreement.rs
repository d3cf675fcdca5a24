//! The members agree on the entry at which format 1 ends.
//!
//! A node runs on the copy of the log, with the old state machine and without clients. The leader appends the
//! [marker](MARKER). A member that applies it has the same state as all others, and stops this node.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use raft::clock::{self, SharedClock};
use raft::core::{Configuration, Entry, Growth, NodeId, Payload, RoleName, SnapshotMeta};
use raft::datadir;
use raft::disk::SharedDisk;
use raft::node::{Environment, NodeOptions, RaftHandle, SpaceOptions, StartError, StopReason};
use raft::state_machine::{Applied, CheckpointJob, SnapshotJob, StateMachine, StateMachineError};
use raft::transport::PeerRequest;
use tokio::sync::mpsc;

use super::format1::{self, Reader, State};
use super::values::ValueFile;
use super::{Progress, failure, start_again};
use crate::command::Command;
use crate::state_machine::SessionLimits;

/// The first entry with these bytes is the last one of format 1. They are no command of format 1. In format 2 they ask to
/// compact revision 0, which is always refused. So it does no harm if a later leader appends them again.
pub(super) const MARKER: &[u8] = &[1, 0, 3, 0, 0, 3, 0];

/// Asks a member whether it is being upgraded. It answers with the same bytes. fc3e643 cannot answer.
const ROLL_CALL: &[u8] = b"raftkv/migration\x01";
const ROLL_CALL_TIMEOUT: Duration = Duration::from_millis(500);
const PAUSE: Duration = Duration::from_millis(20);

/// The state at the marker.
pub(super) struct Cut {
    pub(super) state: State,
    pub(super) applied: Applied,
}

/// The state machine of format 1. It keeps nothing durably, so each start loads the snapshot and applies the log.
struct OldMachine {
    disk: SharedDisk,
    scratch: PathBuf,
    limits: SessionLimits,
    progress: Progress,
    applied: Applied,
    /// `None` from the marker on. Later entries stay in the log for the new state machine.
    state: Option<State>,
    /// Gets the cut, or `None` if a member that is done has sent a snapshot of format 2.
    done: mpsc::UnboundedSender<Option<Cut>>,
}

fn failed(source: io::Error) -> StateMachineError {
    StateMachineError { context: "read the data of raftkv 0.1.0 (fc3e643)".to_owned(), source }
}

impl OldMachine {
    fn apply_entry(&mut self, entry: &Entry) -> io::Result<()> {
        self.applied.last = entry.log_id();
        match (&entry.payload, &mut self.state) {
            (Payload::Configuration(configuration), _) => {
                self.applied.configuration = Some(configuration.clone())
            }
            (Payload::Command(bytes), state) if bytes == MARKER => {
                if let Some(state) = state.take() {
                    // Fails only if the start was cancelled.
                    let _ = self.done.send(Some(Cut { state, applied: self.applied.clone() }));
                }
            }
            (Payload::Command(bytes), Some(state)) => {
                // fc3e643 skipped what it could not decode.
                if !state.apply(entry.index, bytes)? && Command::decode(bytes).is_ok() {
                    return Err(io::Error::other(format!(
                        "entry {} was written by a later release, which has run on this data without upgrading it; \
                         restore a backup, or replace this member if others are upgraded",
                        entry.log_id()
                    )));
                }
                self.progress.report(format_args!("applying the log: at entry {}", entry.index));
            }
            (Payload::Noop | Payload::Command(_), _) => {}
        }
        Ok(())
    }

    fn load(&mut self, meta: &SnapshotMeta, from: &mut dyn Read) -> io::Result<()> {
        self.state = None;
        if !format1::is_format_1(from)? {
            let _ = self.done.send(None);
        } else {
            let values = ValueFile::create(self.disk.clone(), self.scratch.clone())?;
            let progress =
                |count| self.progress.report(format_args!("loading the snapshot: {count} versions"));
            self.state = Some(State::load(Reader::open(from, meta.last)?, values, self.limits, progress)?);
        }
        self.applied = Applied { last: meta.last, configuration: Some(meta.configuration.clone()) };
        Ok(())
    }
}

impl StateMachine for OldMachine {
    type Response = ();

    fn applied(&self) -> Applied {
        self.applied.clone()
    }

    fn apply(&mut self, entries: &[Entry]) -> Result<Vec<()>, StateMachineError> {
        entries.iter().map(|entry| self.apply_entry(entry).map_err(failed)).collect()
    }

    fn unsaved_bytes(&self) -> u64 {
        0
    }

    fn begin_checkpoint(&mut self) -> Box<dyn CheckpointJob> {
        let last = self.applied.last;
        Box::new(move || Ok(last))
    }

    /// The log begins at the newest snapshot, so members that are behind need no other one.
    fn begin_snapshot(&mut self) -> Box<dyn SnapshotJob> {
        Box::new(|_: &mut dyn Write| {
            Err(failed(io::Error::other("no snapshot can be taken during the upgrade")))
        })
    }

    /// A failure loses the old state too. No entry is applied before another snapshot is loaded.
    fn install(&mut self, meta: &SnapshotMeta, state: &mut dyn Read) -> Result<(), StateMachineError> {
        self.load(meta, state).map_err(failed)
    }
}

/// Runs a node in `options.data_dir` until format 1 has ended. Returns `None` if the newest snapshot there has format 2.
pub(super) async fn run(
    options: NodeOptions,
    environment: &Environment,
    limits: SessionLimits,
) -> Result<Option<Cut>, StartError> {
    let (requests_in, mut requests) = mpsc::channel::<PeerRequest>(16);
    let options = NodeOptions {
        snapshot_entries: u64::MAX / 2,
        space: SpaceOptions { low_bytes: 0, critical_bytes: 0, ballast_bytes: 0, ..options.space },
        compare_ticks: 0,
        requests: Some(requests_in),
        member_streams: None,
        observer: None,
        ..options
    };
    let (done, mut outcome) = mpsc::unbounded_channel();
    let (disk, scratch) = (environment.disk.clone(), options.data_dir.join(datadir::MIGRATION_VALUES));
    let progress = Progress::new(&environment.clock);
    let open = move || {
        let state =
            Some(State::empty(ValueFile::create(disk.clone(), scratch.clone()).map_err(failed)?, limits));
        Ok(OldMachine { disk, scratch, limits, progress, applied: Applied::default(), state, done })
    };
    // This node has no clients. It must lead at once, because the start waits for its result.
    let raft = start_again(&options, environment, &raft::internal::ElectionHold::default(), open).await?;
    let answer = async {
        while let Some(call) = requests.recv().await {
            if call.request == ROLL_CALL {
                call.answer(Bytes::from_static(ROLL_CALL));
            }
        }
    };
    let cut = tokio::select! {
        biased;
        Some(cut) = outcome.recv() => cut,
        reason = raft.stopped() => return Err(failure(&options.data_dir, &reason)),
        ((), never) = async { tokio::join!(answer, lead(&raft, &environment.clock)) } => match never {},
    };
    // A member that has just been removed, or whose disk has failed, need not go on.
    match &*raft.shutdown().await {
        StopReason::Shutdown => Ok(cut),
        reason => Err(failure(&options.data_dir, reason)),
    }
}

/// Appends the marker whenever this node leads, and says what it waits for.
async fn lead(raft: &RaftHandle<()>, clock: &SharedClock) -> std::convert::Infallible {
    let mut progress = Progress::new(clock);
    loop {
        let now = *raft.leadership().borrow();
        if now.role == RoleName::Leader
            && now.established
            && !now.state_behind
            && is_quorum_upgrading(raft, clock).await
        {
            if let Ok(applied) = raft.propose_start(Bytes::from_static(MARKER), Growth::Frees) {
                // Whatever the outcome is, the state machine tells whether a marker was applied.
                let _ = applied.await;
            }
        } else if !now.state_behind {
            progress.report(format_args!(
                "waiting for a majority of the members: stop them all, and start them with this release"
            ));
        }
        clock::sleep(&**clock, PAUSE).await;
    }
}

/// Whether a quorum runs this release. fc3e643 understands votes and entries too, but a quorum of such members would go on
/// writing old commands after the marker.
async fn is_quorum_upgrading(raft: &RaftHandle<()>, clock: &SharedClock) -> bool {
    let configuration = raft.membership().borrow().configuration.clone();
    let Configuration { voters, voters_outgoing, .. } = &*configuration;
    let ask = |&id: &NodeId| async move {
        let answer = clock::timeout(&**clock, ROLL_CALL_TIMEOUT, raft.ask(id, Bytes::from_static(ROLL_CALL)));
        (id == raft.id() || matches!(answer.await, Ok(Ok(answer)) if answer == ROLL_CALL)).then_some(id)
    };
    let present: BTreeSet<NodeId> =
        join_all(voters.union(voters_outgoing).map(ask)).await.into_iter().flatten().collect();
    [voters, voters_outgoing]
        .iter()
        .all(|set| set.is_empty() || 2 * set.intersection(&present).count() > set.len())
}
