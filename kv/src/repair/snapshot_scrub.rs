//! The background check of the newest snapshot's own file. Its links are value files, which [`scrub`](super::scrub) reads.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use raft::clock;
use raft::disk::SharedDisk;
use raft::snapshot::{self, OwnPart};
use tokio::sync::Notify;

use crate::server::local::{Local, run_on};

/// The pauses before the first pass, between two steps, and between two passes.
const FIRST_PAUSE: Duration = Duration::from_secs(2);
const STEP_PAUSE: Duration = Duration::from_secs(1);
const PASS_PAUSE: Duration = Duration::from_secs(60);

/// A snapshot that is partly read.
struct Pass {
    path: PathBuf,
    rest: OwnPart,
}

/// Verifies `bytes_per_second` until the member stops. Notifies `damaged` for each pass that fails.
pub(super) async fn run(
    local: &Weak<Local>,
    disk: &SharedDisk,
    bytes_per_second: u64,
    damaged: &Notify,
) -> Option<()> {
    let clock = Arc::clone(&local.upgrade()?.clock);
    let (mut pass, mut pause) = (None, FIRST_PAUSE);
    loop {
        clock::sleep(&*clock, pause).await;
        let (local, disk) = (local.upgrade()?, Arc::clone(disk));
        let dir = local.snapshots.get()?.clone();
        let stepped =
            run_on(&local.slow_worker, move || step(&disk, &dir, pass, bytes_per_second)).await.ok()?;
        if stepped.is_err() && !raft::mutant!("snapshot-unscrubbed") {
            raft::sometimes!("snapshot/damage-found-in-the-background");
            damaged.notify_one();
        }
        pass = stepped.ok().flatten();
        pause = if pass.is_some() { STEP_PAUSE } else { PASS_PAUSE };
    }
}

/// Reads the next bytes of the newest snapshot. Returns the pass, unless it has ended.
fn step(disk: &SharedDisk, dir: &Path, pass: Option<Pass>, bytes: u64) -> io::Result<Option<Pass>> {
    let newest = || snapshot::files(disk, dir).ok()?.pop();
    let Some(path) = newest() else { return Ok(None) };
    raft::internal::job_step("snapshot-scrub/file-chosen");
    let read = || {
        let mut rest = match pass.filter(|pass| pass.path == path) {
            Some(pass) => pass.rest,
            None => OwnPart::open(disk, &path)?,
        };
        let mut left = bytes;
        loop {
            left -= io::copy(&mut rest.by_ref().take(left), &mut io::sink())?;
            if left == 0 {
                return Ok(Some(Pass { path: path.clone(), rest }));
            }
            if rest.take_link().is_none() {
                return Ok(None);
            }
        }
    };
    // A newer snapshot may have removed it meanwhile.
    read().or_else(|error| if newest().as_ref() == Some(&path) { Err(error) } else { Ok(None) })
}
