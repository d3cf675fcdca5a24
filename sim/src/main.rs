//! The `raftkv-sim` command.

use std::process::ExitCode;

fn main() -> ExitCode {
    end_at_closed_pipe();
    raftkv_sim::cli::main()
}

/// Ends the process quietly when nobody reads its output any more, as with `| head`. By default, Rust panics then.
#[expect(unsafe_code, reason = "the standard library cannot set the action of a signal")]
fn end_at_closed_pipe() {
    use std::ffi::c_int;

    unsafe extern "C" {
        fn signal(number: c_int, action: usize) -> usize;
    }
    const SIGPIPE: c_int = 13;
    const SIG_DFL: usize = 0;
    // SAFETY: the default action runs no code of this process.
    unsafe { signal(SIGPIPE, SIG_DFL) };
}
