//! Searches for a valid order of the calls on one key.
//!
//! A history is linearizable if its calls have a valid order: each call gets the output that was observed, and no call
//! precedes one that had returned before it was made (Herlihy and Wing 1990). A call with an unknown outcome can take
//! effect at any time after it was made, or never.
//!
//! The search is that of Wing and Gong (1993) with Lowe's improvements (2017). It places one call after the other,
//! starting with the call that returned first, and backtracks when no call can follow. A *configuration* is
//! the key's value and the calls that were placed. None is visited twice. Two rules keep it short, and both are exact:
//!
//! - A read that fits is placed at once. All other calls can still follow it, so no alternative needs to be tried.
//! - Calls with unknown outcomes multiply the configurations: k of them can be used in 2^k ways, and a run with lost
//!   answers has up to 40 on one key. So they are tried last, and only if their effect can matter to another call
//!   (`can_matter`). Equal ones are tried in the order in which they were made. A configuration is skipped if an
//!   earlier one had the same value and the same known calls, and used a subset of its unknown calls.
//!
//! The keys of a store are independent, so they are checked separately: see [`check`](super::check).

use std::collections::BTreeMap;

use super::Verdict;
use super::register::{Call, Value, can_matter, is_read, step};
use crate::check::history::EventNumber;

/// A call that was placed, and the position at which the search continues after backtracking.
struct Placed {
    call: usize,
    value: Value,
    first: usize,
    next: usize,
}

/// The position in the search, without the value: the first known call that is not placed, and the later ones that
/// are.
type Progress = (usize, Vec<usize>);

/// A running search. Calls are identified by their index in `calls`.
struct Search<'a> {
    /// The known calls, ordered by their return, and then the unknown ones, in the order in which they were made.
    calls: Vec<(usize, &'a Call)>,
    /// How many calls have a known outcome.
    known: usize,
    /// For each known call, the earliest time at which it or a later one in `calls` was made.
    earliest: Vec<EventNumber>,
    /// For each unknown call, the previous one with the same request.
    previous_equal: Vec<Option<usize>>,
    placed: Vec<bool>,
    /// The visited configurations, each with the unknown calls that it used.
    visited: BTreeMap<(Progress, Value), Vec<Vec<usize>>>,
}

/// Searches for a valid order. If there is none, returns the longest valid beginning that was found. Each call that is
/// tried uses one of `steps_left`. The memory per step is limited to one value and the calls that were in progress at
/// the same time.
pub(super) fn search(calls: &[Call], steps_left: &mut u64) -> Verdict<Vec<usize>> {
    let can_matter = can_matter(calls);
    let mut search = Search::new(calls);
    let mut stack: Vec<Placed> = Vec::new();
    let (mut value, mut first, mut next) = (None, 0, 0);
    let mut furthest = Vec::new();
    while first < search.known {
        let Some(at) = search.candidate(first, next) else {
            if stack.len() >= furthest.len() {
                furthest = stack.iter().map(|placed| search.calls[placed.call].0).collect();
            }
            let Some(placed) = stack.pop() else { return Verdict::NotLinearizable(furthest) };
            search.placed[placed.call] = false;
            (value, first, next) = (placed.value, placed.first, placed.next);
            continue;
        };
        if *steps_left == 0 {
            return Verdict::Undecided;
        }
        *steps_left -= 1;
        next = at + 1;
        let call = search.calls[at].1;
        let (after, answer) = step(&value, &call.request);
        let fits = match &call.returned {
            Some((_, seen)) => *seen == answer,
            None => after != value && can_matter(&value, &after),
        };
        if !fits {
            continue;
        }
        if call.returned.is_some() && is_read(&call.request, &answer) {
            next = usize::MAX;
        }
        search.placed[at] = true;
        let first_then = (first..search.known).find(|at| !search.placed[*at]).unwrap_or(search.known);
        if search.visit(first_then, &after) {
            stack.push(Placed { call: at, value: std::mem::replace(&mut value, after), first, next });
            (first, next) = (first_then, 0);
        } else {
            search.placed[at] = false;
        }
    }
    Verdict::Linearizable
}

impl<'a> Search<'a> {
    fn new(calls: &'a [Call]) -> Self {
        let mut calls: Vec<_> = calls.iter().enumerate().collect();
        calls.sort_by_key(|(_, call)| (call.end(), call.called));
        let known = calls.partition_point(|(_, call)| call.returned.is_some());
        let mut earliest: Vec<EventNumber> = calls[..known].iter().map(|(_, call)| call.called).collect();
        for at in (1..known).rev() {
            earliest[at - 1] = earliest[at - 1].min(earliest[at]);
        }
        let mut last = BTreeMap::new();
        let previous_equal = (known..calls.len()).map(|at| last.insert(&calls[at].1.request, at)).collect();
        Self {
            placed: vec![false; calls.len()],
            visited: BTreeMap::new(),
            calls,
            known,
            earliest,
            previous_equal,
        }
    }

    /// The return time of the first call that is not placed. Calls that were made later must follow it.
    fn horizon(&self, first: usize) -> EventNumber {
        self.calls.get(first).map_or(EventNumber::MAX, |(_, call)| call.end())
    }

    /// The next call, from index `from` on, that can be placed now: no remaining call returned before it was made.
    fn candidate(&self, first: usize, from: usize) -> Option<usize> {
        let horizon = self.horizon(first);
        let may_follow = |at: &usize| !self.placed[*at] && self.calls[*at].1.called < horizon;
        let mut known = (from.max(first)..self.known).take_while(|at| self.earliest[*at] < horizon);
        known.find(may_follow).or_else(|| {
            let previous_is_placed = |at: &usize| {
                self.previous_equal[*at - self.known].is_none_or(|previous| self.placed[previous])
            };
            let mut unknown = from.max(self.known)..self.calls.len();
            unknown.find(|at| may_follow(at) && previous_is_placed(at))
        })
    }

    /// Records this configuration. Returns whether it is new.
    fn visit(&mut self, first: usize, value: &Value) -> bool {
        let is_placed = |at: &usize| self.placed[*at];
        let horizon = self.horizon(first);
        let ahead =
            (first..self.known).take_while(|at| self.earliest[*at] < horizon).filter(is_placed).collect();
        let used: Vec<usize> = (self.known..self.calls.len()).filter(is_placed).collect();
        let visited = self.visited.entry(((first, ahead), value.clone())).or_default();
        if visited.iter().any(|before| before.iter().all(|call| used.binary_search(call).is_ok())) {
            return false;
        }
        visited.push(used);
        true
    }
}
