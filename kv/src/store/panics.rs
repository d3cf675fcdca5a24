//! Notices when sled panics, which it does for some damaged files.
//!
//! A server ends at a panic, so it cannot catch one. But a panic hook runs before that, and can leave a note for the next start.

use std::cell::Cell;
use std::sync::Once;

type Handler = Box<dyn FnOnce(&str)>;

thread_local! {
    static HANDLER: Cell<Option<Handler>> = const { Cell::new(None) };
    static IS_FIXED: Cell<bool> = const { Cell::new(false) };
}

/// Gives this thread its earlier handler back when it is dropped.
#[must_use]
pub(crate) struct OnSledPanic {
    earlier: Option<Handler>,
    is_active: bool,
}

impl OnSledPanic {
    /// Calls `handler` with the message if sled panics on this thread. The process's panic hook still runs, before that.
    pub(crate) fn new(handler: impl FnOnce(&str) + 'static) -> Self {
        static HOOK: Once = Once::new();
        HOOK.call_once(|| {
            let before = std::panic::take_hook();
            std::panic::set_hook(Box::new(move |panic| {
                before(panic);
                let message = panic.payload_as_str().unwrap_or_default();
                if panic
                    .location()
                    .is_some_and(|at| at.file().contains("sled") && !at.file().ends_with("sled.rs"))
                    && (IS_FIXED.get() || !is_lack_of_memory(message))
                    && let Ok(Some(handler)) = HANDLER.try_with(Cell::take)
                {
                    handler(message);
                }
            }));
        });
        let is_active = !IS_FIXED.get();
        Self { earlier: is_active.then(|| HANDLER.replace(Some(Box::new(handler)))).flatten(), is_active }
    }

    /// The same, but later handlers do not take its place. It is also called for a [lack of memory](is_lack_of_memory).
    pub(crate) fn fixed(handler: impl FnOnce(&str) + 'static) -> Self {
        let guard = Self::new(handler);
        IS_FIXED.set(true);
        guard
    }
}

/// sled also panics if it gets no buffer or no thread (`WouldBlock`). That says nothing about its files.
pub(crate) fn is_lack_of_memory(message: &str) -> bool {
    ["failed to allocate", "kind: OutOfMemory", "kind: WouldBlock"].iter().any(|text| message.contains(text))
}

impl Drop for OnSledPanic {
    fn drop(&mut self) {
        if self.is_active {
            HANDLER.set(self.earlier.take());
            IS_FIXED.set(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_cannot_start_is_no_damage() {
        let error = std::io::Error::from_raw_os_error(libc::EAGAIN);
        assert!(is_lack_of_memory(&format!("called `Result::unwrap()` on an `Err` value: {error:?}")));
        assert!(!is_lack_of_memory("index out of bounds"));
    }
}
