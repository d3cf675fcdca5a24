//! Selects the events of the feature that a violation is about: a switch between clusters, leases, reads, the saved index or timers.
//!
//! Most of them are [logged](Fact::Logged): log messages and coverage points of the nodes, which a run prints only for this purpose.

use super::before::{Before, EVENTS_MAX, REPETITIONS_MAX, has_topic};
use super::calls::Calls;
use super::trace::{Fact, Record, Source};
use super::{Site, Timeline, WARNS, faults, leases};
use crate::report::{Failure, Witness};

/// The most events that are selected for the steps of an operator, whose clusters have no other events in the timeline.
const OPERATOR_EVENTS_MAX: usize = 60;

/// For how long after a wrong call was sent the events of an operator's step are still selected.
const CALL_NS: u64 = 3_000_000_000;

/// The start of the note with which a step of the operator begins.
const OPERATOR_STEP: &str = "the operator's step";
/// The start of the notes about races.
const RACE: &str = "race: ";
/// How many different warnings are selected.
const WARNINGS_MAX: usize = 4;

const OF_LEASES: &[&str] = &["leases/", "kv::server::tasks::lease", "kv::server::service::lease"];

/// A word in the name of a rule or in its message, and the starts of the topics that belong to it.
const FEATURES: [(&str, &[&str]); 5] = [
    ("full", &["raft::node::storage"]),
    ("lease", OF_LEASES),
    ("read", &["reads/"]),
    ("timer", &["raft::machine"]),
    ("deadline", &["raft::machine::timers"]),
];

/// The same for events of the trace, which have no topic, with words in their texts.
const NOTES: [(&str, &[&str]); 15] = [
    ("checkpoint", &["wrote a checkpoint"]),
    (
        "lease",
        &[
            "granted a lease",
            "checkpointed a lease",
            "a lease expired",
            "a lease ended",
            "began to time leases",
        ],
    ),
    (
        "room",
        &[
            "fill the disks",
            "compacted the history",
            "replaced value files",
            "copied the store",
            "began a snapshot",
        ],
    ),
    (
        "space",
        &["compacted the history", "removed compacted history", "replaced value files", "wrote a checkpoint"],
    ),
    ("right", &["Change("]),
    ("compact", &["compacted the history"]),
    ("completeness", &["uses the configuration"]),
    ("elected", &["committed "]),
    ("damaged", &["damaged on the disk", "unreadable"]),
    ("moved", &[", and moves "]),
    ("leadership", &["leadership transfer", "transfer the leadership"]),
    ("stranded", &["reset during a transfer"]),
    ("hash", &["gets the previous release", "gets the current release"]),
    ("recover", &["for a recovery", "recovers from", "the recovered cluster"]),
    ("storage", &["copied the store", "loaded a snapshot", "opened the store", "killed: "]),
];

/// A wrong answer of the store may come from the index that its start has loaded.
const SAVED_INDEX: &[&str] = &["store/index-", "kv::store::saved_index"];

/// What decides which cluster takes writes, and which members it has.
const OF_OPERATOR: &[&str] =
    &["follow/", "etcd::follow", "kv::follow", "healing/", "raft::supervisor", "raft::recovery"];

/// The events before `violation` that belong to its feature.
pub(super) fn events(timeline: &Timeline, violation: usize, failure: &Failure) -> Vec<usize> {
    let before = Before(&timeline.records[..violation]);
    if let Some(step) = before.0.iter().rposition(|record| record.text.starts_with(OPERATOR_STEP)) {
        return of_operator(timeline, step, violation, failure);
    }
    let sites = Site::all_of(failure);
    let on_sites = sites.iter().filter_map(|site| site.node);
    let witnesses = failure.witnesses.iter().filter_map(|witness| match witness {
        Witness::Node { node } | Witness::Snapshot { node } => Some(*node),
        _ => None,
    });
    let mut nodes: Vec<Source> = on_sites.chain(witnesses).map(Source::Node).collect();
    let calls = Calls::named_in(&failure.detail, before);
    nodes.extend(calls.as_ref().map(|calls| calls.node));
    let is_involved = |record: &Record| nodes.is_empty() || nodes.contains(&record.source);

    let mut events = before.last_race();
    events.extend(faults::events(timeline, violation, failure, &nodes));
    // The harm of an earlier race may show much later.
    events.extend(before.last(EVENTS_MAX, |it| it.text.starts_with(RACE) && it.text.contains(" is held ")));
    events.extend(before.last_varied(WARNINGS_MAX, 1, |it| is_warning(it) && is_involved(it)));
    // Other nodes must not crowd out the one that the message names.
    let named = first_named_node(failure);
    events.extend(before.last_varied(WARNINGS_MAX, 1, |it| is_warning(it) && Some(it.source) == named));
    // A discard can remove the copy that another node needs.
    events.extend(before.last(REPETITIONS_MAX, |it| has_topic(it, &["apply/state-discarded"])));
    if failure.detail.contains("run out of disk space") || failure.rule == "full disks refuse writes" {
        events.extend(before.how_a_log_filled());
    }
    events.extend(by_keyword(before, failure, is_involved));
    events.extend(calls.into_iter().flat_map(|calls| calls.events));
    if failure.detail.contains("panicked at raft/src/core/") {
        // The core checks its invariants after each input, so the last message is the likely cause.
        let received = before.last(1, |it| is_involved(it) && matches!(it.fact, Fact::Received(_)));
        events.extend(received.iter().filter_map(|at| timeline.other_end(*at)));
        events.extend(received);
    }
    if failure.rule == "slow is not dead" {
        let changes_leader = |it: &Record| {
            ["becomes leader", "leadership transfer"].iter().any(|words| it.text.contains(words))
        };
        events.extend(before.last(EVENTS_MAX, changes_leader));
    }
    if is_leaderless(failure) {
        events.extend(failed_elections(timeline, before));
    }
    if mentions(failure, "read") || mentions(failure, "linearizab") {
        events.extend(leases::stale_read(timeline, violation));
    }
    if failure.rule.contains("read") && !is_about_rights(failure) {
        events.extend(before.last(EVENTS_MAX, |it| is_involved(it) && confirms_read(&it.fact)));
    }
    if !sites.is_empty() {
        events.extend(before.last(EVENTS_MAX / 4, |it| has_topic(it, SAVED_INDEX) && is_involved(it)));
    }
    events
}

fn first_named_node(failure: &Failure) -> Option<Source> {
    let mut words = failure.detail.lines().next().unwrap_or_default().split([' ', ':', ',']);
    words.find_map(|word| word.strip_prefix('n')?.parse().ok()).map(Source::Node)
}

/// Such a rule speaks of reads, but not of how they are confirmed.
fn is_about_rights(failure: &Failure) -> bool {
    failure.rule.contains("the right")
}

/// Whether a word in the first line of a failure, or in its reason, begins with `start`.
fn mentions(failure: &Failure, start: &str) -> bool {
    if start == "read" && is_about_rights(failure) {
        return false;
    }
    let text = failure.to_string();
    let first_line = text.lines().next().unwrap_or_default();
    // The reason of a stop is the node's own text, in which "read" means another thing.
    let first_line = first_line.split("stopped:").next().unwrap_or_default();
    let reason = failure.reason.as_deref().unwrap_or_default();
    first_line.split_whitespace().chain(reason.split_whitespace()).any(|word| word.starts_with(start))
}

/// The last events of the [`FEATURES`] and [`NOTES`] that a failure mentions.
fn by_keyword(before: Before<'_>, failure: &Failure, is_involved: impl Fn(&Record) -> bool) -> Vec<usize> {
    let named = first_named_node(failure);
    let mut events = Vec::new();
    for (_, topics) in FEATURES.iter().filter(|(word, _)| mentions(failure, word)) {
        events.extend(
            before.last_varied(EVENTS_MAX, REPETITIONS_MAX, |it| has_topic(it, topics) && is_involved(it)),
        );
    }
    // The first line of a panic has only its place.
    let panic_message = failure.detail.lines().nth(1).filter(|_| failure.rule == "panic").unwrap_or_default();
    for (_, words) in NOTES.iter().filter(|(word, _)| mentions(failure, word) || panic_message.contains(word))
    {
        let is_about = |it: &Record| words.iter().any(|word| it.text.contains(word));
        events.extend(before.last(EVENTS_MAX / 2, |it| {
            is_about(it) && (!matches!(it.source, Source::Node(_)) || is_involved(it))
        }));
        events.extend(before.last(EVENTS_MAX / 2, |it| is_about(it) && Some(it.source) == named));
    }
    events
}

/// The same as [`events`] for the step of an operator that began with the event `step`.
fn of_operator(timeline: &Timeline, step: usize, violation: usize, failure: &Failure) -> Vec<usize> {
    let before = Before(&timeline.records[..violation]);
    // A history is checked long after the call that went wrong.
    let sent_ns = Site::all_of(failure).iter().find_map(|site| site.at_ns);
    let until_ns = sent_ns.map_or(u64::MAX, |sent_ns| sent_ns + CALL_NS);
    let before = Before(&before.0[..before.0.partition_point(|record| record.at_ns <= until_ns)]);
    let lease = Site::all_of(failure).iter().find_map(|site| site.lease);
    let count = if lease.is_some() { 2 * EVENTS_MAX } else { OPERATOR_EVENTS_MAX };
    let mut events = before.last_varied(count, REPETITIONS_MAX, |it| {
        (it.fact == Fact::Note && !it.text.starts_with("constant: ")) || has_topic(it, OF_OPERATOR)
    });
    events.extend(before.last_varied(WARNINGS_MAX, 1, is_warning));
    events.extend(before.last(EVENTS_MAX / 2, |it| has_topic(it, &["list"])));
    if let Some(lease) = lease {
        events.extend(leases::across_clusters(before, lease));
    } else if failure.rule.contains("lease") {
        events.extend(before.last_varied(EVENTS_MAX, REPETITIONS_MAX, |it| has_topic(it, OF_LEASES)));
    }
    // After a failure, the step stops all its machines.
    let end_ns = timeline.records[violation].at_ns;
    let is_teardown = |it: &Record| it.at_ns == end_ns && it.text.ends_with(" loses power");
    events.retain(|at| *at > step && !is_teardown(&before.0[*at]));
    events.push(step);
    events
}

/// Whether the failure is that no node wins an election.
pub(super) fn is_leaderless(failure: &Failure) -> bool {
    failure.detail.contains("no healed node leads")
}

/// For each node: its last start, snapshot and configuration, its last attempt to be elected, and its last answers to candidates.
fn failed_elections(timeline: &Timeline, before: Before<'_>) -> Vec<usize> {
    let mut events = Vec::new();
    for node in timeline.sources().filter(|source| matches!(source, Source::Node(_))) {
        for words in ["ready, ", "accepts snapshot", "loaded a snapshot", "uses the configuration"] {
            events.extend(before.last(1, |it| it.source == node && it.text.contains(words)));
        }
        events.extend(before.last(2, |it| it.source == node && it.fact.role().is_some()));
        events.extend(before.last(2, |it| it.source == node && has_topic(it, &["raft::core::election"])));
        let is_answer = |fact: &Fact| matches!(fact, Fact::Sent(it) if it.kind.ends_with("VoteResponse"));
        events.extend(before.last(2, |it| it.source == node && is_answer(&it.fact)));
    }
    events
}

impl Before<'_> {
    /// What the first node whose log had no space did until then. The rule notices that much later.
    fn how_a_log_filled(&self) -> Vec<usize> {
        let is_filling =
            |it: &Record| it.text.contains("fill the disks") || it.text.contains("disks fill up");
        let filling = self.0.iter().rposition(is_filling).unwrap_or(0);
        let Some(full) = (filling..self.0.len()).find(|at| has_topic(&self.0[*at], &["wal/write-postponed"]))
        else {
            return Vec::new();
        };
        let earlier = Before(&self.0[..full]);
        let mut events = vec![filling, full];
        for words in ["entries ", "applied ", "began a snapshot", "disk space"] {
            events.extend(earlier.last(2, |it| it.source == self.0[full].source && it.text.contains(words)));
        }
        events.extend(earlier.last(2, |it| it.text.contains(" is delayed by ")));
        // These show whether a leader has still accepted writes.
        events.extend(earlier.last(EVENTS_MAX / 2, |it| it.fact.commit().is_some()));
        events
    }

    /// The hold of the last race, and the events that completed during it.
    fn last_race(&self) -> Vec<usize> {
        let mut events =
            self.last(EVENTS_MAX, |it| it.text.starts_with(RACE) && !it.text.ends_with(" begins"));
        if let Some(hold) = events.iter().position(|at| self.0[*at].text.contains(" is held ")) {
            events.truncate(hold + 1);
        }
        events
    }
}

fn is_warning(record: &Record) -> bool {
    matches!(record.fact, Fact::Logged { .. }) && record.text.contains(&format!("{WARNS} in "))
}

/// A follower asks the leader for a read index, and a leader confirms one with a round of heartbeats.
fn confirms_read(fact: &Fact) -> bool {
    match fact {
        Fact::Sent(message) => message.kind == "ReadIndex",
        Fact::Received(message) => {
            ["ReadIndexResponse", "HeartbeatResponse"].contains(&message.kind.as_str())
        }
        fact => fact.role().is_some(),
    }
}
