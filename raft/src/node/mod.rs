//! A running node: the event loop that drives the core and carries out its effects.
//!
//! | file or folder | what it does |
//! |---|---|
//! | `start` | opens a data directory, forms or joins the cluster, and starts the event loop |
//! | `event_loop.rs` | the only task that owns the core; passes all inputs to it |
//! | `effects.rs`, `events.rs` | carry out what the core asks for, and publish what happened |
//! | `completions.rs` | passes the results of disk work to the core, and keeps a load going |
//! | `storage` | the log, the state machine, its snapshots and the free disk space, with one worker for each |
//! | `pending` | requests of clients that wait for a result |
//! | `write_window.rs` | holds back proposals that could fill the disk before it is measured again |
//! | `discarding.rs`, `intact_states.rs` | let a member with a full disk discard its state, if the voters confirm theirs |
//! | `lag.rs` | notices that the state has fallen behind the cluster |
//! | `intake.rs` | takes in entries and proposals as far as the disks have room, and reports that room |
//! | `learner_space.rs` | tells whether a learner has measured its disk since it got its state |
//! | `follower_room.rs` | bounds a leader's writes by the free space of its followers |
//! | `log_sizes.rs` | estimates the size of entries that have left memory |
//! | `voter_space.rs` | tells whether a voter's backlog might fill its disk |
//! | `peers.rs` | decides which members the transport reaches |
//! | `states.rs`, `divergence.rs` | compare the members' states |
//! | `cluster_time.rs` | the time that leaders stamp on commands |
//! | `recorder.rs` | writes to the journal what can explain elections and stalls |
//! | `why.rs` | collects the journals of all members |
//! | `priorities.rs` | exchanges the members' leader priorities |
//! | `removal.rs` | stops a node that was removed |
//! | `handle.rs` | the interface for the rest of the process |
//!
//! [`start`] runs a state machine as a node and returns a [`RaftHandle`] for it.
//!
//! Only the event loop calls the core. The other parts return what the event loop should tell it.

mod cluster_time;
mod completions;
mod conflicts;
mod discarding;
pub(crate) mod disk_health;
mod divergence;
mod effects;
pub(crate) mod election_hold;
mod event_loop;
mod events;
mod follower_room;
pub(crate) mod handle;
mod holds;
mod intact_states;
mod intake;
mod lag;
mod learner_space;
mod log_sizes;
mod options;
mod peers;
mod pending;
mod priorities;
mod priority_exchange;
mod recorder;
mod removal;
pub(crate) mod start;
mod states;
mod status;
pub(crate) mod storage;
#[cfg(test)]
mod testing;
mod voter_space;
mod why;
mod write_window;

pub use cluster_time::ClusterTime;
pub use handle::{Leadership, RaftHandle, StopReason};
pub use options::{Environment, NodeOptions, Observer};
pub use pending::changes::Membership;
pub use start::{StartError, start};
pub use status::NodeStatus;
pub use storage::space::SpaceOptions;
