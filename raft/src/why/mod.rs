//! Explains elections and stalls afterwards.
//!
//! No member knows why the leader changed. A follower hears nothing, whether the leader is paused or cut off. Only the old
//! leader knows that it did not run, and only both ends of a link together know which direction failed. So each member keeps a
//! [`Journal`] of what it saw itself, and [`explain`] puts the [`Record`]s of several members together.
//!
//! Clocks of different members are never compared. Each entry has a logical time instead: the term, and the last round of
//! heartbeats that the member had sent or received in it. A member's clock gives only durations and ages.
//!
//! Nothing here influences consensus. If the evidence is missing, the cause is [`Cause::Unknown`].

mod causes;
mod explain;
mod file;
mod journal;
mod record;
mod report;
#[cfg(all(test, not(madsim)))]
mod tests;

pub use explain::explain;
pub use journal::Journal;
pub use record::Record;
pub(crate) use record::{Fact, Follower, Handover, Loss, Seconds, StepDown};
pub use report::{Cause, Direction, Explanation, Kind, Report, with_names};
