//! Selects the last faults, damages and restarts of the nodes that a failure names. They are shown for every rule.

use std::collections::BTreeSet;

use super::before::Before;
use super::trace::{Fact, Record, Source};
use super::{Site, Timeline};
use crate::report::Failure;

/// How many faults of the plan are selected, and how many of one kind.
const FAULTS_MAX: usize = 8;
const SIMILAR_FAULTS_MAX: usize = 2;
/// How many damages are selected for each node.
const DAMAGES_MAX: usize = 3;
/// How many other notes about the nodes are selected. A fault that is not in the plan has only such a note.
const NOTES_MAX: usize = 4;

/// The events of the `involved` nodes and of those in the message, or of all nodes if there are none.
pub(super) fn events(
    timeline: &Timeline,
    violation: usize,
    failure: &Failure,
    involved: &[Source],
) -> Vec<usize> {
    let mut nodes: BTreeSet<Source> = nodes_in(&failure.detail).collect();
    nodes.extend(involved);
    if nodes.is_empty() {
        nodes.extend(timeline.sources().filter(is_node));
    }
    // Some rules are checked long after the wrong answer. Later faults cannot have caused it.
    let answered_ns = Site::all_of(failure).iter().filter_map(|site| site.at_ns).max().unwrap_or(u64::MAX);
    let end = timeline.records[..violation].partition_point(|it| it.at_ns <= answered_ns);
    let before = Before(&timeline.records[..end]);

    let mut events = planned_faults(before, &nodes);
    events.extend(before.last_varied(NOTES_MAX, 1, |it| {
        let is_note = it.source == Source::Simulation && it.fact == Fact::Note;
        is_note && nodes_in(&it.text).any(|node| nodes.contains(&node))
    }));
    for node in nodes {
        let damage = format!("damaged on the disk of {node}:");
        events.extend(before.last(DAMAGES_MAX, |it| it.text.starts_with(&damage)));
        events.extend(last_restart(before, node));
    }
    events
}

const fn is_node(source: &Source) -> bool {
    matches!(source, Source::Node(_))
}

/// The nodes that a text names, also in paths such as `/n1/logs`.
fn nodes_in(text: &str) -> impl Iterator<Item = Source> {
    text.split(|it: char| !it.is_ascii_alphanumeric()).filter_map(Source::of_host).filter(is_node)
}

/// The last faults, each with its end or its answer. One that names no node, such as a power cut, may hit any.
fn planned_faults(before: Before<'_>, nodes: &BTreeSet<Source>) -> Vec<usize> {
    let begun = before.last_varied(FAULTS_MAX, SIMILAR_FAULTS_MAX, |it| {
        let Fact::Fault { stage, nodes: hit, .. } = &it.fact else { return false };
        stage == "begin" && (hit.is_empty() || hit.iter().any(|node| nodes.contains(node)))
    });
    let number_of = |record: &Record| match record.fact {
        Fact::Fault { number, .. } => Some(number),
        _ => None,
    };
    let mut events = Vec::new();
    for number in begun.iter().filter_map(|at| number_of(&before.0[*at])) {
        // The answer to a request is a note.
        let start = format!("fault {number} ");
        events.extend(
            before.last(usize::MAX, |it| number_of(it) == Some(number) || it.text.starts_with(&start)),
        );
    }
    events
}

/// The last stop of a node, the checkpoint before it, and the start after it.
fn last_restart(before: Before<'_>, node: Source) -> Vec<usize> {
    let Some(stopped) = before.0.iter().rposition(|it| it.source == node && it.fact == Fact::Stopped) else {
        return Vec::new();
    };
    // A node that stops by itself is killed at the same moment. Only the first of the two events has the reason.
    let mut events = before.last(usize::MAX, |it| {
        it.source == node
            && it.at_ns >= before.0[stopped].at_ns
            && matches!(it.fact, Fact::Stopped | Fact::Started)
    });
    let is_checkpoint = |it: &Record| it.source == node && it.text.contains("wrote a checkpoint");
    events.extend(before.0[..stopped].iter().rposition(is_checkpoint));
    events
}
