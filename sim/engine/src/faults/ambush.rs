//! Faults that wait for a step of a background job or of a stream.
//!
//! A fault at a random time seldom comes between two steps of a job, and hardly ever of a rare one. So the steps are reported: each
//! job of a worker, each coverage point, each log message about the store, and each call or part of a stream of the application's
//! clients. A waiting fault strikes at the n-th step of a kind with a chance of one in n. So every kind gets about the same share,
//! however rare it is.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::Nemesis;
use crate::plan::{Blow, Cut, Fault, Target};
use crate::random::Random;

/// One in so many faults strike at the first step of a kind.
const FIRST_STEP_ODDS: u64 = 6;

/// The waiting faults of a run. Clones share their state.
#[derive(Clone, Default)]
pub struct Ambushes(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// How often each kind of step has happened.
    counts: BTreeMap<String, u64>,
    waiting: Vec<Ambush>,
}

struct Ambush {
    random: Random,
    for_ns: u64,
    /// Takes the node and its step.
    strike: oneshot::Sender<(u8, String)>,
}

impl Ambushes {
    /// Reports a step on a node. If a fault strikes, returns how long it lasts. A client should wait that long before its next step.
    pub fn reached(&self, node: u8, step: &str) -> Option<u64> {
        let State { counts, waiting } = &mut *self.0.lock();
        let count = match counts.get_mut(step) {
            Some(count) => count,
            None => counts.entry(step.to_owned()).or_default(),
        };
        *count += 1;
        let at = waiting.iter_mut().position(|ambush| ambush.random.below(FIRST_STEP_ODDS * *count) == 0)?;
        let Ambush { for_ns, strike, .. } = waiting.remove(at);
        strike.send((node, step.to_owned())).ok().map(|()| for_ns)
    }

    pub(super) fn clear(&self) {
        self.0.lock().waiting.clear();
    }
}

impl Nemesis {
    /// Carries out a [`Fault::AtStep`]. The timeline shows it when it strikes.
    pub(super) async fn ambush(self, number: u32, blow: Blow, for_ns: u64) {
        let (context, (strike, struck)) = (self.cluster.context(), oneshot::channel());
        let mut random = Random::stream(context.seed, &format!("ambush {number}"));
        let calls = random.below(8);
        context.ambushes.0.lock().waiting.push(Ambush { random, for_ns, strike });
        let Ok((id, step)) = struck.await else { return };
        if self.is_over() {
            return;
        }
        context.note(&format!("fault {number} strikes at a step of n{id}: {step}"));
        let (node, down_ns) = (Target::Node(id), for_ns);
        let others = self.cluster.machines().filter(|other| *other != id).collect();
        let fault = match blow {
            Blow::Crash => {
                Fault::Crash { node, down_ns, silent: false, keeps_unsynced: false, again_after_calls: 0 }
            }
            Blow::PowerLoss => Fault::CrashAtDiskCall { node, calls, down_ns, writes: false },
            Blow::Shutdown => Fault::Shutdown { node, down_ns },
            Blow::Pause => Fault::Pause { node, for_ns },
            Blow::CutOff => Fault::Cut { cut: Cut::Between { left: [id].into(), right: others }, for_ns },
            Blow::Transfer => Fault::Transfer { to: None },
            Blow::Interference => return self.interfere(number, id, for_ns).await,
        };
        self.begin(number, fault);
    }

    async fn interfere(&self, number: u32, node: u8, for_ns: u64) {
        let (time, fault) =
            (&self.cluster.context().time, Fault::AtStep { blow: Blow::Interference, for_ns });
        self.record("begin", number, &fault, node);
        self.cluster.machine(node).hold_background_jobs(time.now_ns() + for_ns);
        self.workload.interfere(node, number);
        time.sleep(for_ns).await;
        self.record("end", number, &fault, node);
    }
}
