//! Faults that are triggered by an event in a node's core. They are harder to survive than faults at random times,
//! because they hit the few microseconds that matter.

use std::collections::{BTreeSet, VecDeque};

use super::{Cluster, Unsynced, host};
use crate::explain::trace::TransferStage;
use crate::plan::{Fault, JobWorker, LeaderTrigger, Lost};
use crate::random::Random;

impl Cluster {
    /// Carries out a [`Fault::CrashWhen`] or [`Fault::CutWhen`] whose event has happened.
    pub(super) async fn triggered(&self, node: u8, start: u32, fault: Fault, candidate: Option<u8>) {
        match fault {
            // The crash must hit the node's next disk calls or jobs, so do not wait.
            Fault::CrashWhen { down_ns, calls, jobs, .. } if calls > 0 || jobs > 0 => {
                if self.machine(node).is_start(start) && !self.is_over() {
                    match jobs {
                        0 => self.machine(node).crash_after_calls(calls, down_ns),
                        jobs => self.machine(node).crash_after_jobs(JobWorker::Snapshot, jobs, down_ns),
                    }
                }
            }
            Fault::CrashWhen { after_ns, down_ns, isolate_ns, .. } => {
                self.context().time.sleep(after_ns).await;
                if self.machine(node).is_start(start) {
                    self.crash(node, false, Unsynced::Lost);
                    self.start_later(node, down_ns);
                    if let Some(candidate) = candidate.filter(|_| isolate_ns > 0) {
                        self.hide_from_voters(node, candidate, down_ns, isolate_ns).await;
                    }
                }
            }
            Fault::CutWhen { after_ns, with, lost, for_ns, .. } => {
                let was_over = self.is_over();
                self.context().time.sleep(after_ns).await;
                let side: BTreeSet<u8> = with.into_iter().chain([node]).collect();
                if self.is_over() != was_over {
                    return;
                }
                self.change_links(&side, lost, |from, to| self.context().network.cut(from, to));
                self.context().time.sleep(for_ns).await;
                if self.is_over() == was_over {
                    self.change_links(&side, lost, |from, to| self.context().network.heal(from, to));
                }
            }
            other => panic!("{other} waits for no event"),
        }
    }

    /// Cuts off a leader after this time, and reconnects the previous one.
    pub(super) async fn cut_leader(&self, node: u8, after_ns: u64) {
        self.context().time.sleep(after_ns).await;
        if !self.is_over() {
            self.cut_instead(Some(node));
        }
    }

    /// After its crash, keeps a node away from the candidate or leader that it supported, and from all nodes that can
    /// hear that one. So it meets only nodes that do not know about its vote or acknowledgement.
    async fn hide_from_voters(&self, node: u8, candidate: u8, down_ns: u64, for_ns: u64) {
        let context = self.context();
        let is_connected = |id: &u8| {
            *id != node && (*id == candidate || context.network.reaches(host(candidate), host(*id)))
        };
        let connected: Vec<u8> = self.machines().filter(is_connected).collect();
        // Wait until the vote has arrived, but not until the node is back.
        context.time.sleep(down_ns * 9 / 10).await;
        let each = |change: &dyn Fn(usize, usize)| {
            for id in &connected {
                change(host(node), host(*id));
                change(host(*id), host(node));
            }
        };
        // Healed nodes must stay connected.
        if self.is_over() {
            return;
        }
        each(&|from, to| context.network.cut(from, to));
        context.time.sleep(for_ns).await;
        if !self.is_over() {
            each(&|from, to| context.network.heal(from, to));
        }
    }

    /// Breaks this transfer of a snapshot, unless enough of those before it were broken.
    pub(super) fn break_transfer(&self, from: u8, to: u8) {
        let cluster = self.clone();
        let running = move || {
            let transfer = cluster.watch().transfers_to(to).remove(&from);
            transfer.filter(|transfer| transfer.stage == TransferStage::Begun).map(|transfer| transfer.begun)
        };
        let number = running();
        if number.is_none_or(|number| number.is_multiple_of(self.shared.broken_transfers + 1)) {
            return;
        }
        // Some break before the first part has arrived, and some after a few parts were read.
        let context = self.context().clone();
        let latency_ns = context.scenario.network.latency.typical_ns();
        let read_ns = context.scenario.job_delays.checkpoint.typical_ns();
        let (trips, reads) = *Random::new(context.time.now_ns()).pick(&[(4, 0), (6, 0), (10, 5), (20, 10)]);
        let after_ns = trips * latency_ns + reads * read_ns;
        let shared = self.shared.clone();
        tokio::spawn(async move {
            context.time.sleep(after_ns).await;
            if running() == number {
                context.note(&format!("the connections of n{from} and n{to} are reset during a transfer"));
                shared.transfer_resets.lock().push(to);
                context.network.reset(host(from), host(to), true);
            }
        });
    }

    /// Changes the links between this side and all other machines that carry these messages.
    fn change_links(&self, side: &BTreeSet<u8>, lost: Lost, change: impl Fn(usize, usize)) {
        for &inside in side {
            for outside in self.machines().filter(|id| !side.contains(id)) {
                if lost != Lost::Received {
                    change(host(inside), host(outside));
                }
                if lost != Lost::Sent {
                    change(host(outside), host(inside));
                }
            }
        }
    }

    /// Cuts off the leader at each of these triggers, and reconnects the one before.
    pub fn begin_cutting_leaders(&self, triggers: VecDeque<LeaderTrigger>) {
        self.shared.watch.set_leader_triggers(triggers);
    }

    /// Reconnects the last leader that was cut off, and cuts off no more.
    pub fn end_cutting_leaders(&self) {
        self.shared.watch.set_leader_triggers(VecDeque::new());
        self.cut_instead(None);
    }

    /// Cuts off `next` and reconnects the previous node.
    fn cut_instead(&self, next: Option<u8>) {
        let network = &self.context().network;
        let mut cut_leader = self.shared.cut_leader.lock();
        let before = std::mem::replace(&mut *cut_leader, next);
        drop(cut_leader);
        if before == next {
            return;
        }
        if let Some(next) = next {
            self.change_links(&[next].into(), Lost::All, |from, to| network.cut(from, to));
        }
        if let Some(before) = before {
            self.change_links(&[before].into(), Lost::All, |from, to| network.heal(from, to));
        }
    }
}
