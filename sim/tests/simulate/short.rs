//! The runs of `cargo test`. They are short, because its simulator is not optimised.

use std::path::PathBuf;

use raftkv_sim::plan::{Fault, Plan};
use raftkv_sim::scenario::{Fixed, StoreKind};

use crate::program::{Exits, PROGRAM, save, sim};

const CLUSTERS: u64 = 24;
/// How long faults and clients go on. In a whole run, that is 4 to 12 s.
const CHAOS_NS: u64 = 1_500_000_000;

/// The beginning of a seed's run. The cluster is then healed and checked as in a whole run, also for linearizability.
fn short_plan(seed: u64) -> Plan {
    let mut plan = Plan::draw(seed, Fixed { store: StoreKind::Sled, ..Fixed::default() });
    plan.scenario.chaos_ns = CHAOS_NS;
    plan.faults.retain(|fault| fault.at_ns < CHAOS_NS);
    plan.operator.clear();
    // They would double the length of a run. The sweeps have them.
    plan.races.clear();
    plan
}

#[test]
fn randomized_clusters_on_sled_are_linearizable() {
    let plans: Vec<PathBuf> =
        (0..CLUSTERS).map(|seed| save(&format!("short-{seed}"), &short_plan(seed))).collect();
    // Its progress and its failures go directly to the terminal.
    let status = sim("run --plan").args(plans).status().unwrap();
    assert!(
        status.success(),
        "to replay a failure without another build, type {PROGRAM} in place of `cargo sim`"
    );
}

#[test]
fn those_clusters_have_every_family_of_faults() {
    let plans: Vec<Plan> = (0..CLUSTERS).map(short_plan).collect();
    let expect = |family: &str, is_of_it: fn(&Fault) -> bool| {
        let runs = plans.iter().filter(|plan| plan.faults.iter().any(|it| is_of_it(&it.fault))).count();
        assert!(runs >= 3, "only {runs} runs have {family}");
    };
    expect("crashes", |fault| matches!(fault, Fault::Crash { .. } | Fault::PowerCut { .. }));
    expect("partitions", |fault| matches!(fault, Fault::Cut { .. }));
    expect("clock skew", |fault| {
        matches!(fault, Fault::ClockStep { .. } | Fault::ClockDrift { .. } | Fault::ClockFreeze { .. })
    });
    expect("disk faults", |fault| {
        matches!(fault, Fault::DiskFails { .. } | Fault::DiskFull { .. } | Fault::Damage { .. })
    });
}

#[test]
fn a_run_is_replayed_exactly() {
    sim("determinism").arg(save("short-replayed", &short_plan(0))).exits(0);
}
