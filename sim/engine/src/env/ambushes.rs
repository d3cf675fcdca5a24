//! Faults that wait for a step of a background job or of a stream.
//!
//! A fault at a random time seldom comes between two steps of a job, and hardly ever of a rare one. So the steps are reported: each
//! job of a worker, each coverage point, each log message about the store, and each call or part of a stream of the application's
//! clients. A waiting fault strikes at the n-th step of a kind with a chance in proportion to 1/n. So every kind gets about the same share,
//! however rare it is.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::random::Random;

/// One in so many faults strike at the first step of a kind.
const FIRST_STEP_ODDS: u64 = 6;
/// Healing does not end the wait of a client.
const CLIENT_WAIT_NS_MAX: u64 = 1_000_000_000;

/// The waiting faults of a run. Clones share their state.
#[derive(Clone, Default)]
pub struct Ambushes(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// How often each kind of step has happened.
    counts: BTreeMap<String, u64>,
    waiting: Vec<Ambush>,
    /// The faults that wait for a certain step, by its name. Each takes the node.
    by_step: BTreeMap<String, Vec<oneshot::Sender<u8>>>,
    /// How often each node has reached the steps that a rule asks about.
    recorded: BTreeMap<&'static str, BTreeMap<u8, u64>>,
}

struct Ambush {
    random: Random,
    for_ns: u64,
    /// Takes the node and its step.
    strike: oneshot::Sender<(u8, String)>,
}

impl Ambushes {
    /// Waits for the step at which a fault strikes, and returns its node and name. `None` if the faults end first.
    pub(crate) async fn wait(&self, random: Random, for_ns: u64) -> Option<(u8, String)> {
        let (strike, struck) = oneshot::channel();
        self.0.lock().waiting.push(Ambush { random, for_ns, strike });
        struck.await.ok()
    }

    /// Waits for the next step with this name, and returns its node. `None` if the faults end first.
    pub(crate) async fn wait_for(&self, step: &str) -> Option<u8> {
        let (strike, struck) = oneshot::channel();
        self.0.lock().by_step.entry(step.to_owned()).or_default().push(strike);
        struck.await.ok()
    }

    /// Begins to record which nodes reach this step, anew.
    pub fn record(&self, step: &'static str) {
        self.0.lock().recorded.insert(step, BTreeMap::new());
    }

    /// The nodes that have reached this step since [`record`](Self::record).
    pub fn nodes_at(&self, step: &str) -> BTreeSet<u8> {
        self.times_at(step).into_keys().collect()
    }

    /// How often each of them has done so.
    pub(crate) fn times_at(&self, step: &str) -> BTreeMap<u8, u64> {
        self.0.lock().recorded.get(step).cloned().unwrap_or_default()
    }

    /// Reports a step on a node. If a fault strikes, returns how long a client should wait before its next step.
    pub fn reached(&self, node: u8, step: &str) -> Option<u64> {
        let State { counts, waiting, by_step, recorded } = &mut *self.0.lock();
        if let Some(nodes) = recorded.get_mut(step) {
            *nodes.entry(node).or_default() += 1;
        }
        for strike in by_step.remove(step).unwrap_or_default() {
            // Fails only if the run has ended.
            let _ = strike.send(node);
        }
        let count = match counts.get_mut(step) {
            Some(count) => count,
            None => counts.entry(step.to_owned()).or_default(),
        };
        *count += 1;
        let at = waiting.iter_mut().position(|ambush| ambush.random.below(FIRST_STEP_ODDS * *count) == 0)?;
        let Ambush { for_ns, strike, .. } = waiting.remove(at);
        strike.send((node, step.to_owned())).ok().map(|()| for_ns.min(CLIENT_WAIT_NS_MAX))
    }

    pub(crate) fn clear(&self) {
        let mut state = self.0.lock();
        state.waiting.clear();
        state.by_step.clear();
    }
}
