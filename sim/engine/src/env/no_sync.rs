//! Keeps sled's fsyncs away from real disks, by defining two C symbols for the whole process.
//!
//! In a simulated run, nothing that sled writes has to survive a crash of the real machine: a simulated crash keeps an
//! image taken in memory. So `fsync` and `fdatasync` succeed at once. A definition in the executable takes precedence
//! over one in a shared C library. This file is compiled only into the simulator, where no other files need syncing.

#![expect(unsafe_code, reason = "C symbols can only be defined with unsafe code")]

use std::ffi::c_int;

/// Does nothing and succeeds.
#[unsafe(no_mangle)]
extern "C" fn fsync(_fd: c_int) -> c_int {
    0
}

/// Does nothing and succeeds.
#[unsafe(no_mangle)]
extern "C" fn fdatasync(_fd: c_int) -> c_int {
    0
}
