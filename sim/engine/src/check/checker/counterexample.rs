//! Reduces a history that is not linearizable to the few calls that show why.
//!
//! Calls cannot simply be removed: without a put, every get of its value would look wrong. Instead, the outcome of a
//! call is set to unknown. That can only make an order easier to find. So if there is still none, the whole history
//! has none either.

use serde::Serialize;

use super::Verdict;
use super::register::{Call, is_read, step};
use super::search::search;
use crate::check::history::EventNumber;

/// The step limits for the whole reduction and for each search in it.
const STEPS_MAX: u64 = 1_000_000;
const SEARCH_STEPS_MAX: u64 = 10_000;
/// The output limits: the length of a line, the number of lines, and the length of a run of equal characters.
const LINE_CHARS_MAX: usize = 200;
const LINES_MAX: usize = 40;
const RUN_CHARS_MAX: usize = 4;

/// A set of calls whose answers no order can explain.
#[derive(Clone, Debug, Serialize)]
pub struct Counterexample {
    /// The calls whose answers contradict each other, by their index in the checked list.
    pub calls: Vec<usize>,
    /// A description: the calls, the longest valid order of them, and the calls that cannot follow it.
    pub text: String,
}

impl Counterexample {
    /// Finds a counterexample in `calls`, which have no valid order. `name` describes a call in the text.
    pub(super) fn find(calls: &[Call], name: impl Fn(usize) -> String) -> Self {
        let few = minimal(calls);
        let order = match search(&few, &mut STEPS_MAX.clone()) {
            Verdict::NotLinearizable(order) => order,
            Verdict::Linearizable | Verdict::Undecided => Vec::new(),
        };
        let known = |at: &usize| few[*at].returned.is_some();
        let shown = |at: usize| {
            let Call { request, called, returned } = &few[at];
            short(&match returned {
                Some((end, answer)) => format!("{}, {called} to {end}: {request:?} = {answer:?}", name(at)),
                None => format!("{}, {called}: {request:?}, done or not makes no difference", name(at)),
            })
        };
        let mut lines = vec!["these calls have no order:".to_owned()];
        lines.extend((0..few.len()).filter(|at| known(at) || order.contains(at)).take(LINES_MAX).map(&shown));
        lines.push("the longest order found:".to_owned());
        let mut value = None;
        for (place, at) in order.iter().enumerate() {
            value = step(&value, &few[*at].request).0;
            if place + LINES_MAX >= order.len() {
                lines.push(short(&format!(
                    "{}: {:?}; then the value is {value:?}",
                    name(*at),
                    few[*at].request
                )));
            }
        }
        lines.push("none of these can follow:".to_owned());
        let left = || (0..few.len()).filter(|at| known(at) && !order.contains(at));
        let horizon = left().filter_map(|at| few[at].returned.as_ref().map(|(end, _)| *end)).min();
        lines.extend(left().filter(|at| Some(few[*at].called) < horizon).take(LINES_MAX).map(shown));
        let text = lines
            .iter()
            .map(|line| if line.ends_with(':') { format!("  {line}\n") } else { format!("    {line}\n") });
        Self { calls: (0..few.len()).filter(known).collect(), text: text.collect() }
    }
}

/// Sets as many outcomes as possible to unknown while the calls still have no valid order.
fn minimal(calls: &[Call]) -> Vec<Call> {
    let forget = |calls: &[Call], which: &dyn Fn(usize, EventNumber) -> bool| -> Vec<_> {
        let mut calls = calls.to_vec();
        for (at, call) in calls.iter_mut().enumerate() {
            call.returned.take_if(|(end, _)| which(at, *end));
        }
        calls
    };
    let mut steps_left = STEPS_MAX;
    let mut has_no_order = |calls: &[Call]| {
        let mut steps = steps_left.min(SEARCH_STEPS_MAX);
        steps_left -= steps;
        let found = search(calls, &mut steps);
        steps_left += steps;
        matches!(found, Verdict::NotLinearizable(_))
    };
    // Everything after the first contradiction is irrelevant.
    let mut ends: Vec<EventNumber> =
        calls.iter().filter_map(|call| Some(call.returned.as_ref()?.0)).collect();
    ends.sort_unstable();
    let first = ends.partition_point(|last| !has_no_order(&forget(calls, &|_, end| end > *last)));
    let last = ends.get(first).or(ends.last()).copied().unwrap_or_default();
    let mut few = forget(calls, &|_, end| end > last);
    few.truncate(few.partition_point(|call| call.called < last));
    // Forget reads first. Then few writes remain whose values any call saw, and the others no longer slow the search.
    for reads_only in [true, false] {
        let mut size = few.len();
        loop {
            let is_known = |at: &usize| match &few[*at] {
                Call { request, returned: Some((_, answer)), .. } => !reads_only || is_read(request, answer),
                _ => false,
            };
            let known: Vec<usize> = (0..few.len()).filter(is_known).collect();
            size = size.min(known.len()).div_ceil(2);
            let mut spared = false;
            for part in known.chunks(size.max(1)).rev() {
                let fewer = forget(&few, &|at, _| part.contains(&at));
                if has_no_order(&fewer) {
                    (few, spared) = (fewer, true);
                }
            }
            if size <= 1 && !spared {
                break;
            }
        }
    }
    few
}

/// Shortens a line: cuts its middle and long runs of one character, because values are often padded.
fn short(line: &str) -> String {
    let mut chars: Vec<char> = Vec::new();
    for char in line.chars() {
        if chars.len() < RUN_CHARS_MAX
            || chars[chars.len() - RUN_CHARS_MAX..].iter().any(|before| *before != char)
        {
            chars.push(char);
        }
    }
    let half = LINE_CHARS_MAX / 2;
    if chars.len() <= LINE_CHARS_MAX {
        return chars.into_iter().collect();
    }
    let (begin, end) = (&chars[..half], &chars[chars.len() - half..]);
    format!("{} … {}", begin.iter().collect::<String>(), end.iter().collect::<String>())
}
