//! The event loop, the only task that owns the core.
//!
//! Each turn waits for an input, takes everything that has arrived (finished disk work, messages, requests, a tick),
//! passes it to the core, and carries out the resulting Readies (`effects`). This batches without a timer: the more has
//! arrived, the more goes into one Ready, one log write and one message.
//!
//! The loop never waits for a disk. It passes work to [`Storage`] and gets a [`Completion`] when the work is done. The
//! other parts do not call the core: they return what the loop should tell it.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::sync::{mpsc, watch};

use crate::clock::{BoxFuture, Monotonic, SharedClock};
use crate::core::{Index, Message, MessageBody, Raft, ReadyNumber, Reason, RoleName, SnapshotOutcome};
use crate::snapshot::SnapshotFile;
use crate::state_machine::StateMachine;
use crate::transport::{Incoming, IncomingReceiver};
use crate::why::Journal;

use super::conflicts::Conflicts;
use super::disk_health::{DiskMonitor, SharedDiskHealth};
use super::divergence::Divergence;
use super::election_hold::ElectionHold;
use super::follower_room::{FollowerRooms, Reporter};
use super::handle::{Leadership, ReadWaiter, Request, StopReason};
use super::intact_states::IntactStates;
use super::lag::{LagMonitor, NoSpaceFor};
use super::learner_space::LearnerSpace;
use super::log_sizes::LogSizes;
use super::options::NodeOptions;
use super::peers::Peers;
use super::pending::changes::Membership;
use super::pending::{Pending, Reads};
use super::priorities::Priorities;
use super::recorder::Recorder;
use super::removal::Removal;
use super::status::NodeStatus;
use super::storage::{Completion, Storage};
use super::voter_space::VoterSpace;
use super::write_window::WriteWindow;

/// How many inputs of each kind one turn takes at most, so that no kind starves the others.
const TURN_MAX: usize = 1024;

/// The sources of the loop's inputs.
pub(crate) struct Inputs<R> {
    pub(crate) completions: mpsc::UnboundedReceiver<Completion>,
    pub(crate) peers: IncomingReceiver,
    pub(crate) requests: mpsc::Receiver<Request<R>>,
}

/// A Ready that is not finished. When it and all before it are durable, its messages are sent and the core is told.
pub(super) struct UnfinishedReady {
    pub(super) number: ReadyNumber,
    /// Whether the log reports when this Ready is durable. If not, it is finished together with the one before it.
    pub(super) writes: bool,
    pub(super) messages: Vec<Message>,
}

pub(crate) struct EventLoop<S: StateMachine> {
    pub(super) raft: Raft,
    pub(super) storage: Storage<S>,
    pub(super) pending: Pending<S::Response>,
    pub(super) window: WriteWindow<S::Response>,
    pub(super) peers: Peers,
    pub(super) divergence: Divergence,
    pub(super) removal: Removal,
    pub(super) conflicts: Conflicts,
    pub(super) recorder: Recorder,
    /// Readies that are not finished yet, oldest first.
    pub(super) unfinished: VecDeque<UnfinishedReady>,
    /// Snapshot files that arrived in this turn. The core may accept one of them.
    pub(super) received: Vec<SnapshotFile>,
    pub(super) leadership: watch::Sender<Leadership>,
    pub(super) membership: watch::Sender<Membership>,
    pub(super) options: NodeOptions,
    pub(super) priorities: Arc<Priorities>,
    pub(super) intact_states: Arc<IntactStates>,
    pub(super) disk: DiskMonitor,
    pub(super) lag: LagMonitor,
    pub(super) learner_space: LearnerSpace,
    pub(super) rooms: FollowerRooms,
    pub(super) room_reporter: Reporter,
    pub(super) log_sizes: LogSizes,
    pub(super) voter_space: VoterSpace,
    election_hold: ElectionHold,
    clock: SharedClock,
}

/// The values that the loop shares with its handles and its supervisor.
pub(crate) struct Watched {
    pub(crate) leadership: watch::Sender<Leadership>,
    pub(crate) membership: watch::Sender<Membership>,
    pub(crate) journal: Journal,
    pub(crate) priorities: Arc<Priorities>,
    pub(crate) intact_states: Arc<IntactStates>,
    pub(crate) disk_health: SharedDiskHealth,
    pub(crate) is_stranded: watch::Sender<bool>,
    pub(crate) election_hold: ElectionHold,
}

impl<S: StateMachine> EventLoop<S> {
    pub(crate) fn new(
        options: NodeOptions,
        clock: SharedClock,
        raft: Raft,
        storage: Storage<S>,
        peers: Peers,
        (divergence, conflicts): (Divergence, Conflicts),
        watched: Watched,
    ) -> Self {
        let timeout_ticks = options.core.election_timeout_ticks;
        peers.set_leadership(false, &raft);
        Self {
            conflicts,
            learner_space: LearnerSpace::new(options.core.id),
            rooms: FollowerRooms::default(),
            room_reporter: Reporter::default(),
            log_sizes: LogSizes::default(),
            voter_space: VoterSpace::new(),
            election_hold: watched.election_hold,
            raft,
            storage,
            pending: Pending::new(options.core.id, timeout_ticks),
            window: WriteWindow::new(),
            peers,
            divergence,
            removal: Removal::new(timeout_ticks),

            recorder: Recorder::new(watched.journal, &options, clock.now()),
            unfinished: VecDeque::new(),
            received: Vec::new(),
            leadership: watched.leadership,
            membership: watched.membership,
            priorities: watched.priorities,
            intact_states: watched.intact_states,
            disk: DiskMonitor::new(watched.disk_health, timeout_ticks),
            lag: LagMonitor::new(watched.is_stranded, timeout_ticks),
            options,
            clock,
        }
    }

    /// Runs until the node is shut down, removed, or a disk fails. The storage is closed in the background afterwards, and
    /// `close_failed` gets the error if that fails.
    pub(crate) async fn run(
        mut self,
        mut inputs: Inputs<S::Response>,
        close_failed: mpsc::UnboundedSender<String>,
    ) -> StopReason {
        let mut next_tick = self.clock.now() + self.options.tick;
        let mut timer = self.clock.sleep_until(next_tick);
        self.peers.follow(&self.raft, false);
        self.offer_own_snapshot();
        self.update_unmeasured();
        let reason = loop {
            if let Some(reason) = self.turn(&mut inputs, &mut timer, &mut next_tick).await {
                break reason;
            }
        };
        if let StopReason::Failed(reason) = &reason {
            self.recorder.journal().note_failure(reason);
        }
        self.window.stop();
        self.pending.stop();
        self.peers.shutdown().await;
        // Another thread may just be adding a request. In a queue that nobody reads it would stay as long as there is a
        // handle, and its client would wait that long.
        inputs.requests.close();
        while inputs.requests.recv().await.is_some() {}
        drop(inputs);
        if !matches!(reason, StopReason::Failed(_)) {
            self.storage.close(close_failed);
        }
        reason
    }

    /// Runs one turn: waits, takes all inputs, and carries out the results.
    async fn turn(
        &mut self,
        inputs: &mut Inputs<S::Response>,
        timer: &mut BoxFuture<'static, ()>,
        next_tick: &mut Monotonic,
    ) -> Option<StopReason> {
        let mut reads = Vec::new();
        let mut stop = None;
        let mut ticked = false;
        tokio::select! {
            biased;
            () = timer.as_mut() => ticked = true,
            Some(completion) = inputs.completions.recv() => stop = self.on_completion(completion),
            Some(incoming) = inputs.peers.recv() => stop = self.on_incoming(incoming),
            Some(request) = inputs.requests.recv() => stop = self.on_request(request, &mut reads),
        }
        for _ in 1..crate::drawn!(TURN_MAX, 2) {
            let Ok(completion) = inputs.completions.try_recv() else { break };
            stop = stop.or(self.on_completion(completion));
        }
        for _ in 1..crate::drawn!(TURN_MAX, 2) {
            let Ok(incoming) = inputs.peers.try_recv() else { break };
            stop = stop.or(self.on_incoming(incoming));
        }
        for _ in 1..crate::drawn!(TURN_MAX, 2) {
            let Ok(request) = inputs.requests.try_recv() else { break };
            stop = stop.or(self.on_request(request, &mut reads));
        }
        if stop.is_some() {
            return stop;
        }
        if ticked {
            self.on_tick();
            // After a pause, missed ticks are not made up for: the node first handles the messages of its peers.
            let now = self.clock.now();
            *next_tick = (*next_tick + self.options.tick).max(now);
            *timer = self.clock.sleep_until(*next_tick);
        }
        self.propose_waiting();
        self.begin_reads(reads);
        self.raft.announce_commit();
        while self.raft.has_ready() {
            let ready = self.raft.ready();
            self.carry_out(ready);
        }
        self.received.clear();
        if let Some(observer) = &self.options.observer {
            let term = self.raft.hard_state().term;
            self.raft.matched_entries().for_each(|(follower, entry)| observer.matched(term, follower, entry));
        }
        let behind = self.lag.is_state_behind(&self.raft);
        self.leadership.send_if_modified(|now| std::mem::replace(&mut now.state_behind, behind) != behind);
        self.is_over()
    }

    /// Tells the core the time. Leases and their promises are measured by it, so the clock must be read *after* the
    /// input arrived for which the time is used (rule 13).
    fn observe_time(&mut self) {
        let now = self.clock.now();
        self.raft.observe_time(now.0);
        self.recorder.observe_time(now);
    }

    /// Whether the node was asked to stop or was removed, and nothing is left to wait for.
    fn is_over(&self) -> Option<StopReason> {
        let answered = self.pending.proposals.is_empty() && self.storage.is_idle();
        if self.pending.transfers.is_time_to_stop(self.follows() && answered) {
            return Some(StopReason::Shutdown);
        }
        self.is_removed().then_some(StopReason::Removed)
    }

    /// Whether another member leads.
    fn follows(&self) -> bool {
        self.raft.leader().is_some_and(|leader| leader != self.options.core.id)
    }

    fn on_tick(&mut self) {
        self.observe_time();
        let oldest_write = self.unfinished.front().map(|ready| ready.number);
        self.recorder.tick(&self.raft, oldest_write);
        self.update_unmeasured();
        self.tick_room();
        self.disk.tick(
            &self.raft,
            oldest_write,
            self.storage.running_job(),
            self.storage.awaits_first_measurement(),
        );
        if let Some(priorities) = self.priorities.take_changed() {
            self.raft.set_priorities(priorities);
        }
        self.raft.set_declines_handover(
            self.priorities.declines_handover.load(std::sync::atomic::Ordering::Relaxed),
        );
        if !self.election_hold.stops_timer(self.raft.configuration(), self.options.core.id) {
            self.raft.tick();
        }
        if self.pending.tick(self.raft.role() == RoleName::Leader) {
            self.storage.give_up_waiting();
        }
        self.tick_membership();
        self.compare_states();
        self.tick_history();
        if self.raft.role() == RoleName::Leader
            && let Some(after) = self.storage.tick_log_needed(|| self.raft.status())
        {
            self.tell_all(&MessageBody::KeepLog { after });
        }
        self.tick_loading();
        self.tick_discard();
        self.tick_lag();
        self.storage.tick(self.unfinished.is_empty());
    }

    fn tick_lag(&mut self) {
        // The transfer of a former leader goes on, even if the next one has brought the log up to date.
        let has_current_term = self.storage.applied().term == self.raft.hard_state().term;
        if self
            .peers
            .snapshot_sender()
            .is_some_and(|sender| self.raft.leader() == Some(sender) || !has_current_term)
        {
            self.lag.snapshot_is_arriving();
        }
        let entries_wait = if self.raft.role() == RoleName::Leader {
            // All members may wait for their checkpoints at once. The leader then still answers serializable reads.
            self.storage.is_log_postponed()
        } else {
            self.storage.log_must_wait(self.raft.space())
                || self.storage.applying_lacks_space()
                || (self.lag.has_dropped_committed(&self.raft) && self.storage.catch_up_must_wait())
        };
        let no_space = if self.storage.snapshot_lacks_space() {
            Some(NoSpaceFor::Snapshot)
        } else {
            entries_wait.then_some(NoSpaceFor::Entries)
        };
        self.lag.tick(&self.raft, self.storage.applied(), no_space);
        if self.lag.is_outrun() {
            self.pending.reads.refuse_applying();
        }
    }

    fn on_request(
        &mut self,
        request: Request<S::Response>,
        reads: &mut Vec<ReadWaiter>,
    ) -> Option<StopReason> {
        // Sending an answer fails only if the client has gone away.
        let no_leader = Reason::NotLeader { leader: None };
        match request {
            Request::Read { waiter } if self.is_fenced() => Reads::refuse(vec![waiter], &no_leader),
            Request::Change { waiter, .. } if self.is_fenced() => _ = waiter.send(Err(no_leader.into())),
            Request::Propose(proposal) => {
                self.window.push(proposal, self.options.core.log_bytes_max);
                self.propose_waiting();
            }
            Request::Read { waiter } => reads.push(waiter),
            Request::Status { waiter } => _ = waiter.send(self.status()),
            Request::Change { changes, waiter } => match self.raft.propose_change(&changes) {
                Ok(begun) => self.pending.changes.insert(begun, waiter),
                Err(reason) => _ = waiter.send(Err(reason.into())),
            },
            Request::Transfer { to, waiter } => match self.raft.transfer_leader(to) {
                Ok(to) => {
                    self.recorder.transfer_requested();
                    self.pending.transfers.wait(to, waiter);
                }
                Err(reason) => _ = waiter.send(Err(reason.into())),
            },
            Request::Snapshot { at_least, waiter } => self.storage.want_snapshot(at_least, waiter),
            Request::VerifySnapshot { file, waiter, read_whole } => {
                self.storage.verify_snapshot(*file, waiter, read_whole)
            }
            Request::IntactStates(states) => self.on_intact_states(states),
            Request::EnableSelfHealing => self.raft.enable_self_healing(),
            Request::Shutdown => return self.on_shutdown(),
        }
        None
    }

    /// Transfers the leadership before the node stops, if it leads.
    fn on_shutdown(&mut self) -> Option<StopReason> {
        if self.pending.transfers.is_stopping() {
            return None;
        }
        self.recorder.journal().note_shutdown();
        match self.raft.transfer_leader(None).inspect(|_| self.recorder.transfer_requested()) {
            Ok(_) | Err(Reason::Transferring { .. }) => {
                self.pending.transfers.stop_when_over();
                None
            }
            // This node does not lead, or no other node can take over.
            Err(_) => Some(StopReason::Shutdown),
        }
    }

    /// Starts one confirmation round for all reads of this turn. If this node's state is far behind, it refuses them,
    /// because another node can answer at once.
    fn begin_reads(&mut self, waiters: Vec<ReadWaiter>) {
        if waiters.is_empty() {
            return;
        }
        if self.lag.is_state_behind(&self.raft) {
            let leader = self.raft.leader().filter(|leader| *leader != self.options.core.id);
            return Reads::refuse(waiters, &Reason::NotLeader { leader });
        }
        self.observe_time();
        let reads = &mut self.pending.reads;
        let context = reads.begin(waiters);
        crate::coverage::explain!("raft::core::lease", self.raft.describe_lease());
        if let Err(reason) = self.raft.read_index(context) {
            reads.fail(context, &reason);
        }
    }

    fn on_incoming(&mut self, incoming: Incoming) -> Option<StopReason> {
        if let Incoming::Message(Message { from, .. }) | Incoming::Snapshot { from, .. } = &incoming
            && self.halt_if_outgrown(*from)
        {
            return None;
        }
        if matches!(incoming, Incoming::Snapshot { .. }) {
            self.lag.snapshot_arrived();
        }
        match incoming {
            Incoming::Message(message) if message.body.compares_states() => self.on_states(message),
            Incoming::Message(Message { from, body: MessageBody::SnapshotWanted { at_least }, .. }) => {
                self.on_snapshot_wanted(from, at_least);
            }
            Incoming::Message(Message { from, term, body: MessageBody::KeepLog { after }, .. }) => {
                self.on_keep_log(from, term, after);
            }
            Incoming::Message(message) => self.on_message(message),
            // It may have been under way when the outlines were compared.
            Incoming::Snapshot { from, .. } if self.conflicts.history.strangers().contains_key(&from) => {}
            Incoming::Snapshot { from, term, file } => {
                let body = MessageBody::InstallSnapshot { meta: file.meta.clone() };
                self.received.push(file);
                self.step(Message { from, to: self.options.core.id, term, body });
                self.update_unmeasured();
            }
            Incoming::DiskFailed(reason) => return Some(StopReason::Failed(reason)),
            Incoming::Unreachable(peer) => self.raft.report_unreachable(peer),
            Incoming::SnapshotSent { to, outcome, last } => {
                if let Some(observer) = &self.options.observer {
                    observer.snapshot_transfer(to, last, Some(outcome));
                }
                self.raft.report_snapshot(to, outcome, last.index);
                let delivered = (outcome == SnapshotOutcome::Delivered).then_some(last.index);
                let is_member = self.raft.configuration().contains(to);
                self.storage.transfer_ended(to, delivered, is_member);
            }
            Incoming::Connected(peer) => {
                tracing::info!(%peer, "connected");
                self.observe_time();
                self.raft.report_connected(peer);
            }
            Incoming::Disconnected(peer) => {
                tracing::info!(%peer, "disconnected");
                self.observe_time();
                self.recorder.disconnected(peer);
                self.raft.report_disconnected(peer);
            }
            Incoming::Removed { by } => self.on_told_removed(by),
        }
        None
    }

    pub(super) fn step(&mut self, message: Message) {
        if self.is_fenced() {
            return;
        }
        let (from, kind) = (message.from, message.body.name());
        if let Some(observer) = &self.options.observer {
            observer.received(&message);
        }
        if let Some(entry) = self.raft.contradiction(&message) {
            return self.halt_for_divergence(&format!(
                "member {} leads with another entry {} than the one that is committed here",
                from.0, entry.index
            ));
        }
        self.observe_time();
        self.recorder.received(&message);
        self.conflicts.inherited.received(&message.body);
        crate::coverage::explain!("raft::core::election", self.raft.describe_pre_vote(&message));
        if matches!(message.body, MessageBody::ReadIndex { .. }) {
            crate::coverage::explain!("raft::core::lease", self.raft.describe_lease());
        }
        if let Err(error) = self.raft.step(message) {
            tracing::debug!(%from, kind, %error, "rejected a message");
        }
    }

    fn status(&self) -> NodeStatus {
        let snapshot = self.storage.newest_snapshot();
        NodeStatus {
            core: self.raft.status(),
            configuration: self.raft.configuration().clone(),
            transferring_to: self.pending.transfers.target(),
            wal_bytes: self.storage.wal().bytes,
            wal_segments: self.storage.wal().segments as u64,
            snapshot: snapshot.map(|file| (file.meta.last, file.bytes)),
            checkpoint: self.storage.checkpoint(),
            free_bytes: self.storage.unreserved_bytes(),
            snapshot_delay: self.peers.snapshot_delay(),
            proposals_waiting: (self.pending.proposals.len() + self.window.waiting()) as u64,
            agreed: self.divergence.agreed(self.options.core.id, self.raft.configuration()),
            diverged: self.divergence.found(),
        }
    }

    /// Whether the store durably contains the state up to `index`.
    pub(super) fn is_saved(&self, index: Index) -> bool {
        self.storage.checkpoint().index >= index
    }
}
