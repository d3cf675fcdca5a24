//! Simulates clusters that replicate a user's [`Machine`].
//!
//! [`test!`](crate::test) turns a type and a function that draws commands into a test. Each run starts complete nodes
//! and clients that call commands and read the state, while faults happen. [`upgrade_test!`](crate::upgrade_test) does the
//! same with two programs: the members begin with the old one, and restart with the new one.
//!
//! No second model is needed: [`Machine::apply`] is a function of the state, the command and its [`Context`], so the
//! type is its own specification. Besides the [invariants](crate::check::invariants) of consensus, each run checks that:
//! - `apply` has the same effect on all nodes, and a snapshot loses nothing (`reference`, `cause`);
//! - the new program can take over from the old one after every command (`compatibility`);
//! - the version rises only when every member has run the new program, and no command loses a field (`reference`);
//! - every successful command is applied once, and every other one at most once, also if its idempotency key is repeated (`keys`);
//! - the clients' history is linearizable (`workload`);
//! - a timer fires once, not early, and without commands, and the leader's work runs only on the leader (`reference`, `leading`);
//! - the user's own tasks do not panic, and the user's final check holds once the far timers have fired (`tasks`, `ending`).
//!
//! Further runs damage any file (`harsh`), or have self-healing members and an operator who errs (`pods`).
//!
//! Only `program` and the test's closures know the user's types. Everything else is compiled once, with this crate.

#[cfg(madsim)]
pub(crate) mod app;
#[cfg(madsim)]
mod calendar;
#[cfg(madsim)]
mod cause;
#[cfg(madsim)]
mod client;
#[cfg(madsim)]
mod compatibility;
#[cfg(madsim)]
mod ending;
#[cfg(madsim)]
mod harsh;
#[cfg(madsim)]
mod keys;
#[cfg(madsim)]
mod kinds;
#[cfg(madsim)]
mod leading;
#[cfg(madsim)]
mod leaves;
#[cfg(madsim)]
mod log;
#[cfg(madsim)]
mod other_time;
pub(crate) mod outside;
#[cfg(madsim)]
mod panics;
#[cfg(madsim)]
mod pods;
#[cfg(madsim)]
pub(crate) mod program;
#[cfg(madsim)]
mod reached;
#[cfg(madsim)]
mod reference;
#[cfg(madsim)]
mod server;
#[cfg(madsim)]
mod tasks;
#[cfg(madsim)]
mod workload;

use std::pin::Pin;

use raft::machine::raw::{Instance, RawNode};
use raft::machine::{Context, Machine};

use crate::random::Random;
pub use outside::{NoAnswer, Outside};
#[cfg(madsim)]
pub(crate) use pods::OnPods;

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

/// One call of [`Machine::on_deadline`].
#[non_exhaustive]
pub struct Timer<'a, M: Machine> {
    /// The state before it.
    pub before: &'a M,
    /// Its position in the log and its time.
    pub context: &'a Context,
    /// The state after it.
    pub after: &'a M,
}

/// Draws the next command of a client, which has read this state some time ago.
pub(crate) type Draw<M> = Box<dyn Fn(&mut Random, &M) -> <M as Machine>::Command + Send + Sync>;
/// Checks a command. Panics if it had a wrong effect.
pub(crate) type Check<M> = Box<dyn Fn(&Step<'_, M>) + Send + Sync>;
/// Checks a call at a deadline in the same way.
pub(crate) type CheckTimer<M> = Box<dyn Fn(&Timer<'_, M>) + Send + Sync>;
/// Starts the user's tasks in the process of a member.
pub(crate) type StartTasks =
    dyn Fn(RawNode, outside::Link) -> Pin<Box<dyn Future<Output = ()>>> + Send + Sync;
/// Checks the last state of a run. Panics if it is not yet as it should be.
pub(crate) type CheckFinal = dyn Fn(&Instance) + Send + Sync;
