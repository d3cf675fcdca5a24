//! Analyses the events of a finished run: the messages between nodes, the causes of each event, and the events that
//! led to a violation.
//!
//! A run prints its events as data ([`Record`]). A [`Timeline`] contains all of them, and connects the two ends of each
//! message. [`why`] selects the events that matter, and [`page`] shows them.

mod before;
mod calls;
mod difference;
mod faults;
mod features;
mod leases;
mod links;
pub mod page;
mod site;
pub mod storage;
pub mod trace;
pub mod why;

use std::collections::{BTreeMap, BTreeSet};

use raft::core::{Event as CoreEvent, Index, RoleName, Term};

pub use difference::difference;
pub use site::Site;

use crate::explain::trace::{Fact, Record, Source};
use crate::report::{Failure, Witness};

/// The word before a warning or an error that a node has logged.
pub(crate) const WARNS: &str = "warns";

/// The events of one run.
#[derive(Clone, Debug, Default)]
pub struct Timeline {
    /// The events in the order in which they happened.
    pub records: Vec<Record>,
    /// Maps the arrival of a message to its sending, and the other way round.
    other_end: BTreeMap<usize, usize>,
    /// The events of each node and client.
    of_source: BTreeMap<Source, Vec<usize>>,
}

impl Timeline {
    /// Creates a timeline from the events of a run that ended with `failure`.
    pub fn new(mut records: Vec<Record>, failure: Option<&Failure>) -> Self {
        if let Some(failure) = failure {
            conclude(&mut records, failure);
        }
        links::name_exchanges(&mut records);
        let mut of_source: BTreeMap<Source, Vec<usize>> = BTreeMap::new();
        for (at, record) in records.iter().enumerate() {
            of_source.entry(record.source).or_default().push(at);
        }
        Self { other_end: links::ends(&records), records, of_source }
    }

    /// The event that reports the violation, and the violation.
    pub fn violation(&self) -> Option<(usize, &Failure)> {
        self.records.iter().enumerate().find_map(|(at, record)| match &record.fact {
            Fact::Violation(failure) => Some((at, failure)),
            _ => None,
        })
    }

    /// The other end of a message: its arrival for a sending, and its sending for an arrival.
    pub fn other_end(&self, at: usize) -> Option<usize> {
        self.other_end.get(&at).copied()
    }

    /// The events of a node or client, in order.
    fn of(&self, source: Source) -> &[usize] {
        self.of_source.get(&source).map_or(&[], Vec::as_slice)
    }

    /// All nodes, clients and other sources of events.
    pub fn sources(&self) -> impl Iterator<Item = Source> + '_ {
        self.of_source.keys().copied()
    }

    /// The last event of `source` before `before` for which `is` returns true.
    fn last_before(&self, source: Source, before: usize, is: impl Fn(&Fact) -> bool) -> Option<usize> {
        let events = self.of(source);
        let end = events.partition_point(|at| *at < before);
        events[..end].iter().rev().copied().find(|at| is(&self.records[*at].fact))
    }

    /// The events that show the violation.
    pub fn witnesses(&self) -> BTreeSet<usize> {
        let Some((violation, failure)) = self.violation() else { return BTreeSet::new() };
        let found = failure.witnesses.iter().filter_map(|witness| self.find(witness, violation));
        let mut found: BTreeSet<usize> = found.collect();
        if let (true, source @ Source::Node(_)) = (found.is_empty(), self.records[violation].source) {
            found.extend(self.last_before(source, violation, is_in_timeline));
        }
        found
    }

    fn find(&self, witness: &Witness, before: usize) -> Option<usize> {
        let last = |node, is: &dyn Fn(&Fact) -> bool| self.last_before(Source::Node(node), before, is);
        match *witness {
            Witness::Elected { node, term } => {
                let elected = CoreEvent::RoleChanged { role: RoleName::Leader, term: Term(term) };
                last(node, &|fact| matches!(fact, Fact::Core(event) if *event == elected))
            }
            Witness::Committed { node, index } => last(node, &|fact| fact.commit() == Some(Index(index))),
            Witness::Applied { node, index } => {
                last(node, &|fact| matches!(fact, Fact::Applied { last } if last.index.0 == index))
            }
            Witness::Snapshot { node } => {
                last(node, &|fact| matches!(fact, Fact::Core(CoreEvent::SnapshotAccepted { .. })))
            }
            Witness::Node { node } => last(node, &is_in_timeline),
            Witness::Transfer { node, to, at_ns } => {
                let began = Fact::SnapshotTransfer { to: Source::Node(to) };
                let is_begin = |record: &Record| record.at_ns == at_ns && record.fact == began;
                self.of(Source::Node(node)).iter().copied().find(|at| is_begin(&self.records[*at]))
            }
            Witness::Operation { number } => {
                let last =
                    |is: &dyn Fn(&Fact) -> bool| self.records.iter().rposition(|record| is(&record.fact));
                last(&|fact| matches!(fact, Fact::Return { number: n, .. } if *n == number))
                    .or_else(|| last(&|fact| *fact == Fact::Invoke { number }))
            }
        }
    }
}

/// Whether the timeline shows the event, and it is not the violation itself.
fn is_in_timeline(fact: &Fact) -> bool {
    !fact.is_detail() && !matches!(fact, Fact::Violation(_))
}

/// Adds a violation to the events of a run that panicked or hung, because such a run cannot report it.
fn conclude(records: &mut Vec<Record>, failure: &Failure) {
    if records.iter().any(|record| matches!(record.fact, Fact::Violation(_))) {
        return;
    }
    let node = panicked(&failure.detail);
    let mut failure = failure.clone().seen_in(node.map(|node| Witness::Node { node }));
    if node.is_some() && failure.to_string().contains("kv/src/") {
        failure = failure.at(Site::on(node));
    }
    records.push(Record {
        at_ns: records.last().map_or(0, |record| record.at_ns),
        source: node.map_or(Source::Simulation, Source::Node),
        text: format!("VIOLATED: {failure}"),
        fact: Fact::Violation(failure),
    });
}

/// Finds the node whose process panicked from the panic's message: `node=8 "n7.1"`.
fn panicked(words: &str) -> Option<u8> {
    let (_, rest) = words.split_once("context: node=")?;
    let (_, name) = rest.split_once("\"n")?;
    name.split_once('.')?.0.parse().ok()
}
