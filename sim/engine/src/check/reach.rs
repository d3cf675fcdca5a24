//! Says what the runs of a user's type have not reached, because a passing run proves nothing about that.
//!
//! Each run counts what its commands and timers did, and reports that among its coverage points. A sweep adds the counts up.

use std::fmt::Write as _;

use crate::report::Counts;

/// The kind of a command that is no variant of an enum.
#[cfg(any(test, madsim))]
pub(crate) const ANY_COMMAND: &str = "Command";

/// Something that a run counts, for each kind of command or without one.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Reach {
    /// The type has a command with this name.
    Exists,
    /// That name is only an alias of another one.
    Alias,
    Ran,
    /// Its response was no `Err`.
    Succeeded,
    /// It has changed the state.
    Changed,
    TimerFired,
    /// The run has ended with a pending deadline.
    TimerLeft,
}

impl Reach {
    fn name(self, kind: &str) -> String {
        format!("type/{self:?}/{kind}")
    }

    /// Counts it once more, and returns the new count.
    #[cfg(any(test, madsim))]
    pub(crate) fn count(self, kind: &str, counts: &mut Counts) -> u64 {
        let count = counts.entry(self.name(kind)).or_default();
        *count += 1;
        *count
    }

    fn of(self, kind: &str, counts: &Counts) -> u64 {
        counts.get(&self.name(kind)).copied().unwrap_or(0)
    }
}

/// The lines for the summary of so many runs. Empty if they have counted nothing.
pub(crate) fn summary(counts: &Counts, runs: usize) -> String {
    let prefix = Reach::Exists.name("");
    let names = counts.keys().filter_map(|name| name.strip_prefix(&prefix));
    let kinds: Vec<&str> = names.filter(|kind| Reach::Alias.of(kind, counts) == 0).collect();
    if kinds.is_empty() {
        return String::new();
    }
    let mut text = "\n    applied:".to_owned();
    let mut gaps = Vec::new();
    for kind in kinds {
        let never = |reach: Reach| reach.of(kind, counts) == 0;
        let _ = write!(text, " {} {kind},", Reach::Ran.of(kind, counts));
        if never(Reach::Ran) {
            gaps.push(format!("not reached: `{kind}` never ran"));
        } else if never(Reach::Succeeded) {
            gaps.push(format!("not reached: `{kind}` never succeeded"));
        } else if never(Reach::Changed) {
            gaps.push(format!("only read: `{kind}` never changed the state"));
        }
    }
    let fired = Reach::TimerFired.of("", counts);
    let _ = write!(text, " {fired} timers");
    match Reach::TimerLeft.of("", counts) {
        0 => {}
        _ if fired == 0 => {
            gaps.push("not reached: a deadline was pending, but no timer ever fired".to_owned())
        }
        left => gaps.push(format!("not reached: the timers after the last jump, in {left} of {runs} runs")),
    }
    for line in gaps {
        let _ = write!(text, "\n    {line}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_first_step_that_each_kind_has_missed() {
        let mut counts = Counts::new();
        assert_eq!(summary(&counts, 1), "");
        let steps = [Reach::Exists, Reach::Ran, Reach::Succeeded, Reach::Changed];
        for (kind, reached) in [("A", 1), ("B", 2), ("C", 3), ("D", 4), (ANY_COMMAND, 4), ("Old", 1)] {
            steps[..reached].iter().for_each(|step| _ = step.count(kind, &mut counts));
        }
        Reach::Alias.count("Old", &mut counts);
        let lines = [
            "",
            "applied: 0 A, 1 B, 1 C, 1 Command, 1 D, 0 timers",
            "not reached: `A` never ran",
            "not reached: `B` never succeeded",
            "only read: `C` never changed the state",
        ];
        assert_eq!(summary(&counts, 1), lines.join("\n    "));

        Reach::TimerLeft.count("", &mut counts);
        assert!(summary(&counts, 2).ends_with("no timer ever fired"));
        Reach::TimerFired.count("", &mut counts);
        assert!(summary(&counts, 2).ends_with("after the last jump, in 1 of 2 runs"));
    }
}
