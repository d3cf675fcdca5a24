//! Stops a member whose data directory has been replaced, as by a volume that is mounted late. The node changes nothing there, but without
//! a write it would not notice. The next start uses that volume.

use std::path::Path;
use std::time::Duration;

use raft::clock::{RealClock, sleep};
use raft::disk::{Disk, RealDisk};
use raft::internal::DirReplaced;

const PAUSE: Duration = Duration::from_secs(1);

/// `dir` must be [pinned](Disk::pin_dir).
pub(super) async fn until_replaced(dir: &Path) -> DirReplaced {
    loop {
        sleep(&RealClock, PAUSE).await;
        // On another thread, because the disk may hang.
        let path = dir.to_owned();
        // Other errors are for the node to judge.
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || RealDisk.inode(&path)).await
            && let Ok(replaced) = error.downcast()
        {
            return replaced;
        }
    }
}
