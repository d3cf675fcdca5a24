//! The figures of the runs, as a table and as JSON.

use serde_json::{Map, Value, json};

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
pub(super) struct Run {
    pub(super) name: &'static str,
    pub(super) figures: Vec<Figure>,
    /// What a reader must know to judge the figures.
    pub(super) notes: Vec<String>,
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
    Some(Run { name: "ratios", figures, notes: Vec::new() })
}

/// `runs` begins with raftkv.
pub(super) fn json(args: &BenchArgs, nodes: u64, rate: Option<u32>, runs: &[Run]) -> Value {
    let mut document = json!({
        "kind": "kubernetes",
        "nodes": nodes,
        "clients": args.clients,
        "value_size": args.value_size,
        "random_values": args.random_values,
        "seconds": args.seconds.as_secs_f64(),
        "puts_per_second_max": rate,
    });
    for run in runs.iter().chain(&ratios(runs)) {
        let figures = run.figures.iter().map(|figure| (figure.key.to_owned(), figure.value.into()));
        document[run.name] = figures.collect::<Map<_, _>>().into();
    }
    for run in runs {
        document[run.name]["notes"] = json!(run.notes);
    }
    document
}

/// `runs` begins with raftkv.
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
    let notes = runs.iter().flat_map(|run| run.notes.iter().map(|note| format!("{}: {note}\n", run.name)));
    format!(
        "kubernetes: {nodes} nodes, {} values, {} for {} s\n{}{}",
        if args.random_values { "random" } else { "compressible" },
        rate.map_or("full speed".to_owned(), |rate| format!("{rate} writes per second")),
        args.seconds.as_secs_f64(),
        args.host.table(&rows),
        notes.collect::<String>()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_needs_both_figures() {
        let run = |values: [Option<f64>; 3]| {
            let mut run = Run { name: "", figures: Vec::new(), notes: Vec::new() };
            values.into_iter().for_each(|value| run.add("", "", 0, value));
            run
        };
        let runs = [run([Some(3.0), None, Some(1.0)]), run([Some(2.0), Some(1.0), Some(0.0)])];
        let values: Vec<_> = ratios(&runs).unwrap().figures.iter().map(|figure| figure.value).collect();
        assert_eq!(values, [Some(1.5), None, None]);
        assert!(ratios(&runs[..1]).is_none());
    }
}
