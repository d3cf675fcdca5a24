//! Selects the events of one lease: a client's in the clusters of an operator, or the read lease of a deposed leader.

use std::collections::BTreeSet;

use raft::core::{Event as CoreEvent, RoleName, Term};

use super::Timeline;
use super::before::{Before, EVENTS_MAX, REPETITIONS_MAX, has_topic};
use super::trace::{Fact, Record};

/// The grant, the last renewals and the end of a lease, with the leaders that timed it.
pub(super) fn across_clusters(before: Before<'_>, lease: u64) -> Vec<usize> {
    let field = format!("lease={lease:x}");
    let is_about = |it: &Record| it.text.split(' ').any(|word| word == field);
    let mut events = Vec::from_iter(before.0.iter().position(is_about));
    // Renewals that came too late must not crowd out the one that made the promise.
    let end = before.0.iter().position(|it| it.text.contains("lease expired") && is_about(it));
    let alive = Before(&before.0[..end.unwrap_or(before.0.len())]);
    events.extend(alive.last(REPETITIONS_MAX, |it| it.text.contains("renew a") && is_about(it)));
    for message in ["granted a", "renew a", "checkpointed a", "lease expired", "lease ended"] {
        events.extend(before.last(REPETITIONS_MAX, |it| it.text.contains(message) && is_about(it)));
    }
    events.extend(before.last(EVENTS_MAX / 2, |it| it.text.contains("began to time leases")));
    events
}

/// The last read that a deposed leader answered by its lease, the promises behind that lease, its successor's election and last commit,
/// and the drift of the clocks.
pub(super) fn stale_read(timeline: &Timeline, violation: usize) -> Vec<usize> {
    let Some(read) = last_deposed_read(&timeline.records[..violation]) else { return Vec::new() };
    let before = Before(&timeline.records[..read]);
    let leader = timeline.records[read].source;
    let mut events = vec![read];
    events.extend(successor(timeline, before));
    events.extend(before.last(1, |it| has_topic(it, &["clocks"])));
    for word in ["clock", "lease"] {
        events.extend(
            before.last(EVENTS_MAX, |it| matches!(it.fact, Fact::Fault { .. }) && it.text.contains(word)),
        );
    }
    let mut followers = BTreeSet::new();
    for at in before.last(usize::MAX, |it| it.source == leader && it.text.ends_with(" leased")) {
        if let Fact::Received(promise) = &timeline.records[at].fact
            && followers.insert(promise.peer)
        {
            events.push(at);
            events.extend(timeline.other_end(at));
            events.extend(heartbeat_of(timeline, at));
        }
    }
    events
}

/// The last election with its votes, and the winner's last commit.
fn successor(timeline: &Timeline, before: Before<'_>) -> Vec<usize> {
    let Some((elected, term)) = before.0.iter().enumerate().rev().find_map(|(at, it)| match it.fact {
        Fact::Core(CoreEvent::RoleChanged { role: RoleName::Leader, term }) => Some((at, term)),
        _ => None,
    }) else {
        return Vec::new();
    };
    let winner = timeline.records[elected].source;
    let mut events = vec![elected];
    events.extend(before.last(EVENTS_MAX, |it| {
        matches!(&it.fact, Fact::Sent(vote) if vote.kind == "VoteResponse" && vote.granted && vote.term == term)
    }));
    events.extend(before.last(1, |it| it.source == winner && it.fact.commit().is_some()));
    events
}

fn last_deposed_read(records: &[Record]) -> Option<usize> {
    let mut newest_term = Term::default();
    let mut leader = None;
    let mut read = None;
    for (at, record) in records.iter().enumerate() {
        if let Fact::Core(CoreEvent::RoleChanged { role: RoleName::Leader, term }) = record.fact
            && term > newest_term
        {
            newest_term = term;
            leader = Some(record.source);
        } else if has_topic(record, &["raft::core::lease"]) && leader != Some(record.source) {
            read = Some(at);
        }
    }
    read
}

/// The sending of the heartbeat whose response arrived in the event `response`.
fn heartbeat_of(timeline: &Timeline, response: usize) -> Option<usize> {
    let sent = timeline.other_end(response)?;
    let Record { source: follower, text, .. } = &timeline.records[sent];
    let round = text.split(' ').find(|word| word.starts_with("round="))?;
    let received = timeline.records[..sent].iter().rposition(|it| {
        it.source == *follower
            && matches!(it.fact, Fact::Received(_))
            && it.text.split(' ').any(|word| word == round)
    })?;
    timeline.other_end(received)
}
