//! Finds the elections and stalls in the records, and words their explanations.

use std::collections::{BTreeMap, BTreeSet};

use super::causes::{Finding, Tenure};
use super::record::{Entry, Fact, Record, Seconds};
use super::report::{Cause, Explanation, Kind, Report};
use crate::core::{NodeId, Term};

const EXPLANATIONS_MAX: usize = 256;

/// Explains the elections and stalls in `records`, which were collected at `unix_ms`. `members` are those that were asked. The
/// clocks of the members need not agree with each other, or with `unix_ms`.
#[must_use]
pub fn explain(records: &[Record], members: &BTreeSet<NodeId>, unix_ms: u64) -> Report {
    let records: BTreeMap<NodeId, &Record> = records.iter().map(|record| (record.member, record)).collect();
    let time =
        |record: &Record, entry: &Entry| unix_ms.saturating_sub(record.now_ms.saturating_sub(entry.at_ms));
    // The leader of each term, and when the first member knew it.
    let mut leaders: BTreeMap<Term, (NodeId, u64)> = BTreeMap::new();
    for record in records.values() {
        for entry in &record.entries {
            let Fact::Leader { id } = entry.fact else { continue };
            let known = leaders.entry(entry.term).or_insert((id, u64::MAX));
            known.1 = known.1.min(time(record, entry));
        }
    }
    let mut explanations = Vec::new();
    let mut before: Option<Tenure<'_>> = None;
    for (&term, &(leader, unix_ms)) in &leaders {
        let tenure = Tenure { records: &records, leader, term };
        match &before {
            Some(before) => explanations.push(election(before, &tenure, unix_ms)),
            None => explanations.extend(first_election(&tenure, unix_ms)),
        }
        for (record, entry, ms, finding) in tenure.stalls() {
            let what = format!("{leader} stalled for {}", Seconds(ms));
            let stall = explanation(Kind::Stall, &tenure, time(record, entry), &what, finding);
            explanations.push(Explanation { duration_ms: ms, ..stall });
        }
        before = Some(tenure);
    }
    if let Some(last) = before.filter(|_| !records.values().any(|record| knows_leader(record))) {
        explanations.push(no_leader(&last, unix_ms));
    }
    explanations.drain(..explanations.len().saturating_sub(EXPLANATIONS_MAX));
    let silent = members.iter().copied().filter(|id| !records.contains_key(id)).collect();
    Report { explanations, answered: records.into_keys().collect(), silent }
}

fn explanation(kind: Kind, tenure: &Tenure<'_>, unix_ms: u64, what: &str, finding: Finding) -> Explanation {
    Explanation {
        kind,
        unix_ms,
        term: tenure.term,
        leader: Some(tenure.leader),
        previous: Some(tenure.leader),
        duration_ms: 0,
        cause: finding.cause,
        summary: format!("{what}: {}", finding.text),
        evidence: finding.evidence,
    }
}

/// The oldest election has no known predecessor. That is a start, unless older entries were dropped.
fn first_election(tenure: &Tenure<'_>, unix_ms: u64) -> Option<Explanation> {
    let first = tenure.records.get(&tenure.leader).and_then(|record| record.entries.first());
    let is_start = tenure.term == Term(1) || first.is_some_and(|first| first.number == 0);
    let finding = Finding::new(Cause::Start, "the members had started".to_owned());
    let elected =
        explanation(Kind::Election, tenure, unix_ms, &format!("{} was elected", tenure.leader), finding);
    is_start.then_some(Explanation { previous: None, ..elected })
}

fn election(old: &Tenure<'_>, new: &Tenure<'_>, unix_ms: u64) -> Explanation {
    let gap = |record: &&Record| {
        let (at, loss) = record.loss(old.term)?;
        Some(loss.silent_ms.saturating_add(record.time_until_leader(at, new.term)?))
    };
    // A member that was cut off or paused has waited longer than the cluster.
    let duration_ms = old.records.values().filter_map(gap).min();
    let verb = if old.leader == new.leader { "was elected again" } else { "took over" };
    let after = duration_ms.map(|ms| format!(" after {}", Seconds(ms))).unwrap_or_default();
    let what = format!("{} {verb}{after}", new.leader);
    let mut elected = explanation(Kind::Election, new, unix_ms, &what, old.end(Some(new)));
    if duration_ms.is_none() && !old.records.contains_key(&new.leader) {
        elected
            .evidence
            .push("it may have been earlier: the members that answer learnt of it afterwards".to_owned());
    }
    Explanation { previous: Some(old.leader), duration_ms: duration_ms.unwrap_or(0), ..elected }
}

fn no_leader(last: &Tenure<'_>, unix_ms: u64) -> Explanation {
    let since = |record: &&Record| {
        let ends = |entry: &&Entry| matches!(entry.fact, Fact::LostLeader(_) | Fact::SteppedDown(_));
        let entry = record.entries.iter().rfind(ends).filter(|entry| entry.term == last.term)?;
        Some(record.now_ms.saturating_sub(entry.at_ms))
    };
    let duration_ms = last.records.values().filter_map(since).min();
    let time = duration_ms.map(|ms| format!(" for {}", Seconds(ms))).unwrap_or_default();
    let outage = explanation(Kind::NoLeader, last, unix_ms, &format!("no leader{time}"), last.end(None));
    Explanation { leader: None, duration_ms: duration_ms.unwrap_or(0), ..outage }
}

fn knows_leader(record: &Record) -> bool {
    let knows = record.entries.iter().rev().find_map(|entry| match entry.fact {
        Fact::Leader { .. } => Some(true),
        Fact::LostLeader(_) | Fact::SteppedDown(_) | Fact::Started => Some(false),
        _ => None,
    });
    knows == Some(true)
}
