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
    for message in ["granted a", "renew a", "checkpointed a", "lease expired", "lease ended"] {
        events.extend(before.last(REPETITIONS_MAX, |it| it.text.contains(message) && is_about(it)));
    }
    events.extend(before.last(EVENTS_MAX / 2, |it| it.text.contains("began to time leases")));
    events
}

/// The last read that a deposed leader answered by its lease, the promises behind that lease, and the drift of the clocks.
pub(super) fn stale_read(timeline: &Timeline, violation: usize) -> Vec<usize> {
    let Some(read) = last_deposed_read(&timeline.records[..violation]) else { return Vec::new() };
    let before = Before(&timeline.records[..read]);
    let leader = timeline.records[read].source;
    let mut events = vec![read];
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
