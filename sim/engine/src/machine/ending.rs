//! The end of a run: it jumps to the deadlines that are still pending, and waits for the user's final check.
//!
//! A jump sets the clocks of all machines ahead, as if they had been suspended. So the members' own code fires the timer. The other rules
//! that depend on time have been checked before.
//!
//! The timers of the user's tasks follow each jump too. tokio does not tell when they are due, so a few more jumps of fixed length are for them.

use std::collections::BTreeSet;

use raft::clock::Clock;

use super::leading::FIRES;
use super::reference::Reference;
use crate::env::clock::SimClock;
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

/// The jumps for the timers of tasks: ten minutes, two hours and three days.
const TASK_JUMPS_MS: [u64; 3] = [600_000, 2 * 3_600_000, 3 * 24 * 3_600_000];
/// How long the tasks run after each of those.
const TASK_RUN_NS: u64 = SECOND;

/// How often the final check is tried.
const TRY_NS: u64 = 100 * MILLISECOND;
/// It has failed if the state has not changed for this long and more jumps would not help.
const IDLE_NS_MAX: u64 = 60 * SECOND;
/// After this long, it has failed in any case.
const FINAL_NS_MAX: u64 = 600 * SECOND;

pub(super) async fn check(
    simulation: &Simulation,
    reference: &Reference,
    healed: &BTreeSet<u8>,
) -> Result<(), Failure> {
    let mut before_jumps = reference.state_hash();
    jump_to_timers(simulation, reference, healed).await?;
    let mut waited_ns = 0;
    let mut idle_ns = 0;
    while let Err(mut failure) = reference.final_check() {
        let is_idle = idle_ns >= IDLE_NS_MAX;
        // A task that has done something since the last jumps may have set another timer.
        let tasks_may_wait = reference.test.tasks.is_some() && reference.state_hash() != before_jumps;
        let is_timer_left = reachable_deadline(reference).is_some() || tasks_may_wait;
        if waited_ns >= FINAL_NS_MAX || (is_idle && !is_timer_left) {
            failure.detail += &format!(
                "\n    The check was repeated for {} s without faults. A task that sleeps for more than three days may not have woken.",
                waited_ns / SECOND
            );
            return Err(failure);
        }
        if is_idle {
            before_jumps = reference.state_hash();
            jump_to_timers(simulation, reference, healed).await?;
            // The tasks get the whole time again to react.
            idle_ns = 0;
        }
        let before = reference.state_hash();
        simulation.context.time.sleep(TRY_NS).await;
        simulation.check_safety()?;
        waited_ns += TRY_NS;
        idle_ns = if reference.state_hash() == before { idle_ns + TRY_NS } else { 0 };
    }
    simulation.check_safety()?;
    simulation.workload.check()
}

/// Like [`Reference::deadline`], unless it is too far away.
fn reachable_deadline(reference: &Reference) -> Option<(u64, u64)> {
    reference.deadline().filter(|(due_ms, _)| *due_ms <= DEADLINE_MS_MAX)
}

/// Jumps to the deadlines of the type, and then beyond the timers of the tasks.
async fn jump_to_timers(
    simulation: &Simulation,
    reference: &Reference,
    healed: &BTreeSet<u8>,
) -> Result<(), Failure> {
    jump_to_deadlines(simulation, reference, healed).await?;
    if reference.test.tasks.is_none() {
        return Ok(());
    }
    for by_ms in TASK_JUMPS_MS {
        simulation.note(&format!("all clocks jump ahead by {by_ms} ms, for the timers of the tasks"));
        set_clocks_ahead(simulation, reference, by_ms);
        simulation.context.time.sleep(TASK_RUN_NS).await;
        simulation.check_safety()?;
    }
    Ok(())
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
    let mut waited_ns = 0;
    let mut next_jump_ns = 0;
    while reference.deadline().is_some_and(|(next_ms, _)| next_ms == due_ms) {
        if waited_ns >= HEAL_NS_MAX {
            let stuck =
                simulation.stuck(&format!("the deadline at {due_ms} ms is reached"), HEAL_NS_MAX).await;
            return Err(Failure { rule: FIRES.to_owned(), ..stuck });
        }
        if waited_ns >= next_jump_ns && cluster.leader().is_some() {
            next_jump_ns = waited_ns + JUMP_AGAIN_NS;
            simulation.note(&format!("all clocks jump ahead by {by_ms} ms, for the deadline at {due_ms} ms"));
            set_clocks_ahead(simulation, reference, by_ms);
        }
        context.time.sleep(WATCH_NS).await;
        waited_ns += WATCH_NS;
        simulation.check_safety()?;
    }
    Ok(())
}

fn set_clocks_ahead(simulation: &Simulation, reference: &Reference, by_ms: u64) {
    // Repeated jumps to a timer that is stuck could overflow a clock.
    const CLOCK_NS_MAX: u64 = 2 * DEADLINE_MS_MAX * MILLISECOND;
    let Simulation { context, cluster, .. } = simulation;
    let clocks: Vec<SimClock> =
        cluster.machines().map(|node| cluster.machine(node).clock().clone()).collect();
    // Tasks read the time of the run itself. The clocks of the machines skip that, because with their drift they would miss the deadline.
    if reference.test.tasks.is_some() && context.time.now_ns() < CLOCK_NS_MAX {
        clocks.iter().for_each(SimClock::freeze);
        context.time.skip(by_ms * MILLISECOND);
        clocks.iter().for_each(SimClock::thaw);
    }
    for clock in clocks {
        if clock.now().0 < CLOCK_NS_MAX {
            clock.step(by_ms * MILLISECOND);
        }
    }
}
