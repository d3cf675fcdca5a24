//! Decides when the leader begins to write format 4, which members on release 0.3.0 cannot read (`docs/adr/0035`).
//!
//! While the state has an older format, each leader asks every member, learners included, whether it reads format 4. When all do, it
//! writes its entries in that format. The first such entry raises the format of the state, so later leaders need not ask.
//!
//! In a new cluster, the first command waits for the answers, so that it has the calendar time. Silent members do not hold it up: the
//! cluster must work with a majority, and they have no data to lose.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;

use super::Calls;
use super::survey::{SURVEY_PAUSE, Survey, survey};
use crate::clock::{sleep, unix_ms};
use crate::core::{NodeId, Reason, Term};
use crate::machine::encoding::needs_format_4;
use crate::machine::wire::{Content, FORMAT_4, Request, pack_entry, pack_format_4, pack_timer};

/// How long a silent member holds up the first command of a new cluster, unless the others are slower.
const FIRST_WAIT: Duration = Duration::from_millis(100);

/// Why the leader writes an older format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::machine) enum Obstacle {
    #[error("member {} runs a release of raftkv before 0.4.0: update it", .0.0)]
    OldRelease(NodeId),
    #[error("member {} does not answer: start it, or remove it", .0.0)]
    Silent(NodeId),
    #[error("the members are being changed")]
    ChangeInProgress,
}

/// The result of the last survey, and the term in which this member has made it.
#[derive(Default)]
pub(super) struct LastSurvey(Mutex<Option<(Term, Result<(), Obstacle>)>>);

/// Whether this leader may write format 4; `None` if it has not asked yet.
fn permission(calls: &Calls) -> Option<Result<(), Obstacle>> {
    if calls.shared.format() >= FORMAT_4 {
        return Some(Ok(()));
    }
    let (term, result) = (*calls.format_survey.0.lock().unwrap_or_else(PoisonError::into_inner))?;
    (term == calls.term()).then_some(result)
}

/// On the leader: encodes an entry in the newest format that all members read, and stamps it with the time.
pub(super) fn pack(calls: &Calls, content: &Content<'_>) -> Result<Bytes, Reason> {
    let time_ms = calls.stamp_time();
    let permission = permission(calls);
    if permission == Some(Ok(())) {
        return pack_format_4(time_ms, unix_ms(calls.clock.calendar_time()), content);
    }
    let refuse = |what: &str| match permission {
        Some(Err(obstacle)) => {
            Reason::Encoding(format!("{what} needs raftkv 0.4.0 on all members, but {obstacle}"))
        }
        // The caller tries again.
        _ => Reason::NotEstablished,
    };
    if permission.is_none() && calls.shared.version().is_none() {
        return Err(Reason::NotEstablished);
    }
    if let Some(part) = content.command().and_then(|(_, command)| needs_format_4(command)) {
        return Err(refuse(&part));
    }
    match content {
        Content::Body(body) => pack_entry(time_ms, body),
        Content::Timer { version } => pack_timer(time_ms, *version),
        Content::Keyed(_) => Err(refuse("an idempotency key")),
        Content::Sample | Content::Verdict { .. } => Err(refuse("comparing the states")),
    }
}

/// The first command of a new cluster waits for this survey. So there it ends soon, if a majority has answered.
async fn survey_formats(calls: &Arc<Calls>) -> Survey {
    let wait_max = calls.timeout / 4;
    let is_new = calls.shared.version().is_none();
    let mut wait = if is_new { FIRST_WAIT.min(wait_max) } else { wait_max };
    loop {
        let formats = survey(calls, wait, || Request::Format).await;
        let has_majority = formats.values().flatten().count() > formats.len() / 2;
        if has_majority || wait >= wait_max {
            return formats;
        }
        wait = wait_max.min(2 * wait);
    }
}

/// On the leader: asks the members once, unless it may write format 4 already.
pub(in crate::machine) async fn ask(calls: &Arc<Calls>) -> Result<(), Obstacle> {
    if permission(calls) == Some(Ok(())) {
        return Ok(());
    }
    let term = calls.term();
    let is_committed = calls.raft.membership().borrow().committed;
    let formats = survey_formats(calls).await;
    let old = formats.iter().find(|(_, format)| format.is_some_and(|format| format < FORMAT_4.into()));
    let silent = formats.iter().find(|(_, format)| format.is_none());
    let result = match (old, silent) {
        (Some((member, _)), _) => Err(Obstacle::OldRelease(*member)),
        _ if calls.shared.version().is_none() => Ok(()),
        (None, Some((member, _))) => Err(Obstacle::Silent(*member)),
        // The removal of an old member could still be rolled back.
        (None, None) if !is_committed => Err(Obstacle::ChangeInProgress),
        (None, None) => Ok(()),
    };
    let mut last = calls.format_survey.0.lock().unwrap_or_else(PoisonError::into_inner);
    // Of two surveys at once, the one that has succeeded counts.
    if *last != Some((term, Ok(()))) {
        *last = Some((term, result));
    }
    result
}

/// On a leader whose state is current: asks the members until all read format 4.
pub(in crate::machine) async fn raise(calls: &Arc<Calls>) {
    let mut logged = None;
    while let Err(obstacle) = ask(calls).await {
        if logged.replace(obstacle) != Some(obstacle) {
            tracing::warn!("the cluster keeps the format of raftkv 0.3.0, because {obstacle}");
        }
        sleep(&*calls.clock, SURVEY_PAUSE).await;
    }
}
