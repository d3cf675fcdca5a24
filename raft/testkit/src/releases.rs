//! The releases whose programs and data must keep working. `docs/reference/releases.md` says how each is upgraded.
//!
//! Tests name a release by its version. Its commit names its files in `testdata/released` and `target/released`.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release {
    pub version: &'static str,
    pub commit: &'static str,
}

/// Its data and commands keep working. It promised no Rust API, and cannot run beside a later release.
pub const EARLY_0_1: Release = Release { version: "early 0.1.0", commit: "fc3e643" };
pub const V0_1: Release = Release { version: "0.1.0", commit: "38be29ae" };
pub const V0_2: Release = Release { version: "0.2.0", commit: "3d5380fa" };
pub const V0_3: Release = Release { version: "0.3.0", commit: "814fee53" };

/// The oldest first.
pub const ALL: [Release; 4] = [EARLY_0_1, V0_1, V0_2, V0_3];
pub const NEWEST: Release = ALL[ALL.len() - 1];
