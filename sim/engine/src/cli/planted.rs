//! The planted bugs, and the simulated runs that show them.
//!
//! `sim/planted-bugs.md` has a row for each bug, which names its tests and the rules that it breaks. A bug with rules has a
//! saved plan in `sim/planted`. `sim/tests/source/planted.rs` compares the rows with the source and with those plans.

use std::path::{Path, PathBuf};

use super::program;
use crate::plan::Plan;
use crate::scenario::Leases;

/// A link to the page, so that the package contains it.
const ROWS: &str = include_str!("../../planted-bugs.md");

/// The bugs that only show in runs with leader leases.
const OF_LEASES: [&str; 4] = ["lease-ack-time", "lease-drift", "lease-length", "lease-transfer"];

/// A bug, a second bug that is planted together with it, and whether some run should fail. A bug in the
/// simulator shows only when it hides another bug.
const PAIRED: [(&str, &str, bool); 6] = [
    // Otherwise a learner measures its disk while it catches up.
    ("learner-unmeasured", "catch-up-outruns-measuring", true),
    // A snapshot fails again and again only if its size is underestimated.
    ("discard-awaits-snapshot", "links-unreserved", true),
    // There are two checkers. If one misses a violation, the other one reports it.
    ("checker-search-blind", "local-read", true),
    ("checker-witness-time", "read-unapplied", true),
    // These bugs disable a fault. Then the simulator no longer finds the bugs that need it.
    ("injector-keeps-unsynced", "value-nosync", false),
    ("injector-cuts-nothing", "local-read", false),
];

/// A planted bug.
#[derive(Clone, Copy, Debug)]
pub struct Planted {
    /// The name of the bug.
    pub id: &'static str,
    /// A second bug that is planted together with this one.
    pub with: Option<&'static str>,
    /// The leases in the simulated runs.
    pub leases: Leases,
    /// Whether some run should fail.
    pub found: bool,
}

impl Planted {
    /// Whether only the runs of a [`Machine`](raft::machine::Machine) can find it, and not those of the key-value store.
    pub fn is_of_machine(&self) -> bool {
        self.id.starts_with("machine-")
    }

    /// The test of this repository whose runs find such a bug.
    pub fn test_target(&self) -> Option<&'static str> {
        let needs_locks = self.is_under("Timers") || self.needs_operator();
        self.is_of_machine().then_some(if needs_locks { "locks" } else { "upgrade" })
    }

    /// Whether harsh runs look for it. Its row is then under their heading.
    pub fn is_harsh(&self) -> bool {
        self.is_under("Harsh runs")
    }

    /// The same for runs of an operator.
    pub fn needs_operator(&self) -> bool {
        self.is_under("The operator")
    }

    fn is_under(&self, heading: &str) -> bool {
        let mut sections = ROWS.split("\n## ").filter(|section| section.starts_with(heading));
        sections.any(|section| section.contains(&format!("| `{}`: ", self.id)))
    }

    /// The rules that its saved plan may break. Empty if only tests show it.
    pub(crate) fn rules(&self) -> Vec<&'static str> {
        let row = rows().find(|(id, _)| *id == self.id).map_or("", |(_, rest)| rest);
        let cell = row.trim_end_matches('|').rsplit('|').next().unwrap_or_default();
        cell.split(';').map(str::trim).filter(|rule| !rule.is_empty()).collect()
    }
}

/// The id of each bug, and the rest of its row.
fn rows() -> impl Iterator<Item = (&'static str, &'static str)> {
    ROWS.lines().filter_map(|line| line.strip_prefix("| `")?.split_once("`: "))
}

/// The file of the plan that shows a bug.
pub(crate) fn saved_plan(id: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("planted").join(format!("{id}.json"))
}

/// Refuses a plan whose planted bug is in `raft::machine`, if this program simulates the store. It would pass, and prove nothing.
pub(crate) fn check_program(path: &Path, plan: &Plan) -> Result<(), String> {
    let bug = all().into_iter().find(|bug| plan.mutant.as_deref() == Some(bug.id));
    match bug.and_then(|bug| bug.test_target()) {
        Some(test) if !program::is_test() => {
            // A test runs in the directory of its package.
            let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
            Err(format!(
                "{}: the store's runs do not contain its planted bug; use RAFTKV_SIM='replay {}' cargo sim-test --test {test}",
                path.display(),
                absolute.display()
            ))
        }
        _ => Ok(()),
    }
}

/// All planted bugs: sorted by name, and those that need a second one last.
pub fn all() -> Vec<Planted> {
    let planted = |(id, _)| {
        let paired = PAIRED.iter().find(|(other, ..)| *other == id);
        Planted {
            id,
            with: paired.map(|(_, with, _)| *with),
            leases: if OF_LEASES.contains(&id) { Leases::Safe } else { Leases::Random },
            found: paired.is_none_or(|(.., found)| *found),
        }
    };
    let mut all: Vec<Planted> = rows().map(planted).collect();
    all.sort_unstable_by_key(|bug| (bug.with.is_some(), bug.id));
    all
}
