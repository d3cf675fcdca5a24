//! Planted bugs, which measure how well tests and the simulator find real ones.
//!
//! `mutant!("id")` marks a planted bug. It is `true` in a process that was started with `RAFTKV_MUTANT=id`, but only
//! in the simulator and in the debug build of this workspace's tests. In all other builds it is the constant `false`, so
//! no server that was installed or released can contain the bug.

/// Whether this process has the planted bug `id`.
#[cfg(any(madsim, all(feature = "planted-bugs", debug_assertions)))]
#[must_use]
pub fn active(id: &str) -> bool {
    let chosen = std::env::var("RAFTKV_MUTANT").unwrap_or_default();
    // Several ids, because a planted bug can also be in the code that looks for the others.
    chosen.split(',').any(|one| one == id)
}

/// Whether this process has the planted bug `id`: never, in this build.
#[cfg(not(any(madsim, all(feature = "planted-bugs", debug_assertions))))]
#[inline(always)]
#[must_use]
pub const fn active(_id: &str) -> bool {
    false
}

/// Marks a planted bug: `if mutant!("vote-nosync") { .. }`. See `mutants.rs`.
#[cfg(any(madsim, all(feature = "planted-bugs", debug_assertions)))]
#[macro_export]
macro_rules! mutant {
    ($id:literal) => {{
        static IS_ACTIVE: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| $crate::mutant_active($id));
        *IS_ACTIVE
    }};
}

/// Marks a planted bug, which this build does not contain. See `mutants.rs`.
#[cfg(not(any(madsim, all(feature = "planted-bugs", debug_assertions))))]
#[macro_export]
macro_rules! mutant {
    ($id:literal) => {
        $crate::mutant_active($id)
    };
}
