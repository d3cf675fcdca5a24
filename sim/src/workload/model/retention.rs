//! Automatic compaction keeps as much history as the operator has asked for (docs/reference/settings.md).

use std::sync::atomic::Ordering;
use std::time::Duration;

use kv::command::Revision;
use kv::server::AutoCompaction;

use super::message::Request;
use super::replay::Replay;
use super::users::Caller;
use crate::app::WorkloadSetup;
use crate::context::RunContext;
use crate::report::Failure;
use crate::simulation::MILLISECOND;
use crate::workload::etcd_api::auto_compaction;

/// What is known about the age of the revisions.
#[derive(Default)]
pub(super) struct Retention {
    /// The last entry that was checked.
    checked: usize,
    /// The newest revision at some times.
    seen: Vec<(u64, Revision)>,
}

impl Retention {
    /// Checks the new entries. After the faults, steps of the simulation compact in the cluster's name too.
    pub(super) fn check(&mut self, setup: &WorkloadSetup, replay: &Replay) -> Result<(), Failure> {
        let (context, now_ns) = (&setup.context, setup.context.time.now_ns());
        let Some(keep) = auto_compaction(context).filter(|_| !setup.over.load(Ordering::Relaxed)) else {
            return Ok(());
        };
        self.seen.push((now_ns, replay.revision()));
        for point in &replay.points[std::mem::replace(&mut self.checked, replay.end()) + 1..] {
            let Some((Caller::Cluster, Request::Compact { revision }, _)) = point.executed.as_deref() else {
                continue;
            };
            let (revision, newest) = (revision.cast_unsigned(), point.state.revision.cast_unsigned());
            let is_early = match keep {
                AutoCompaction::Revisions(revisions) => revision + revisions > newest,
                AutoCompaction::Period(_) if context.has_clock_faults => false,
                AutoCompaction::Period(period) => {
                    let kept_ns = shortest_ns(context, period);
                    self.seen.iter().any(|(at_ns, seen)| *seen < revision && at_ns + kept_ns > now_ns)
                }
            };
            if is_early {
                let text =
                    format!("revision {revision} of {newest} is compacted, although the nodes keep {keep:?}");
                return Err(Failure::new("automatic compaction keeps enough history", text));
            }
        }
        Ok(())
    }
}

/// How long a period lasts on the fastest clock of the run, less a millisecond for rounding.
fn shortest_ns(context: &RunContext, period: Duration) -> u64 {
    let drift_ppm = context.scenario.clocks.iter().map(|clock| clock.drift_ppm).fold(0, i64::max);
    period.as_nanos() as u64 * 1_000_000 / (1_000_000 + drift_ppm.unsigned_abs()) - MILLISECOND
}
