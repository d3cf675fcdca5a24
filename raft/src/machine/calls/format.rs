//! Decides when the leader begins to write format 4, which members on release 0.3.0 cannot read (`docs/adr/0035`).
//!
//! That cannot be undone, so every member must be known to read it, learners included. There are three ways:
//!
//! - All founders have run 0.4.0 or later when they formed the cluster. Its record shows that, so it has format 4 from its first entry.
//! - In any other cluster, the leader asks all members until all say that they read format 4. It then writes an entry in that format,
//!   which raises the format of the state.
//! - A recovery or a restore on 0.4.0 gives the first state of its new cluster that format.
//!
//! Until then, the leader writes the older formats, and refuses only what those cannot carry. Afterwards it adds no member of an older release.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::survey::{SURVEY_PAUSE, survey};
use super::{Calls, calendar};
use crate::clock::sleep;
use crate::core::{NodeId, Reason, RequestError};
use crate::identity::is_from_0_4;
use crate::machine::encoding::needs_format_4;
use crate::machine::wire::{Content, FORMAT_4, Request, pack_entry, pack_format_4, pack_timer};

/// Why the leader writes an older format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::machine) enum Obstacle {
    #[error("member {} runs a release of raftkv before 0.4.0: update it", .0.0)]
    OldRelease(NodeId),
    #[error("member {} does not answer: start it, or remove it", .0.0)]
    Silent(NodeId),
    #[error("the members or the leader are being changed")]
    ChangeInProgress,
}

/// What this leader has found when it last asked the members; `None` before that.
#[derive(Default)]
pub(super) struct LastObstacle(Mutex<Option<Obstacle>>);

impl LastObstacle {
    fn lock(&self) -> MutexGuard<'_, Option<Obstacle>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn has_format_4(calls: &Calls) -> bool {
    calls.shared.format() >= FORMAT_4 || calls.raft.context.caller.record().is_formed_by_0_4()
}

/// On the leader: encodes an entry in the newest format that all members read, and stamps it with the time.
pub(super) async fn pack(calls: &Calls, content: &Content<'_>) -> Result<Bytes, Reason> {
    if has_format_4(calls) {
        let calendar_ms = calendar::now_ms(calls).await?;
        return pack_format_4(calls.stamp_time(), calendar_ms, content);
    }
    let refuse = |what: &str| match *calls.format_obstacle.lock() {
        // The caller tries again.
        None | Some(Obstacle::ChangeInProgress) => Reason::NotEstablished,
        Some(obstacle) => refusal(what, obstacle),
    };
    if let Some((_, command)) = content.command()
        && let Some(part) = needs_format_4(command)
    {
        return Err(refuse(&part));
    }
    match content {
        Content::Body(body) => pack_entry(calls.stamp_time(), body),
        Content::Timer { version } => pack_timer(calls.stamp_time(), *version),
        Content::Keyed(_) => Err(refuse("an idempotency key")),
        Content::Sample | Content::Verdict { .. } | Content::Noop => Err(refuse("this entry")),
    }
}

/// Before a command with this `part` of format 4 is sent to the `leader`. Release 0.1.0 would append it unread, and then stop at it.
pub(super) async fn expect_reader(calls: &Calls, leader: NodeId, part: &str) -> Result<(), Reason> {
    if has_format_4(calls) {
        return Ok(());
    }
    match calls.ask_other(leader, &Request::Format).await {
        Ok(_) => Ok(()),
        Err(RequestError::NotDone(Reason::Encoding(_))) => Err(refusal(part, Obstacle::OldRelease(leader))),
        // The caller tries again.
        Err(_) => Err(Reason::NotEstablished),
    }
}

fn refusal(what: &str, obstacle: Obstacle) -> Reason {
    Reason::Encoding(format!("{what} needs raftkv 0.4.0 on all members, but {obstacle}"))
}

/// On the leader, before it adds a member: keeps the format as it is until the result is dropped.
///
/// Otherwise a member of an old release could pass [`check_new_member`], and be added just after the entry that raises the format.
pub(super) async fn delay_raise(calls: &Calls) -> Result<Option<tokio::sync::MutexGuard<'_, ()>>, Reason> {
    if has_format_4(calls) {
        return Ok(None);
    }
    let turn = calls.format_turn.lock().await;
    // An earlier leader may have appended that entry.
    calls.catch_up().await?;
    Ok(Some(turn))
}

/// On the leader: refuses a new member that would stop at the first entry.
pub(super) async fn check_new_member(calls: &Calls, id: NodeId, address: &str) -> Result<(), Reason> {
    if !has_format_4(calls) || calls.raft.membership().borrow().configuration.contains(id) {
        return Ok(());
    }
    let found = calls.raft.probe_member(id, address).await?;
    if is_from_0_4(found.incarnation) || crate::mutant!("machine-old-member-added") {
        return Ok(());
    }
    let reason =
        "it was started with a release of raftkv before 0.4.0: update it, and empty its data directory";
    Err(Reason::NotReady { id, address: address.to_owned(), reason: reason.to_owned() })
}

/// On the leader: asks the members once, and begins format 4 if all read it.
pub(in crate::machine) async fn try_raise(calls: &Arc<Calls>) -> Result<(), Obstacle> {
    if has_format_4(calls) {
        return Ok(());
    }
    let asked = calls.raft.membership().borrow().clone();
    let mut silent = None;
    for (member, format) in survey(calls, calls.timeout / 4, || Request::Format).await {
        match format {
            Some(format) if format < FORMAT_4.into() => return Err(Obstacle::OldRelease(member)),
            Some(_) => {}
            None => silent = Some(member),
        }
    }
    if let Some(member) = silent
        && !crate::mutant!("machine-format-early")
    {
        return Err(Obstacle::Silent(member));
    }
    let Ok(calendar_ms) = calendar::now_ms(calls).await else { return Err(Obstacle::ChangeInProgress) };
    let _turn = calls.format_turn.lock().await;
    // The removal of an old member could still be rolled back, and one that was added meanwhile has not been asked.
    if !asked.committed || calls.raft.membership().borrow().index != asked.index {
        return Err(Obstacle::ChangeInProgress);
    }
    let raise =
        async { calls.raft.propose(pack_format_4(calls.stamp_time(), calendar_ms, &Content::Noop)?).await };
    match raise.await {
        Ok(_) => Ok(()),
        Err(_) => Err(Obstacle::ChangeInProgress),
    }
}

/// On a leader whose state is current: asks the members until the cluster has format 4.
pub(in crate::machine) async fn raise(calls: &Arc<Calls>) {
    *calls.format_obstacle.lock() = None;
    while let Err(obstacle) = try_raise(calls).await {
        let before = calls.format_obstacle.lock().replace(obstacle);
        if before != Some(obstacle) {
            tracing::warn!("the cluster keeps the format of raftkv 0.3.0, because {obstacle}");
        }
        sleep(&*calls.clock, SURVEY_PAUSE).await;
    }
}
