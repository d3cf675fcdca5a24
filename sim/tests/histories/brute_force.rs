//! Compares the checker with a simple one that tries all orders.

use std::collections::BTreeMap;

use raftkv_sim::checker::{Counterexample, Verdict, check, witness};
use raftkv_sim::history::{Answer, End, History, Operation, Request, Text};
use raftkv_sim::random::Random;

use crate::histories::generate::{Fault, Generated, Shape, below};

const STEPS_MAX: u64 = 1_000_000;

/// Whether the operations have a valid order. Tries every operation that can be next. Operations with unknown outcomes
/// may be left over, because they may never have taken effect.
fn brute_force(left: &[Operation], values: &BTreeMap<Text, Text>) -> bool {
    let end = |operation: &Operation| match operation.end {
        End::Ok { at, .. } => at,
        _ => u32::MAX,
    };
    let first_end = left.iter().map(end).min().unwrap_or(u32::MAX);
    first_end == u32::MAX
        || (0..left.len()).any(|at| {
            let mut values = values.clone();
            left[at].call < first_end && fits(&left[at], &mut values) && {
                let mut left = left.to_vec();
                left.remove(at);
                brute_force(&left, &values)
            }
        })
}

/// Whether the operations of a history have a valid order. Failed ones are ignored.
fn has_order(history: &History) -> bool {
    let done = |operation: &&Operation| !matches!(operation.end, End::Fail { .. });
    let done: Vec<Operation> = history.operations().iter().filter(done).cloned().collect();
    brute_force(&done, &BTreeMap::new())
}

/// Applies `operation`. Returns whether its answer is the one in the history.
fn fits(operation: &Operation, values: &mut BTreeMap<Text, Text>) -> bool {
    let key = operation.request.key();
    let before = values.get(key).cloned();
    let (after, expected) = match &operation.request {
        Request::Get { .. } => (before.clone(), Answer::Value(before)),
        Request::Put { value, .. } => (value.clone(), Answer::Done),
        Request::Append { value, .. } => {
            let grown = before.map_or_else(String::new, |before| before.to_string()) + value;
            (Some(grown.into()), Answer::Done)
        }
        Request::Delete { .. } => (None, Answer::Done),
        Request::Cas { expect, value, .. } if before == *expect => (value.clone(), Answer::Succeeded(true)),
        Request::Cas { .. } => (before, Answer::Succeeded(false)),
    };
    match after {
        Some(value) => values.insert(key.clone(), value),
        None => values.remove(key),
    };
    !matches!(&operation.end, End::Ok { answer, .. } if *answer != expected)
}

fn tiny(random: &mut Random) -> Shape {
    let values = [&["a"][..], &["a", "b"], &["", "a", "aa"], &["a", "b", "ab", "ba"], &["", "x"]];
    let faults = [
        Fault::StaleRead,
        Fault::LostWrite,
        Fault::DoubleApply,
        Fault::WrongCas,
        Fault::Garbage,
        Fault::Garbage,
    ];
    let operations = 2 + below(random, 6);
    let mut weights = [2, 0, 0, 0, 0];
    for weight in &mut weights {
        *weight += [0, 1, 3][below(random, 3)];
    }
    Shape {
        operations,
        clients: 1 + below(random, 4),
        keys: 1 + below(random, 2) * below(random, 2),
        weights,
        values: values[below(random, values.len())].iter().map(|value| (*value).to_owned()).collect(),
        info_permille: [0, 100, 400][below(random, 3)],
        fail_permille: [0, 0, 150][below(random, 3)],
        fault: (below(random, 3) > 0)
            .then(|| (below(random, operations), faults[below(random, faults.len())])),
    }
}

/// Random calls, ends and answers. Most of these histories make no sense.
fn chaos(random: &mut Random) -> History {
    const TEXTS: [&str; 5] = ["a", "b", "", "ab", "aa"];
    let (operations, texts) = (1 + below(random, 6), 1 + below(random, TEXTS.len()));
    let text = |random: &mut Random| TEXTS[below(random, texts)];
    let value = |random: &mut Random| {
        let value = text(random);
        random.chance(800).then_some(value)
    };
    let mut history = History::default();
    let (mut open, mut called): (Vec<u64>, usize) = (Vec::new(), 0);
    let kinds = 1 + below(random, 5);
    while called < operations || !open.is_empty() {
        if called < operations && open.len() < 4 && random.chance(500) {
            let key = "x";
            let request = match below(random, kinds) {
                0 => Request::Get { key },
                1 => Request::Put { key, value: value(random) },
                2 => Request::Cas { key, expect: value(random), value: value(random) },
                3 => Request::Append { key, value: text(random) },
                _ => Request::Delete { key },
            };
            history.invoke(called as u64, request).unwrap();
            open.push(called as u64);
            called += 1;
        } else if !open.is_empty() {
            let process = open.swap_remove(below(random, open.len()));
            let request = &history.operation(history.open(process).unwrap()).request;
            let answer = match request {
                Request::Get { .. } => Answer::Value(value(random)),
                Request::Cas { .. } => Answer::Succeeded(random.chance(500)),
                _ => Answer::Done,
            };
            match below(random, 10) {
                0 => history.fail(process),
                1 | 2 => history.info(process),
                _ => history.ok(process, answer),
            }
            .unwrap();
        }
    }
    history
}

fn text_of(history: &History) -> String {
    let mut bytes = Vec::new();
    history.write(&mut bytes).unwrap();
    String::from_utf8(bytes).unwrap()
}

/// The number of histories to try. `RAFTKV_CHECKER_ROUNDS` overrides it.
fn rounds() -> u64 {
    std::env::var("RAFTKV_CHECKER_ROUNDS")
        .map_or(testkit::cases(2_000, 20_000, 100_000), |rounds| rounds.parse().unwrap())
}

/// Checks `history` with both checkers. Returns whether it is linearizable.
fn agreed(seed: u64, history: &History) -> bool {
    let (truth, verdict) = (has_order(history), check(history, STEPS_MAX));
    let agree = match &verdict {
        Verdict::Linearizable => truth,
        Verdict::NotLinearizable(_) => !truth,
        Verdict::Undecided => false,
    };
    assert!(agree, "seed {seed}: {verdict:?}\n{}", text_of(history));
    truth
}

#[test]
fn finds_the_same_results_as_brute_force() {
    let rounds = rounds();
    let mut legal = 0;
    for seed in 0..rounds {
        let mut random = Random::new(seed);
        let Generated { history, positions, faulty } = tiny(&mut random).generate(random.next_u64());
        let truth = agreed(seed, &history);
        let witness = witness::check(&history, &positions);
        if !faulty {
            assert_eq!(witness, Ok(()), "seed {seed}\n{}", text_of(&history));
        }
        assert!(truth || witness.is_err(), "seed {seed}: the witness passes\n{}", text_of(&history));
        legal += u64::from(truth);
    }
    let illegal = rounds - legal;
    eprintln!("{legal} linearizable, {illegal} not");
    assert!(legal > rounds / 10 && illegal > rounds / 10, "{legal} linearizable, {illegal} not");
}

#[test]
fn finds_the_same_results_as_brute_force_for_random_answers() {
    let rounds = rounds();
    let legal: u64 = (0..rounds).map(|seed| u64::from(agreed(seed, &chaos(&mut Random::new(seed))))).sum();
    let illegal = rounds - legal;
    eprintln!("{legal} linearizable, {illegal} not");
    assert!(legal > rounds / 10 && illegal > rounds / 10, "{legal} linearizable, {illegal} not");
}

/// Whether a history has a valid order if only the answers in `known` are considered.
fn has_order_of(history: &History, known: &[usize]) -> bool {
    let mut history = history.operations().to_vec();
    for (at, operation) in history.iter_mut().enumerate() {
        if !known.contains(&at) && matches!(operation.end, End::Ok { .. }) {
            operation.end = End::Info { at: None };
        }
    }
    history.retain(|operation| !matches!(operation.end, End::Fail { .. }));
    brute_force(&history, &BTreeMap::new())
}

#[test]
fn counterexamples_are_minimal() {
    let rounds = rounds();
    let mut found = 0;
    for seed in 0..rounds / 6 {
        let history = chaos(&mut Random::new(seed));
        let Verdict::NotLinearizable(counterexample) = check(&history, STEPS_MAX) else { continue };
        found += 1;
        let Counterexample { calls, text } = counterexample;
        assert!(!has_order_of(&history, &calls), "seed {seed}: {text}\n{}", text_of(&history));
        for omitted in &calls {
            let fewer: Vec<usize> = calls.iter().copied().filter(|call| call != omitted).collect();
            assert!(has_order_of(&history, &fewer), "seed {seed}: #{omitted} can be omitted: {text}");
        }
    }
    assert!(found > rounds / 30, "{found} counterexamples");
}

/// Checks a history with a step limit, so that a slower search makes the test fail.
fn decided(shape: &Shape, seed: u64, steps_per_operation: f64) -> bool {
    let Generated { history, .. } = shape.generate(seed);
    let steps_max = (history.operations().len() as f64 * steps_per_operation) as u64;
    match check(&history, steps_max) {
        Verdict::Linearizable => true,
        Verdict::NotLinearizable(_) => false,
        Verdict::Undecided => panic!("not decided within {steps_max} steps: {shape:?}, seed {seed}"),
    }
}

fn shape(operations: usize, clients: usize, keys: usize, weights: [u32; 5]) -> Shape {
    let (values, fault) = (Vec::new(), None);
    Shape { operations, clients, keys, weights, values, info_permille: 10, fail_permille: 10, fault }
}

/// Checks the history of `shape` and histories with each fault, all with the same step limit.
fn decides_with_faults(shape: &Shape, faults: &[Fault], steps_per_operation: f64) {
    assert!(decided(shape, 0, steps_per_operation));
    for fault in faults {
        // Concurrent operations can hide a fault.
        let mut bad = 0;
        for seed in 0..3 {
            let fault = Some((shape.operations / 2, *fault));
            bad += u32::from(!decided(&Shape { fault, ..shape.clone() }, seed, steps_per_operation));
        }
        assert!(bad > 0, "{fault:?} was not found");
    }
}

#[test]
fn ten_clients_on_ten_keys_take_few_steps() {
    for weights in [[5, 3, 0, 1, 1], [5, 3, 2, 1, 1]] {
        let faults = [Fault::StaleRead, Fault::Garbage];
        decides_with_faults(&shape(1_000, 10, 10, weights), &faults, 100.0);
    }
}

#[test]
#[ignore = "ci tier"]
fn many_unknown_writes_take_few_steps() {
    let shape = Shape { info_permille: 300, ..shape(1_000, 10, 2, [5, 3, 0, 1, 0]) };
    decides_with_faults(&shape, &[Fault::Garbage], 1_000.0);
}

#[test]
fn an_undecided_history_does_not_pass() {
    let history = Shape { info_permille: 0, ..shape(100, 5, 1, [1, 1, 0, 0, 0]) }.generate(1).history;
    assert!(matches!(check(&history, 1), Verdict::Undecided));
}
