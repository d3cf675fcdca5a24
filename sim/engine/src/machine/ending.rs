//! The end of a run: it jumps to the deadlines that are still pending, and waits for the user's final check.
//!
//! A jump sets the clocks of all machines ahead, as if they had been suspended. So the members' own code fires the timer. The other rules
//! that depend on time have been checked before.

use std::collections::BTreeSet;

use raft::clock::Clock;

use super::leading::FIRES;
use super::reference::Reference;
use crate::report::Failure;
use crate::simulation::{HEAL_NS_MAX, MILLISECOND, SECOND, Simulation, WATCH_NS};

/// How many jumps go exactly to the next deadline.
const EXACT_JUMPS: u32 = 60;
/// A timer that repeats would hide all later ones. So the next jumps go at least 1 s, 2 s, 4 s and so on, three days in all. They go no
/// further, because such a timer may catch up with each period that it has missed.
const GROWING_JUMPS: u32 = 18;
/// After each of the first jumps, a client calls a command.
const COMMANDS_MAX: u32 = 3;
/// A later deadline stands for "never". The clocks count nanoseconds, which is enough for 584 years.
const DEADLINE_MS_MAX: u64 = 100 * 365 * 24 * 3_600_000;
/// A leader that fails before it has written the new time takes the jump with it. It is repeated after this long.
const JUMP_AGAIN_NS: u64 = 10 * SECOND;

/// How often the final check is tried.
const TRY_NS: u64 = 100 * MILLISECOND;
/// It has failed if the state has not changed for this long and no timer is left, or after that long in any case.
const IDLE_NS_MAX: u64 = 60 * SECOND;
const FINAL_NS_MAX: u64 = 600 * SECOND;

pub(super) async fn check(
    simulation: &Simulation,
    reference: &Reference,
    healed: &BTreeSet<u8>,
) -> Result<(), Failure> {
    jump_to_deadlines(simulation, reference, healed).await?;
    let time = &simulation.context.time;
    let began_ns = time.now_ns();
    let mut idle_since_ns = began_ns;
    while let Err(mut failure) = reference.final_check() {
        let waited_ns = time.now_ns() - began_ns;
        let is_idle = time.now_ns() - idle_since_ns >= IDLE_NS_MAX;
        let has_given_up = waited_ns >= FINAL_NS_MAX || (is_idle && reachable_deadline(reference).is_none());
        if has_given_up {
            failure.detail += &format!(
                "\n    The check was repeated for {} s without faults. A task that sleeps for longer has not woken.",
                waited_ns / SECOND
            );
            return Err(failure);
        }
        if is_idle {
            // The tasks have set another timer. They get the whole time again to react to it.
            jump_to_deadlines(simulation, reference, healed).await?;
            idle_since_ns = time.now_ns();
        }
        let before = reference.state_hash();
        time.sleep(TRY_NS).await;
        simulation.check_safety()?;
        if reference.state_hash() != before {
            idle_since_ns = time.now_ns();
        }
    }
    simulation.check_safety()?;
    simulation.workload.check()
}

/// Like [`Reference::deadline`], unless it is too far away.
fn reachable_deadline(reference: &Reference) -> Option<(u64, u64)> {
    reference.deadline().filter(|(due_ms, _)| *due_ms <= DEADLINE_MS_MAX)
}

async fn jump_to_deadlines(
    simulation: &Simulation,
    reference: &Reference,
    healed: &BTreeSet<u8>,
) -> Result<(), Failure> {
    for jumps in 0..EXACT_JUMPS + GROWING_JUMPS {
        let Some((due_ms, now_ms)) = reachable_deadline(reference) else { break };
        let least_ms = jumps.checked_sub(EXACT_JUMPS).map_or(0, |doublings| 1_000 << doublings);
        jump(simulation, reference, due_ms, due_ms.saturating_sub(now_ms).max(least_ms)).await?;
        if jumps < COMMANDS_MAX
            && let Some(&node) = simulation.members_of(healed).first()
        {
            let written = simulation.workload.write_through(node);
            simulation
                .wait("a command succeeds after a timer", HEAL_NS_MAX, || written.is_finished())
                .await?;
        }
    }
    Ok(())
}

/// Sets the clocks ahead until the state names another deadline.
async fn jump(
    simulation: &Simulation,
    reference: &Reference,
    due_ms: u64,
    by_ms: u64,
) -> Result<(), Failure> {
    let Simulation { context, cluster, .. } = simulation;
    let end_ns = context.time.now_ns() + HEAL_NS_MAX;
    let mut next_jump_ns = 0;
    while reference.deadline().is_some_and(|(next_ms, _)| next_ms == due_ms) {
        if context.time.now_ns() >= end_ns {
            let stuck =
                simulation.stuck(&format!("the deadline at {due_ms} ms is reached"), HEAL_NS_MAX).await;
            return Err(Failure { rule: FIRES.to_owned(), ..stuck });
        }
        if context.time.now_ns() >= next_jump_ns && cluster.leader().is_some() {
            next_jump_ns = context.time.now_ns() + JUMP_AGAIN_NS;
            simulation.note(&format!("all clocks jump ahead by {by_ms} ms, for the deadline at {due_ms} ms"));
            for node in cluster.machines() {
                let clock = cluster.machine(node).clock().clone();
                // Repeated jumps to a timer that is stuck could overflow the clock.
                if clock.now().0 < 2 * DEADLINE_MS_MAX * MILLISECOND {
                    clock.step(by_ms * MILLISECOND);
                }
            }
        }
        context.time.sleep(WATCH_NS).await;
        simulation.check_safety()?;
    }
    Ok(())
}
