//! Lets the supervisor's own small writes wait for disk space.

use std::path::Path;
use std::time::Duration;

use crate::clock::{self, Clock};
use crate::datadir::is_disk_full;
use crate::node::StartError;

const PAUSE: Duration = Duration::from_secs(1);

const PAUSES_PER_LOG_LINE: u32 = 16;

/// Enough for a marker or a folder.
const NEEDED_BYTES: u64 = 64 << 10;

/// Repeats `write` as long as the disk of `dir` is too full for it, until the caller `gives_up`. `purpose` completes "waiting for disk space to".
pub(super) async fn when_space_allows<T, F: Future<Output = Result<T, StartError>>>(
    clock: &dyn Clock,
    dir: &Path,
    purpose: &str,
    gives_up: impl Fn() -> bool,
    write: impl Fn() -> F,
) -> Result<T, StartError> {
    let mut pauses = 0_u32;
    loop {
        match write().await {
            Err(error)
                if is_disk_full(&error) && !gives_up() && !crate::mutant!("marker-fails-when-full") => {}
            written => return written,
        }
        if pauses.is_multiple_of(PAUSES_PER_LOG_LINE) {
            tracing::error!(dir = %dir.display(), missing_bytes = NEEDED_BYTES, "waiting for disk space to {purpose}");
        }
        pauses += 1;
        clock::sleep(clock, PAUSE).await;
    }
}
