//! Searches a timeline backward.

use std::collections::BTreeMap;

use super::trace::{Fact, Record};

/// The most events that are selected for one feature. They are the last ones.
pub(super) const EVENTS_MAX: usize = 12;
/// How many events of one kind are selected.
pub(super) const REPETITIONS_MAX: usize = 3;

/// The events before a point in the timeline. Selections list the newest first.
#[derive(Clone, Copy)]
pub(super) struct Before<'a>(pub(super) &'a [Record]);

impl Before<'_> {
    pub(super) fn last(&self, count: usize, is: impl Fn(&Record) -> bool) -> Vec<usize> {
        (0..self.0.len()).rev().filter(|at| is(&self.0[*at])).take(count).collect()
    }

    /// The same with at most so many `repetitions` of each kind. A node that tries something again and again would crowd out all other events.
    pub(super) fn last_varied(
        &self,
        count: usize,
        repetitions: usize,
        is: impl Fn(&Record) -> bool,
    ) -> Vec<usize> {
        let mut events = self.last(usize::MAX, is);
        // Texts that differ only in their numbers count as equal, but not the hosts at their starts.
        let kind = |text: &str| {
            let (first_word, rest) = text.split_once(' ').unwrap_or((text, ""));
            first_word.to_owned() + &rest.replace(|it: char| it.is_ascii_digit(), "")
        };
        let mut seen: BTreeMap<String, usize> = BTreeMap::new();
        events.retain(|at| {
            let times = seen.entry(kind(&self.0[*at].text)).or_default();
            *times += 1;
            *times <= repetitions
        });
        events.truncate(count);
        events
    }
}

pub(super) fn has_topic(record: &Record, topics: &[&str]) -> bool {
    matches!(&record.fact, Fact::Logged { topic } if topics.iter().any(|start| topic.starts_with(start)))
}
