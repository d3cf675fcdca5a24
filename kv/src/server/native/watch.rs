//! Serves watches to raftkv's own clients.
//!
//! A client asks again and again for the events from some revision on, and each request waits until there are some. So
//! the server keeps nothing between two requests, and the client can send the next one to another member.

use std::sync::Arc;
use std::time::Duration;

use raft::clock;
use raft::core::Reason;

use crate::command::Refusal;
use crate::server::local::Local;
use crate::server::service::{Api, Running, Watch, WatchEnd};
use crate::watch::{WatchError, WatchRequest};
use crate::wire::{Outcome, Reply, ServerReason};

/// Starts to wait for the next events of a watch, but for at most `wait`.
pub(super) fn start(api: &Api, request: &WatchRequest, wait: Duration) -> Result<Running, ServerReason> {
    let permit = api.quotas().watch_permit(&request.range, 0)?;
    let local = Arc::clone(&api.service.local);
    check_connected(&local)?;
    let watch = api.data().watch(request).map_err(reason)?;
    let meter = api.monitor().watch_meter(&request.range);
    Ok(Running::new(async move {
        let _permit = permit;
        let outcome = next_events(&local, watch, wait).await;
        if let Ok(Reply::Events { events, .. }) = &outcome {
            let pairs = events.iter().flat_map(|event| event.prev_kv.iter().chain([&event.kv]));
            meter.sent(events.len(), pairs.map(|pair| pair.key.len() + pair.value.len()).sum());
        }
        outcome
    }))
}

/// Refuses watches on a member that does not hear of new changes, so that clients go to another one.
fn check_connected(local: &Local) -> Result<(), ServerReason> {
    let node = local.ready()?;
    let leadership = *node.leadership.borrow();
    if leadership.leader.is_none() || leadership.state_behind {
        return Err(Reason::NotLeader { leader: None }.into());
    }
    node.check_stale_reads()
}

async fn next_events(local: &Local, mut watch: Watch, wait: Duration) -> Outcome {
    let from = watch.watcher().position().saturating_add(1);
    match clock::timeout(&*local.clock, wait, watch.next()).await {
        Ok(Ok(batch)) => {
            Ok(Reply::Events { events: batch.events().cloned().collect(), through: batch.through })
        }
        Ok(Err(WatchEnd::Failed(WatchError::Compacted { compacted }))) => {
            Ok(Reply::RangeRefused(Refusal::RevisionCompacted { requested: from, oldest: compacted }))
        }
        Ok(Err(end)) => Err(reason(end).into()),
        Err(clock::Elapsed) => {
            check_connected(local)?;
            Ok(Reply::Events { events: Vec::new(), through: watch.watcher().position() })
        }
    }
}

fn reason(end: WatchEnd) -> ServerReason {
    match end {
        WatchEnd::Refused(error) => ServerReason::Auth(error),
        WatchEnd::Failed(_) => Reason::Stopped.into(),
    }
}
