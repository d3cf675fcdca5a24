//! The nemesis injects faults. `draw` creates the faults of a plan, and `run`, `membership` and `ambush` carry them out.

#[cfg(madsim)]
mod ambush;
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
pub use ambush::Ambushes;
#[cfg(madsim)]
pub use run::Nemesis;
