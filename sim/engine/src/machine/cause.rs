//! Finds out which rule of [`Machine`](raft::machine::Machine) a type breaks, by experiments with the commands so far.

use raft::machine::raw::Instance;

use super::log::{Log, Recorded, converted};
use super::program::{Effect, Test, encoded, lines};
use crate::explain::trace::hash;
use crate::report::{Failure, Witness};

/// How often an experiment is made. Once would often miss a difference: two hash maps with two keys have the same order half of
/// the time.
const ATTEMPTS: usize = 16;

const DETERMINISTIC: &str = "`apply` must always do the same";
const RANDOM: &str = "applied twice to the same state, a command had two effects. Either `apply` uses random numbers: use \
                      `context.random()`. Or it uses the order of a HashMap or HashSet: use BTreeMap or BTreeSet. Or it \
                      changes something outside of the state, such as a static variable.";
const ORDER: &str = "the state contains a HashMap or HashSet, whose order differs between the nodes. Use BTreeMap or \
                     BTreeSet.";
const CLOCK: &str = "`apply` reads a clock, or something else outside of the state, so the same command has different \
                     effects on different nodes. Use `context.time()`.";
const COMPLETE: &str = "a snapshot must contain the whole state";
const FORGOTTEN: &str = "a field is missing in the snapshot: after a restart, the state is not the same as before. Look for a \
                         field with `#[serde(skip)]`, or one that your own `Serialize` leaves out.";

/// Finds out why a node differs from the reference at or before `index`.
pub(super) fn cause(test: &Test, node: u8, log: &Log, index: u64) -> Failure {
    let mut machine: Option<Instance> = None;
    for (_, step) in log.range(..=index) {
        match examine(test, node, machine, step) {
            Ok(after) => machine = Some(after),
            Err(failure) => return failure,
        }
    }
    let text = format!(
        "the nodes have different states at entry {index}, although `apply` always has the same effect"
    );
    Failure::new("state machine safety", text)
}

/// Returns the state after a step, if the step breaks no rule.
fn examine(test: &Test, node: u8, before: Option<Instance>, step: &Recorded) -> Result<Instance, Failure> {
    let program = test.owner(step.version);
    let Some((_, applied)) = &step.call else {
        let states: [_; ATTEMPTS] = std::array::from_fn(|_| converted(test, before.as_ref(), step.version));
        let [first, ..] = &states;
        if states.iter().all(|state| hash(&encoded(state)) == step.state) {
            return Ok(first.clone());
        }
        let text = "the function in `Machine::previous` gives different states on different nodes. Like `apply`, it must not use \
                    clocks, random numbers or hash maps.";
        return Err(Failure::new("the conversion must always do the same", text.to_owned()));
    };
    let machine = before.unwrap_or_else(|| program.initial());
    let failure = |rule: &str, why: &str, effects: [(&'static str, String); 2]| {
        let values = [("state", (program.show_state)(&machine)), ("command", program.show_cause(applied))];
        Failure::new(rule, format!("{why}{}", lines(values.into_iter().chain(effects))))
    };
    let effects = |copy: &dyn Fn() -> Instance| -> [Effect; ATTEMPTS] {
        std::array::from_fn(|_| Effect::again(copy(), applied))
    };
    let differs = |effects: &[Effect]| {
        let other = effects.iter().find(|effect| !effect.is(&effects[0]))?;
        Some([effects[0].show(program), other.show(program)])
    };
    let usual = effects(&|| machine.clone());
    if let Some([one, other]) = differs(&usual) {
        return Err(failure(DETERMINISTIC, RANDOM, [("first time", one), ("second time", other)]));
    }
    let saved = encoded(&machine);
    let loaded = effects(&|| program.load(&saved));
    if let Some([one, other]) = differs(&loaded) {
        return Err(failure(DETERMINISTIC, ORDER, [("on one node", one), ("on another", other)]));
    }
    let [effect, ..] = usual;
    if !effect.is(&loaded[0]) {
        let effects = [("usually", effect.show(program)), ("after a restart", loaded[0].show(program))];
        return Err(failure(COMPLETE, FORGOTTEN, effects).seen_in([Witness::Snapshot { node }]));
    }
    if effect.response != applied.response || hash(&encoded(&effect.after)) != step.state {
        let earlier = format!("response {}", (program.show_response)(&applied.response));
        return Err(failure(DETERMINISTIC, CLOCK, [("earlier", earlier), ("now", effect.show(program))]));
    }
    Ok(effect.after)
}
