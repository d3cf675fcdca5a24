//! Constants that the simulator makes smaller.
//!
//! The size of a batch, a page or a queue suits a real server, so the few keys of a simulated run never reach it, and the code for
//! a full batch or a second page would never run. `drawn!(BATCH_BYTES)` is the constant itself in every normal build. In the
//! simulator, some runs have a smaller value, down to 1 or to the second argument. Use it for each constant on which no answer
//! depends, in all places that must agree.

#[cfg(madsim)]
pub use simulated::{DRAW, value};

/// The value of a constant. See `drawn.rs`.
#[cfg(not(madsim))]
#[inline]
pub const fn value<T: Copy>(_name: &'static str, usual: T, _least: u64) -> T {
    usual
}

#[cfg(madsim)]
mod simulated {
    use std::cell::Cell;
    use std::time::Duration;

    type Draw = fn(name: &'static str, usual: u64, least: u64) -> u64;

    thread_local! {
        /// Set by the simulator during a run. Always gives a constant the same value.
        pub static DRAW: Cell<Option<Draw>> = const { Cell::new(None) };
    }

    /// The type of a constant. Durations count milliseconds.
    pub trait Number: Copy {
        /// Replaces the number.
        fn map(self, change: impl FnOnce(u64) -> u64) -> Self;
    }

    macro_rules! integers {
        ($($type:ty),*) => {$(
            impl Number for $type {
                fn map(self, change: impl FnOnce(u64) -> u64) -> Self {
                    change(self as u64) as Self
                }
            }
        )*};
    }
    integers!(u32, u64, usize);

    impl Number for Duration {
        fn map(self, change: impl FnOnce(u64) -> u64) -> Self {
            Self::from_millis(change(self.as_millis() as u64))
        }
    }

    /// The value of a constant in this run.
    pub fn value<T: Number>(name: &'static str, usual: T, least: u64) -> T {
        DRAW.get().map_or(usual, |draw| usual.map(|usual| draw(name, usual, least)))
    }
}

/// A constant that the simulator makes smaller. See `drawn.rs`.
#[doc(hidden)]
#[macro_export]
macro_rules! drawn {
    ($constant:ident) => {
        $crate::drawn!($constant, 1)
    };
    ($constant:ident, $least:literal) => {
        $crate::drawn::value(stringify!($constant), $constant, $least)
    };
}
