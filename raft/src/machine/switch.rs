//! Raises the version of the state when all members have the code for it, as RabbitMQ's Ra does.
//!
//! While the state is older than the leader's type, the leader asks every member, learners included, for its newest version. If
//! all answer and the lowest is newer than the state, it proposes a switch. The entry names the members that were asked, and has
//! no effect if another one was added meanwhile.
//!
//! A new cluster has no version until its first command. The caller of that command asks in the same way, but does not wait for
//! silent members: the cluster must work with a majority, and they have no data to lose.

use std::sync::Arc;

use super::calls::Calls;
use super::calls::format::{self, Obstacle};
use super::calls::survey::{SURVEY_PAUSE, survey};
use super::wire::{Body, Request};
use crate::clock::{sleep, timeout};
use crate::core::{NodeId, Reason};

/// Gives a new cluster its version. Returns true if that is 1, which needs no entry.
pub(super) async fn begin(calls: &Arc<Calls>) -> Result<bool, Reason> {
    let survey = survey(calls, calls.timeout / 4, || Request::Version).await;
    let to = survey.values().flatten().copied().fold(calls.shared.versions.newest().number(), u32::min);
    if to > 1 {
        let request =
            || Request::Append(Body::Switch { from: None, to, asked: survey.keys().copied().collect() });
        calls.change(request, Reason::NothingToChange).await.map_err(|error| error.reason().clone())?;
    }
    Ok(to == 1)
}

/// Runs until the state has this program's version, or the node has stopped.
pub(super) async fn switch_when_ready(calls: Arc<Calls>) {
    let newest = calls.shared.versions.newest().number();
    let mut logged = String::new();
    while calls.shared.version() != Some(newest) && !calls.has_stopped() {
        let is_leader = calls.raft.leadership().borrow().established;
        if is_leader
            && let Some(from) = calls.shared.version()
            && let Err(why) = try_switch(&calls, from).await
            && why != logged
        {
            tracing::warn!("the state stays at version {from}, because {why}");
            logged = why;
        }
        sleep(&*calls.clock, SURVEY_PAUSE).await;
    }
}

async fn try_switch(calls: &Arc<Calls>, from: u32) -> Result<(), String> {
    let versions = &calls.shared.versions;
    // The state machine does not know the founders, so an entry must not miss one whose removal could be rolled back.
    if !calls.raft.membership().borrow().committed {
        return Ok(());
    }
    let survey = survey(calls, calls.timeout, || Request::Version).await;
    let obstacle = |(member, version): (&NodeId, &Option<u32>)| match *version {
        None => Some(format!("member {} does not answer: start it, or remove it", member.0)),
        Some(version) => (version <= from).then(|| format!("member {} has version {version}", member.0)),
    };
    let obstacles: Vec<String> = survey.iter().filter_map(obstacle).collect();
    if !obstacles.is_empty() && !crate::mutant!("machine-switch-early") {
        return Err(obstacles.join("; "));
    }
    // Begin format 4 first, because the new version may read the calendar. A program that builds with an old release cannot do
    // that, so its switch need not wait for format 4.
    match format::try_raise(calls).await {
        Ok(()) | Err(Obstacle::OldRelease(_)) => {}
        Err(obstacle) => return Err(obstacle.to_string()),
    }
    let newer = survey.values().flatten().copied().filter(|version| *version > from);
    let to = newer.fold(versions.newest().number(), u32::min);
    // In the log, a conversion that panics would stop all members, and none could go back.
    let state = calls.shared.live().state.machine.clone();
    versions.upgrade(state, to)?;
    let switch = Body::Switch { from: Some(from), to, asked: survey.into_keys().collect() };
    // Whatever has happened, the state shows it.
    let _ =
        timeout(&*calls.clock, calls.timeout, calls.attempt(calls.raft.id(), Request::Append(switch))).await;
    Ok(())
}
