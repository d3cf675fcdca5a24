//! Lets a start wait for disk space.
//!
//! The first start on a full disk frees the ballast. If another program takes that space too, a later start may be unable to open
//! the store or the log. A start can be interrupted after any step, so it is simply repeated.

use std::sync::Arc;
use std::time::Duration;

use super::{StartError, run_on, start_with_hold};
use crate::clock::sleep;
use crate::datadir::is_disk_full;
use crate::formation::{ProbeResponder, Prober};
use crate::identity;
use crate::node::election_hold::ElectionHold;
use crate::node::handle::RaftHandle;
use crate::node::options::{Environment, NodeOptions};
use crate::state_machine::{StateMachine, StateMachineError};

/// The time between two measurements of the free space.
const PAUSE: Duration = Duration::from_secs(1);
/// Less space than was asked for may be enough. So the start is repeated anyway, after a number of pauses that doubles up to this.
const PAUSES_MAX: u32 = 16;

/// Like [`start`](super::start), but if the disk is full, it waits until there is more space, and tries again.
///
/// # Errors
/// See [`StartError`].
pub async fn start_when_space_allows<S, F>(
    options: NodeOptions,
    environment: Environment,
    hold: &ElectionHold,
    open: F,
) -> Result<RaftHandle<S::Response>, StartError>
where
    S: StateMachine,
    F: FnOnce() -> Result<S, StateMachineError> + Clone + Send + 'static,
{
    let mut pauses = 1;
    let mut has_listened = false;
    loop {
        let started =
            Box::pin(start_with_hold(options.clone(), environment.clone(), hold.clone(), open.clone())).await;
        // On a busy machine, the responder of the last attempt may not have closed its port yet.
        if std::mem::take(&mut has_listened) && matches!(started, Err(StartError::Listen { .. })) {
            sleep(&*environment.clock, PAUSE).await;
            continue;
        }
        let is_full = started.as_ref().is_err_and(|error| is_disk_full(error))
            && !crate::mutant!("start-fails-when-full");
        // Without a low limit, the operator has turned off all waiting for space.
        if !is_full || options.space.low_bytes == 0 {
            return started;
        }
        let responder = Box::pin(respond(&options, &environment)).await;
        let free_before = free_bytes(&options, &environment).await;
        // The ballast has the size that a start can need. Under a quota, the disk may show more free space than that.
        let needed_bytes = options.space.ballast_bytes.max(options.wal.segment_bytes);
        let missing_bytes =
            if free_before < needed_bytes { needed_bytes - free_before } else { needed_bytes };
        tracing::error!(
            dir = %options.data_dir.display(),
            missing_bytes,
            "the start waits for disk space; remove the files of other programs, or enlarge the disk or its quota"
        );
        for _ in 0..pauses {
            sleep(&*environment.clock, PAUSE).await;
            if free_before < needed_bytes && free_bytes(&options, &environment).await >= needed_bytes {
                break;
            }
        }
        pauses = (2 * pauses).min(PAUSES_MAX);
        if let Some(responder) = responder {
            has_listened = true;
            responder.close(&*environment.clock).await;
        }
    }
}

async fn respond(options: &NodeOptions, environment: &Environment) -> Option<ProbeResponder> {
    let Environment { clock, net, disk, blocking, .. } = environment.clone();
    let dir = options.data_dir.clone();
    let identity = run_on(&blocking.worker("space"), move || identity::load(&*disk, &dir)).await.ok()??;
    let prober = Prober::new(clock, net, options.peer.clone());
    let context = options.members.get(&options.core.id)?.context.clone();
    ProbeResponder::while_disk_is_full(&prober, &options.listen, identity, context).await
}

/// 0 if the disk cannot be measured.
async fn free_bytes(options: &NodeOptions, environment: &Environment) -> u64 {
    let disk = Arc::clone(&environment.disk);
    let dir = options.data_dir.clone();
    run_on(&environment.blocking.worker("space"), move || disk.free_bytes(&dir).unwrap_or(0)).await
}
