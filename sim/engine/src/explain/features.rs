//! Selects the events of the feature that a violation is about: a switch between clusters, leases, reads, the saved index or timers.
//!
//! Most of them are [logged](Fact::Logged): log messages and coverage points of the nodes, which a run prints only for this purpose.

use std::collections::BTreeMap;

use super::trace::{Fact, Record, Source};
use super::{Site, Timeline, WARNS};
use crate::report::{Failure, Witness};

/// The most events that are selected for one feature. They are the last ones.
const EVENTS_MAX: usize = 12;
/// The same for the steps of an operator, whose clusters have no other events in the timeline.
const OPERATOR_EVENTS_MAX: usize = 60;
/// How many events of one kind are selected.
const REPETITIONS_MAX: usize = 3;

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
const NOTES: [(&str, &[&str]); 8] = [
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
    ("damaged", &["damaged on the disk", "unreadable"]),
    ("moved", &[", and moves "]),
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
        // A history is checked long after the call that went wrong.
        let sent_ns = Site::all_of(failure).iter().find_map(|site| site.at_ns);
        let until_ns = sent_ns.map_or(u64::MAX, |sent_ns| sent_ns + CALL_NS);
        let before = Before(&before.0[..before.0.partition_point(|record| record.at_ns <= until_ns)]);
        let mut events = before.last_varied(OPERATOR_EVENTS_MAX, REPETITIONS_MAX, |it| {
            (it.fact == Fact::Note && !it.text.starts_with("constant: ")) || has_topic(it, OF_OPERATOR)
        });
        events.extend(before.last_varied(WARNINGS_MAX, 1, is_warning));
        if failure.rule.contains("lease") {
            events.extend(before.last_varied(EVENTS_MAX, REPETITIONS_MAX, |it| has_topic(it, OF_LEASES)));
        }
        // After a failure, the step stops all its machines.
        let end_ns = timeline.records[violation].at_ns;
        let is_teardown = |it: &Record| it.at_ns == end_ns && it.text.ends_with(" loses power");
        events.retain(|at| *at > step && !is_teardown(&before.0[*at]));
        events.push(step);
        return events;
    }
    let sites = Site::all_of(failure);
    let on_sites = sites.iter().filter_map(|site| site.node);
    let witnesses = failure.witnesses.iter().filter_map(|witness| match witness {
        Witness::Node { node } | Witness::Snapshot { node } => Some(*node),
        _ => None,
    });
    let nodes: Vec<Source> = on_sites.chain(witnesses).map(Source::Node).collect();
    let is_involved = |record: &Record| nodes.is_empty() || nodes.contains(&record.source);

    let mut events = before.last_race();
    // The harm of an earlier race may show much later.
    events.extend(before.last(EVENTS_MAX, |it| it.text.starts_with(RACE) && it.text.contains(" is held ")));
    events.extend(before.last_varied(WARNINGS_MAX, 1, |it| is_warning(it) && is_involved(it)));
    // Other nodes must not crowd out the one that the message names.
    let mut first_words = failure.detail.lines().next().unwrap_or_default().split([' ', ':', ',']);
    let named = first_words.find_map(|word| word.strip_prefix('n')?.parse().ok()).map(Source::Node);
    events.extend(before.last_varied(WARNINGS_MAX, 1, |it| is_warning(it) && Some(it.source) == named));
    // A discard can remove the copy that another node needs.
    events.extend(before.last(REPETITIONS_MAX, |it| has_topic(it, &["apply/state-discarded"])));
    // The reason of a stop is the node's own text, in which "read" means another thing.
    let text = failure.to_string();
    let first_line = text.lines().next().unwrap_or_default();
    let first_line = first_line.split("stopped:").next().unwrap_or_default();
    let subject = format!("{first_line} {}", failure.reason.as_deref().unwrap_or_default());
    let mentions = |start: &str| subject.split_whitespace().any(|word| word.starts_with(start));
    for (_, topics) in FEATURES.iter().filter(|(word, _)| mentions(word)) {
        events.extend(
            before.last_varied(EVENTS_MAX, REPETITIONS_MAX, |it| has_topic(it, topics) && is_involved(it)),
        );
    }
    for (_, words) in NOTES.iter().filter(|(word, _)| mentions(word)) {
        let is_about = |it: &Record| words.iter().any(|word| it.text.contains(word));
        events.extend(
            before.last(EVENTS_MAX / 2, |it| {
                is_about(it) && (it.source == Source::Simulation || is_involved(it))
            }),
        );
    }
    if let Some(call) = failure.detail.split_once("call #").and_then(|(_, rest)| rest.split(' ').next()) {
        let start = format!("#{call} ");
        events.extend(before.last(EVENTS_MAX, |it| it.text.starts_with(&start)));
    }
    if failure.detail.contains("no healed node leads") {
        let is_of_election = |it: &Record| it.fact.role().is_some() || it.text.contains("accepts snapshot");
        events.extend(before.last_varied(EVENTS_MAX, REPETITIONS_MAX, is_of_election));
    }
    if failure.rule.contains("read") {
        events.extend(before.last(EVENTS_MAX, |it| is_involved(it) && confirms_read(&it.fact)));
    }
    if !sites.is_empty() {
        events.extend(before.last(EVENTS_MAX / 4, |it| has_topic(it, SAVED_INDEX) && is_involved(it)));
    }
    events
}

struct Before<'a>(&'a [Record]);

impl Before<'_> {
    fn last(&self, count: usize, is: impl Fn(&Record) -> bool) -> Vec<usize> {
        (0..self.0.len()).rev().filter(|at| is(&self.0[*at])).take(count).collect()
    }

    /// The same with at most so many `repetitions` of each kind. A node that tries something again and again would crowd out all other events.
    fn last_varied(&self, count: usize, repetitions: usize, is: impl Fn(&Record) -> bool) -> Vec<usize> {
        let mut events = self.last(usize::MAX, is);
        // Texts that differ only in their numbers count as equal, but not the hosts at their starts.
        let kind = |text: &str| {
            let (first_word, rest) = text.split_once(' ').unwrap_or((text, ""));
            first_word.to_owned() + &rest.replace(|it: char| it.is_ascii_digit(), "")
        };
        let mut seen: BTreeMap<String, usize> = BTreeMap::new();
        events.retain(|at| {
            let times = seen.entry(kind(&self.0[*at].text)).or_default();
            *times += 1;
            *times <= repetitions
        });
        events.truncate(count);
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

fn has_topic(record: &Record, topics: &[&str]) -> bool {
    matches!(&record.fact, Fact::Logged { topic } if topics.iter().any(|start| topic.starts_with(start)))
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
