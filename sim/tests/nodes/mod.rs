//! Complete nodes on simulated disks, with a fault at every single disk call.
//!
//! Each test runs one node in one thread, and its storage jobs run inline. So the disk calls are in the same order in
//! every run, except those that wait for a tick. A short script makes the node do everything that uses its disk.

#![allow(unreachable_pub, reason = "a test binary")]

mod crashes;
mod fail_stop;
mod full_disk;
mod harness;
mod list;
