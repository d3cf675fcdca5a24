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

/// Runs before `main`, because Rust's runtime has allocated by then, and mimalloc reserves at the first allocation.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "nothing else runs before the first allocation")]
#[used]
// SAFETY: the section holds pointers to C functions, and this one needs nothing of Rust's runtime.
#[unsafe(link_section = ".init_array")]
static BEFORE_MAIN: extern "C" fn() = fit_address_space;

/// Under `ulimit -v`, address space that is only reserved counts too. The allocators then reserve little, or none would be left for the
/// stacks of threads.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "the libraries have no safe way to set an option")]
extern "C" fn fit_address_space() {
    /// How much mimalloc reserves at a time. Its default is 1 GiB.
    const ARENA_KIB: std::ffi::c_long = 64 << 10;

    if crate::config::address_space_bytes().is_none() {
        return;
    }
    // SAFETY: the calls take only numbers, and no other thread exists.
    unsafe {
        sys::mi_option_set_default(sys::mi_option_arena_reserve, ARENA_KIB);
        // Code in C uses glibc's allocator, which would reserve 64 MiB for each thread.
        #[cfg(target_env = "gnu")]
        libc::mallopt(libc::M_ARENA_MAX, 1);
    }
}
