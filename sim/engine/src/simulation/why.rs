//! Grades the explanations of `raftkv why` against the faults that really were active.
//!
//! In the end of a run, the members that run give their records to the function that the command uses. An explanation is right if
//! the fault that it names held on that very member or link, in every direction that it names, at some time between three election
//! timeouts before the old leader's end and the election. The shares are figures of the run. One mistake fails it: to blame a sound
//! link or clock for an election during the leader's pause.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use raft::core::NodeId;
use raft::why::{Cause, Direction, Explanation, Kind, Record, explain};

use super::Simulation;
use crate::env::fault_log::Condition;
use crate::explain::trace::{Event, Source};
use crate::report::{Failure, Witness};

const RULE: &str = "a paused leader is told from a failed link";

/// The time at which the records are collected. It only has to be greater than all ages.
const NOW_MS: u64 = 1 << 50;

type Faults = [(Condition, RangeInclusive<u64>)];

/// How many explanations were right, wrong, or named no cause.
#[derive(Clone, Copy, Default)]
pub(super) struct Grades {
    pub(super) right: u64,
    pub(super) wrong: u64,
    pub(super) unknown: u64,
}

impl Simulation {
    pub(super) fn grade_explanations(&self) -> Result<(), Failure> {
        let log = self.context.network.faults();
        let answering = self.cluster.machines().filter(|node| !log.holds(Condition::Paused(*node)));
        let records: Vec<Record> =
            answering.filter_map(|node| Some(self.cluster.view(node)?.raft().journal()?.record())).collect();
        let faults = log.all();
        let mut grades = self.grades.lock();
        for explanation in explain(&records, &BTreeSet::new(), NOW_MS).explanations {
            if explanation.cause == Cause::Start {
                continue;
            }
            let window = self.window(&explanation, &faults);
            let active = window.map(|window| active(&faults, &window)).unwrap_or_default();
            let grade = if explanation.cause == Cause::Unknown {
                grades.unknown += 1;
                "unknown"
            } else if is_right(&explanation.cause, &active) {
                grades.right += 1;
                continue;
            } else {
                grades.wrong += 1;
                "wrong"
            };
            let text =
                format!("term {}, {grade}: {}; active: {active:?}", explanation.term, explanation.summary);
            self.context.record(Source::Simulation, &Event::Note { text: &text });
            if matches!(explanation.cause, Cause::Link { .. } | Cause::Clock { .. })
                && self.was_deposed_while_paused(&explanation, &faults)
            {
                return Err(Failure::new(RULE, text));
            }
        }
        Ok(())
    }

    /// Whether the old leader was in a pause that it must have noticed, and still led, when its successor was elected.
    fn was_deposed_while_paused(&self, explanation: &Explanation, faults: &Faults) -> bool {
        let (Some(old), Some(window)) = (explanation.previous.map(number), self.window(explanation, faults))
        else {
            return false;
        };
        let timeout_ns = self.context.scenario.raft.election_timeout_ns();
        let at_election = || faults.iter().filter(|(_, times)| times.contains(window.end()));
        explanation.kind == Kind::Election
            && !self.context.has_clock_faults
            && at_election()
                .any(|(condition, _)| matches!(condition, Condition::Leads(node, _) if *node == old))
            && at_election().any(|(condition, times)| {
                *condition == Condition::Paused(old) && times.end() - times.start() >= timeout_ns
            })
    }

    /// The true times between which the cause must have held.
    fn window(&self, explanation: &Explanation, faults: &Faults) -> Option<RangeInclusive<u64>> {
        let timeout_ns = self.context.scenario.raft.election_timeout_ns();
        let old = number(explanation.previous?);
        if explanation.kind == Kind::Stall {
            let end_ns = self.cluster.machine(old).journal().time_of(NOW_MS - explanation.unix_ms)?;
            let length_ns = explanation.duration_ms.saturating_mul(1_000_000);
            return Some(end_ns.saturating_sub(length_ns.saturating_add(timeout_ns))..=end_ns);
        }
        let new_term = if explanation.kind == Kind::Election { explanation.term.0 } else { u64::MAX };
        let tenures = || {
            faults.iter().filter_map(|(condition, times)| match *condition {
                Condition::Leads(node, term) => Some((node, term, times)),
                _ => None,
            })
        };
        let elected = tenures().find(|(_, term, _)| *term == new_term);
        let elected_ns = elected.map_or(self.context.time.now_ns(), |(.., times)| *times.start());
        let before = tenures().filter(|(node, term, _)| *node == old && *term < new_term);
        let (.., times) = before.max_by_key(|(_, term, _)| *term)?;
        Some(elected_ns.min(*times.end()).saturating_sub(3 * timeout_ns)..=elected_ns)
    }
}

fn number(id: NodeId) -> u8 {
    Witness::node_number(id)
}

fn active(faults: &Faults, window: &RangeInclusive<u64>) -> Vec<Condition> {
    let mut active = Vec::new();
    for (condition, times) in faults {
        let overlaps = times.start() <= window.end() && window.start() <= times.end();
        if overlaps && !matches!(condition, Condition::Leads(..)) && !active.contains(condition) {
            active.push(*condition);
        }
    }
    active
}

fn is_right(cause: &Cause, active: &[Condition]) -> bool {
    let held = |condition: fn(u8) -> Condition, member: NodeId| active.contains(&condition(number(member)));
    let failed = |from: NodeId, to: NodeId| {
        let (from, to) = (number(from), number(to));
        active.contains(&Condition::Cut(from, to)) || active.contains(&Condition::Disturbed(from, to))
    };
    match *cause {
        Cause::Transfer { member, .. } | Cause::Priority { member } => held(Condition::Transfers, member),
        Cause::Shutdown { member } => held(Condition::ShutDown, member),
        Cause::Crash { member } => held(Condition::Crashed, member),
        Cause::Pause { member } => held(Condition::Paused, member),
        Cause::Clock { member } => held(Condition::ClockFrozen, member),
        Cause::SlowDisk { member } => held(Condition::SlowDisk, member),
        Cause::FullDisk { member } => held(Condition::FullDisk, member),
        Cause::DiskFailure { member } => held(Condition::DiskFailed, member),
        Cause::CatchingUp { member } => held(Condition::Loading, member) || held(Condition::Behind, member),
        Cause::Membership { member } => held(Condition::NoVoter, member),
        Cause::Link { leader, member, direction } => match direction {
            Direction::FromLeader => failed(leader, member),
            Direction::ToLeader => failed(member, leader),
            Direction::Both => failed(leader, member) && failed(member, leader),
            _ => failed(leader, member) || failed(member, leader),
        },
        _ => false,
    }
}
