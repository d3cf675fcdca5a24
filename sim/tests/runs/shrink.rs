//! Smaller versions of a plan.

use raftkv_sim::plan::{Cut, FORMAT, Fault, Operation, OperationKind, Plan, ScheduledFault, Target};
use raftkv_sim::report::Failure;
use raftkv_sim::scenario::{ClockScenario, Fixed, Scenario};
use raftkv_sim::shrink::simpler::{Gap, gaps, with_gap_closed, with_machines};
use raftkv_sim::shrink::{Part, Signature, halved};

const MILLISECOND: u64 = 1_000_000;
const SECOND: u64 = 1_000 * MILLISECOND;

#[test]
fn the_pauses_of_removed_operations_are_kept() {
    let plan = Plan::draw(3, Fixed::default());
    let smaller = Part::Operations.without(&plan, 0..10);
    assert_eq!(smaller.operations.len(), plan.operations.len() - 10);
    let waits = |plan: &Plan, until: u32| -> u64 {
        let client = plan.operations.iter().find(|operation| operation.number == until).unwrap().client;
        let of_client = plan.operations.iter().filter(|operation| operation.client == client);
        of_client.filter(|operation| operation.number <= until).map(|operation| operation.pause_ns).sum()
    };
    for number in 11..31 {
        assert_eq!(waits(&smaller, number), waits(&plan, number), "#{number}");
    }
}

#[test]
fn removes_clients_with_their_operations_and_keeps_the_numbers_of_faults() {
    let plan = Plan::draw(2, Fixed::default());
    let smaller = Part::Clients.without(&plan, 0..1);
    assert!(smaller.operations.iter().all(|operation| operation.client != 1));
    assert_eq!(Part::Clients.count(&smaller), Part::Clients.count(&plan) - 1);
    let smaller = Part::Faults.without(&plan, 1..2);
    let numbers: Vec<u32> = smaller.faults.iter().map(|fault| fault.number).take(2).collect();
    assert_eq!(numbers, [0, 2]);
}

fn plan() -> Plan {
    let mut scenario = Scenario::draw(4, Fixed { nodes: Some(5), ..Fixed::default() });
    scenario.spares = 2;
    scenario.clocks = (0..7).map(|at| ClockScenario { offset_ns: at, drift_ppm: 0 }).collect();
    let fault = |number, at_ns, fault| ScheduledFault { number, at_ns, fault };
    Plan {
        operator: Vec::new(),
        races: Vec::new(),
        format: FORMAT,
        seed: 4,
        violates: None,
        mutant: None,
        scenario,
        faults: vec![
            fault(0, SECOND, Fault::Pause { node: Target::Node(5), for_ns: 1 }),
            fault(1, 3 * SECOND, Fault::Cut { cut: Cut::Isolated([2, 7].into()), for_ns: 1 }),
        ],
        operations: vec![Operation {
            number: 1,
            client: 1,
            pause_ns: 0,
            at_ns: Some(4 * SECOND),
            kind: OperationKind::GetAt { key: 0, node: 7 },
        }],
    }
}

#[test]
fn removing_machines_removes_their_clocks_and_references() {
    let smaller = with_machines(&plan(), 3, 1);
    let offsets: Vec<u64> = smaller.scenario.clocks.iter().map(|clock| clock.offset_ns).collect();
    assert_eq!(offsets, [0, 1, 2, 5]);
    assert_eq!(smaller.faults.len(), 1);
    assert_eq!(smaller.faults[0].fault, Fault::Cut { cut: Cut::Isolated([2].into()), for_ns: 1 });
    assert_eq!(smaller.operations[0].kind, OperationKind::GetAt { key: 0, node: 3 });
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("plan.json");
    smaller.save(&path).unwrap();
    assert_eq!(Plan::load(&path).unwrap(), smaller);
}

#[test]
fn closing_a_gap_moves_only_later_events() {
    let plan = plan();
    let gaps = gaps(&plan);
    assert_eq!(gaps[0], Gap { ends_at_ns: 3 * SECOND, length_ns: 2 * SECOND });
    let closer = with_gap_closed(&plan, 3 * SECOND, SECOND);
    assert_eq!(closer.faults.iter().map(|fault| fault.at_ns).collect::<Vec<_>>(), [SECOND, 2 * SECOND]);
    assert_eq!(closer.operations[0].at_ns, Some(3 * SECOND));
    assert_eq!(closer.scenario.chaos_ns, plan.scenario.chaos_ns - SECOND);
}

#[test]
fn halves_only_the_durations_of_a_fault() {
    let fault = Fault::Crash {
        node: Target::Node(2),
        down_ns: 33 * MILLISECOND,
        silent: true,
        keeps_unsynced: false,
        again_after_calls: 12,
    };
    let Some(Fault::Crash { node: Target::Node(2), down_ns, silent: true, again_after_calls: 12, .. }) =
        halved(&fault)
    else {
        panic!("not halved")
    };
    assert_eq!(down_ns, 16 * MILLISECOND);
    assert_eq!(halved(&Fault::Pause { node: Target::Leader, for_ns: 3 * MILLISECOND }), None);
}

#[test]
fn failures_are_equal_if_the_rule_and_the_assertion_are() {
    let at = |place: &str, numbers: &str| {
        let text = format!("exit status: 101: thread '<unnamed>' panicked at {place}:\n    {numbers}");
        Signature::of(&Failure::new("panic", text))
    };
    assert_eq!(at("raft/src/core/log.rs:10:5", "commit 7"), at("raft/src/core/log.rs:10:5", "commit 9"));
    assert_ne!(at("raft/src/core/log.rs:10:5", "commit 7"), at("raft/src/core/log.rs:12:5", "commit 7"));
    let of = |rule: &str, detail: &str| Signature::of(&Failure::new(rule, detail));
    assert_eq!(of("liveness", "n1"), of("liveness", "n2"));
    assert_ne!(of("liveness", "n1"), of("exactly once", "n1"));
    let because = |reason: &str| Signature::of(&Failure::new("liveness", "n1").because(reason));
    assert_ne!(because("no node is elected"), because("disks are full"));
}
