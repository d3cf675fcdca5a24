//! The data of the page: columns of numbers and a table of strings.

use std::collections::BTreeMap;

use raft::core::{Event as CoreEvent, Index, RoleName, Term};
use serde::Serialize;

use crate::explain::trace::{Fact, MessageRecord, Source};
use crate::explain::{Timeline, why::Why};

/// The whole run, in the form that the page's script reads. Lanes are numbered from 0, and events are ordered by time.
#[derive(Default, Serialize)]
pub(super) struct Data {
    run: String,
    reproduce: String,
    rule: Option<String>,
    detail: Option<String>,
    /// The names of the lanes: the simulation itself, nodes and clients.
    lanes: Vec<String>,
    words: Vec<String>,
    /// The time since the previous event, in nanoseconds.
    dt: Vec<u64>,
    lane: Vec<usize>,
    kind: Vec<u8>,
    word: Vec<usize>,
    /// Messages between nodes: the sending event, the receiving event (-1 if the message was lost) and the kind of
    /// message.
    messages: Vec<(usize, i64, u8)>,
    /// Messages between clients and nodes: the sending event, the receiving lane and the time of arrival.
    exchanges: Vec<(usize, usize, u64)>,
    /// For each lane: the time at which a state began, the state and the term.
    bands: Vec<Vec<(u64, &'static str, Term)>>,
    /// For each lane: a time, and the commit index and applied index from then on.
    progress: Vec<Vec<(u64, Index, Index)>>,
    operations: Vec<Operation>,
    faults: Vec<Fault>,
    phases: Vec<(u64, String)>,
    violation: Option<usize>,
    witnesses: Vec<usize>,
    /// The events that matter, with their causes.
    why: Vec<(usize, Vec<usize>)>,
}

/// A client's operation: number, lane, call time, end time (-1 if none), outcome, call event and end event (-1 if
/// none).
type Operation = (u32, usize, u64, i64, String, usize, i64);
/// A fault: number, begin, end (-1 if none), lanes and event.
type Fault = (u32, u64, i64, Vec<usize>, usize);

/// The states of a node, besides the names of its roles.
const DOWN: &str = "down";
const STARTING: &str = "starting";

const fn kind(fact: &Fact) -> Option<u8> {
    Some(match fact {
        Fact::Detail | Fact::Segment { .. } | Fact::Connected { .. } => return None,
        Fact::Phase { .. } => 1,
        Fact::Fault { .. } => 2,
        Fact::Started => 3,
        Fact::Ready => 4,
        Fact::Stopped => 5,
        Fact::Core(CoreEvent::RoleChanged { .. }) => 6,
        Fact::Core(CoreEvent::LeaderChanged { .. }) => 7,
        Fact::Core(CoreEvent::VoteGranted { .. }) => 8,
        Fact::Core(CoreEvent::Committed { .. }) => 9,
        Fact::Core(CoreEvent::Truncated { .. }) => 10,
        Fact::Core(CoreEvent::ConfigurationChanged { .. }) => 11,
        Fact::Core(CoreEvent::SnapshotAccepted { .. }) | Fact::SnapshotTransfer { .. } => 12,
        Fact::Core(_) | Fact::Note | Fact::Logged { .. } => 0,
        Fact::Applied { .. } => 13,
        Fact::Writes { .. } => 14,
        Fact::Durable { .. } => 15,
        Fact::Sent(_) => 16,
        Fact::Received(_) => 17,
        Fact::Invoke { .. } => 18,
        Fact::Return { .. } => 19,
        Fact::Exchange { .. } => 20,
        Fact::Violation(_) => 21,
    })
}

fn class(message: &MessageRecord) -> u8 {
    match message.kind.as_str() {
        "PreVote" | "PreVoteResponse" | "RequestVote" | "VoteResponse" | "TimeoutNow" => 0,
        "AppendEntries" | "AppendAccepted" | "AppendRejected" => 1,
        "InstallSnapshot" => 3,
        "ReadIndex" | "ReadIndexResponse" => 4,
        _ => 2,
    }
}

impl Data {
    pub(super) fn of(timeline: &Timeline, run: &str, reproduce: &str) -> Self {
        let sources =
            timeline.sources().filter(|source| !matches!(source, Source::Simulation | Source::Network));
        let sources = std::iter::once(Source::Simulation).chain(sources);
        let lanes: BTreeMap<Source, usize> = sources.zip(0..).collect();
        let failure = timeline.violation().map(|(_, failure)| failure);
        let mut data = Self {
            run: run.to_owned(),
            reproduce: reproduce.to_owned(),
            rule: failure.map(|failure| failure.rule.clone()),
            detail: failure.map(|failure| failure.detail.clone()),
            lanes: lanes.keys().map(ToString::to_string).collect(),
            bands: vec![Vec::new(); lanes.len()],
            progress: vec![Vec::new(); lanes.len()],
            ..Self::default()
        };
        let places = data.add_events(timeline, &lanes);
        data.add_links(timeline, &lanes, &places);
        let place = |at: &usize| places.get(at).copied();
        data.violation = timeline.violation().and_then(|(at, _)| place(&at));
        data.witnesses = timeline.witnesses().iter().filter_map(place).collect();
        let why = Why::of(timeline).causes.into_iter();
        data.why = why
            .filter_map(|(at, causes)| Some((place(&at)?, causes.iter().filter_map(place).collect())))
            .collect();
        data
    }

    /// Adds the events. Returns the page's number for each event that it shows.
    fn add_events(&mut self, timeline: &Timeline, lanes: &BTreeMap<Source, usize>) -> BTreeMap<usize, usize> {
        let mut places = BTreeMap::new();
        let mut words: BTreeMap<&str, usize> = BTreeMap::new();
        let mut last_ns = 0;
        for (at, record) in timeline.records.iter().enumerate() {
            let (Some(kind), Some(&lane)) = (kind(&record.fact), lanes.get(&record.source)) else { continue };
            places.insert(at, self.kind.len());
            let next = words.len();
            let word = *words.entry(&record.text).or_insert(next);
            if word == next {
                self.words.push(record.text.clone());
            }
            self.dt.push(record.at_ns - last_ns);
            last_ns = record.at_ns;
            self.kind.push(kind);
            self.lane.push(lane);
            self.word.push(word);
            self.add_status(record.at_ns, lane, &record.fact);
        }
        places
    }

    fn add_status(&mut self, at_ns: u64, lane: usize, fact: &Fact) {
        let (bands, progress) = (&mut self.bands[lane], &mut self.progress[lane]);
        let (_, state, term) = bands.last().copied().unwrap_or_default();
        let (_, commit, applied) = progress.last().copied().unwrap_or_default();
        match fact {
            Fact::Started => {
                bands.push((at_ns, STARTING, term));
                progress.push((at_ns, Index::ZERO, Index::ZERO));
            }
            // A node can report a role before its whole process is up.
            Fact::Ready if state == STARTING => bands.push((at_ns, RoleName::Follower.name(), term)),
            Fact::Stopped => bands.push((at_ns, DOWN, term)),
            Fact::Core(CoreEvent::RoleChanged { role, term }) => bands.push((at_ns, role.name(), *term)),
            Fact::Applied { last } => progress.push((at_ns, commit, last.index)),
            Fact::Phase { name } => self.phases.push((at_ns, name.clone())),
            fact => progress.extend(fact.commit().map(|commit| (at_ns, commit, applied))),
        }
    }

    fn add_links(
        &mut self,
        timeline: &Timeline,
        lanes: &BTreeMap<Source, usize>,
        places: &BTreeMap<usize, usize>,
    ) {
        for (&at, &place) in places {
            let record = &timeline.records[at];
            match &record.fact {
                Fact::Sent(message) => {
                    let arrival = timeline.other_end(at).and_then(|end| places.get(&end));
                    self.messages.push((place, arrival.map_or(-1, |end| *end as i64), class(message)));
                }
                Fact::Exchange { to, arrives_ns } => {
                    self.exchanges.extend(lanes.get(to).map(|to| (place, *to, *arrives_ns)));
                }
                Fact::Invoke { number } => {
                    let (lane, outcome) = (lanes[&record.source], "open".to_owned());
                    self.operations.push((*number, lane, record.at_ns, -1, outcome, place, -1));
                }
                Fact::Return { number, outcome } => {
                    let operation = self.operations.iter_mut().rfind(|(invoked, ..)| invoked == number);
                    let Some((_, _, _, end, result, _, answer)) = operation else { continue };
                    (*end, *result, *answer) = (record.at_ns as i64, outcome.clone(), place as i64);
                }
                Fact::Fault { stage, number, nodes } if stage == "begin" => {
                    let nodes = nodes.iter().filter_map(|node| lanes.get(node).copied()).collect();
                    self.faults.push((*number, record.at_ns, -1, nodes, place));
                }
                Fact::Fault { stage, number, .. } if stage == "end" => {
                    let begun = self.faults.iter_mut().rfind(|(begun, ..)| begun == number);
                    begun.into_iter().for_each(|(_, _, end, ..)| *end = record.at_ns as i64);
                }
                Fact::Phase { name } if name == "heal" => {
                    // Faults with a duration that had not ended by then last until everything is healed.
                    for (_, _, end, _, event) in self.faults.iter_mut().filter(|(_, _, end, ..)| *end < 0) {
                        if self.words[self.word[*event]].contains(" for ") {
                            *end = record.at_ns as i64;
                        }
                    }
                }
                _ => {}
            }
        }
    }
}
