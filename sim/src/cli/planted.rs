//! The planted bugs, and the simulated runs that should find them.
//!
//! `docs/planted-bugs.md` has a row for each bug in the product. `sim/tests/source/planted.rs` compares these rows with
//! the source: a planted bug without a row would never be measured.

use crate::scenario::Leases;

/// A link to the page, so that the package contains it.
const ROWS: &str = include_str!("../../planted-bugs.md");

/// The bugs that only show in runs with leader leases.
const OF_LEASES: [&str; 4] = ["lease-ack-time", "lease-drift", "lease-length", "lease-transfer"];

/// A bug in the simulator, a second bug that is planted together with it, and whether some run should fail. A bug in the
/// simulator shows only when it hides another bug.
const IN_SIMULATOR: [(&str, &str, bool); 4] = [
    // There are two checkers. If one misses a violation, the other one reports it.
    ("checker-search-blind", "local-read", true),
    ("checker-witness-time", "read-unapplied", true),
    // These bugs disable a fault. Then the simulator no longer finds the bugs that need it.
    ("injector-keeps-unsynced", "vote-nosync", false),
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
}

/// All planted bugs: first those in the product, sorted by name, then those in the simulator.
pub fn all() -> Vec<Planted> {
    let rows = ROWS.lines().filter_map(|line| line.strip_prefix("| `")?.split_once("`: "));
    let leases = |id| if OF_LEASES.contains(&id) { Leases::Safe } else { Leases::Random };
    let mut all: Vec<Planted> =
        rows.map(|(id, _)| Planted { id, with: None, leases: leases(id), found: true }).collect();
    all.sort_unstable_by_key(|bug| bug.id);
    let of_simulator = |(id, with, found)| Planted { id, with: Some(with), leases: Leases::Random, found };
    all.extend(IN_SIMULATOR.map(of_simulator));
    all
}
