//! Finds out which rule of [`Machine`](raft::machine::Machine) a type breaks, by experiments with the commands so far.

use raft::machine::raw::Instance;

use super::log::{Log, Recorded, converted};
use super::other_time::at_other_time;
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
                     effects on different nodes. Use `context.time()` or `context.calendar_time()`.";
const COMPLETE: &str = "a snapshot must contain the whole state";
const FORGOTTEN: &str = "a field is missing in the snapshot: after a restart, the state is not the same as before. Look for a \
                         field with `#[serde(skip)]`, or one that your own `Serialize` leaves out.";

/// Finds out why a node differs from the reference at or before `index`. `None` if the type breaks no rule.
pub(super) fn cause(test: &Test, node: u8, log: &Log, index: u64) -> Option<Failure> {
    let mut steps = log.range(..=index);
    steps.try_fold(None, |machine, (_, step)| examine(test, node, machine, step).map(Some)).err()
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
    let values = || [("state", (program.show_state)(&machine)), ("command", program.show_cause(applied))];
    let failure =
        |rule: &str, why: &str, [(name, one), (other_name, other)]: [(&'static str, &Effect); 2]| {
            let effects = [
                (name, one.show(program)),
                (other_name, other.show(program)),
                ("difference", one.differences(other)),
            ];
            Failure::new(rule, format!("{why}{}", lines(values().into_iter().chain(effects))))
        };
    let repeat = |apply: &dyn Fn() -> Effect| -> [Effect; ATTEMPTS] { std::array::from_fn(|_| apply()) };

    let [effect, again @ ..] = repeat(&|| Effect::again(machine.clone(), applied));
    if let Some(other) = again.iter().find(|other| !other.is(&effect, program)) {
        return Err(failure(DETERMINISTIC, RANDOM, [("first time", &effect), ("second time", other)]));
    }
    let saved = encoded(&machine);
    let [loaded, again @ ..] = repeat(&|| Effect::again(program.load(&saved), applied));
    if let Some(other) = again.iter().find(|other| !other.is(&loaded, program)) {
        return Err(failure(DETERMINISTIC, ORDER, [("on one node", &loaded), ("on another", other)]));
    }
    if !effect.is(&loaded, program) {
        let effects = [("usually", &effect), ("after a restart", &loaded)];
        return Err(failure(COMPLETE, FORGOTTEN, effects).seen_in([Witness::Snapshot { node }]));
    }
    let later = repeat(&|| at_other_time(|| Effect::again(machine.clone(), applied)));
    if let Some(other) = later.iter().find(|other| !other.is(&effect, program)) {
        return Err(failure(DETERMINISTIC, CLOCK, [("now", &effect), ("on another day", other)]));
    }
    if !(program.is_same_response)(&effect.response, &applied.response)
        || hash(&encoded(&effect.after)) != step.state
    {
        let earlier = format!("response {}", (program.show_response)(&applied.response));
        let effects = [("earlier", earlier), ("now", effect.show(program))];
        return Err(Failure::new(
            DETERMINISTIC,
            format!("{CLOCK}{}", lines(values().into_iter().chain(effects))),
        ));
    }
    Ok(effect.after)
}
