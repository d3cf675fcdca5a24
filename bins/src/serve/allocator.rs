//! The memory allocator.
//!
//! A request allocates about fifty small objects, and many of them are freed on another thread. With mimalloc, a put takes a
//! sixth less CPU time than with the C library's allocator. Huge pages are off, because they would double a node's memory.

use mimalloc::{MiMalloc, sys};

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// How long free memory is kept for reuse. With the default of a second, a busy node takes a third more memory.
const KEEP_FREE_MS: std::ffi::c_long = 20;

/// Makes the allocator return free memory to the system soon. Must be called before other threads start.
#[expect(unsafe_code, reason = "the library has no safe way to set an option")]
pub(crate) fn keep_memory_small() {
    // SAFETY: the call takes only numbers, and no other thread reads the option yet.
    unsafe { sys::mi_option_set_default(sys::mi_option_purge_delay, KEEP_FREE_MS) };
}
