use super::*;
use crate::command::KeyValue;

fn changes(revision: Revision, keys: &[&'static str]) -> Changes {
    let kv = |key: &&'static str| KeyValue {
        key: (*key).into(),
        value: "v".into(),
        create_revision: 2,
        mod_revision: revision,
        version: 1,
        lease: None,
    };
    Changes {
        revision,
        changes: (0..).zip(keys).map(|(order, key)| Change::Version { order, kv: kv(key) }).collect(),
    }
}

fn batch(after: Revision, revisions: &[Revision], gap_end: Revision) -> Step {
    let (through, revisions) =
        (revisions[revisions.len() - 1], revisions.iter().map(|it| changes(*it, &["k"])).collect());
    Step::Copy(Batch { after, through, gap_end, revisions, ..Batch::default() })
}

fn then(state: &FollowState, event: Event, revision: Revision) -> Option<FollowState> {
    state.after(&Step::InTurn(state.turn, event), revision)
}

fn following() -> FollowState {
    let begun = then(&FollowState::default(), Event::Follow(7), 1).unwrap();
    assert_eq!(begun.after(&batch(1, &[2], 0), 1), None, "no key is served before its users are known");
    then(&begun, Event::Users(Box::default(), 0), 1).unwrap()
}

#[test]
fn a_batch_applies_only_where_it_continues() {
    let state = following();
    assert!(state.after(&batch(4, &[5, 6], 0), 4).is_some());
    for (step, revision) in [
        (batch(4, &[5, 6], 0), 6),
        (batch(4, &[6], 0), 4),
        (batch(4, &[5, 7], 0), 4),
        (batch(4, &[7, 10], 8), 4),
    ] {
        assert_eq!(state.after(&step, revision), None, "{step:?}");
    }
    let loading = state.after(&batch(4, &[6], 8), 4).unwrap();
    assert!(loading.is_loading(6) && loading.after(&batch(6, &[9], 8), 6).is_some());
    assert_eq!([Event::Cut(Via::Fronts), Event::Force].map(|event| then(&loading, event, 6)), [None, None]);
    let twice = Batch { after: 4, through: 5, revisions: vec![changes(5, &["k", "k"])], ..Batch::default() };
    assert_eq!(twice.fault().unwrap(), "revision 5 changes one key twice");
}

#[test]
fn of_a_promotion_and_its_cancellation_one_happens() {
    let cutting = then(&following(), Event::Cut(Via::Fronts), 9).unwrap();
    assert_eq!(then(&cutting, Event::Promote(10), 9), None, "a revision is missing");
    let steps =
        [Event::Promote(9), Event::CallOff("late".to_owned())].map(|event| Step::InTurn(cutting.turn, event));
    for (first, second, takes_writes) in [(0, 1, true), (1, 0, false)] {
        let decided = cutting.after(&steps[first], 9).unwrap();
        assert_eq!((decided.takes_writes(), decided.after(&steps[second], 9)), (takes_writes, None));
    }
}

#[test]
fn a_fence_that_arrives_after_its_end_has_no_effect() {
    let (open, fence) = (FollowState::default(), |by, turn| Fence { by, turn });
    let lifted = open.after(&Step::Lift(fence(7, 3)), 9).unwrap();
    assert_eq!(lifted.after(&Step::Fence(fence(7, 2)), 9), None);
    let fenced = lifted.after(&Step::Fence(fence(7, 4)), 9).unwrap();
    assert!(!fenced.after(&Step::Lift(fence(7, 3)), 9).unwrap().takes_writes());
    assert_eq!(fenced.after(&Step::Fence(fence(8, 9)), 9), None, "only one standby takes over");
    assert_eq!([7, 8].map(|source| then(&fenced, Event::Follow(source), 9).is_some()), [true, false]);
    assert_eq!(then(&open, Event::Follow(7), 9), None, "a cluster with keys keeps them");
}

#[test]
fn a_recovery_never_changes_which_side_takes_writes() {
    let mut states = vec![FollowState::default(), following()];
    for event in [Event::Cut(Via::Fronts), Event::Promote(1), Event::Return, Event::Finish(String::new())] {
        states.push(then(&states[states.len() - 1], event, 1).unwrap());
    }
    states.push(states[0].after(&Step::Fence(Fence { by: 7, turn: 1 }), 1).unwrap());
    for state in states {
        let recovered = state.recovered().recovered();
        assert_eq!(recovered.takes_writes(), state.takes_writes(), "{state:?}");
        assert_eq!(then(&recovered, Event::Follow(7), 9), None);
        assert_eq!(
            then(&recovered, Event::Force, 9).is_some_and(|it| it.takes_writes()),
            !state.takes_writes()
        );
    }
}

#[test]
fn the_format_does_not_change() {
    let (lease, why) = (LeaseId::new(5).unwrap(), || "x".to_owned());
    let mut all = changes(3, &["k"]);
    all.changes.extend([Change::delete("a".into(), b"b", 2), Change::DeleteKeysOf(lease)]);
    let copy = Batch {
        after: 2,
        through: 3,
        gap_end: 1,
        blank: Some(4),
        leases: vec![(lease, 6)],
        revisions: vec![all],
    };
    let events = [
        Event::Follow(7),
        Event::Compact(8),
        Event::Leases(vec![(lease, None)]),
        Event::Users(Box::default(), 9),
        Event::Cut(Via::Fence),
        Event::Promote(2),
        Event::Force,
        Event::Return,
        Event::Demote(2),
        Event::CallOff(why()),
        Event::Finish(why()),
        Event::Fronts(vec![(NodeId(1), why())]),
        Event::Strand(why()),
    ];
    let others =
        [Step::Copy(copy), Step::Fence(Fence { by: 1, turn: 2 }), Step::Lift(Fence { by: 1, turn: 2 })];
    let steps: Vec<_> = others.into_iter().chain(events.map(|event| Step::InTurn(1, event))).collect();
    steps.iter().for_each(|step| assert_eq!(Step::decode(&step.encode()).as_ref(), Some(step)));
    let mut state = then(&following(), Event::Cut(Via::Fence), 1).unwrap();
    state.lift(Fence { by: 1, turn: 2 });
    let bytes = steps.iter().flat_map(Step::encode).chain(postcard::to_stdvec(&state).unwrap());
    assert_eq!(
        bytes.map(|byte| format!("{byte:02x}")).collect::<String>(),
        "0a0002030101040105060103030000016b017602030100010201610262000202050a0201020a0301020a010100070a010101080a0101020105000a01\
         01030001000000090a010104010a010105020a0101060a0101070a010108020a01010901780a01010a01780a01010b010101780a01010c01780201020700010000000000010102"
    );
}

#[test]
fn a_full_copy_takes_the_deletes_of_its_source() {
    let delete = Change::delete("a".into(), b"z", 4);
    let growth = |gap_end, changes| {
        let revisions = vec![Changes { revision: 5, changes }];
        Step::Copy(Batch { after: 4, through: 5, gap_end, revisions, ..Batch::default() }).growth()
    };
    let mixed = [changes(5, &["k"]).changes, vec![delete.clone()]].concat();
    assert_eq!(growth(0, vec![delete]), Growth::Frees);
    assert_eq!(growth(9, mixed.clone()), Growth::Frees);
    assert_eq!(growth(0, mixed), Growth::Grows);
    assert_eq!(growth(9, changes(5, &["k"]).changes), Growth::Grows);
}
