//! Methods under the names that they had in the release fc3e643.

use crate::dry_run::DryRun;
use crate::wire::WireError;

impl DryRun {
    /// Use [`tolerates_less`](Self::tolerates_less).
    #[deprecated(since = "0.2.0", note = "renamed to `tolerates_less`")]
    #[must_use]
    pub fn bears_less(&self) -> bool {
        self.tolerates_less()
    }
}

impl WireError {
    /// Use [`is_invalid_data`](Self::is_invalid_data).
    #[deprecated(since = "0.2.0", note = "renamed to `is_invalid_data`")]
    #[must_use]
    pub fn is_garbage(&self) -> bool {
        self.is_invalid_data()
    }
}
