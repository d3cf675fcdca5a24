//! The scenario of a seed.

use std::collections::BTreeSet;

use clap::ValueEnum as _;
use raftkv_sim::nemesis;
use raftkv_sim::plan::Fault;
use raftkv_sim::scenario::{FaultKind, Fixed, Leases, Scenario, StoreKind};

#[test]
fn a_scenario_survives_json() {
    for seed in 0..200 {
        let scenario = Scenario::draw(seed, Fixed::default());
        let json = serde_json::to_string(&scenario).unwrap();
        assert_eq!(serde_json::from_str::<Scenario>(&json).unwrap(), scenario);
    }
}

#[test]
fn faults_are_drawn_for_every_number_of_nodes() {
    for (nodes, seed) in (1..=9).flat_map(|nodes| (0..100).map(move |seed| (nodes, seed))) {
        let scenario = Scenario::draw(seed, Fixed { nodes: Some(nodes), ..Fixed::default() });
        let faults = nemesis::draw::faults(seed, &scenario);
        let mut named = faults.iter().flat_map(|scheduled| scheduled.fault.nodes());
        assert!(named.all(|node| (1..=scenario.machines()).contains(&node)), "seed {seed}, {nodes} nodes");
    }
}

#[test]
fn scenarios_are_different_and_repeatable_and_use_all_kinds_of_faults() {
    let mut seen = BTreeSet::new();
    for seed in 0..200 {
        let scenario = Scenario::draw(seed, Fixed::default());
        assert_eq!(scenario, Scenario::draw(seed, Fixed::default()));
        assert_ne!(scenario, Scenario::draw(seed + 1, Fixed::default()));
        seen.extend(scenario.faults);
    }
    assert_eq!(seen.len(), FaultKind::value_variants().len());
}

#[test]
fn fixed_options_do_not_affect_the_others() {
    let fixed = Fixed { nodes: Some(5), store: StoreKind::Memory, ..Fixed::default() };
    let (free, five) = (Scenario::draw(9, Fixed::default()), Scenario::draw(9, fixed));
    assert_eq!(five.nodes, 5);
    assert_eq!((five.network, five.raft), (free.network, free.raft));
}

#[test]
fn clocks_exceed_the_drift_limit_of_leases_only_on_request() {
    let mut with_lease = 0;
    for seed in 0..200 {
        let scenario = Scenario::draw(seed, Fixed::default());
        let Some(lease) = scenario.lease else { continue };
        with_lease += 1;
        assert!(lease.duration_ms > 0 && !lease.exceeds_drift_max);
        let bound = 0..=i64::from(lease.drift_ppm);
        assert!(scenario.clocks.iter().all(|clock| bound.contains(&clock.drift_ppm)), "{scenario:?}");
        for scheduled in nemesis::draw::faults(seed, &scenario) {
            match scheduled.fault {
                Fault::ClockDrift { ppm, .. } => assert!(bound.contains(&ppm), "{ppm}"),
                Fault::ClockStep { .. } | Fault::ClockFreeze { .. } => {
                    panic!("seed {seed}: {scheduled:?}")
                }
                _ => {}
            }
        }
    }
    assert!(with_lease > 40, "{with_lease}");
    let unsafe_leases = Fixed { leases: Leases::Unsafe, ..Fixed::default() };
    assert!(Scenario::draw(1, unsafe_leases).lease.unwrap().exceeds_drift_max);
}
