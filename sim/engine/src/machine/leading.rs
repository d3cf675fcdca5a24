//! The rules of timers that need time to pass, and those of the leader's work.

use std::collections::BTreeSet;

use super::reference::Reference;
use super::server::Server;
use crate::env::time::VirtualTime;
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::{HEAL_NS_MAX, MILLISECOND, Simulation, WATCH_NS};

const WORK: &str = "the leader's work runs once in each term, and ends with it";
pub(super) const FIRES: &str = "a timer fires without commands";

/// A run waits only for a deadline that is this near. At its [end](super::ending), it jumps to the others.
const AWAITED_MS_MAX: u64 = 5_000;
/// How long each leader stays if they change meanwhile.
const TENURE_NS: u64 = 700 * MILLISECOND;

/// Runs work that watches its own member, until the node has stopped.
pub(super) async fn work(Server { node, reference, .. }: Server, time: VirtualTime) {
    let fail = |text: String| reference.report(Err(Failure::new(WORK, text)));
    let (id, now) = (node.raft().id(), || *node.raft().leadership().borrow());
    let watch = || async {
        let term = now().term;
        if !now().established || !reference.begin_work(term) {
            fail(format!("{id} begins it in term {term} again, or without leading"));
        }
        while now().term == term && now().established {
            time.sleep(100 * MILLISECOND).await;
        }
        time.sleep(MILLISECOND).await;
        fail(format!("{id} goes on with that of term {term}"));
    };
    node.while_leading(watch).await;
}

/// After the faults, a leader's work begins, and the next timer fires. In some runs the leader changes again and again meanwhile.
pub(super) async fn check(
    simulation: &Simulation,
    reference: &Reference,
    healed: &BTreeSet<u8>,
) -> Result<(), Failure> {
    let Simulation { context, cluster, .. } = simulation;
    let works =
        || cluster.leader().is_some_and(|leader| reference.has_worked(cluster.watch().role(leader).0));
    let as_rule = |rule: &str, stuck: Failure| {
        simulation.check_safety().err().unwrap_or(Failure { rule: rule.to_owned(), ..stuck })
    };
    let begins = async || {
        simulation
            .wait("the work of the leader begins", HEAL_NS_MAX, works)
            .await
            .map_err(|it| as_rule(WORK, it))
    };
    begins().await?;
    let Some((due_ms, now_ms)) =
        reference.deadline().filter(|(due_ms, now_ms)| *due_ms <= now_ms + AWAITED_MS_MAX)
    else {
        return Ok(());
    };
    let (mut random, end_ns) = (Random::stream(context.seed, "timers"), context.time.now_ns() + HEAL_NS_MAX);
    let changes_leaders = random.chance(500) && context.scenario.leaders_can_last();
    let is_pending = || reference.deadline().is_some_and(|(next_ms, _)| next_ms == due_ms);
    if let Some(leader) = cluster.leader().filter(|_| !changes_leaders && !context.has_clock_faults) {
        let fired = async {
            while is_pending() {
                context.time.sleep(WATCH_NS).await;
            }
        };
        let what = format!("the timer with the deadline at {due_ms} ms fires");
        // The leader's clock can be a tenth slow.
        let wait_ns = due_ms.saturating_sub(now_ms) * MILLISECOND * 10 / 9;
        simulation.promptly(leader, &what, wait_ns, fired).await?;
    }
    while is_pending() {
        if context.time.now_ns() >= end_ns {
            let stuck =
                simulation.stuck(&format!("the deadline at {due_ms} ms is reached"), HEAL_NS_MAX).await;
            return Err(as_rule(FIRES, stuck));
        }
        simulation.watch_until(context.time.now_ns() + TENURE_NS).await?;
        let mut others = simulation.members_of(healed);
        others.retain(|node| changes_leaders && cluster.leader() != Some(*node));
        if !others.is_empty() {
            simulation.hand_over(*random.pick(&others)).await;
            begins().await?;
        }
    }
    Ok(())
}
