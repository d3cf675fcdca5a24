//! Counts what the commands and timers of a run have [reached](crate::check::reach).

use super::kinds::{is_alias, kind_of};
use super::leaves::parse;
use super::log::Log;
use super::program::{Program, encoded};
use crate::check::reach::{ANY_COMMAND, Reach};
use crate::explain::trace::hash;
use crate::report::Counts;

/// What the commands and timers in a log have reached with the program's newest version.
pub(super) fn reached(program: &Program, log: &Log) -> Counts {
    let mut counts = Counts::new();
    for kind in &program.kinds {
        Reach::Exists.count(&kind.join("."), &mut counts);
    }
    let mut before = hash(&encoded(&program.initial()));
    for step in log.values() {
        let has_changed = std::mem::replace(&mut before, step.state) != step.state;
        let Some((_, applied)) = step.call.as_ref().filter(|_| step.version == program.version()) else {
            continue;
        };
        if applied.is_timer {
            Reach::TimerFired.count("", &mut counts);
            continue;
        }
        let kind = kind_of(&applied.command, &program.kinds);
        let name = kind.map_or(ANY_COMMAND.to_owned(), |kind| kind.join("."));
        let is_first = Reach::Ran.count(&name, &mut counts) == 1;
        if is_first {
            Reach::Exists.count(&name, &mut counts);
        }
        if is_first && let Some(kind) = kind {
            for other in &program.kinds {
                if is_alias(program.versions.newest(), &applied.command, kind, other) {
                    Reach::Alias.count(&other.join("."), &mut counts);
                }
            }
        }
        if !is_error(&applied.response) {
            Reach::Succeeded.count(&name, &mut counts);
        }
        if has_changed {
            Reach::Changed.count(&name, &mut counts);
        }
    }
    counts
}

/// Whether an encoded response is the `Err` of a `Result`.
fn is_error(response: &[u8]) -> bool {
    matches!(parse(response).as_map().map(Vec::as_slice), Some([(name, _)]) if name.as_str() == Some("Err"))
}
