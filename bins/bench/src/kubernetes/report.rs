//! The figures of the runs, as a table and as JSON.

use serde_json::{Map, Value, json};

use super::members::MemberUsage;
use crate::BenchArgs;

/// One measured number.
pub(super) struct Figure {
    /// Its name in JSON.
    key: &'static str,
    title: &'static str,
    decimals: usize,
    /// `None` if there were no such requests, or where the system does not report it.
    value: Option<f64>,
}

/// The results of one server. All runs of a benchmark have the same figures.
#[derive(Default)]
pub(super) struct Run {
    pub(super) name: &'static str,
    pub(super) figures: Vec<Figure>,
    /// What a reader must know to judge the figures.
    pub(super) notes: Vec<String>,
    /// `None` with `--objects`.
    pub(super) usage: Option<MemberUsage>,
    /// Only for a cluster that the benchmark has not started.
    pub(super) cleanup: Option<Cleanup>,
}

/// How the cleanup has ended, with a description of the store afterwards.
pub(super) enum Cleanup {
    Done(String),
    Failed(String),
}

impl Cleanup {
    fn state(&self) -> &str {
        let (Self::Done(state) | Self::Failed(state)) = self;
        state
    }
}

impl Run {
    pub(super) fn add(
        &mut self,
        key: &'static str,
        title: &'static str,
        decimals: usize,
        value: impl Into<Option<f64>>,
    ) {
        self.figures.push(Figure { key, title, decimals, value: value.into() });
    }

    pub(super) fn add_mib(&mut self, key: &'static str, title: &'static str, bytes: impl Into<Option<u64>>) {
        self.add(key, title, 0, bytes.into().map(|bytes| bytes as f64 / f64::from(1 << 20)));
    }
}

/// raftkv's figures divided by etcd's, if both ran.
fn ratios(runs: &[Run]) -> Option<Run> {
    let [ours, theirs] = runs else { return None };
    let ratio = |(ours, theirs): (&Figure, &Figure)| {
        let value = ours.value.zip(theirs.value.filter(|theirs| *theirs > 0.0));
        Figure { decimals: 2, value: value.map(|(ours, theirs)| ours / theirs), ..*ours }
    };
    let figures = ours.figures.iter().zip(&theirs.figures).map(ratio).collect();
    Some(Run { name: "ratios", figures, ..Run::default() })
}

/// If there are two runs, raftkv's is first.
pub(super) fn json(args: &BenchArgs, nodes: u64, rate: Option<u32>, runs: &[Run]) -> Value {
    let mut document = json!({
        "kind": "kubernetes",
        "nodes": nodes,
        "clients": args.clients,
        "value_size": args.value_size,
        "random_values": args.random_values,
        "seconds": args.seconds.as_secs_f64(),
        "puts_per_second_max": rate,
        "servers": Vec::from_iter(runs.iter().map(|run| run.name)),
    });
    for run in runs.iter().chain(&ratios(runs)) {
        let figures = run.figures.iter().map(|figure| (figure.key.to_owned(), figure.value.into()));
        document[run.name] = figures.collect::<Map<_, _>>().into();
    }
    for run in runs {
        document[run.name]["notes"] = json!(run.notes);
        if let Some(usage) = &run.usage {
            document[run.name]["under_load"] = usage.json();
        }
        if let Some(cleanup) = &run.cleanup {
            document["cleanup"] =
                json!({ "is_done": matches!(cleanup, Cleanup::Done(_)), "state": cleanup.state() });
        }
    }
    document
}

/// If there are two runs, raftkv's is first.
pub(super) fn text(args: &BenchArgs, nodes: u64, rate: Option<u32>, runs: &[Run]) -> String {
    let mut rows = vec![vec![String::new()]];
    rows.extend(runs.iter().take(1).flat_map(|run| &run.figures).map(|figure| vec![figure.title.to_owned()]));
    for run in runs.iter().chain(&ratios(runs)) {
        let cells = run.figures.iter().map(|Figure { value, decimals, .. }| {
            value.map_or("-".to_owned(), |value| format!("{value:.decimals$}"))
        });
        for (row, cell) in rows.iter_mut().zip(std::iter::once(run.name.to_owned()).chain(cells)) {
            row.push(format!("{cell:>9}"));
        }
    }
    let usage = runs.iter().filter_map(|run| Some(run.usage.as_ref()?.text(&*args.host, run.name)));
    let notes = runs.iter().flat_map(|run| {
        let notes = run.notes.iter().map(String::as_str).chain(run.cleanup.iter().map(Cleanup::state));
        notes.map(|note| format!("{}: {note}\n", run.name))
    });
    format!(
        "kubernetes: {nodes} nodes, {} values, {} for {} s\n{}{}\n{}",
        if args.random_values { "random" } else { "compressible" },
        rate.map_or("full speed".to_owned(), |rate| format!("{rate} writes per second")),
        args.seconds.as_secs_f64(),
        args.host.table(&rows),
        usage.collect::<String>(),
        notes.collect::<String>()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_needs_both_figures() {
        let run = |values: [Option<f64>; 3]| {
            let mut run = Run::default();
            values.into_iter().for_each(|value| run.add("", "", 0, value));
            run
        };
        let runs = [run([Some(3.0), None, Some(1.0)]), run([Some(2.0), Some(1.0), Some(0.0)])];
        let values: Vec<_> = ratios(&runs).unwrap().figures.iter().map(|figure| figure.value).collect();
        assert_eq!(values, [Some(1.5), None, None]);
        assert!(ratios(&runs[..1]).is_none());
    }
}
