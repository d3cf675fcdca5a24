//! Coverage points: rare situations that the simulator should reach now and then.
//!
//! `sometimes!("module/what")` marks such a place. In the simulator, a process records which of them it reached; other
//! builds contain nothing. The simulator counts how many runs reached each point. If none did, the
//! simulation is too weak, or the code there is dead.
//!
//! `sim/engine/coverage.txt` lists all coverage points, so that those that were never reached are known. A test compares the
//! list with the source.

#[cfg(madsim)]
mod registry {
    use std::cell::Cell;
    use std::collections::BTreeSet;
    use std::sync::{Mutex, PoisonError};

    static HIT: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());

    thread_local! {
        /// Set by the simulator, which aims faults at the points.
        pub static ON_COVERAGE_POINT: Cell<Option<fn(&'static str)>> = const { Cell::new(None) };
    }

    /// Records that this process reached the point.
    pub fn hit(id: &'static str, is_first: bool) {
        if is_first {
            HIT.lock().unwrap_or_else(PoisonError::into_inner).insert(id);
        }
        if let Some(report) = ON_COVERAGE_POINT.get() {
            report(id);
        }
    }

    /// All points that this process reached.
    #[must_use]
    pub fn all() -> Vec<&'static str> {
        HIT.lock().unwrap_or_else(PoisonError::into_inner).iter().copied().collect()
    }
}

#[cfg(madsim)]
pub use registry::{ON_COVERAGE_POINT, all, hit};

/// Marks a coverage point. See `coverage.rs`.
#[macro_export]
macro_rules! sometimes {
    ($id:literal) => {
        #[cfg(madsim)]
        {
            use std::sync::atomic::{AtomicBool, Ordering};
            // Records only the first time, because this code may run often.
            static HIT: AtomicBool = AtomicBool::new(false);
            $crate::hit_coverage_point($id, !HIT.swap(true, Ordering::Relaxed));
        }
    };
}

/// Logs an optional text for the simulator's reports. Unlike a coverage point, it attracts no faults. Other builds contain nothing of it.
#[cfg(feature = "node")]
macro_rules! explain {
    ($target:literal, $text:expr) => {
        #[cfg(madsim)]
        if tracing::event_enabled!(target: $target, tracing::Level::DEBUG)
            && let Some(text) = $text
        {
            tracing::debug!(target: $target, "{text}");
        }
    };
}
#[cfg(feature = "node")]
pub(crate) use explain;
