//! The simulated environment of a node: its [`disk`], `network`, `clock` and threads (`blocking`). All of them follow virtual
//! `time`, and draw their delays and faults from the run's seed.

#[cfg(madsim)]
pub mod ambushes;
#[cfg(madsim)]
pub mod blocking;
#[cfg(madsim)]
pub mod clock;
pub mod disk;
#[cfg(madsim)]
pub(crate) mod fault_log;
#[cfg(madsim)]
pub mod holds;
#[cfg(madsim)]
pub mod network;
#[cfg(madsim)]
mod no_sync;
#[cfg(madsim)]
pub mod time;
