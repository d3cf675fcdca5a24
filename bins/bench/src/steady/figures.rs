//! The measured figures of a second or of a whole run, as text and as JSON.

use std::time::Duration;

use raft::clock::{Clock, Monotonic, RealClock};
use serde_json::{Map, Value, json};

use super::BenchArgs;
use crate::cluster::{Cluster, Usage, own_cpu};
use crate::histogram::Histogram;
use crate::requests::Counts;

const MIB: f64 = (1 << 20) as f64;
/// The minimum width of a column.
const COLUMN: usize = 10;

/// A figure, computed in the same way for a second and for a whole run.
struct Metric {
    /// Its name in JSON.
    key: &'static str,
    title: &'static str,
    decimals: usize,
    /// `None` if there were no such requests, or where the system does not report it.
    of: fn(&Figures) -> Option<f64>,
}

const PUTS: [Metric; 4] = [
    Metric { key: "puts_per_second", title: "puts/s", decimals: 0, of: |f| f.rate(&f.counts.puts) },
    Metric { key: "put_ms_p50", title: "put p50 ms", decimals: 2, of: |f| wait_ms(&f.counts.puts, 0.5) },
    Metric { key: "put_ms_p99", title: "p99 ms", decimals: 2, of: |f| wait_ms(&f.counts.puts, 0.99) },
    Metric { key: "put_ms_max", title: "longest ms", decimals: 1, of: |f| wait_ms(&f.counts.puts, 1.0) },
];

const GETS: [Metric; 3] = [
    Metric { key: "gets_per_second", title: "gets/s", decimals: 0, of: |f| f.rate(&f.counts.gets) },
    Metric { key: "get_ms_p50", title: "get p50 ms", decimals: 2, of: |f| wait_ms(&f.counts.gets, 0.5) },
    Metric { key: "get_ms_p99", title: "p99 ms", decimals: 2, of: |f| wait_ms(&f.counts.gets, 0.99) },
];

const RESOURCES: [Metric; 4] = [
    Metric { key: "disk_mib", title: "disk MiB", decimals: 0, of: |f| Some(f.nodes.disk as f64 / MIB) },
    Metric { key: "rss_mib", title: "RSS MiB", decimals: 0, of: |f| f.nodes.rss.map(|b| b as f64 / MIB) },
    Metric {
        key: "cpu_seconds_per_1000",
        title: "CPU s/1000",
        decimals: 3,
        of: |f| f.per_thousand(f.nodes.cpu),
    },
    Metric {
        key: "client_cpu_seconds_per_1000",
        title: "client CPU",
        decimals: 3,
        of: |f| f.per_thousand(f.own_cpu),
    },
];

/// The figures that this load has.
fn metrics(args: &BenchArgs) -> impl Iterator<Item = &'static Metric> {
    let (has_puts, has_gets) = (args.reads < 100, args.reads > 0);
    PUTS.iter().filter(move |_| has_puts).chain(GETS.iter().filter(move |_| has_gets)).chain(&RESOURCES)
}

fn wait_ms(waits: &Histogram, share: f64) -> Option<f64> {
    let wait = if share < 1.0 { waits.percentile_ms(share) } else { waits.max_ms() };
    (waits.count() > 0).then_some(wait)
}

/// The state of the meters at one moment.
pub(super) struct Reading {
    at: Monotonic,
    nodes: Usage,
    own_cpu: Option<Duration>,
}

impl Reading {
    pub(super) fn take(cluster: &Cluster) -> Self {
        let own_cpu = own_cpu();
        Self { at: RealClock.now(), nodes: cluster.usage(), own_cpu }
    }
}

/// The requests of a period, and the resources that they took.
pub(super) struct Figures {
    elapsed: Duration,
    counts: Counts,
    /// The CPU time used in the period, and the most memory and disk space.
    nodes: Usage,
    /// CPU time of this process, which runs the clients.
    own_cpu: Option<Duration>,
}

impl Figures {
    /// The figures of the time between two readings.
    pub(super) fn between(before: &Reading, after: &Reading, counts: Counts) -> Self {
        let used = |before: Option<Duration>, after: Option<Duration>| Some(after?.saturating_sub(before?));
        Self {
            elapsed: after.at.since(before.at),
            counts,
            nodes: Usage { cpu: used(before.nodes.cpu, after.nodes.cpu), ..after.nodes },
            own_cpu: used(before.own_cpu, after.own_cpu),
        }
    }

    /// The figures of all periods together.
    fn total(periods: &[Self]) -> Self {
        let mut counts = Counts::new();
        for period in periods {
            counts.merge(&period.counts);
        }
        Self {
            elapsed: periods.iter().map(|period| period.elapsed).sum(),
            counts,
            nodes: Usage {
                cpu: periods.iter().map(|period| period.nodes.cpu).sum(),
                rss: periods.iter().filter_map(|period| period.nodes.rss).max(),
                disk: periods.iter().map(|period| period.nodes.disk).max().unwrap_or(0),
            },
            own_cpu: periods.iter().map(|period| period.own_cpu).sum(),
        }
    }

    fn rate(&self, requests: &Histogram) -> Option<f64> {
        Some(requests.count() as f64 / self.elapsed.as_secs_f64())
    }

    /// Seconds of CPU time per thousand requests.
    fn per_thousand(&self, cpu: Option<Duration>) -> Option<f64> {
        let done = self.counts.done();
        cpu.filter(|_| done > 0).map(|cpu| cpu.as_secs_f64() * 1e3 / done as f64)
    }

    fn json(&self, args: &BenchArgs) -> Map<String, Value> {
        metrics(args).map(|metric| (metric.key.to_owned(), (metric.of)(self).into())).collect()
    }

    /// A row of the table of seconds.
    pub(super) fn row(&self, args: &BenchArgs, second: usize) -> String {
        let cells = metrics(args).map(|metric| cell((metric.of)(self), metric.decimals));
        format!("{second:>6}{}", cells.collect::<String>())
    }
}

fn cell(value: Option<f64>, decimals: usize) -> String {
    let text = value.map_or("-".to_owned(), |value| format!("{value:.decimals$}"));
    format!("  {text:>COLUMN$}")
}

/// The headings of the table of seconds.
pub(super) fn headings(args: &BenchArgs) -> String {
    let titles = metrics(args).map(|metric| format!("  {:>COLUMN$}", metric.title));
    format!("second{}", titles.collect::<String>())
}

/// A system under load.
pub(super) struct Run {
    pub(super) name: &'static str,
    /// The median before the nodes were started, in milliseconds.
    pub(super) fdatasync_ms: f64,
    /// How much the term grew. An election explains a long wait.
    pub(super) elections: Option<u64>,
    pub(super) seconds: Vec<Figures>,
}

impl Run {
    fn json(&self, args: &BenchArgs) -> Value {
        let total = Figures::total(&self.seconds);
        let mut object = total.json(args);
        object.insert("puts".into(), total.counts.puts.count().into());
        object.insert("failed".into(), total.counts.failed.into());
        object.insert("unknown".into(), total.counts.unknown.into());
        object.insert("elections".into(), self.elections.into());
        object.insert("fdatasync_median_ms".into(), self.fdatasync_ms.into());
        let seconds = self.seconds.iter().map(|second| Value::from(second.json(args)));
        object.insert("each_second".into(), seconds.collect());
        object.into()
    }

    /// A line about the conditions of the run.
    fn conditions(&self, total: &Figures) -> String {
        let Counts { failed, unknown, last_error, .. } = &total.counts;
        let elections = self.elections.map_or("unknown".to_owned(), |elections| elections.to_string());
        let last = last_error.as_ref().map_or(String::new(), |error| format!("; last: {error}"));
        format!(
            "{}: bare fdatasync {:.3} ms before the start; elections: {elections}; requests failed: {failed}, unknown: {unknown}{last}",
            self.name, self.fdatasync_ms
        )
    }
}

/// The ratio of two figures, if both are known.
fn ratio(of: fn(&Figures) -> Option<f64>, ours: &Figures, theirs: &Figures) -> Option<f64> {
    Some(of(ours)? / of(theirs).filter(|theirs| *theirs > 0.0)?)
}

/// The whole result. `runs` begins with raftkv.
pub(super) fn json_of(args: &BenchArgs, connections: u32, runs: &[Run]) -> Value {
    let mut document = json!({
        "kind": "steady",
        "clients": args.clients,
        "connections": connections,
        "keys": args.keys,
        "value_size": args.value_size,
        "reads_percent": args.reads,
        "grpc": args.grpc,
        "seconds": args.seconds.as_secs_f64(),
        "puts_per_second_max": args.puts_per_second,
        "compact_every_seconds": args.compact_every.as_secs_f64(),
    });
    for run in runs {
        document[run.name] = run.json(args);
    }
    if let [ours, theirs] = runs {
        let (ours, theirs) = (Figures::total(&ours.seconds), Figures::total(&theirs.seconds));
        let ratios = metrics(args).map(|m| (m.key.to_owned(), ratio(m.of, &ours, &theirs).into()));
        document["ratios"] = ratios.collect::<Map<_, _>>().into();
    }
    document
}

/// The figures over all. `runs` begins with raftkv.
pub(super) fn summary(args: &BenchArgs, runs: &[Run]) -> String {
    let totals: Vec<_> = runs.iter().map(|run| Figures::total(&run.seconds)).collect();
    let names = runs.iter().map(|run| format!("  {:>COLUMN$}", run.name)).collect::<String>();
    let mut lines = vec![format!("{:>COLUMN$}{names}", "over all")];
    if runs.len() == 2 {
        lines[0].push_str("       ratio");
    }
    for metric in metrics(args) {
        let mut line = format!("{:>COLUMN$}", metric.title);
        line.extend(totals.iter().map(|total| cell((metric.of)(total), metric.decimals)));
        if let [ours, theirs] = &totals[..] {
            line.push_str(&cell(ratio(metric.of, ours, theirs), 2));
        }
        lines.push(line);
    }
    lines.extend(runs.iter().zip(&totals).map(|(run, total)| run.conditions(total)));
    lines.join("\n")
}
