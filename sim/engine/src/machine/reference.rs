//! The correct states: one copy of the machine that is never restarted and never leaves memory.
//!
//! It applies each command [at another time](super::other_time). Every command that a node applies is compared with it.
//! If the effect differs, the type breaks one of the rules of
//! [`Machine`](raft::machine::Machine), because all nodes have the same log.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use raft::core::{Index, NodeId, Term};
use raft::machine::raw::{AppliedCommand, ApplyError, Instance, RawObserver};
use raft::state_machine::Applied;

use super::calendar::{Calendars, check_date};
use super::cause::cause;
use super::compatibility::{OldStep, check_new_command};
use super::keys::Keys;
use super::leaves::differences;
use super::log::{Log, Recorded, TASK, TIMER, converted, is_operation, state_at};
use super::other_time::at_other_time;
use super::panics;
use super::program::{Effect, INTACT, Program, Side, Test, encoded, lines};
use crate::check::invariants::Invariants;
use crate::context::RunContext;
use crate::explain::trace::hash;
use crate::report::{Failure, Witness};

/// What a node was asked to call.
struct Called {
    side: Side,
    command: Bytes,
    /// The last entry in the state that the client had read before.
    seen: u64,
}

#[derive(Default)]
struct Known {
    log: Log,
    /// The state after the log; `None` while that is empty.
    machine: Option<Instance>,
    /// By the number of the operation.
    called: BTreeMap<u32, Called>,
    places: BTreeMap<u32, u64>,
    /// The nodes that have run the new program at some time.
    upgraded: BTreeSet<NodeId>,
    /// The terms in which the work of a leader has begun.
    worked: BTreeSet<Term>,
}

pub(super) struct Reference {
    pub(super) test: Arc<Test>,
    pub(super) keys: Keys,
    pub(super) calendars: Calendars,
    context: RunContext,
    founders: BTreeSet<NodeId>,
    invariants: Invariants,
    known: Mutex<Known>,
}

impl Reference {
    pub(super) fn new(test: Arc<Test>, context: &RunContext) -> Self {
        let founders = (1..=context.scenario.nodes).map(|node| NodeId(node.into())).collect();
        Self {
            test,
            keys: Keys::new(context.seed, context.invariants.clone()),
            calendars: Calendars::new(context),
            context: context.clone(),
            founders,
            invariants: context.invariants.clone(),
            known: Mutex::default(),
        }
    }

    /// The commands and switches so far.
    pub(super) fn log(&self) -> Log {
        self.known.lock().log.clone()
    }

    /// The position of an operation's command in the log.
    pub(super) fn place(&self, number: u32) -> Option<u64> {
        self.known.lock().places.get(&number).copied()
    }

    /// The deadline of the newest state, and the time of its last entry, in milliseconds.
    pub(super) fn deadline(&self) -> Option<(u64, u64)> {
        let known = self.known.lock();
        let deadline = match &known.machine {
            Some(machine) => machine.deadline_ms(),
            None => self.test.new.initial().deadline_ms(),
        };
        let last = known.log.values().rev().find_map(|step| step.call.as_ref());
        Some((deadline.ok()??, last.map_or(0, |(_, applied)| applied.time.as_millis() as u64)))
    }

    /// The hash of the newest state.
    pub(super) fn state_hash(&self) -> Option<u64> {
        self.known.lock().log.values().next_back().map(|step| step.state)
    }

    /// Runs the user's final check on the newest state.
    pub(super) fn final_check(&self) -> Result<(), Failure> {
        let Some(check) = &self.test.final_check else { return Ok(()) };
        let state = self.known.lock().machine.clone().unwrap_or_else(|| self.test.new.initial());
        panics::catch(|| check(&state)).map_err(|panic| {
            let state = lines([("state", (self.test.new.show_state)(&state))]);
            Failure::new("the test's final check", format!("it {panic}{state}"))
        })
    }

    /// Notes that the work of a leader has begun. Returns false if it had already in this term.
    pub(super) fn begin_work(&self, term: Term) -> bool {
        self.known.lock().worked.insert(term)
    }

    pub(super) fn has_worked(&self, term: Term) -> bool {
        self.known.lock().worked.contains(&term)
    }

    /// A node starts with the new program.
    pub(super) fn upgraded(&self, node: u8) {
        self.known.lock().upgraded.insert(NodeId(node.into()));
    }

    /// A node is about to call an operation's command. Returns the command followed by the operation's number, without which
    /// equal commands could not be distinguished.
    pub(super) fn calls(&self, number: u32, side: Side, command: Bytes, seen: u64) -> Vec<u8> {
        if side == Side::New {
            self.report(check_new_command(&self.test, &command));
        }
        let numbered = [&command[..], &number.to_le_bytes()].concat();
        self.known.lock().called.insert(number, Called { side, command, seen });
        numbered
    }

    /// Takes the number of its operation off a command in the log. The command of a task has none.
    fn take_number(&self, known: &Known, command: &mut Bytes) -> u32 {
        let Some((own, number)) = command.split_last_chunk() else { return TASK };
        let number = u32::from_le_bytes(*number);
        // Unless a client has called exactly these bytes under that number, a task has called it. The test of an upgrade has no tasks,
        // and its commands may have been translated.
        if self.test.tasks.is_some() && known.called.get(&number).is_none_or(|called| called.command != own) {
            return TASK;
        }
        command.truncate(own.len());
        number
    }

    pub(super) fn report(&self, result: Result<(), Failure>) {
        self.invariants.check(|_| result);
    }

    fn record(&self, known: &mut Known, index: u64, call: Option<(u32, AppliedCommand)>, after: Instance) {
        let state = hash(&encoded(&after));
        let new_view = match after.version() == self.test.new.version() {
            true => state,
            // `compatibility` reports an error.
            false => self.test.new.view(Some(&after)).map_or(0, |view| hash(&encoded(&view))),
        };
        known.log.insert(index, Recorded { call, version: after.version(), state, new_view });
        known.machine = Some(after);
    }

    /// The first node has applied a command.
    fn add_command(&self, known: &mut Known, number: u32, mut applied: AppliedCommand) {
        let program = self.test.owner(applied.version);
        let before = known.machine.clone().unwrap_or_else(|| program.initial());
        let not_intact = |text: String| {
            self.invariants
                .fail(Failure::new(INTACT, text + &lines([("command", program.show_cause(&applied))])));
        };
        let effect = match at_other_time(|| Effect::of(before.clone(), &applied)) {
            Ok(effect) => effect,
            Err(ApplyError::BadResponse(why)) => {
                return not_intact(format!("a caller gets no response: {why}"));
            }
            Err(error) => panic!("on another day, the command at {} fails: {error:?}", applied.index),
        };
        if let Err(why) = (program.check_state)(&effect.after) {
            not_intact(format!("the state gets no snapshot: {why}"));
        }
        applied.response = effect.response.clone();
        if number == TASK {
            self.context.note(&format!(
                "entry {} is a task's command: {}",
                applied.index,
                program.show_cause(&applied)
            ));
        }
        let seen_in =
            |failure: Failure| failure.seen_in(is_operation(number).then_some(Witness::Operation { number }));
        self.report(check_date(&known.log, &applied).map_err(seen_in));
        self.report(self.calendars.check_year(&applied).map_err(seen_in));
        self.report(check_deadlines(program, &before, &applied, &effect.after));
        if let Some(old) =
            self.test.old.as_ref().filter(|old| old.version() == applied.version && !applied.is_timer)
        {
            let step = OldStep { test: &self.test, old, before: &before, applied: &applied, effect: &effect };
            self.report(step.check().map_err(seen_in));
        }
        if let Some(called) = known.called.get(&number) {
            self.report(self.is_as_called(called, &applied).map_err(seen_in));
        }
        // After a failure, the new program may not be able to read the values.
        if applied.version == self.test.new.version() && self.invariants.broken().is_none() {
            self.report(self.own_check(known, number, &before, &applied, &effect.after).map_err(seen_in));
        }
        known.places.insert(number, applied.index);
        self.record(known, applied.index, Some((number, applied)), effect.after);
    }

    /// The command in the log means to its caller's program what the caller said.
    fn is_as_called(&self, called: &Called, applied: &AppliedCommand) -> Result<(), Failure> {
        let program = self.test.program(called.side);
        let read = || program.versions.newest().read_command(&applied.command);
        if called.command == applied.command || read().is_ok_and(|command| command == called.command) {
            return Ok(());
        }
        let (called, logged) =
            ((program.show_command)(&called.command), (program.show_command)(&applied.command));
        let text = format!("a client called {called}, but version {} has applied {logged}", applied.version);
        Err(Failure::new("no member ignores a field", text))
    }

    /// Runs the user's check.
    fn own_check(
        &self,
        known: &Known,
        number: u32,
        before: &Instance,
        applied: &AppliedCommand,
        after: &Instance,
    ) -> Result<(), Failure> {
        let program = &self.test.new;
        let Err(panic) = panics::catch(|| (program.check)(before, applied, after)) else {
            return Ok(());
        };
        let mut values = lines([
            ("state before", (program.show_state)(before)),
            ("command", program.show_cause(applied)),
            ("cluster time", format!("{:?}", applied.time)),
            ("response", (program.show_response)(&applied.response)),
            ("state after", (program.show_state)(after)),
        ]);
        let states = [before, after].map(encoded);
        if states[0] != states[1] {
            values += &lines([("difference", differences("the state", &states[0], &states[1]))]);
        }
        let outdated = self.outdated(known, number, before).unwrap_or_default();
        Err(Failure::new("the test's own check", format!("it {panic}{values}{outdated}")))
    }

    /// Explains that a command was drawn for an older state than `before`, if that made a difference.
    fn outdated(&self, known: &Known, number: u32, before: &Instance) -> Option<String> {
        let called = known.called.get(&number).filter(|_| self.test.old.is_none())?;
        let [_, now] = self.test.commands(self.context.seed, number, [before; 2]).ok()?;
        let program = &self.test.new;
        let seen = state_at(&self.test, &known.log, called.seen).unwrap_or_else(|| program.initial());
        (now != called.command).then(|| {
            format!(
                "\n    The client chose this command when it had read {}. Other commands have changed the state since \
                 then: now the client would choose {}. If that is the cause, let the command say what to change, or let \
                 `apply` refuse it if the state is not the one that the client has read.",
                (program.show_state)(&seen),
                (program.show_command)(&now)
            )
        })
    }

    /// The first node has applied a switch.
    fn add_switch(&self, known: &mut Known, applied: &Applied, version: u32) {
        let members = applied.configuration.as_ref().map_or_else(|| self.founders.clone(), |it| it.members());
        let index = applied.last.index.0;
        if let (Some(_), Some(member)) = (&known.machine, members.difference(&known.upgraded).next()) {
            let text = format!(
                "entry {index} switches to version {version}, but {member} has never run the new program"
            );
            self.invariants.fail(Failure::new("the switch waits for all members", text));
        }
        let after = at_other_time(|| converted(&self.test, known.machine.as_ref(), version));
        self.record(known, index, None, after);
    }
}

/// A timer fires only when its deadline has come, and moves it. So none fires twice.
fn check_deadlines(
    program: &Program,
    before: &Instance,
    applied: &AppliedCommand,
    after: &Instance,
) -> Result<(), Failure> {
    let failure = |rule: &str, why: &str| {
        let states = [("state before", before), ("state after", after)]
            .map(|(name, state)| (name, (program.show_state)(state)));
        Err(Failure::new(
            rule,
            format!("{why}{}", lines([("command", program.show_cause(applied))].into_iter().chain(states))),
        ))
    };
    let next = match after.deadline_ms() {
        Ok(next) => next,
        Err(_) => return failure("`next_deadline` must not panic", &format!("it {}", panics::last())),
    };
    if at_other_time(|| after.deadline_ms()) != Ok(next) {
        let why = "it reads a clock, or something else outside of the state. Compute the deadline in `apply`, from its `Context`.";
        return failure("`next_deadline` must follow from the state", why);
    }
    if !applied.is_timer {
        return Ok(());
    }
    match before.deadline_ms().ok().flatten() {
        Some(due) if u128::from(due) <= applied.time.as_millis() => {
            match next.is_some_and(|next| next <= due) {
                true => failure(
                    "`on_deadline` must move the deadline",
                    "the next deadline is not later. Handle everything whose deadline is at or before `context.time()`.",
                ),
                false => Ok(()),
            }
        }
        due => failure(
            "a timer fires once, and not early",
            &format!("the deadline is {:?}", due.map(std::time::Duration::from_millis)),
        ),
    }
}

/// Compares one node with the reference.
pub(super) struct NodeObserver {
    pub(super) node: u8,
    pub(super) reference: Arc<Reference>,
}

impl NodeObserver {
    /// Compares the node's state after the entry at `index`, and that entry's command if it was just applied.
    fn compare(&self, known: &Known, index: u64, command: Option<&AppliedCommand>, after: &Instance) {
        let Some((_, step)) = known.log.range(..=index).next_back() else { return };
        let is_same = |applied: &AppliedCommand| {
            let is_same_response = self.reference.test.owner(applied.version).is_same_response;
            step.call.as_ref().is_some_and(|(_, it)| {
                it.command == applied.command && is_same_response(&it.response, &applied.response)
            })
        };
        let Reference { test, invariants, .. } = &*self.reference;
        let witness = [Witness::Applied { node: self.node, index }];
        if step.version != after.version() {
            let text = format!(
                "n{} has version {} at entry {index}, others {}",
                self.node,
                after.version(),
                step.version
            );
            invariants.fail(Failure::new("the version is replicated", text).seen_in(witness));
        } else if (!command.is_none_or(is_same) || step.state != hash(&encoded(after)))
            && invariants.broken().is_none()
        {
            let failure = cause(test, self.node, &known.log, index).unwrap_or_else(|| {
                let expected = state_at(test, &known.log, index).map(|state| encoded(&state)).unwrap_or_default();
                let text = format!(
                    "the nodes have different states at entry {index}, although `apply` always has the same effect{}",
                    lines([("difference", differences("the state", &encoded(after), &expected))])
                );
                Failure::new("state machine safety", text)
            });
            invariants.fail(failure.seen_in(witness));
        }
    }
}

impl RawObserver for NodeObserver {
    fn applied(&self, applied: &AppliedCommand, after: &Instance) {
        let mut known = self.reference.known.lock();
        let mut applied = applied.clone();
        let number = match applied.is_timer {
            true => TIMER,
            false => self.reference.take_number(&known, &mut applied.command),
        };
        if !known.log.contains_key(&applied.index) {
            self.reference.add_command(&mut known, number, applied.clone());
        }
        self.compare(&known, applied.index, Some(&applied), after);
    }

    fn panicked(&self, index: Index, command: Option<&[u8]>, before: &Instance) {
        let program = self.reference.test.owner(before.version());
        let (function, cause) = match command {
            Some(command) => ("apply", (program.show_command)(command)),
            None => ("on_deadline", "none".to_owned()),
        };
        let values = lines([("state before", (program.show_state)(before)), ("command", cause)]);
        let text = format!(
            "`{function}` {}{values}\n    A panic stops all members, here at entry {index}. Refuse a command with a response instead.",
            panics::last()
        );
        let failure = Failure::new("the type must not panic", text);
        self.reference.invariants.fail(failure.seen_in([Witness::Node { node: self.node }]));
    }

    fn switched(&self, applied: &Applied, after: &Instance) {
        let (mut known, index) = (self.reference.known.lock(), applied.last.index.0);
        if !known.log.contains_key(&index) {
            self.reference.add_switch(&mut known, applied, after.version());
        }
        self.compare(&known, index, None, after);
    }

    fn restored(&self, last: Index, after: Option<&Instance>) {
        after.into_iter().for_each(|after| self.compare(&self.reference.known.lock(), last.0, None, after));
    }
}
