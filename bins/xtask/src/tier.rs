//! The tiers of tests, and the attributes that put a test function into one. `CONTRIBUTING.md` describes them.

use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tier {
    /// `cargo test`
    Quick,
    /// `.ci/run`
    Ci,
    /// `cargo xtask full`
    Full,
}

impl Tier {
    /// The variable that names the tier, for tasks and for `testkit::cases`.
    pub(crate) const VARIABLE: &str = "RAFTKV_TIER";

    /// A task does its part of CI, unless `cargo xtask full` has started it.
    pub(crate) fn of_this_task() -> Self {
        if std::env::var(Self::VARIABLE).is_ok_and(|tier| tier == "full") { Self::Full } else { Self::Ci }
    }

    /// The tier that this line of source names, if it is such an attribute.
    pub(crate) fn of_ignore_attribute(line: &str) -> Option<Self> {
        [Self::Ci, Self::Full].into_iter().find(|tier| line.trim() == format!("#[ignore = \"{tier} tier\"]"))
    }
}

impl fmt::Display for Tier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Quick => "quick",
            Self::Ci => "ci",
            Self::Full => "full",
        })
    }
}
