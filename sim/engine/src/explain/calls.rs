//! Selects the events of the client that a failure names, as `call #7 at n3`, by a leading `#7`, or as `errand #7`.
//!
//! An errand has the number of the planned operation that started it, but nothing else in common with it.

use super::before::{Before, EVENTS_MAX, REPETITIONS_MAX, has_topic};
use super::trace::{Fact, Source};

/// What a client did, and where.
pub(super) struct Calls {
    pub(super) events: Vec<usize>,
    /// The node that it asked last.
    pub(super) node: Source,
}

impl Calls {
    pub(super) fn named_in(detail: &str, before: Before<'_>) -> Option<Self> {
        Self::of_errand(detail, before).or_else(|| Self::of_call(detail, before))
    }

    fn of_errand(detail: &str, before: Before<'_>) -> Option<Self> {
        let start = format!("#{} on n", number_after(detail, "errand #")?);
        let events = before.last_varied(EVENTS_MAX, REPETITIONS_MAX, |it| it.text.starts_with(&start));
        let node = node_after(&before.0[*events.first()?].text, &start)?;
        Some(Self { events, node })
    }

    /// The call, its answer, and how its node forwarded requests between the two.
    fn of_call(detail: &str, before: Before<'_>) -> Option<Self> {
        let number = number_after(detail, if detail.starts_with('#') { "#" } else { "call #" })?;
        let invoked = before.0.iter().rposition(|it| it.fact == Fact::Invoke { number })?;
        let node = node_after(detail, &format!("#{number} at n"))
            .or_else(|| node_after(&before.0[invoked].text, &format!("#{number} to n")))?;
        let returned =
            before.0.iter().rposition(|it| matches!(it.fact, Fact::Return { number: n, .. } if n == number));
        let until_answer = Before(&before.0[..returned.unwrap_or(before.0.len())]);
        let mut events = until_answer.last_varied(EVENTS_MAX, REPETITIONS_MAX, |it| {
            it.source == node
                && (has_topic(it, &["forward/", "kv::server::forward", "raft::transport"])
                    || it.fact.role().is_some())
        });
        events.retain(|at| *at > invoked);
        events.push(invoked);
        events.extend(returned);
        Some(Self { events, node })
    }
}

fn number_after(text: &str, start: &str) -> Option<u32> {
    let (_, rest) = text.split_once(start)?;
    rest.split(|it: char| !it.is_ascii_digit()).next()?.parse().ok()
}

fn node_after(text: &str, start: &str) -> Option<Source> {
    number_after(text, start)?.try_into().ok().map(Source::Node)
}
