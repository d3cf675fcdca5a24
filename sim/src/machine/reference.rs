//! The correct states: one copy of the machine that is never restarted and never leaves memory.
//!
//! Every command that a node applies is compared with it. If the effect differs, the type breaks one of the rules of
//! [`Machine`], because all nodes have the same log. Then some experiments with the commands so far find out which rule
//! it is.

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raft::core::Index;
use raft::machine::{Context, Machine, Observer};

use super::encoding::{decoded, encoded, show};
use super::server::{Origin, Tested};
use super::{Step, Test};
use crate::check::invariants::Invariants;
use crate::context::RunContext;
use crate::explain::trace::hash;
use crate::report::{Failure, Witness};

/// A command in the log, with its correct effect.
#[derive(Clone)]
pub(super) struct Recorded {
    pub(super) origin: Origin,
    time: Duration,
    /// Encoded.
    command: Bytes,
    /// Encoded.
    pub(super) response: Bytes,
    /// The hash of the state after it.
    pub(super) state: u64,
}

/// All commands by their position in the log.
pub(super) type Log = BTreeMap<u64, Recorded>;

struct Known<M> {
    log: Log,
    /// The state after the last of them.
    machine: M,
}

pub(super) struct Reference<M: Machine> {
    test: Arc<Test<M>>,
    seed: u64,
    invariants: Invariants,
    known: Mutex<Known<M>>,
}

/// Applies a command. Returns the encoded response.
fn apply<M: Machine>(machine: &mut M, index: u64, step: &Recorded) -> Bytes {
    encoded(&machine.apply(decoded(&step.command), &Context::new(index, step.time)))
}

impl<M: Machine> Reference<M> {
    pub(super) fn new(test: Arc<Test<M>>, context: &RunContext) -> Self {
        let known = Known { log: Log::new(), machine: M::default() };
        let (seed, invariants) = (context.seed, context.invariants.clone());
        Self { test, seed, invariants, known: Mutex::new(known) }
    }

    /// The commands so far.
    pub(super) fn log(&self) -> Log {
        self.known.lock().log.clone()
    }

    fn applied(&self, node: u8, context: &Context, command: &[u8], response: &[u8], after: &M) {
        let index = context.index();
        let (origin, command) = decoded::<(Origin, Bytes)>(command);
        let (_, response) = decoded::<(u64, Bytes)>(response);
        let mut known = self.known.lock();
        if !known.log.contains_key(&index) {
            let (time, command) = (context.time(), command.clone());
            let mut step = Recorded { origin, time, command, response: Bytes::new(), state: 0 };
            let before = known.machine.clone();
            step.response = apply(&mut known.machine, index, &step);
            step.state = hash(&encoded(&known.machine));
            self.check(&known.log, &before, index, &step, &known.machine);
            known.log.insert(index, step);
        }
        let step = &known.log[&index];
        if (step.origin, &step.command, &step.response) != (origin, &command, &response)
            || step.state != hash(&encoded(after))
        {
            let witness = Witness::Applied { node, index };
            self.invariants.fail(cause::<M>(node, &known.log, index).seen_in([witness]));
        }
    }

    /// Runs the user's check.
    fn check(&self, log: &Log, before: &M, index: u64, step: &Recorded, after: &M) {
        let (command, response) = (decoded::<M::Command>(&step.command), decoded(&step.response));
        let context = Context::new(index, step.time);
        let (command, context, response) = (&command, &context, &response);
        let checked = Step { before, command, context, response, after };
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| (self.test.check)(&checked))) {
            let text = format!(
                "{}{}{}",
                message(&*panic),
                lines([
                    ("state before", show(before)),
                    ("command", show(command)),
                    ("response", show(response)),
                    ("state after", show(after))
                ]),
                self.outdated(log, before, step)
            );
            let operation = Witness::Operation { number: step.origin.number };
            self.invariants.fail(Failure::new("the test's own check", text).seen_in([operation]));
        }
    }

    /// Explains that a command was drawn for an older state than `before`, if that made a difference.
    fn outdated(&self, log: &Log, before: &M, step: &Recorded) -> String {
        let now = self.test.command(self.seed, step.origin.number, before);
        if encoded(&now) == step.command {
            return String::new();
        }
        let mut seen = M::default();
        for (&index, step) in log.range(..=step.origin.seen) {
            apply(&mut seen, index, step);
        }
        format!(
            "\n    The client chose this command when it had read {}. Other commands have changed the state since \
             then: now the client would choose {}. Let the command say what to change, or let `apply` refuse it if the \
             state is not the one that the client has read.",
            show(&seen),
            show(&now)
        )
    }
}

/// One line for each value, with its name.
fn lines<'a>(values: impl IntoIterator<Item = (&'a str, String)>) -> String {
    values.into_iter().map(|(name, value)| format!("\n    {:<17}{value}", format!("{name}:"))).collect()
}

fn message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("panicked")
}

/// The effect of a command: its encoded response, and the state after it.
struct Effect<M> {
    response: Bytes,
    after: M,
}

impl<M: Machine> Effect<M> {
    /// Applies a command to several copies of a state. Only one attempt would often miss a difference: two hash maps
    /// with two keys have the same order half of the time.
    fn of(index: u64, step: &Recorded, copy: impl Fn() -> M) -> [Self; 16] {
        std::array::from_fn(|_| {
            let mut after = copy();
            Self { response: apply(&mut after, index, step), after }
        })
    }

    fn is(&self, other: &Self) -> bool {
        self.response == other.response && encoded(&self.after) == encoded(&other.after)
    }

    fn show(&self) -> String {
        format!("response {}, then {}", show(&decoded::<M::Response>(&self.response)), show(&self.after))
    }
}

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
fn cause<M: Machine>(node: u8, log: &Log, index: u64) -> Failure {
    let mut machine = M::default();
    for (&index, step) in log.range(..=index) {
        let failure = |rule: &str, why: &str, effects: [(&'static str, String); 2]| {
            let command = show(&decoded::<M::Command>(&step.command));
            let values = [("state", show(&machine)), ("command", command)];
            Failure::new(rule, format!("{why}{}", lines(values.into_iter().chain(effects))))
        };
        let differs = |effects: &[Effect<M>]| {
            let other = effects.iter().find(|effect| !effect.is(&effects[0]))?;
            Some([effects[0].show(), other.show()])
        };
        let applied = Effect::of(index, step, || machine.clone());
        if let Some([one, other]) = differs(&applied) {
            return failure(DETERMINISTIC, RANDOM, [("first time", one), ("second time", other)]);
        }
        let saved = encoded(&machine);
        let loaded = Effect::of(index, step, || decoded(&saved));
        if let Some([one, other]) = differs(&loaded) {
            return failure(DETERMINISTIC, ORDER, [("on one node", one), ("on another", other)]);
        }
        let [effect, ..] = applied;
        if !effect.is(&loaded[0]) {
            let effects = [("usually", effect.show()), ("after a restart", loaded[0].show())];
            return failure(COMPLETE, FORGOTTEN, effects).seen_in([Witness::Snapshot { node }]);
        }
        if effect.response != step.response || hash(&encoded(&effect.after)) != step.state {
            let earlier = format!("response {}", show(&decoded::<M::Response>(&step.response)));
            return failure(DETERMINISTIC, CLOCK, [("earlier", earlier), ("now", effect.show())]);
        }
        machine = effect.after;
    }
    let text = format!(
        "the nodes have different states at entry {index}, although `apply` always has the same effect"
    );
    Failure::new("state machine safety", text)
}

/// Compares one node with the reference.
pub(super) struct NodeObserver<M: Machine> {
    pub(super) node: u8,
    pub(super) reference: Arc<Reference<M>>,
}

impl<M: Machine> Observer<Tested<M>> for NodeObserver<M> {
    fn applied(&self, context: &Context, command: &[u8], response: &[u8], after: &Tested<M>) {
        self.reference.applied(self.node, context, command, response, &after.0);
    }

    fn restored(&self, last: Index, after: &Tested<M>) {
        let known = self.reference.known.lock();
        let expected = known.log.range(..=last.0).next_back();
        if expected.is_some_and(|(_, step)| step.state != hash(&encoded(after))) {
            let witness = Witness::Applied { node: self.node, index: last.0 };
            self.reference.invariants.fail(cause::<M>(self.node, &known.log, last.0).seen_in([witness]));
        }
    }
}
