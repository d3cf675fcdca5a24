//! The user's types and functions, behind encoded values.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use raft::internal::{ValueError, encode_intact, is_same_value};
use raft::machine::raw::{AppliedCommand, ApplyError, Instance, UnknownFields, Versions};
use raft::machine::{Machine, decode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::leaves::differences;
use super::{Check, CheckFinal, CheckTimer, Draw, StartTasks, Step, Timer, kinds};
use crate::random::Random;

/// The rule that the library checks before it sends a command or a response, or writes a snapshot.
pub(super) const INTACT: &str = "a value must come back as it was";

/// Which of the two programs of a test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Side {
    Old,
    New,
}

type DrawEncoded = dyn Fn(&mut Random, &Instance) -> Result<Bytes, String> + Send + Sync;
type CheckEncoded = dyn Fn(&Instance, &AppliedCommand, &Instance) + Send + Sync;

/// A program that members can run. Its functions take the values of its newest version.
pub(crate) struct Program {
    pub(super) versions: Arc<Versions>,
    /// The kinds of its command.
    pub(super) kinds: Vec<kinds::Kind>,
    draw: Option<Box<DrawEncoded>>,
    /// Gets the states before and after a command.
    pub(super) check: Box<CheckEncoded>,
    /// Says where a state would come back from a snapshot as another one.
    pub(super) check_state: fn(&Instance) -> Result<(), ValueError>,
    /// The order of a map's entries is no difference.
    pub(super) is_same_response: fn(&[u8], &[u8]) -> bool,
    pub(super) show_state: fn(&Instance) -> String,
    pub(super) show_command: fn(&[u8]) -> String,
    pub(super) show_response: fn(&[u8]) -> String,
}

impl Program {
    pub(crate) fn new<M: Machine>(
        draw: Option<Draw<M>>,
        check: Check<M>,
        check_timer: CheckTimer<M>,
    ) -> Self {
        let draw = draw.map(|draw| -> Box<DrawEncoded> {
            Box::new(move |random, state| Ok(encode_intact(&draw(random, &typed(state)))?.into()))
        });
        let check = move |before: &Instance, applied: &AppliedCommand, after: &Instance| {
            if applied.is_timer {
                let context = &applied.context();
                return check_timer(&Timer { before: &*typed(before), context, after: &*typed(after) });
            }
            check(&Step {
                before: &*typed(before),
                command: &or_panic(decode(&applied.command)),
                context: &applied.context(),
                response: &or_panic(decode(&applied.response)),
                after: &*typed(after),
            });
        };
        Self {
            versions: Arc::new(Versions::of::<M>()),
            kinds: kinds::kinds::<M::Command>(),
            draw,
            check: Box::new(check),
            check_state: |state| encode_intact(&*typed::<M>(state)).map(drop),
            is_same_response: is_same_value::<M::Response>,
            show_state: |state| show(&*typed::<M>(state)),
            show_command: show_encoded::<M::Command>,
            show_response: show_encoded::<M::Response>,
        }
    }

    /// The command of an entry, for people.
    pub(super) fn show_cause(&self, applied: &AppliedCommand) -> String {
        if applied.is_timer {
            format!("`on_deadline` at {:?}", applied.time)
        } else {
            (self.show_command)(&applied.command)
        }
    }

    pub(super) fn version(&self) -> u32 {
        self.versions.newest().number()
    }

    pub(super) fn initial(&self) -> Instance {
        self.versions.newest().initial()
    }

    /// Decodes a state that this program has encoded.
    pub(super) fn load(&self, state: &[u8]) -> Instance {
        or_panic(self.versions.newest().load(state, UnknownFields::Refuse))
    }

    /// A state of any version as this program's readers see it. `None` is that of a new cluster.
    pub(super) fn view(&self, state: Option<&Instance>) -> Result<Instance, String> {
        let Some(state) = state else { return Ok(self.initial()) };
        let loaded = self.versions.get(state.version())?.load(&encoded(state), UnknownFields::Refuse);
        self.versions.upgrade(loaded.map_err(|misfit| misfit.to_string())?, self.version())
    }
}

/// What a test simulates.
pub(crate) struct Test {
    /// The program that members begin with, in a test of an upgrade.
    pub(crate) old: Option<Program>,
    pub(crate) new: Program,
    /// The names of fields that may be lost, and of commands that may change.
    pub(crate) intended: &'static [&'static str],
    /// The type on an operator's pods, unless this is the test of an upgrade.
    pub(crate) on_pods: Option<super::OnPods>,
    pub(crate) tasks: Option<Arc<StartTasks>>,
    pub(crate) final_check: Option<Box<CheckFinal>>,
}

impl Test {
    pub(super) fn program(&self, side: Side) -> &Program {
        self.old.as_ref().filter(|_| side == Side::Old).unwrap_or(&self.new)
    }

    /// The program that defines what this version does.
    pub(super) fn owner(&self, version: u32) -> &Program {
        self.old.as_ref().filter(|old| old.version() == version).unwrap_or(&self.new)
    }

    /// The command that an operation calls on the members with the old and with the new program, if its client has last read these
    /// states from them. The error says why the library would refuse it.
    pub(super) fn commands(
        &self,
        seed: u64,
        number: u32,
        [old, new]: [&Instance; 2],
    ) -> Result<[Bytes; 2], String> {
        let draw = |program: &Program, state| {
            let mut random = Random::stream(seed, &format!("operation {number}"));
            program.draw.as_ref().map(|draw| draw(&mut random, state)).transpose()
        };
        let old = draw(self.program(Side::Old), old)?.unwrap_or_default();
        if self.old.is_none() {
            return Ok([old.clone(), old]);
        }
        // The new program also gets old commands, or a mixed cluster might refuse all that it calls.
        let kept = self.new.versions.newest().read_command(&old).ok().map(Bytes::from);
        let is_kept = kept.is_some() && Random::stream(seed, &format!("old command {number}")).chance(400);
        let drawn = if is_kept { None } else { draw(&self.new, new)? };
        Ok([old.clone(), drawn.or(kept).unwrap_or(old)])
    }
}

pub(super) fn or_panic<T>(result: Result<T, impl std::fmt::Display>) -> T {
    result.unwrap_or_else(|error| panic!("{error}"))
}

pub(super) fn encoded(state: &Instance) -> Bytes {
    let mut bytes = Vec::new();
    or_panic(state.write_to(&mut bytes));
    bytes.into()
}

/// A state as an `M`. It may be of the other program's type for the same version.
fn typed<M: Machine>(state: &Instance) -> Cow<'_, M> {
    state.downcast().map_or_else(|| Cow::Owned(or_panic(decode(&encoded(state)))), Cow::Borrowed)
}

/// A timer has no response.
fn show_encoded<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> String {
    if bytes.is_empty() {
        return "none".to_owned();
    }
    decode::<T>(bytes).map_or_else(|error| format!("({error})"), |value| show(&value))
}

/// Shows a value in the way of `{:?}`, also if its type does not implement `Debug`.
fn show(value: &impl Serialize) -> String {
    const LENGTH_MAX: usize = 400;
    let mut text = format!("{:?}", serde_fmt::to_debug(value));
    if let Some((end, _)) = text.char_indices().nth(LENGTH_MAX) {
        text.truncate(end);
        text.push('…');
    }
    text
}

/// One line for each value, with its name.
pub(super) fn lines<'a>(values: impl IntoIterator<Item = (&'a str, String)>) -> String {
    values.into_iter().map(|(name, value)| format!("\n    {:<17}{value}", format!("{name}:"))).collect()
}

/// The effect of a command.
pub(super) struct Effect {
    /// Encoded.
    pub(super) response: Bytes,
    pub(super) after: Instance,
}

impl Effect {
    /// Applies a command to a state.
    pub(super) fn of(mut state: Instance, applied: &AppliedCommand) -> Result<Self, ApplyError> {
        let context = applied.context();
        let response = match applied.is_timer {
            true => state.on_deadline(&context).map(|()| Bytes::new()).map_err(ApplyError::Panicked)?,
            false => state.apply(&applied.command, UnknownFields::Refuse, &context)?.into(),
        };
        Ok(Self { response, after: state })
    }

    /// Does the same for a command that a node has applied to this state.
    pub(super) fn again(state: Instance, applied: &AppliedCommand) -> Self {
        Self::of(state, applied).unwrap_or_else(|error| panic!("the command at {}: {error:?}", applied.index))
    }

    pub(super) fn is(&self, other: &Self, program: &Program) -> bool {
        (program.is_same_response)(&self.response, &other.response)
            && encoded(&self.after) == encoded(&other.after)
    }

    /// Says where two effects differ. The states that a message shows may be cut off before that.
    pub(super) fn differences(&self, other: &Self) -> String {
        let states = [self, other].map(|effect| encoded(&effect.after));
        if states[0] == states[1] {
            return differences("the response", &self.response, &other.response);
        }
        differences("the state", &states[0], &states[1])
    }

    pub(super) fn show(&self, program: &Program) -> String {
        format!(
            "response {}, then {}",
            (program.show_response)(&self.response),
            (program.show_state)(&self.after)
        )
    }
}
