//! Watches: clients learn of changes in the order of their revisions.
//!
//! Each member has one [`WatchHub`]. Watches are not replicated: a client can watch on any member, and continue on
//! another one after the last revision that it has seen.
//!
//! ```text
//!   apply ──alarm──► hub task ──► interests (which groups want this key?)
//!     │                  └──────► logs of recent events, one per group ──► watchers
//!     └──► versions, in the order of their revisions ──► pages of past events ──┘ (those that fell behind)
//! ```
//!
//! - Apply only rings an alarm, and never waits for a watcher. The hub's task reads the new versions from memory.
//! - A watcher is a position in the history, not a queue. Watchers with equal requests form a *group*, which has one
//!   log of recent events. A watcher that was too slow for that log reads the history of the store.
//! - When versions are not in memory any more, above all after a snapshot was installed, all logs start again
//!   after them, and the watchers catch up from the history.
//! - A revision can be larger than the memory. No log or page holds such a one: each watcher reads it in parts, as its client reads.
//! - A watcher that needs compacted history ends with an error.
//!
//! Many watchers can cost more than the changes that they report. So they take turns with all other tasks, and each one then
//! gets its events in larger and fewer batches. The hub's task runs on the threads of clients.
//!
//! | file | content |
//! |---|---|
//! | `event` | requests and events |
//! | `interests` | finds the groups that want a key |
//! | `groups` | groups, their logs, and the positions of watchers |
//! | `past` | reads the history |
//! | `large` | the two passes over a large revision |
//! | `parts` | reads and shares its parts |
//! | `turns` | lets other requests run between batches |
//! | `hub` | the task, and the watchers' side |

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

mod event;
mod groups;
mod hub;
mod interests;
pub(crate) mod large;
pub(crate) mod parts;
mod past;
#[cfg(test)]
mod tests;
mod turns;

pub use event::{SharedEvents, WatchBatch, WatchError};
pub use hub::{WatchHub, WatchProgress, Watcher};
pub use kv_client::watch::{WatchEvent, WatchRequest};
pub use past::PastReads;
