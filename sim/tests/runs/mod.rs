//! Plans, which are drawn from a seed, saved, loaded and made smaller; and the processes that run them.

mod processes;
mod random;
mod scenario;
mod shrink;

use raftkv_sim::nemesis;
use raftkv_sim::plan::{Cut, FORMAT, Fault, Operation, OperationKind, Plan, ScheduledFault, Target};
use raftkv_sim::scenario::{Fixed, OperationMix, Scenario};
use raftkv_sim::workload::draw::{OPERATIONS_MAX, operations};

#[test]
fn a_plan_survives_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("plan.json");
    for seed in 0..50 {
        let plan = Plan::draw(seed, Fixed::default());
        plan.save(&path).unwrap();
        assert_eq!(Plan::load(&path).unwrap(), plan);
    }
}

#[test]
fn errors_name_the_file_and_its_problem() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("plan.json");
    let mut plan = Plan::draw(1, Fixed::default());
    plan.format = 99;
    plan.save(&path).unwrap();
    let error = Plan::load(&path).unwrap_err().to_string();
    assert!(error.contains("plan.json: a plan of format 99"), "{error}");

    plan.format = FORMAT;
    plan.faults = vec![ScheduledFault {
        number: 0,
        at_ns: 0,
        fault: Fault::Pause { node: Target::Node(9), for_ns: 1 },
    }];
    plan.save(&path).unwrap();
    let error = Plan::load(&path).unwrap_err().to_string();
    assert!(error.contains("fault 0 names node 9"), "{error}");

    std::fs::write(&path, "{").unwrap();
    let error = Plan::load(&path).unwrap_err().to_string();
    assert!(error.contains("not a plan"), "{error}");
}

#[test]
fn the_format_is_checked_before_the_content() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("plan.json");
    std::fs::write(&path, r#"{"format": 0, "anything": "else"}"#).unwrap();
    let error = Plan::load(&path).unwrap_err().to_string();
    assert!(error.contains("a plan of format 0; this build reads formats 7 to 12"), "{error}");
}

#[test]
fn impossible_settings_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("plan.json");
    let error_after = |edit: fn(&mut Plan)| {
        let mut plan = Plan::draw(2, Fixed::default());
        edit(&mut plan);
        plan.save(&path).unwrap();
        Plan::load(&path).unwrap_err().to_string()
    };
    assert!(error_after(|plan| plan.scenario.network.buffer_bytes = 0).contains("buffer_bytes"));
    assert!(error_after(|plan| plan.scenario.raft.heartbeat_ticks = 500).contains("heartbeat_ticks"));
    assert!(error_after(|plan| plan.scenario.clocks[0].drift_ppm = 1_000_000).contains("drift_ppm"));
    assert!(error_after(|plan| plan.scenario.clocks[0].offset_ns = u64::MAX).contains("offset_ns"));
    assert!(error_after(|plan| plan.scenario.chaos_ns = u64::MAX).contains("chaos_ns"));
}

#[test]
fn the_numbers_of_faults_must_differ() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("plan.json");
    let mut plan = Plan::draw(2, Fixed::default());
    assert!(plan.faults.len() > 2, "{}", plan.faults.len());
    plan.faults.iter_mut().for_each(|fault| fault.number = 0);
    plan.save(&path).unwrap();
    let error = Plan::load(&path).unwrap_err().to_string();
    assert!(error.contains("two faults have one number"), "{error}");
}

#[test]
fn removing_faults_does_not_change_the_operations() {
    let with = Plan::draw(5, Fixed::default());
    let mut scenario = with.scenario.clone();
    scenario.faults.clear();
    scenario.lease = None;
    assert!(nemesis::draw::faults(5, &scenario).is_empty());
    assert_eq!(operations(5, &scenario), with.operations);
}

#[test]
fn operations_have_unique_numbers_and_the_chosen_kinds() {
    for seed in 0..100 {
        let mut scenario = Scenario::draw(seed, Fixed::default());
        scenario.workload.readers = 0;
        scenario.workload.mix = OperationMix { put: 3, delete: 1, ..OperationMix::default() };
        let operations = operations(seed, &scenario);
        assert!(operations.len() as u64 <= OPERATIONS_MAX);
        let put = |o: &&Operation| matches!(o.kind, OperationKind::Put { .. });
        let deletes = operations.iter().filter(|o| matches!(o.kind, OperationKind::Delete { .. })).count();
        assert_eq!(operations.iter().filter(put).count() + deletes, operations.len());
        assert!(operations.iter().enumerate().all(|(i, o)| o.number as usize == i + 1));
        assert!(operations.iter().all(|o| (1..=scenario.workload.clients).contains(&o.client)));
    }
}

#[test]
fn faults_are_sorted_and_hit_existing_nodes() {
    for seed in 0..300 {
        let scenario = Scenario::draw(seed, Fixed::default());
        let faults = nemesis::draw::faults(seed, &scenario);
        assert!(faults.is_sorted_by_key(|fault| fault.at_ns));
        assert!(faults.is_empty() || !scenario.faults.is_empty() || scenario.lease.is_some());
        for scheduled in &faults {
            let nodes = scheduled.fault.nodes();
            assert!(nodes.iter().all(|id| (1..=scenario.machines()).contains(id)), "{scheduled:?}");
            assert!(!matches!(&scheduled.fault, Fault::Cut { cut: Cut::Isolated(all), .. }
                if all.len() == usize::from(scenario.machines())));
        }
    }
}
