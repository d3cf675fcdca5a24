//! Serves watches to raftkv's own clients.
//!
//! A client asks again and again for the events from some revision on, and each request waits until there are some. So
//! the server keeps nothing between two requests, and the client can send the next one to another member.
//!
//! The answer with a large revision is one frame like any other, but it is written part by part.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, future};
use raft::clock::{self, BoxFuture};
use raft::core::{Reason, RequestError};

use crate::command::{Refusal, Revision};
use crate::follow::NO_WRITES;
use crate::server::local::Local;
use crate::server::service::{Api, Watch, WatchEnd};
use crate::watch::large::{LargeRevision, PartError, Report, RevisionParts};
use crate::watch::{WatchError, WatchEvent, WatchRequest};
use crate::wire::{Answer, Reply, ServerReason};

/// How often a member checks that it is still connected while it measures a large revision.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The answer to a watch.
pub(super) enum Events {
    Whole(Reply),
    Large(Box<RevisionParts>),
}

pub(super) type Watched = Result<Events, RequestError<ServerReason>>;

/// The pieces of one frame. After an error, the connection must be closed.
pub(super) type FrameParts = BoxStream<'static, Result<Bytes, PartError>>;

/// Starts to wait for the next events of a watch, but for at most `wait`. `finish` gets the answer.
pub(super) fn start<T>(
    api: &Api,
    request: &WatchRequest,
    wait: Duration,
    finish: impl FnOnce(Watched) -> T + Send + 'static,
) -> Result<BoxFuture<'static, T>, ServerReason> {
    let permit = api.quotas().watch_permit(&request.range, 0)?;
    let local = Arc::clone(&api.service.local);
    check_connected(&local)?;
    check_events_may_come(api, request)?;
    let watch = api.data().watch(request).map_err(reason)?;
    // Not its later position, which the hub moves past revisions without events.
    let from = request.from.unwrap_or_else(|| watch.watcher().position().saturating_add(1)).max(1);
    let meter = api.monitor().watch_meter(&request.range);
    Ok(Box::pin(async move {
        let _permit = permit;
        let watched = next_events(&local, watch, from, wait).await;
        match &watched {
            Ok(Events::Whole(Reply::Events { events, .. })) => {
                let pairs = events.iter().flat_map(|event| event.prev_kv.iter().chain([&event.kv]));
                meter.sent(events.len(), pairs.map(|pair| pair.key.len() + pair.value.len()).sum());
            }
            Ok(Events::Large(parts)) => meter.sent(parts.events_left(), parts.bytes_left()),
            _ => {}
        }
        finish(watched)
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

/// Ends a watch that has all events of a closed site. Otherwise its client would never notice that the writes go elsewhere.
fn check_events_may_come(api: &Api, request: &WatchRequest) -> Result<(), ServerReason> {
    if !api.service.has_stayed_closed() || raft::mutant!("closed-site-polled") {
        return Ok(());
    }
    let newest = api.service.local.ready()?.reader.revision();
    let has_all_events = request.from.is_none_or(|from| from > newest);
    if has_all_events { Err(ServerReason::refused(NO_WRITES)) } else { Ok(()) }
}

async fn next_events(local: &Local, mut watch: Watch, from: Revision, wait: Duration) -> Watched {
    match clock::timeout(&*local.clock, wait, watch.next_report()).await {
        Ok(Ok(Report::Batch(batch))) => {
            let events = batch.events().cloned().collect();
            Ok(Events::Whole(Reply::Events { events, through: batch.through }))
        }
        Ok(Ok(Report::Large(large))) => Box::pin(measure(local, &mut watch, large, from)).await,
        Ok(Err(end)) => ended(end, from),
        Err(clock::Elapsed) => {
            check_connected(local)?;
            Ok(Events::Whole(Reply::Events { events: Vec::new(), through: watch.watcher().position() }))
        }
    }
}

/// This may outlast the request's wait, because the next request would have to begin again.
async fn measure(local: &Local, watch: &mut Watch, large: LargeRevision, from: Revision) -> Watched {
    let mut measuring = pin!(watch.measure(large, encode, usize::MAX));
    loop {
        match clock::timeout(&*local.clock, CHECK_INTERVAL, &mut measuring).await {
            Ok(Ok(parts)) => return Ok(Events::Large(Box::new(parts))),
            Ok(Err(end)) => return ended(end, from),
            Err(clock::Elapsed) => check_connected(local)?,
        }
    }
}

fn ended(end: WatchEnd, from: Revision) -> Watched {
    match end {
        WatchEnd::Failed(WatchError::Compacted { compacted }) => {
            let refusal = Refusal::RevisionCompacted { requested: from, oldest: compacted };
            Ok(Events::Whole(Reply::RangeRefused(refusal)))
        }
        end => Err(reason(end).into()),
    }
}

fn append(bytes: Vec<u8>, value: &impl serde::Serialize) -> Vec<u8> {
    match postcard::to_extend(value, bytes) {
        Ok(bytes) => bytes,
        Err(error) => panic!("an answer cannot be encoded: {error}"),
    }
}

fn encode(events: &[WatchEvent]) -> Bytes {
    let bytes = Vec::with_capacity(events.iter().map(WatchEvent::bytes).sum());
    events.iter().fold(bytes, append).into()
}

/// The frame that answers request `id` with a large revision, byte for byte as if it had been encoded at once.
pub(super) fn frame(id: u64, parts: RevisionParts) -> Result<FrameParts, ServerReason> {
    // postcard writes a list as its length and its elements. So the events take the place of the 0 in an answer without any.
    let through = parts.revision();
    let empty = Answer { id, outcome: Ok(Reply::Events { events: Vec::new(), through }), leader: None };
    let tail = append(Vec::new(), &(through, &empty.leader));
    let mut head = append(Vec::new(), &empty);
    head.truncate(head.len() - tail.len() - 1);
    let head = append(head, &parts.events_left());

    let Ok(length) = u32::try_from(head.len() + parts.bytes_left() + tail.len()) else {
        let why = format!("the events of revision {through} have more than 4 GiB; watch fewer keys");
        return Err(ServerReason::Invalid(why));
    };
    // See `raft::codec` for the header.
    let length = length.to_le_bytes();
    let of_head = crc32c::crc32c_append(crc32c::crc32c(&length), &head);
    let with_events = crc32c::crc32c_combine(of_head, parts.checksum(), parts.bytes_left());
    let checksum = crc32c::crc32c_append(with_events, &tail).to_le_bytes();
    let head = [&length[..], &checksum, &head].concat();

    let events =
        stream::try_unfold(
            parts,
            |mut parts| async move { Ok(parts.next().await?.map(|part| (part, parts))) },
        );
    let once = |bytes: Vec<u8>| stream::once(future::ok(Bytes::from(bytes)));
    Ok(once(head).chain(events).chain(once(tail)).boxed())
}

fn reason(end: WatchEnd) -> ServerReason {
    match end {
        WatchEnd::Refused(error) => ServerReason::Auth(error),
        WatchEnd::Failed(_) => Reason::Stopped.into(),
    }
}
