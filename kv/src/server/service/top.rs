//! The load of this member and of its cluster, as operators ask for it.

use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::join;

use super::parts::Monitor;
use crate::command::KeyRange;
use crate::server::local::run_on;
use crate::server::usage::{Report, SlowThresholds, Top, TopOptions, Totals, WatchMeter};

impl Monitor<'_> {
    /// The busiest prefixes and clients, over all members that answer within a second. Needs no leader, and checks no rights.
    /// It has no members until this one is running.
    pub async fn top(self, options: TopOptions) -> Top {
        let (service, local) = (&self.service, &self.service.local);
        let Some(node) = local.node() else { return Top::default() };
        // All members have the same keys.
        let sizes = service.usage.stored.sizes(&node.reader, &local.slow_worker, &local.clock);
        let (answers, sizes) = join(service.survey(Report::QUESTION), sizes).await;
        let reports = answers.into_iter().map(|(id, answer)| match answer {
            Ok(answer) => (id.0, Report::decode(&answer)),
            Err(reason) => (id.0, Err(reason.to_string())),
        });
        Top::merge(reports.collect(), sizes.as_deref(), options)
    }

    /// The counts of this member.
    pub async fn totals(self) -> Totals {
        let mut totals = self.service.usage.totals();
        let Some(reader) = self.service.local.node().map(|node| node.reader.clone()) else { return totals };
        let (applied, read) = (reader.operation_counts(), |count: &AtomicU64| count.load(Ordering::Relaxed));
        totals.ranges += read(&applied.ranges);
        totals.txns += read(&applied.txns);
        (totals.puts, totals.deletes) = (read(&applied.puts), read(&applied.deletes));
        let values = reader.value_stats();
        (totals.damaged_values, totals.damaged_value_files) =
            (values.damaged_values_total, values.damaged_files as u64);
        let _permit = self.service.measurements.acquire().await;
        totals.keys =
            run_on(&self.service.local.worker, move || reader.key_count()).await.unwrap_or_default();
        totals
    }

    /// Logs slow requests from now on, for all protocols.
    pub fn set_slow_thresholds(self, thresholds: SlowThresholds) {
        self.service.usage.slow.set(thresholds);
    }

    /// Begins to count a watch of this caller.
    #[must_use]
    pub fn watch_meter(self, range: &KeyRange) -> WatchMeter {
        WatchMeter::new(self.sender(), range)
    }
}
