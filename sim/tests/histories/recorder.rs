//! The history that the simulated clients record, and the positions of its operations.

use raftkv_sim::checker::witness::{self, Position};
use raftkv_sim::history::{Answer, Request};
use raftkv_sim::workload::record::{Effects, Open, Recorder};
use raftkv_sim::workload::{suffix_of, value_of, writer_of};

fn put(recorder: &Recorder, number: u32, value: &str) -> Open {
    recorder.invoke(number, Request::Put { key: "k0", value: Some(value) })
}

#[test]
fn finds_the_positions_of_unknown_writes_and_detects_lost_writes() {
    let recorder = Recorder::default();
    let mut effects = Effects::default();
    let first = put(&recorder, 1, "v1");
    recorder.ok(first, Answer::Done, 1, true);
    let unknown = put(&recorder, 2, "v2");
    recorder.info(unknown);
    let read = recorder.invoke(3, Request::Get { key: "k0" });
    recorder.ok(read, Answer::Value(Some("v2")), 2, false);
    effects.written.found(1, 1, "k0").unwrap();
    effects.written.found(2, 2, "k0").unwrap();
    let positions = recorder.positions(&effects).unwrap();
    recorder.with_history(|history| assert_eq!(witness::check(history, &positions), Ok(())));
    let failure = recorder.positions(&Effects::default()).unwrap_err();
    assert_eq!(failure.rule, "no acknowledged write is lost");
}

#[test]
fn unknown_deletes_get_the_unclaimed_revisions() {
    let recorder = Recorder::default();
    let delete = || recorder.invoke(0, Request::Delete { key: "k0" });
    let (done, unknown, never) = (delete(), delete(), delete());
    recorder.ok(done, Answer::Done, 2, true);
    recorder.info(unknown);
    recorder.info(never);
    let mut effects = Effects::default();
    effects.removed.insert("k0".into(), vec![2, 4]);
    let at = |index| Some(Position { index, sub: 0 });
    assert_eq!(recorder.positions(&effects).unwrap(), [at(2), at(4), None]);
}

#[test]
fn operations_without_effect_are_ordered_by_their_calls() {
    let recorder = Recorder::default();
    let cas = || recorder.invoke(9, Request::Cas { key: "k0", expect: Some("x"), value: Some("v9") });
    let first = cas();
    recorder.ok(first, Answer::Succeeded(false), 5, false);
    let read = recorder.invoke(10, Request::Get { key: "k0" });
    recorder.ok(read, Answer::Value(None), 5, false);
    let second = cas();
    recorder.ok(second, Answer::Succeeded(false), 5, false);
    let positions = recorder.positions(&Effects::default()).unwrap();
    assert!(positions.is_sorted());
    recorder.with_history(|history| assert_eq!(witness::check(history, &positions), Ok(())));
}

#[test]
fn a_value_contains_the_number_of_its_last_writer() {
    assert_eq!(writer_of(&value_of(17, 0)), Some(17));
    assert_eq!(writer_of(&format!("{}{}", value_of(17, 100), suffix_of(4))), Some(4));
    assert_eq!(writer_of(&format!("{}{}", suffix_of(3), suffix_of(21))), Some(21));
    assert_eq!(value_of(17, 100).len(), 100);
    assert_eq!(writer_of("else"), None);
}
