//! Carries out the [races](crate::plan::race) of a plan, before its faults begin.
//!
//! The cluster is whole then, so each event can complete. The ordinary rules judge what follows, and the faults then work on whatever
//! a race has left behind. A race has three parts:
//!
//! 1. *Provoke*: clients do what makes the job run, until a node reaches the step and is [held](crate::env::holds).
//! 2. *Compete*: the rivals happen on that node, one after the other.
//! 3. *Release*: the job goes on, and all nodes must reach the same state.

use std::collections::BTreeSet;

use raft::core::{Change, Index, NodeId};

use super::damaged_snapshots::damaged_without_fault;
use super::{HEAL_NS_MAX, MILLISECOND, SECOND, Simulation, Stage, Steps, WATCH_NS};
use crate::cluster::{Unsynced, host};
use crate::env::holds::{self, Hold};
use crate::plan::race::{self, Race, Rival, job_of, pair_name};
use crate::random::Random;
use crate::report::Failure;

/// How often clients try to make a node reach a step, and the pause in which its jobs follow.
const ATTEMPTS_MAX: u32 = 4;
const ATTEMPT_PAUSE_NS: u64 = 60 * MILLISECOND;
/// How often the others write while a node is cut off, until they have removed the entries that it lacks.
const WRITES_MAX: u32 = 8;
/// If an event takes longer, it is left out, and its pair does not count as reached.
pub const RIVAL_NS_MAX: u64 = 3 * SECOND;
/// For how long a refused membership change is repeated.
const ESTABLISHED_NS_MAX: u64 = 200 * MILLISECOND;
/// How far a node gets with its shutdown before the hold ends.
const SHUTDOWN_NS: u64 = 100 * MILLISECOND;

/// How many of 1,000 runs with races then work on an emptied log, and how long they wait first. The longest wait leads to a checkpoint.
const EMPTIED_LOG_PER_MILLE: u32 = 500;
const IDLE_NS: [u64; 3] = [0, SECOND, 6 * SECOND];

/// The jobs that a node has whatever its application is.
const JOBS_OF_RAFT: [&str; 4] = ["snapshot", "transfer", "load", "log-read"];
const JOBS_THAT_WRITE_THE_STORE: [&str; 3] = ["checkpoint", "cleanup", "copy"];

/// The race that is under way, and the pairs that earlier ones have reached.
#[derive(Default)]
pub(super) struct RaceState {
    held: Option<(&'static str, Hold)>,
    /// The event that is going to end the held job. It hides what the job would have done after the others.
    ending: Option<Rival>,
    pub(super) pairs: BTreeSet<String>,
}

impl Simulation {
    pub(super) async fn races(&self, races: &[Race], steps: Steps) -> Result<(), Failure> {
        if races.is_empty() {
            return Ok(());
        }
        self.phase("races");
        let all: BTreeSet<u8> = self.cluster.nodes().into_iter().collect();
        self.progress(&all).await?;
        for race in races {
            let Some(step) = race::steps().find(|step| *step == race.step) else { continue };
            if self.cluster.has_store() || JOBS_OF_RAFT.contains(&job_of(step)) {
                self.race(step, race, steps, &all).await?;
            }
        }
        self.work_on_emptied_log(steps, &all).await?;
        self.calm(steps, &all).await
    }

    /// A snapshot leaves a log without entries, until the next write. So a node idles and restarts before that.
    async fn work_on_emptied_log(&self, steps: Steps, all: &BTreeSet<u8>) -> Result<(), Failure> {
        let mut random = Random::stream(self.context.seed, "an emptied log");
        let node = *random.pick(&self.cluster.nodes());
        if !random.chance(EMPTIED_LOG_PER_MILLE) || !self.install_snapshot(node).await? {
            return Ok(());
        }
        self.note(&format!("a snapshot has emptied the log of n{node}"));
        self.watch_until(self.context.time.now_ns() + random.pick(&IDLE_NS)).await?;
        for _ in 0..random.below(3) {
            self.cluster.crash(node, false, Unsynced::Lost);
            self.cluster.start(node);
            self.wait(&format!("n{node} starts with an emptied log"), HEAL_NS_MAX, || self.runs(node))
                .await?;
        }
        steps(Stage::LogEmptied, self, &[node].into()).await?;
        self.convergence(all).await
    }

    async fn race(
        &self,
        step: &'static str,
        race: &Race,
        steps: Steps,
        all: &BTreeSet<u8>,
    ) -> Result<(), Failure> {
        let mut random = Random::new(race.seed);
        let hold = tokio::select! {
            biased;
            hold = holds::await_step(step, race.skips) => hold.ok(),
            provoked = self.provoke(step, steps, all, &mut random) => provoked.map(|()| None)?,
        };
        // The step may have come while a node was cut off.
        self.context.network.heal_all();
        let held = hold.as_ref().map(|hold| hold.node);
        match hold {
            Some(hold) => self.compete(step, hold, &race.rivals, steps).await?,
            None => {
                let needs = crate::plan::race::needs(step, &self.context.scenario, self.context.has_etcd_api);
                self.note(&format!(
                    "race: no node has reached the step {step} after {} skips; it needs {needs}",
                    race.skips
                ))
            }
        }
        self.wait("all nodes run after a race", HEAL_NS_MAX, || all.iter().all(|it| self.runs(*it))).await?;
        self.restore_voters(all).await?;
        steps(Stage::RaceEnded, self, all).await?;
        // A job that ends after a snapshot may have harmed the new store. Only a start reads that, and the next load would hide it.
        if let Some(node) = held
            && JOBS_THAT_WRITE_THE_STORE.contains(&job_of(step))
            && race.rivals.contains(&Rival::Install)
            && !race.rivals.iter().any(|rival| rival.ends_process())
        {
            self.watch_until(self.context.time.now_ns() + ATTEMPT_PAUSE_NS).await?;
            self.cluster.crash(node, false, Unsynced::Lost);
            self.cluster.start(node);
            self.wait(&format!("n{node} starts after a race"), HEAL_NS_MAX, || self.runs(node)).await?;
        }
        self.convergence(all).await
    }

    fn runs(&self, node: u8) -> bool {
        self.cluster.view(node).is_some()
    }

    /// Makes the job of `step` run again and again.
    async fn provoke(
        &self,
        step: &'static str,
        steps: Steps,
        all: &BTreeSet<u8>,
        random: &mut Random,
    ) -> Result<(), Failure> {
        for _ in 0..ATTEMPTS_MAX {
            let node = *random.pick(&Vec::from_iter(all.iter().copied()));
            match job_of(step) {
                "transfer" | "load" => _ = self.install_snapshot(node).await?,
                "log-read" => self.fall_behind(node).await,
                "snapshot" => {
                    self.answer(SECOND, self.workload.write_through(node)).await;
                    self.write_snapshot(node).await?;
                }
                _ => steps(Stage::Provoke(step), self, &[node].into()).await?,
            }
            self.watch_until(self.context.time.now_ns() + ATTEMPT_PAUSE_NS).await?;
        }
        Ok(())
    }

    /// Lets the rivals happen, and ends the hold.
    async fn compete(
        &self,
        step: &'static str,
        hold: Hold,
        rivals: &[Rival],
        steps: Steps,
    ) -> Result<(), Failure> {
        let node = hold.node;
        self.note(&format!("race: n{node} is held at the step {step}"));
        self.races.lock().held = Some((step, hold));
        self.races.lock().ending = rivals.iter().copied().find(|rival| rival.ends_job_at(step));
        steps(Stage::Held(step), self, &[node].into()).await?;
        for &rival in rivals {
            self.note(&format!("race: the event {} begins", rival.name()));
            let is_complete = match rival {
                Rival::Snapshot => self.write_newer_snapshot(node).await?,
                Rival::Install => self.install_snapshot(node).await?,
                Rival::Leader => self.change_leader(node).await,
                Rival::Members => self.demote_another(node).await,
                Rival::Restart => return self.restart_held(node).await,
                Rival::Shutdown => return self.shut_down_held(node).await,
                Rival::Compaction | Rival::Users | Rival::Repair => {
                    steps(Stage::Compete(rival), self, &[node].into()).await?;
                    continue;
                }
            };
            if is_complete {
                self.has_completed(rival);
            } else {
                self.note(&format!("race: the event {} did not complete, and is left out; it may need the held job, or more members", rival.name()));
            }
            self.check_safety()?;
        }
        self.release();
        Ok(())
    }

    /// Records that an event has completed. Its pair is reached if the job is still held, and no other event ends it.
    pub fn has_completed(&self, rival: Rival) {
        let RaceState { held, ending, pairs } = &mut *self.races.lock();
        if let Some((step, _)) = held.as_ref().filter(|(_, hold)| hold.lasts()) {
            self.note(&format!("race: the event {} is complete", rival.name()));
            if ending.is_none_or(|ending| ending == rival) {
                pairs.insert(pair_name(step, rival));
            }
        }
    }

    /// The step at which a node is held now.
    pub fn held_step(&self) -> Option<&'static str> {
        self.races.lock().held.as_ref().map(|(step, _)| *step)
    }

    fn release(&self) {
        let held = self.races.lock().held.take();
        if let Some((step, hold)) = held {
            self.note(&format!("race: n{} goes on after the step {step}", hold.node));
        }
    }

    /// Returns whether the node has handed out a snapshot. That is verified now, because a later one may replace it unseen.
    async fn write_snapshot(&self, node: u8) -> Result<bool, Failure> {
        let Some(view) = self.cluster.view(node) else { return Ok(false) };
        match self.answer(RIVAL_NS_MAX, view.raft().read_snapshot(view.applied().index)).await {
            Some(Ok(Ok(()))) => Ok(true),
            Some(Ok(Err(error))) if self.cluster.machine(node).is_untouched() => {
                Err(damaged_without_fault(node, &error))
            }
            _ => Ok(false),
        }
    }

    /// A request for a snapshot is content with an existing one. So the node first applies another entry, if it can.
    async fn write_newer_snapshot(&self, node: u8) -> Result<bool, Failure> {
        let applied = || self.cluster.view(node).map(|view| view.applied().index);
        let before = applied();
        self.answer(SECOND, self.workload.write_through(self.cluster.leader().unwrap_or(node))).await;
        let is_newer = self.within(SECOND / 2, || applied() > before).await?;
        Ok(self.write_snapshot(node).await? && is_newer)
    }

    /// Lets a node miss a write, which the leader must then read from its disk.
    async fn fall_behind(&self, node: u8) {
        let Some(leader) = self.cluster.leader().filter(|leader| *leader != node) else { return };
        self.set_cut_off(node, true);
        self.answer(SECOND, self.workload.write_through(leader)).await;
        self.context.network.reset(host(node), host(leader), true);
        self.set_cut_off(node, false);
    }

    /// Cuts a node off until only a snapshot can help it. Returns whether it has loaded one.
    async fn install_snapshot(&self, node: u8) -> Result<bool, Failure> {
        let others: BTreeSet<u8> = self.cluster.nodes().into_iter().filter(|other| *other != node).collect();
        if others.len() < 2 {
            return Ok(false);
        }
        self.note(&format!("race: n{node} is cut off until it needs a snapshot"));
        self.set_cut_off(node, true);
        let first_kept = self.write_past(node, &others).await?;
        // Otherwise it first gets the entries that were sent while it was away.
        others.iter().for_each(|other| self.context.network.reset(host(node), host(*other), true));
        self.set_cut_off(node, false);
        let Some(first_kept) = first_kept else { return Ok(false) };
        self.within(RIVAL_NS_MAX, || {
            self.cluster.view(node).is_some_and(|view| view.applied().index >= first_kept)
        })
        .await
    }

    /// Writes through `others` until the leader's log begins after the end of that of `node`. Returns where it begins.
    async fn write_past(&self, node: u8, others: &BTreeSet<u8>) -> Result<Option<Index>, Failure> {
        let status = async |node: u8| Some(self.cluster.view(node)?.raft().status().await?.core);
        let other_leader = || self.cluster.leader().filter(|leader| others.contains(leader));
        self.within(RIVAL_NS_MAX, || other_leader().is_some()).await?;
        for _ in 0..WRITES_MAX {
            let Some(leader) = other_leader() else { break };
            // Few large entries fill a segment at less cost than many small ones.
            self.answer(SECOND, self.workload.grow(leader)).await;
            self.write_snapshot(leader).await?;
            self.watch_until(self.context.time.now_ns() + WATCH_NS).await?;
            if let (Some(ahead), Some(behind)) = (status(leader).await, status(node).await)
                && ahead.prev.index > behind.durable
            {
                return Ok(Some(ahead.prev.index));
            }
        }
        Ok(None)
    }

    /// Takes the leadership from `node`, or else gives it to that node. If that cannot lead now, another one gets it.
    pub(super) async fn change_leader(&self, node: u8) -> bool {
        let before = self.cluster.leader();
        let mut successors = self.cluster.nodes();
        successors.retain(|other| Some(*other) != before);
        successors.sort_by_key(|other| *other != node);
        for successor in successors.into_iter().take(2) {
            self.hand_over(successor).await;
            if self.cluster.leader().is_some_and(|now| Some(now) != before) {
                return true;
            }
        }
        false
    }

    async fn demote_another(&self, node: u8) -> bool {
        let leader = self.cluster.leader();
        let other = self.cluster.nodes().into_iter().find(|other| *other != node && Some(*other) != leader);
        let Some(other) = other else { return false };
        // A new leader refuses changes until it has committed an entry of its term.
        let end_ns = self.context.time.now_ns() + ESTABLISHED_NS_MAX;
        while !self.change(vec![Change::Demote(NodeId(other.into()))]).await {
            if self.context.time.now_ns() >= end_ns {
                return false;
            }
            self.context.time.sleep(WATCH_NS).await;
        }
        true
    }

    /// Makes all nodes voters again, as the faults of the plan expect them.
    async fn restore_voters(&self, all: &BTreeSet<u8>) -> Result<(), Failure> {
        let is_whole = |it: &raft::core::Configuration| !it.is_joint() && it.voters.len() == all.len();
        let end_ns = self.context.time.now_ns() + HEAL_NS_MAX;
        while !self.cluster.configurations_in_play().iter().all(is_whole) {
            if self.context.time.now_ns() >= end_ns {
                return Err(self.stuck("all nodes vote after a race", HEAL_NS_MAX).await);
            }
            let learners = self.context.invariants.committed_configuration().map(|it| it.learners);
            self.change(learners.into_iter().flatten().map(Change::Promote).collect()).await;
            self.watch_until(self.context.time.now_ns() + WATCH_NS).await?;
        }
        Ok(())
    }

    /// Asks the leader for a membership change. Returns whether it is committed.
    async fn change(&self, changes: Vec<Change>) -> bool {
        let Some(leader) = self.cluster.leader().and_then(|leader| self.cluster.view(leader)) else {
            return false;
        };
        matches!(self.answer(RIVAL_NS_MAX, leader.raft().change(changes)).await, Some(Ok(_)))
    }

    async fn restart_held(&self, node: u8) -> Result<(), Failure> {
        self.has_completed(Rival::Restart);
        self.cluster.crash(node, false, Unsynced::Lost);
        holds::finish_held_job();
        self.races.lock().held = None;
        self.cluster.start(node);
        self.watch_until(self.context.time.now_ns() + WATCH_NS).await
    }

    /// A shutdown waits for running jobs, so its pair is reached when it has begun.
    async fn shut_down_held(&self, node: u8) -> Result<(), Failure> {
        self.has_completed(Rival::Shutdown);
        self.cluster.machine(node).shut_down();
        let is_down = || !self.cluster.machine(node).is_up();
        if self.within(SHUTDOWN_NS, is_down).await? {
            holds::finish_held_job();
        }
        self.release();
        self.wait(&format!("n{node} shuts down"), HEAL_NS_MAX, is_down).await?;
        self.cluster.start(node);
        Ok(())
    }

    /// Waits until `holds` returns true, but no longer than `within_ns`. Returns whether it does.
    pub async fn within(&self, within_ns: u64, holds: impl Fn() -> bool) -> Result<bool, Failure> {
        let end_ns = self.context.time.now_ns() + within_ns;
        while !holds() && self.context.time.now_ns() < end_ns {
            self.context.time.sleep(WATCH_NS).await;
            self.check_safety()?;
        }
        Ok(holds())
    }
}
