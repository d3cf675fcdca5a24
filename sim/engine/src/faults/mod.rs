//! The nemesis injects faults. `draw` creates the faults of a plan, and `run`, `membership`, `decay` and `at_step` carry them out.

#[cfg(madsim)]
mod at_step;
#[cfg(madsim)]
mod decay;
pub mod draw;
#[cfg(madsim)]
mod membership;
#[cfg(madsim)]
mod requests;
#[cfg(madsim)]
mod run;
#[cfg(madsim)]
pub mod upgrade;

#[cfg(madsim)]
pub use run::Nemesis;
