//! Selects the events that a violation depends on.
//!
//! Almost every earlier event happened before the violation in Lamport's sense, because heartbeats connect all nodes
//! every few milliseconds. So this search follows only *causes*: from an election to the votes, from a vote to its
//! request and to the role of the candidate, from a commit to the acknowledgements, from an acknowledgement to the
//! append, and from a client's answer to the entries that the node had applied. It adds the crashes and other faults
//! of the nodes involved, and the writes that were lost in those crashes.
//!
//! A failure of the store, a watch or a lease names a [`Site`]. Consensus has worked then, so the search ends at the
//! direct causes of the witnesses, and [`storage`] adds what the node did with its store. In both cases, `features` adds the
//! last events of the feature that the rule is about, and the last faults of the nodes that the failure names.
//!
//! The selection is a heuristic, not a proof: an event that is left out may still matter.

use std::collections::{BTreeMap, BTreeSet};

use raft::core::{Event as CoreEvent, Index, RoleName, Term};

use super::{Site, Timeline, features, storage};
use crate::explain::trace::{Fact, MessageRecord, Source};

/// The events that matter, with their causes.
#[derive(Clone, Debug, Default)]
pub struct Why {
    /// Maps every event that matters to its direct causes.
    pub causes: BTreeMap<usize, BTreeSet<usize>>,
}

impl Why {
    /// Selects the events that the violation of `timeline` depends on. Returns none if there is no violation.
    pub fn of(timeline: &Timeline) -> Self {
        let Some((violation, failure)) = timeline.violation() else { return Self::default() };
        let mut why = match &Site::all_of(failure)[..] {
            // The causes of a node's last event would lead to the last election that succeeded.
            [] if features::is_leaderless(failure) => Self::of_sites(timeline, violation, &[]),
            [] => Self::of_witnesses(timeline, violation),
            sites => Self::of_sites(timeline, violation, sites),
        };
        features::events(timeline, violation, failure).into_iter().for_each(|at| why.note(at));
        why
    }

    fn of_witnesses(timeline: &Timeline, violation: usize) -> Self {
        let mut why = Self::default();
        let witnesses = timeline.witnesses();
        // Each event is explained either itself, or only the commit index in it.
        let mut open: Vec<(usize, bool)> = witnesses.iter().map(|at| (*at, false)).collect();
        why.causes.insert(violation, witnesses);
        let mut seen: BTreeSet<(usize, bool)> = open.iter().copied().collect();
        while let Some((at, only_commit)) = open.pop() {
            let causes = Past { timeline, at }.causes(only_commit);
            let is_commit = match timeline.records[at].fact {
                Fact::Core(CoreEvent::Committed { .. }) => true,
                Fact::Received(_) => only_commit,
                _ => false,
            };
            open.extend(causes.iter().map(|cause| (*cause, is_commit)).filter(|next| seen.insert(*next)));
            why.causes.entry(at).or_default().extend(causes);
        }
        why.add_surroundings(timeline, violation);
        why
    }

    fn of_sites(timeline: &Timeline, violation: usize, sites: &[Site]) -> Self {
        let mut why = Self::default();
        let mut causes = timeline.witnesses();
        for &at in &causes {
            let direct = Past { timeline, at }.causes(false);
            why.causes.insert(at, direct.into_iter().collect());
        }
        causes.extend(sites.iter().flat_map(|site| storage::causes(timeline, site, violation)));
        why.causes.insert(violation, causes);
        let all: Vec<usize> = why.causes.values().flatten().copied().collect();
        all.into_iter().for_each(|at| why.note(at));
        why
    }

    /// Adds the faults and crashes of the nodes involved during the relevant time, and the writes that were lost in
    /// crashes.
    fn add_surroundings(&mut self, timeline: &Timeline, violation: usize) {
        let mut spans: BTreeMap<Source, (usize, usize)> = BTreeMap::new();
        for &at in self.causes.keys().filter(|at| **at != violation) {
            spans.entry(timeline.records[at].source).or_insert((at, at)).1 = at;
        }
        spans.retain(|source, _| matches!(source, Source::Node(_)));
        for (node, (first, last)) in spans {
            for &at in timeline.of(node).iter().filter(|at| (first..=last).contains(*at)) {
                if matches!(timeline.records[at].fact, Fact::Stopped | Fact::Started) {
                    let lost = Past { timeline, at }.lost_writes();
                    lost.iter().for_each(|write| self.note(*write));
                    self.causes.entry(at).or_default().extend(lost);
                }
            }
            for &at in timeline.of(Source::Simulation).iter().filter(|at| **at <= last) {
                if let Fact::Fault { stage, number, nodes } = &timeline.records[at].fact
                    && stage == "begin"
                    && nodes.contains(&node)
                {
                    let end = timeline.end_of_fault(at, *number);
                    if at >= first || end.is_some_and(|end| end >= first) {
                        self.note(at);
                        end.filter(|end| *end <= violation).into_iter().for_each(|end| self.note(end));
                    }
                }
            }
        }
    }

    fn note(&mut self, at: usize) {
        self.causes.entry(at).or_default();
    }
}

impl Timeline {
    /// The end of the fault that began at `begin`, if it ended.
    fn end_of_fault(&self, begin: usize, number: u32) -> Option<usize> {
        let mut later = self.of(Source::Simulation).iter().copied().filter(|at| *at > begin);
        later.find(|at| {
            matches!(&self.records[*at].fact, Fact::Fault { stage, number: n, .. } if stage == "end" && *n == number)
        })
    }
}

/// An event, and the earlier ones of the same node or client.
#[derive(Clone, Copy)]
struct Past<'a> {
    timeline: &'a Timeline,
    at: usize,
}

impl<'a> Past<'a> {
    fn source(self) -> Source {
        self.timeline.records[self.at].source
    }

    /// The last event for which `is` returns true.
    fn last(self, is: impl Fn(&Fact) -> bool) -> Option<usize> {
        self.timeline.last_before(self.source(), self.at, is)
    }

    /// The last message for which `is` returns true.
    fn received(self, is: impl Fn(&MessageRecord) -> bool) -> Option<usize> {
        self.last(|fact| matches!(fact, Fact::Received(message) if is(message)))
    }

    /// The start of the process.
    fn start(self) -> usize {
        self.last(|fact| *fact == Fact::Started).unwrap_or(0)
    }

    /// The last event since the start of the process for which `is` returns true.
    fn last_in_process(self, is: impl Fn(&Fact) -> bool) -> Option<usize> {
        self.last(is).filter(|at| *at > self.start())
    }

    /// The last change of the node's role.
    fn role(self) -> Option<usize> {
        self.last_in_process(|fact| fact.role().is_some())
    }

    /// The events from `from` on.
    fn since(self, from: usize) -> impl Iterator<Item = (usize, &'a Fact)> {
        let events = self.timeline.of(self.source()).iter().copied();
        let events = events.filter(move |at| (from..self.at).contains(at));
        events.map(move |at| (at, &self.timeline.records[at].fact))
    }

    /// The writes that were not durable when the process stopped.
    fn lost_writes(self) -> Vec<usize> {
        if self.timeline.records[self.at].fact != Fact::Stopped {
            return Vec::new();
        }
        let in_process = || self.since(self.start());
        let durable = in_process().filter_map(|(_, fact)| match fact {
            Fact::Durable { number } => Some(*number),
            _ => None,
        });
        let durable = durable.last().unwrap_or(0);
        let is_lost = |fact: &Fact| matches!(fact, Fact::Writes { number } if *number > durable);
        in_process().filter(|(_, fact)| is_lost(fact)).map(|(at, _)| at).collect()
    }

    /// The direct causes of the event, or only of the commit index in it.
    fn causes(self, only_commit: bool) -> Vec<usize> {
        let record = &self.timeline.records[self.at];
        let causes = match &record.fact {
            Fact::Received(_) => [self.timeline.other_end(self.at), None],
            Fact::Sent(message) => self.causes_of_sending(message, only_commit),
            Fact::Core(event) => return self.causes_in_core(event),
            Fact::Applied { last } => [self.last_in_process(|fact| fact.commit() >= Some(last.index)), None],
            // The receiver lacks entries that the sender no longer has.
            Fact::SnapshotTransfer { to } => {
                [self.received(|it| it.peer == *to && it.kind == "AppendRejected"), self.role()]
            }
            Fact::Durable { number } => [self.last(|fact| *fact == Fact::Writes { number: *number }), None],
            Fact::Return { number, .. } => {
                // The answer came from the last node that sent this client anything before the operation ended.
                let invoked = self.last(|fact| *fact == Fact::Invoke { number: *number });
                let is_answer = |at: &usize| {
                    matches!(self.timeline.records[*at].fact, Fact::Exchange { to, arrives_ns }
                        if to == record.source && arrives_ns <= record.at_ns)
                };
                [invoked, invoked.and_then(|invoked| (invoked..self.at).rev().find(is_answer))]
            }
            Fact::Exchange { .. } if matches!(record.source, Source::Node(_)) => {
                [self.last(|fact| matches!(fact, Fact::Applied { .. })), self.role()]
            }
            _ => [None; 2],
        };
        causes.into_iter().flatten().collect()
    }

    /// An answer follows from the request, and most requests from the role of the sender.
    fn causes_of_sending(self, message: &MessageRecord, only_commit: bool) -> [Option<usize>; 2] {
        let requests: &[&str] = match message.kind.as_str() {
            "VoteResponse" if message.granted => {
                let is_vote = |fact: &Fact| {
                    matches!(fact, Fact::Core(CoreEvent::VoteGranted { to, term })
                        if message.peer == Source::from(*to) && *term == message.term)
                };
                return [self.last(is_vote), None];
            }
            "AppendEntries" | "Heartbeat" if only_commit => {
                return [self.last(|fact| fact.commit() >= Some(message.commit)), self.role()];
            }
            "AppendEntries" | "Heartbeat" | "PreVote" | "RequestVote" | "InstallSnapshot" | "TimeoutNow" => {
                return [self.role(), None];
            }
            "VoteResponse" => &["RequestVote"],
            "PreVoteResponse" => &["PreVote"],
            "AppendAccepted" => &["AppendEntries", "InstallSnapshot"],
            "AppendRejected" => &["AppendEntries"],
            "HeartbeatResponse" => &["Heartbeat"],
            "ReadIndexResponse" => &["ReadIndex"],
            _ => &[],
        };
        [self.received(|it| it.peer == message.peer && requests.contains(&it.kind.as_str())), None]
    }

    fn causes_in_core(self, event: &CoreEvent) -> Vec<usize> {
        let cause = match event {
            CoreEvent::RoleChanged { role, term } => return self.causes_of_role(*role, *term),
            CoreEvent::Committed { last } => return self.causes_of_commit(last.index),
            CoreEvent::VoteGranted { to, term } => self
                .received(|it| it.peer == Source::from(*to) && it.term == *term && it.kind == "RequestVote"),
            CoreEvent::SnapshotAccepted { meta, .. } => {
                self.received(|it| it.kind == "InstallSnapshot" && it.up_to == meta.last.index)
            }
            CoreEvent::Truncated { .. } => self.received(|it| it.kind == "AppendEntries"),
            CoreEvent::ConfigurationChanged { .. } => self.role(),
            _ => None,
        };
        cause.into_iter().collect()
    }

    fn causes_of_role(self, role: RoleName, term: Term) -> Vec<usize> {
        let (before, answer) = match role {
            RoleName::Leader => (RoleName::Candidate, "VoteResponse"),
            RoleName::Candidate => (RoleName::PreCandidate, "PreVoteResponse"),
            RoleName::PreCandidate => return Vec::new(),
            // The node was deposed by the sender of a message with that term.
            RoleName::Follower => return self.received(|it| it.term == term).into_iter().collect(),
        };
        let stood = self.last_in_process(|fact| fact.role() == Some(before));
        let is_granted = |fact: &Fact| matches!(fact, Fact::Received(it) if it.kind == answer && it.granted);
        let granted = self.since(stood.unwrap_or(self.start())).filter(|(_, fact)| is_granted(fact));
        // A leader can ask a node to take over without a pre-vote.
        let asked = self.received(|it| it.kind == "TimeoutNow" && it.term.next() == term);
        let asked = asked.filter(|_| role == RoleName::Candidate);
        stood.into_iter().chain(granted.map(|(at, _)| at)).chain(asked).collect()
    }

    /// A leader commits because of acknowledgements. All other nodes learn the commit index from messages.
    fn causes_of_commit(self, index: Index) -> Vec<usize> {
        let is_leader = |at: &usize| self.timeline.records[*at].fact.role() == Some(RoleName::Leader);
        let Some(role) = self.role().filter(is_leader) else {
            return self.received(|it| it.commit >= index).into_iter().collect();
        };
        let mut heard = BTreeSet::new();
        let mut is_first_acknowledgement = |fact: &Fact| {
            matches!(fact, Fact::Received(it)
                if it.kind == "AppendAccepted" && it.up_to >= index && heard.insert(it.peer))
        };
        let acknowledged = self.since(role).filter(|(_, fact)| is_first_acknowledgement(fact));
        std::iter::once(role).chain(acknowledged.map(|(at, _)| at)).collect()
    }
}
