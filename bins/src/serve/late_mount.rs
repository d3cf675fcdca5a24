//! Ends a server whose data directory has been replaced, as by a volume that is mounted late. The node changes nothing there, but without
//! a write it would not notice. The next start uses that volume.

use std::path::Path;
use std::time::Duration;

use raft::clock::{RealClock, sleep};
use raft::disk::{Disk, RealDisk};

use crate::failure::Failure;

const PAUSE: Duration = Duration::from_secs(1);

pub(super) async fn until_replaced(dir: &Path) -> Failure {
    loop {
        sleep(&RealClock, PAUSE).await;
        // On another thread, because the disk may hang.
        let path = dir.to_owned();
        let Ok(Err(error)) = tokio::task::spawn_blocking(move || RealDisk.inode(&path)).await else {
            continue;
        };
        // Errors of the operating system are for the node to judge.
        if error.raw_os_error().is_none() {
            return Failure::NotDone(error.to_string());
        }
    }
}
