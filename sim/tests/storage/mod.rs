//! Tests of `raft`'s log and snapshot files on the simulated disk and on the real one, and of the simulated disk
//! itself.

#![allow(unreachable_pub, reason = "a test binary")]

mod conformance;
mod disk;
mod full_checkpoint;
mod migration;
mod model;
mod snapshot;
mod value_tables;
mod wal_crash;
mod wal_damage;
mod wal_full;
mod wal_model;
mod wal_reader;
mod wal_repair;
