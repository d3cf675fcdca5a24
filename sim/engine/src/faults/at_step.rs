//! Carries out the faults that [wait for a step](crate::env::ambushes).

use super::Nemesis;
use crate::plan::{Blow, Cut, Fault, Target};
use crate::random::Random;

impl Nemesis {
    /// Carries out a [`Fault::AtStep`]. The timeline shows it when it strikes.
    pub(super) async fn ambush(self, number: u32, blow: Blow, for_ns: u64) {
        let context = self.cluster.context();
        let mut random = Random::stream(context.seed, &format!("ambush {number}"));
        let calls = random.below(8);
        let decay = Random::stream(context.seed, &format!("decay at a step {number}"));
        let Some((id, step)) = context.ambushes.wait(random, for_ns).await.filter(|_| !self.is_over()) else {
            return;
        };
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
            Blow::Decay => self.decay_at(id, decay),
            Blow::Interference => return self.interfere(number, id, for_ns).await,
        };
        self.begin(number, fault);
    }

    /// Carries out a [`Fault::AfterStep`].
    pub(super) async fn after_step(self, number: u32, step: String, then: Fault) {
        let context = self.cluster.context();
        match context.ambushes.wait_for(&step).await {
            Some(node) if !self.is_over() => {
                context.note(&format!("fault {number} strikes at a step of n{node}: {step}"));
                self.begin(number, then);
            }
            _ => context.note(&format!("fault {number} is skipped: no node has reached the step {step:?}")),
        }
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
