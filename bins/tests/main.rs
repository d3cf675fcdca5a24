//! Tests that run the `raftkv` program as real processes. They share one executable, because each one takes seconds to link.

mod addresses;
mod backup;
mod bad_input;
mod bench;
mod catch_up;
mod cluster;
mod common;
mod damaged_log;
mod divergence;
mod flips;
mod front_door;
mod full_disk;
mod healing;
mod kill_leader;
mod like_etcd;
mod local;
mod membership;
mod metrics;
mod recovery;
mod released;
mod restore;
mod rights;
mod scripted;
mod soak;
mod undo;
mod versions;
