//! Finds damaged values, and replaces them by their copies (`docs/adr/0028-lost-values.md`).
//!
//! | file | job |
//! |---|---|
//! | `scrub`, `snapshot_scrub` | read all files in the background, so that damage is found before the other copies decay too |
//! | `task` | the loop of a running member: searches, asks the others, and decides when a value is lost |
//! | `places` | the one list of the places in a data directory that can have a copy |
//! | `salvage`, `snapshots` | how each of these places is searched |
//! | `own_disk`, `survivors` | search them for a running member, and for a recovery |
//! | `requests` | the messages between members |
//!
//! The store only notes which records are damaged (`state_machine::repair`), and its cleanup rewrites their files once the copies are there.

mod own_disk;
mod places;
pub(crate) mod requests;
pub(crate) mod salvage;
mod scrub;
mod snapshot_scrub;
pub(crate) mod snapshots;
pub(crate) mod survivors;
pub(crate) mod task;
