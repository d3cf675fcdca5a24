//! Decides whether a run was correct. The [`invariants`] are checked throughout a run. In the end, the [`checker`] searches for
//! a linearization of the clients' [`history`]. [`coverage`] counts the rare situations that runs reach.

pub mod checker;
pub mod committed_log;
#[cfg(madsim)]
pub mod conservation;
pub mod coverage;
pub mod history;
pub mod invariants;
pub(crate) mod reach;
