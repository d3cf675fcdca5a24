//! Simulates clusters that replicate a user's [`Machine`].
//!
//! [`test!`](crate::test) turns a type and a function that draws commands into a test. Each run starts complete nodes
//! ([`raft::machine::Node`]) and clients that call commands and read the state, while faults happen.
//!
//! No second model is needed: [`Machine::apply`] is a function of the state, the command and its [`Context`], so the
//! type is its own specification. Besides the [invariants](crate::check::invariants) of consensus, each run checks that:
//! - `apply` has the same effect on all nodes, and a snapshot loses nothing (`reference`);
//! - every successful command is applied once, and every other one at most once;
//! - the clients' history is linearizable (`workload`).

#[cfg(madsim)]
pub(crate) mod app;
#[cfg(madsim)]
mod client;
#[cfg(madsim)]
mod encoding;
#[cfg(madsim)]
mod reference;
#[cfg(madsim)]
mod server;
#[cfg(madsim)]
mod workload;

use raft::machine::{Context, Machine};

use crate::random::Random;

/// One command, as it was applied.
pub struct Step<'a, M: Machine> {
    /// The state before it.
    pub before: &'a M,
    /// The command.
    pub command: &'a M::Command,
    /// Its position in the log and its time.
    pub context: &'a Context,
    /// Its response.
    pub response: &'a M::Response,
    /// The state after it.
    pub after: &'a M,
}

/// Draws the next command of a client, which has read this state some time ago.
type Draw<M> = dyn Fn(&mut Random, &M) -> <M as Machine>::Command + Send + Sync;
/// Checks a command. Panics if it had a wrong effect.
type Check<M> = dyn Fn(&Step<'_, M>) + Send + Sync;

/// The user's functions: one draws commands, the other checks them.
#[cfg_attr(not(madsim), expect(dead_code, reason = "used only in the simulation"))]
pub(crate) struct Test<M: Machine> {
    pub(crate) draw: Box<Draw<M>>,
    pub(crate) check: Box<Check<M>>,
}

#[cfg(madsim)]
impl<M: Machine> Test<M> {
    /// The command that an operation with this number calls, if its client has last read this state.
    fn command(&self, seed: u64, number: u32, state: &M) -> M::Command {
        (self.draw)(&mut Random::stream(seed, &format!("operation {number}")), state)
    }
}
