//! The course of a harsh run, whose faults spare no majority.
//!
//! The rule of [conservation](crate::check::conservation) holds throughout. When the faults end, all nodes are healed, but their files
//! keep the damage. Then the cluster must take writes again without an operator, unless it is *beyond repair*: the faults have left no
//! quorum with whole logs, or no state from which those logs continue, or a member needs a snapshot that must wait for a member that
//! does not start. The application judges the rest.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use raft::core::{MachineState, RoleName};
use raft::disk::SharedDisk;
use raft::node::NodeStatus;

use super::{HEAL_NS_MAX, SECOND, Simulation, Stage, Steps};
use crate::check::conservation::{self, values_in};
use crate::cluster::data_dir;
use crate::plan::Part;
use crate::report::Failure;

const RECOVERY: &str = "recovery";

/// The time between two searches of all disks, while faults go on and afterwards.
const CENSUS_NS: u64 = SECOND / 4;
const LATE_CENSUS_NS: u64 = 3 * SECOND;

/// A cluster has this long to repair itself before anything can excuse it.
const PATIENCE_NS: u64 = 12 * SECOND;

/// How much damage a run has done.
#[derive(Default)]
pub(super) struct Harshness {
    next_census_ns: u64,
    values: u64,
    destroyed_values: u64,
    members_down: u64,
    is_beyond_repair: bool,
}

impl Simulation {
    /// Everything from the beginning of the faults.
    pub(super) async fn harsh_run(&self, steps: Steps) -> Result<(), Failure> {
        self.watch_until(self.context.time.now_ns() + self.context.scenario.chaos_ns).await?;
        self.phase("heal");
        self.over.store(true, Ordering::Relaxed);
        self.nemesis.stop();
        let (all, records) = (self.cluster.machines().collect(), self.workload.records());
        self.heal(&all);
        let destroyed = records.iter().filter(|id| !self.is_owed(**id)).count();
        self.harshness.lock().values = records.len() as u64;
        self.harshness.lock().destroyed_values = destroyed as u64;

        steps(Stage::FaultsEnd, self, &all).await?;
        let Some(serving) = self.recovers().await? else {
            self.harshness.lock().is_beyond_repair = true;
            self.note("the cluster is beyond repair");
            self.conserves()?;
            return steps(Stage::BeyondRepair, self, &all).await;
        };
        if serving != all {
            // Only an operator can get at the files of a member that does not start.
            self.nemesis.record_damage(&self.nemesis.census(&all), &serving);
        }
        self.harshness.lock().members_down = (all.len() - serving.len()) as u64;
        steps(Stage::Healed, self, &serving).await?;
        self.conserves()?;
        self.phase("check");
        if serving == all {
            self.slow_is_not_dead().await?;
        }
        steps(Stage::Checked, self, &serving).await?;
        self.check_safety()
    }

    /// Whether the faults have left a usable copy of a value.
    pub fn is_owed(&self, id: u32) -> bool {
        self.nemesis.conservation.lock().is_owed(id)
    }

    /// The files of all machines that have an intact copy of a value.
    pub fn files_with(&self, id: u32) -> BTreeSet<String> {
        let census = self.nemesis.census(&self.cluster.machines().collect());
        census.of(id).map(|copy| copy.path.display().to_string()).collect()
    }

    /// Flips a bit of the same current value on each of these nodes.
    pub fn damage_one_value(&self, nodes: &BTreeSet<u8>) {
        // No fault of a plan has this number.
        self.nemesis.decay(u32::MAX, nodes, crate::plan::Part::Record, crate::plan::Harm::Flip);
    }

    /// Waits until each member has caught up with a new write, or cannot start. Returns the former, or `None` if the cluster is beyond
    /// repair.
    async fn recovers(&self) -> Result<Option<BTreeSet<u8>>, Failure> {
        let (begun_ns, before) = (self.context.time.now_ns(), self.context.invariants.rules().committed);
        let written = self.workload.write_through(1);
        loop {
            self.watch_until(self.context.time.now_ns() + SECOND / 2).await?;
            let waited_ns = self.context.time.now_ns() - begun_ns;
            let mut members = Vec::new();
            for node in self.cluster.machines() {
                let status = async { self.cluster.view(node)?.raft().status().await };
                members.push((node, self.answer(SECOND, status).await.flatten()));
            }
            let has_caught_up =
                |status: &NodeStatus| status.core.applied > before && status.core.damaged.is_none();
            let serving = members.iter().filter(|(_, status)| status.as_ref().is_some_and(has_caught_up));
            let serving: BTreeSet<u8> = serving.map(|(node, _)| *node).collect();
            let is_patient = waited_ns < PATIENCE_NS;
            let is_settled = |(node, status): &(u8, Option<_>)| {
                serving.contains(node) || (!is_patient && status.is_none() && self.refuses_to_start(*node))
            };
            if written.is_finished() && members.iter().all(is_settled) {
                return Ok(Some(serving));
            }
            // Applying some entry is not serving, as long as the write has not succeeded.
            let serving = if written.is_finished() { serving } else { BTreeSet::new() };
            if !is_patient && self.is_beyond_repair(&members, &serving) {
                written.abort();
                return Ok(None);
            }
            if waited_ns >= HEAL_NS_MAX {
                let mut stuck = self.stuck("every member applies a new write", HEAL_NS_MAX).await;
                for (node, _) in members.iter().filter(|(_, status)| status.is_none()) {
                    let why = self.cluster.machine(*node).last_stop.clone().unwrap_or_default();
                    stuck.detail += &format!("\n  n{node} {why}");
                }
                return Err(Failure { rule: RECOVERY.to_owned(), ..stuck });
            }
        }
    }

    /// Whether a node does not start because of damage that it cannot repair alone: it may have lost its vote or its identity.
    fn refuses_to_start(&self, node: u8) -> bool {
        let machine = self.cluster.machine(node);
        let is_alone = self.context.scenario.nodes == 1;
        let Some(why) = &machine.last_stop else { return false };
        if !why.starts_with("did not start") {
            // It finds damage in its snapshot only while it loads that.
            return is_alone && machine.may_lack_state() && why.contains("the state is lost");
        }
        // The copy of the identity counts only if the log confirms it.
        let lacks_identity = machine.hits_of(Part::Other) + u64::from(machine.was_hit(Part::Log)) >= 2;
        (machine.was_hit(Part::Log) && why.contains("/logs"))
            || (lacks_identity && why.contains("identity"))
            || (is_alone && machine.may_lack_state())
    }

    fn is_beyond_repair(&self, members: &[(u8, Option<NodeStatus>)], serving: &BTreeSet<u8>) -> bool {
        let has_no_log = |(node, status): &&(u8, Option<NodeStatus>)| match status {
            None => self.refuses_to_start(*node),
            Some(status) => {
                let machine = self.cluster.machine(*node);
                status.core.damaged.is_some() && (machine.was_hit(Part::Log) || machine.was_damaged())
            }
        };
        if 2 * (members.len() - members.iter().filter(has_no_log).count()) <= members.len() {
            return true;
        }
        let running = || members.iter().filter_map(|(node, status)| Some((*node, &status.as_ref()?.core)));
        // A snapshot without a damaged value could replace its last copy, on a member that does not start.
        let is_one_down =
            members.iter().any(|(node, status)| status.is_none() && self.refuses_to_start(*node));
        let awaits_repair = |node| self.cluster.view(node).is_some_and(|view| view.awaits_repair());
        if let Some((leader, core)) = running().find(|(_, core)| core.role == RoleName::Leader) {
            // A leader without a state must first get a snapshot itself.
            let has_state = |core: &raft::core::Status| core.machine != MachineState::NeedsSnapshot;
            // A member needs a snapshot if it lacks either the log or a state.
            let follows =
                |(_, other): &(u8, &raft::core::Status)| other.commit >= core.prev.index && has_state(other);
            let mut senders =
                running().filter(|(node, other)| has_state(other) && (*node == leader || !has_state(core)));
            // With a quorum, all members that need no snapshot must serve, and a write must succeed.
            let only_snapshots_are_missing = !running().all(|it| follows(&it))
                && running().filter(follows).all(|(node, _)| serving.contains(&node));
            let is_snapshot_withheld = is_one_down && senders.all(|(node, _)| awaits_repair(node));
            let lacks_quorum = 2 * running().filter(follows).count() <= members.len();
            if is_snapshot_withheld
                && (lacks_quorum || only_snapshots_are_missing)
                && self.lack_a_value(&running().map(|(node, _)| node).collect::<Vec<_>>())
            {
                return true;
            }
        }
        running().any(|(node, core)| {
            let has_state = |(_, other): (u8, &raft::core::Status)| other.applied >= core.prev.index;
            core.machine == MachineState::NeedsSnapshot
                && self.cluster.machine(node).may_lack_state()
                && !running().any(has_state)
                && !running().any(|(_, other)| matches!(other.machine, MachineState::Loading { .. }))
        })
    }

    /// Whether the committed state has a value that is in no store of these nodes. Otherwise they can repair each other.
    fn lack_a_value(&self, nodes: &[u8]) -> bool {
        let census = self.nemesis.census(&self.cluster.machines().collect());
        self.workload.all_records().into_iter().any(|id| id.is_none_or(|id| !census.is_usable_on(id, nodes)))
    }

    pub(super) fn conserves_now_and_then(&self) -> Result<(), Failure> {
        let now_ns = self.context.time.now_ns();
        if !self.context.scenario.harsh || now_ns < self.harshness.lock().next_census_ns {
            return Ok(());
        }
        let pause_ns = if self.over.load(Ordering::Relaxed) { LATE_CENSUS_NS } else { CENSUS_NS };
        self.harshness.lock().next_census_ns = now_ns + pause_ns;
        self.conserves()
    }

    fn conserves(&self) -> Result<(), Failure> {
        let (census, records) =
            (self.nemesis.census(&self.cluster.machines().collect()), self.workload.records());
        let mut conservation = self.nemesis.conservation.lock();
        let vanished = conservation.vanished(&census, &records);
        if let Some((id, files)) = vanished.into_iter().find(|(id, _)| !self.is_in_a_snapshot(*id)) {
            let text = format!(
                "no fault has destroyed the value {id}, but no disk has it any more; it was in {files:?}"
            );
            return Err(Failure::new(conservation::RULE, text));
        }
        conservation.observe(&census);
        Ok(())
    }

    /// A value in a snapshot's own file can lie across two frames.
    fn is_in_a_snapshot(&self, id: u32) -> bool {
        self.cluster.machines().any(|node| {
            let disk: SharedDisk = Arc::new(self.cluster.machine(node).disk().process_crash_image());
            let files = raft::snapshot::files(&disk, &data_dir(node).join("snapshots")).unwrap_or_default();
            files.iter().filter_map(|path| raft::snapshot::open_despite_damaged_links(&disk, path).ok()).any(
                |(_, mut state)| {
                    let mut bytes = Vec::new();
                    let _ = state.read_to_end(&mut bytes);
                    values_in(&bytes).iter().any(|(found, _)| *found == id)
                },
            )
        })
    }

    pub(super) fn harsh_figures(&self) -> Vec<(&'static str, u64)> {
        let Harshness { values, destroyed_values, members_down, is_beyond_repair, .. } =
            *self.harshness.lock();
        let figures = [
            ("damaged_files", self.cluster.machines().map(|node| self.cluster.machine(node).hits()).sum()),
            ("values", values),
            ("values_without_a_copy", destroyed_values),
            ("members_that_do_not_start", members_down),
            ("clusters_beyond_repair", is_beyond_repair.into()),
        ];
        figures.into_iter().filter(|_| self.context.scenario.harsh).collect()
    }
}
