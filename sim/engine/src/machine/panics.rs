//! Finds out where the user's code has panicked. A panic that is caught has only its message, and the line is known only to the hook.

use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind, set_hook, take_hook};

thread_local! {
    /// The last panic, as `panicked at FILE:LINE:COLUMN: MESSAGE`.
    static LAST: RefCell<Option<String>> = const { RefCell::new(None) };
    /// Whether a panic is expected, so that it is not printed.
    static IS_EXPECTED: Cell<bool> = const { Cell::new(false) };
}

/// Records the panics of this process from now on.
pub(super) fn record() {
    let print = take_hook();
    set_hook(Box::new(move |panic| {
        let place = panic.location().map(|place| format!(" at {place}")).unwrap_or_default();
        LAST.set(Some(format!("panicked{place}: {}", panic.payload_as_str().unwrap_or("no message"))));
        if !IS_EXPECTED.get() {
            print(panic);
        }
    }));
}

/// Describes the panic that has just been caught.
pub(super) fn last() -> String {
    LAST.take().unwrap_or_else(|| "panicked".to_owned())
}

/// Runs a check of the user. The error describes its panic.
pub(super) fn catch(check: impl FnOnce()) -> Result<(), String> {
    let was_expected = IS_EXPECTED.replace(true);
    let result = catch_unwind(AssertUnwindSafe(check));
    IS_EXPECTED.set(was_expected);
    result.map_err(|_| last())
}

/// Runs code that catches panics itself, and describes the last one.
pub(super) fn during(run: impl FnOnce()) -> Option<String> {
    LAST.set(None);
    run();
    LAST.take()
}
