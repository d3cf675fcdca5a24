//! Says which [pairs](crate::plan::race) of a step and a competing event the runs of a sweep have reached.

use std::collections::BTreeMap;

use clap::ValueEnum as _;

use crate::plan::race::{Rival, pair_name, side_rivals, steps};
use crate::report::Counts;

/// The share of the possible pairs that was reached. With `all`, also the other pairs, and why each is impossible.
pub(super) fn summary(reached: &Counts, all: bool) -> String {
    let mut possible = 0;
    let mut missed: BTreeMap<(&str, &str), Vec<&str>> = BTreeMap::new();
    for step in steps() {
        for &rival in Rival::value_variants() {
            let why_impossible = rival.why_impossible(step);
            possible += usize::from(why_impossible.is_none());
            if !reached.contains_key(&pair_name(step, rival)) {
                let why = why_impossible.unwrap_or_else(|| why_missed(step, rival));
                missed.entry((why, step)).or_default().push(rival.name());
            }
        }
    }
    let mut text = format!("\n    pairs of a step and an event: {} of {possible} reached", reached.len());
    if all {
        for ((why, step), rivals) in missed {
            text += &format!("\n      {step} + {}: {why}", rivals.join(", "));
        }
    }
    text
}

fn why_missed(step: &str, rival: Rival) -> &'static str {
    match side_rivals(step) {
        None => "possible, but not reached",
        Some(drawn) if drawn.contains(&rival) => "possible; its job runs mostly with --operator or --harsh",
        Some(_) => "possible, but not drawn for this job",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_pair_that_was_not_reached_has_a_reason() {
        let text = summary(&[(pair_name("snapshot/part-written", Rival::Leader), 3)].into(), true);
        assert!(text.contains("pairs of a step and an event: 1 of "), "{text}");
        assert!(text.contains("snapshot/part-written + snapshot, install: one thread writes"), "{text}");
        assert!(text.contains(
            "snapshot/part-written + compaction, users, repair, members, restart, shutdown: possible"
        ));
    }
}
