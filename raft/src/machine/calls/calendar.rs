//! The calendar time with which the leader stamps its entries.
//!
//! The calendar of the state never goes back. So a single entry from a leader in the wrong year would stop it for years. Therefore the
//! leader asks the voters for their clocks before its first entry, whenever its own clock has been set, and after a minute:
//!
//! - If a quorum is near the leader's clock, it uses that clock.
//! - Otherwise it uses the latest time that a quorum has reached, and asks again after a while.
//! - If voters are silent, a clock that is behind can be part of that quorum, and the calendar of the state would stand still. So the leader
//!   lets that calendar go on with the cluster time, as far as the silent voters could confirm it.
//!
//! Between two such questions, the time advances with the monotonic clock.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::select_all;

use super::Calls;
use crate::clock::{BoxFuture, Monotonic, timeout_at, unix_ms};
use crate::core::{Configuration, NodeId, Reason, Term};
use crate::machine::encoding::decode;
use crate::machine::wire::{Reply, Request};

/// Clocks that differ by no more than this count as right.
const TOLERANCE_MS: u64 = 3_000;
/// A leader whose clock is set by more than this asks again.
const STEP_MS_MAX: u64 = 1_000;
/// How long the leader waits for further answers, once a quorum has answered and does not confirm its clock.
const STRAGGLER_WAIT: Duration = Duration::from_millis(250);
/// How long the leader uses another time than its own before it asks again.
const CORRECTION_MS_MAX: u64 = 10_000;
/// The same for its own time. A clock that drifts or is slewed takes the monotonic clock with it, so it shows no step.
const CONFIRMATION_MS_MAX: u64 = 60_000;

/// What a leader knows about the clocks of the voters.
#[derive(Default)]
pub(super) struct Calendar {
    last: Mutex<Option<Reading>>,
    /// Held while the voters are being asked.
    asking: tokio::sync::Mutex<()>,
}

/// The result of asking the voters once. Its times are milliseconds since 1970, at the moment of the question.
#[derive(Clone, Copy)]
struct Reading {
    term: Term,
    asked_at: Monotonic,
    own_ms: u64,
    agreed_ms: u64,
}

/// What the clock of a member has shown at the moment of the question.
type Answer = (NodeId, u64);

impl Calendar {
    fn last(&self) -> MutexGuard<'_, Option<Reading>> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// This member's clock, in milliseconds since 1970.
pub(super) fn own_ms(calls: &Calls) -> u64 {
    unix_ms(calls.clock.calendar_time())
}

fn elapsed_ms(calls: &Calls, since: Monotonic) -> u64 {
    calls.clock.now().since(since).as_millis() as u64
}

/// On the leader: the calendar time for an entry, in milliseconds since 1970.
pub(super) async fn now_ms(calls: &Calls) -> Result<u64, Reason> {
    match known_ms(calls) {
        Some(now_ms) => Ok(now_ms),
        None => Box::pin(ask(calls)).await,
    }
}

/// The time by the last reading, if that is still valid.
fn known_ms(calls: &Calls) -> Option<u64> {
    let reading = (*calls.calendar.last())?;
    let elapsed_ms = elapsed_ms(calls, reading.asked_at);
    let was_set = own_ms(calls).abs_diff(reading.own_ms.saturating_add(elapsed_ms)) > STEP_MS_MAX;
    let age_ms_max =
        if reading.agreed_ms == reading.own_ms { CONFIRMATION_MS_MAX } else { CORRECTION_MS_MAX };
    if reading.term != calls.term() || was_set || elapsed_ms > age_ms_max {
        return None;
    }
    Some(reading.agreed_ms.saturating_add(elapsed_ms))
}

async fn ask(calls: &Calls) -> Result<u64, Reason> {
    let _only_one = calls.calendar.asking.lock().await;
    if let Some(now_ms) = known_ms(calls) {
        return Ok(now_ms);
    }
    let leadership = *calls.leadership.borrow();
    if leadership.leader != Some(calls.raft.id()) {
        return Err(Reason::NotLeader { leader: leadership.leader });
    }
    let asked_at = calls.clock.now();
    let own_ms = own_ms(calls);
    // After an error, the caller tries again.
    let mut agreed_ms = ask_voters(calls, asked_at, own_ms).await.ok_or(Reason::NotEstablished)?;
    if crate::mutant!("machine-calendar-unconfirmed") {
        agreed_ms = own_ms;
    }
    if agreed_ms != own_ms {
        tracing::warn!(
            "no majority confirms this leader's clock, so the calendar time differs from it by {} s: check the clocks of all members",
            agreed_ms.abs_diff(own_ms) / 1_000
        );
    }
    *calls.calendar.last() = Some(Reading { term: leadership.term, asked_at, own_ms, agreed_ms });
    Ok(agreed_ms.saturating_add(elapsed_ms(calls, asked_at)))
}

/// The time to use for the moment `asked_at`; `None` if no quorum answers.
async fn ask_voters(calls: &Calls, asked_at: Monotonic, own_ms: u64) -> Option<u64> {
    let configuration = calls.raft.membership().borrow().configuration.clone();
    let mut questions: Vec<BoxFuture<'_, Option<Answer>>> = Vec::new();
    for member in configuration.members() {
        if member != calls.raft.id() && configuration.is_voter(member) {
            questions.push(Box::pin(ask_member(calls, member, asked_at)));
        }
    }
    let mut answers = vec![(calls.raft.id(), own_ms)];
    // No entry is written without this answer, so it gets as long as a call.
    let mut deadline = asked_at + calls.timeout;
    loop {
        let near_own = own_ms.saturating_sub(TOLERANCE_MS)..=own_ms.saturating_add(TOLERANCE_MS);
        if is_quorum_within(&configuration, &answers, near_own) {
            return Some(own_ms);
        }
        if questions.is_empty() {
            break;
        }
        if reached_by_quorum(&configuration, &answers).is_some() {
            deadline = deadline.min(calls.clock.now() + STRAGGLER_WAIT);
        }
        let Ok((answer, _, others)) = timeout_at(&*calls.clock, deadline, select_all(questions)).await else {
            break;
        };
        if let Some(answer) = answer {
            answers.push(answer);
        }
        questions = others;
    }
    let continued_ms = continued_ms(calls).saturating_sub(elapsed_ms(calls, asked_at));
    unconfirmed_ms(&configuration, answers, continued_ms)
}

/// The calendar of the state, plus the cluster time since its last entry. Cluster time never runs ahead.
fn continued_ms(calls: &Calls) -> u64 {
    let now_ms = calls.stamp_time();
    let state = &calls.shared.live().state;
    state.calendar_ms.saturating_add(now_ms.saturating_sub(state.time_ms))
}

/// The time to use if no quorum confirms the leader's clock; `None` if no quorum has answered.
///
/// Each silent member counts as a clock that shows `continued_ms`.
fn unconfirmed_ms(configuration: &Configuration, mut answers: Vec<Answer>, continued_ms: u64) -> Option<u64> {
    reached_by_quorum(configuration, &answers)?;
    for member in configuration.members() {
        if answers.iter().all(|(answered, _)| *answered != member) {
            answers.push((member, continued_ms));
        }
    }
    reached_by_quorum(configuration, &answers)
}

async fn ask_member(calls: &Calls, member: NodeId, asked_at: Monotonic) -> Option<Answer> {
    let Ok(Reply::Done(answer)) = calls.ask_other(member, &Request::Calendar).await else { return None };
    let its_ms: u64 = decode(&answer).ok()?;
    // It has read its clock at some time since the question, so this errs on the early side.
    Some((member, its_ms.saturating_sub(elapsed_ms(calls, asked_at))))
}

/// The latest time that the clocks of a quorum have reached.
fn reached_by_quorum(configuration: &Configuration, answers: &[Answer]) -> Option<u64> {
    let mut latest = None;
    for &(_, its_ms) in answers {
        if is_quorum_within(configuration, answers, its_ms..=u64::MAX) {
            latest = latest.max(Some(its_ms));
        }
    }
    latest
}

fn is_quorum_within(
    configuration: &Configuration,
    answers: &[Answer],
    times_ms: RangeInclusive<u64>,
) -> bool {
    let mut members = BTreeSet::new();
    for (member, its_ms) in answers {
        if times_ms.contains(its_ms) {
            members.insert(*member);
        }
    }
    configuration.is_quorum(&members)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Five members vote, of which the first ones answer.
    fn agreed(clocks_ms: &[u64], continued_ms: u64) -> Option<u64> {
        let mut answers = Vec::new();
        for its_ms in clocks_ms {
            answers.push((NodeId(answers.len() as u64 + 1), *its_ms));
        }
        unconfirmed_ms(&Configuration::of_voters([1, 2, 3, 4, 5].map(NodeId)), answers, continued_ms)
    }

    #[test]
    fn the_calendar_goes_on_while_two_clocks_are_behind_and_a_right_one_is_silent() {
        assert_eq!(agreed(&[10, 10, 50, 50], 49), Some(49));
        assert_eq!(agreed(&[10, 10, 50], 49), Some(49));
        assert_eq!(agreed(&[90, 90, 50, 50], 49), Some(50), "two clocks that are ahead do not move it");
        assert_eq!(agreed(&[10, 50, 50, 50], 90), Some(50), "after a majority that was ahead, it waits");
        assert_eq!(agreed(&[50, 50], 49), None);
    }
}
