//! The rules of a user's type in harsh runs. The engine checks that the cluster takes writes again, unless it is beyond repair.

use std::collections::BTreeSet;
use std::sync::Arc;

use raft::machine::raw::{Kept, MachineDir};

use super::program::encoded;
use super::reference::Reference;
use crate::cluster::data_dir;
use crate::explain::trace::hash;
use crate::plan::Part;
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::{HEAL_NS_MAX, Simulation};

const RULE: &str = "a recovery keeps what has a copy";

/// The members that serve agree, and their clients have seen one history.
pub(super) async fn all_is_served(simulation: &Simulation, serving: &BTreeSet<u8>) -> Result<(), Failure> {
    let read = simulation.workload.read_all(serving);
    simulation.wait("the state is read", HEAL_NS_MAX, || read.is_finished()).await?;
    simulation.convergence(serving).await?;
    simulation.workload.check()
}

/// Judges the plan of a recovery from copies of all disks, and the state that it would keep.
pub(super) fn recovery_keeps_all(simulation: &Simulation, reference: &Reference) -> Result<(), Failure> {
    let Simulation { context, cluster, .. } = simulation;
    let mut random = Random::stream(context.seed, "harsh recovery");
    let dir = |node| {
        let disk = cluster.machine(node).disk().power_loss_image(random.next_u64());
        disk.set_free(None);
        MachineDir::new(Arc::new(disk), data_dir(node), Arc::clone(&reference.test.new.versions))
    };
    let dirs: Vec<MachineDir> = cluster.machines().map(dir).collect();
    let is_sound = |node: &u8| {
        let machine = cluster.machine(*node);
        !machine.was_damaged()
            && [Part::Snapshot, Part::Log, Part::Other].iter().all(|part| !machine.was_hit(*part))
    };
    let sound = cluster.machines().filter(is_sound).count();
    let kept = match Kept::of(&dirs, &mut |_| {}) {
        Ok(kept) => kept,
        Err(error) if sound == 0 => {
            simulation.note(&format!("a recovery would find nothing: {error}"));
            return Ok(());
        }
        Err(error) => return Err(Failure::new(RULE, format!("there is no plan: {error}"))),
    };
    let (plan, committed) = (kept.plan(), context.invariants.rules().committed);
    // A longer log of an earlier term lacks committed entries too.
    let last_committed =
        context.invariants.rules().committed_log.entries().last().map(raft::core::Entry::log_id);
    let is_short = plan.last.index < committed || Some(plan.last) < last_committed;
    let has_hole = plan.skipped.first().is_some_and(|first| *first <= committed);
    if (is_short && plan.is_complete) || ((is_short || has_hole) && 2 * sound > dirs.len()) {
        return Err(Failure::new(
            RULE,
            format!(
                "entries up to {committed} are committed, but it ends with {}, and skips {:?}",
                plan.last, plan.skipped
            ),
        ));
    }
    // The reference knows the states up to the last command that a member has applied.
    let log = reference.log();
    let is_known = plan.last == plan.safe && plan.skipped.is_empty();
    let expected =
        log.range(..=plan.last.index.0).next_back().filter(|_| is_known).map(|(_, step)| step.new_view);
    let is_applied = log.keys().next_back().is_some_and(|last| *last >= plan.last.index.0);
    if is_applied && expected.is_some_and(|expected| expected != kept.read(|state| hash(&encoded(state)))) {
        return Err(Failure::new(
            RULE,
            format!("its state at {} is not the one that the members had", plan.last),
        ));
    }
    Ok(())
}
