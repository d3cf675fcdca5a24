//! Draws the timeouts, sizes and limits that the scenario does not name.
//!
//! A constant that is the same in every run hides the bugs that need another value: a batch that is never full, or a timeout that
//! never ends. So each one has a usual value and a few others. Each run gives a random share of them another one, for the whole run
//! and on all nodes, and its timeline names those. The simulation asks with [`draw`], and the nodes with `raft::drawn!`. In an
//! [extreme](crate::scenario::Scenario::extreme) run, each size and each constant of the nodes has its smallest value.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use crate::context::RunContext;
use crate::plan::FORMAT_WITH_CONSTANTS;
use crate::random::Random;

/// How many of 1,000 constants differ from their usual values. Each run has one of these shares.
const SHARES_PER_MILLE: [u32; 5] = [0, 100, 100, 300, 600];
/// The values for the nodes' own constants, as numbers, bytes or milliseconds. A run's small states reach them.
const SMALL: [u64; 7] = [1, 2, 3, 8, 40, 300, 2_000];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// An extreme run takes the first of its other values.
    Size,
    Other,
}

struct Run {
    context: RunContext,
    share_per_mille: u32,
    /// The position among its other values of each constant that was asked for, by a node's usual value and its name.
    drawn: BTreeMap<(u64, &'static str), Option<usize>>,
}

thread_local! {
    static RUN: RefCell<Option<Run>> = const { RefCell::new(None) };
}

/// From now on, this thread draws the constants of a run. Those of an older plan stay as usual.
pub(crate) fn begin(context: &RunContext, format: u32) {
    let share_per_mille = *Random::stream(context.seed, "constants").pick(&SHARES_PER_MILLE);
    if format >= FORMAT_WITH_CONSTANTS && (share_per_mille > 0 || context.scenario.extreme) {
        RUN.set(Some(Run { context: context.clone(), share_per_mille, drawn: BTreeMap::new() }));
        raft::drawn::DRAW.set(Some(of_node));
    }
}

pub(crate) fn end() {
    drop(RUN.take());
}

/// Whether at least three in ten constants of this run have other values than usual.
pub fn are_many_unusual() -> bool {
    RUN.with_borrow(|run| {
        run.as_ref().is_some_and(|run| run.share_per_mille >= 300 || run.context.scenario.extreme)
    })
}

/// Whether the nodes have used this constant of theirs with a value of at most `max`. It must be one that can be drawn down to 1.
pub fn is_at_most(name: &str, max: u64) -> bool {
    RUN.with_borrow(|run| {
        let mut drawn = run.iter().flat_map(|run| &run.drawn);
        drawn.any(|((_, its), at)| *its == name && at.is_some_and(|at| SMALL[at] <= max))
    })
}

/// The value of a constant in this run: `usual`, or one of `others`.
pub fn draw<T: Copy + Debug>(name: &'static str, usual: T, others: &[T]) -> T {
    choose((0, name), usual, others, Kind::Other)
}

/// The same for the size of a batch, a page or a window. `smaller` begins with the smallest.
pub fn draw_size<T: Copy + Debug>(name: &'static str, usual: T, smaller: &[T]) -> T {
    choose((0, name), usual, smaller, Kind::Size)
}

/// The same for a duration in milliseconds.
pub fn draw_ms(name: &'static str, usual_ms: u64, others_ms: &[u64]) -> Duration {
    let others: Vec<_> = others_ms.iter().copied().map(Duration::from_millis).collect();
    draw(name, Duration::from_millis(usual_ms), &others)
}

/// A node's constant can only become smaller. Several can have one name.
fn of_node(name: &'static str, usual: u64, least: u64) -> u64 {
    let below = |bound| SMALL.partition_point(|small| *small < bound);
    choose((usual, name), usual, SMALL.get(below(least)..below(usual)).unwrap_or_default(), Kind::Size)
}

fn choose<T: Copy + Debug>(key: (u64, &'static str), usual: T, others: &[T], kind: Kind) -> T {
    RUN.with_borrow_mut(|run| {
        let Run { context, share_per_mille, drawn } = run.as_mut().filter(|_| !others.is_empty())?;
        let at = *drawn.entry(key).or_insert_with(|| {
            let mut random = Random::stream(context.seed ^ key.0, key.1);
            let at = if context.scenario.extreme && kind == Kind::Size {
                0
            } else {
                random.chance(*share_per_mille).then(|| random.range(0..others.len()))?
            };
            context.note(&format!("constant: {} is {:?} instead of {usual:?}", key.1, others[at]));
            Some(at)
        });
        others.get(at?).copied()
    })
    .unwrap_or(usual)
}
