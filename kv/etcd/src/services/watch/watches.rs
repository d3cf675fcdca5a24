//! The watches of one stream.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream;
use futures_util::future::{AbortHandle, Aborted, BoxFuture, abortable};
use futures_util::stream::FuturesUnordered;
use kv::command::{AuthError, KeyRange, Revision};
use kv::internal::{self, Report, RevisionParts};
use kv::server::usage::WatchMeter;
use kv::server::{Api, WatchEnd, WatchPermit};
use kv::watch::{PastReads, SharedEvents, WatchBatch, WatchError, WatchProgress, WatchRequest};
use tonic::Status;

use super::message::{Outgoing, encode, encoded_bytes, event};
use crate::messages::error::{Error, known, over_limit};
use crate::messages::header::{self, signed};
use crate::proto::etcdserverpb::{self as pb, watch_create_request::FilterType, watch_request::RequestUnion};
use crate::services::grpc::requests::Messages;
use crate::services::resources::Resources;

/// Stands for no watch, or for all of them.
const NO_WATCH: i64 = -1;

/// The first and the longest pause before a request for progress is checked again.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// A watch, and what it has reported.
type Reported = (i64, kv::server::Watch, Result<Events, WatchEnd>);

/// Events that are ready to be sent.
enum Events {
    Batch(WatchBatch),
    Large(Box<RevisionParts>),
}

/// The client's options for a watch.
struct Watch {
    meter: WatchMeter,
    _permit: WatchPermit,
    reports_progress: bool,
    allows_fragments: bool,
    /// Before this revision there is no progress to report.
    from: Revision,
    progress: WatchProgress,
    /// Whether it has sent events since the last report of progress was due.
    has_sent: bool,
    next: Next,
}

/// The wait for the next events of a watch.
struct Next {
    cancel: AbortHandle,
    /// Whether there are events, which are being encoded.
    is_encoding: Arc<AtomicBool>,
}

/// A request for the progress of all watches that is not answered yet.
struct ProgressRequest {
    /// The member's revision when the request arrived. The answer must reach it.
    revision: Revision,
    /// The same for the last request, if more have arrived meanwhile.
    last_revision: Revision,
    /// When to check the watches. Checking after every event would take too long if there are many.
    due: BoxFuture<'static, ()>,
    pause: Duration,
}

impl ProgressRequest {
    fn new(revision: Revision, last_revision: Revision) -> Self {
        Self { revision, last_revision, due: Box::pin(async {}), pause: PAUSE_MIN }
    }
}

/// A stream of responses.
pub(super) struct Watches {
    api: Api,
    /// `None` after the client has sent its last request. Its watches go on.
    requests: Option<Messages<pb::WatchRequest>>,
    watches: BTreeMap<i64, Watch>,
    next_id: i64,
    waiting: FuturesUnordered<BoxFuture<'static, Result<Reported, Aborted>>>,
    /// The responses to one request or one report.
    ready: VecDeque<Outgoing>,
    /// The newest revision that any watch has reported.
    reported: Revision,
    asked: Option<ProgressRequest>,
    due: BoxFuture<'static, ()>,
    resources: Arc<Resources>,
    past_reads: PastReads,

    /// Ends the stream after the responses that are ready.
    refusal: Option<Status>,
}

/// Why a caller may not watch. Clients compare the whole text, as Go prints such an error.
fn denial(error: AuthError) -> String {
    let status = Status::from(Error::of_auth(error));
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}

fn text(status: impl Into<Status>) -> String {
    status.into().message().to_owned()
}

/// The keys of a watch. They are copied, because they are a part of a buffer that can be much larger.
fn watched(key: &[u8], end: &[u8]) -> Result<KeyRange, String> {
    let key = Bytes::copy_from_slice(if key.is_empty() { b"\0" } else { key });
    match end {
        [] => Ok(KeyRange::Key(key)),
        [0] => Ok(KeyRange::From(key)),
        end if *end <= key[..] => Err("mvcc: watcher range is empty".to_owned()),
        end => Ok(KeyRange::HalfOpen { start: key, end: Bytes::copy_from_slice(end) }),
    }
}

impl Watches {
    pub(super) fn new(api: Api, requests: Messages<pb::WatchRequest>, resources: Arc<Resources>) -> Self {
        Self {
            requests: Some(requests),
            watches: BTreeMap::new(),
            next_id: 0,
            waiting: FuturesUnordered::new(),
            ready: VecDeque::new(),
            reported: 0,
            asked: None,
            due: api.sleep(resources.options.progress_interval),
            resources,
            past_reads: api.quotas().past_reads(),

            refusal: None,
            api,
        }
    }

    fn respond(&mut self, revision: Revision, response: pb::WatchResponse) {
        let header = Some(header::at(&self.api, revision));
        self.ready.push_back(pb::WatchResponse { header, ..response }.into());
    }

    fn handle(&mut self, request: pb::WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => {
                if let Err(cancel_reason) = self.create(&request) {
                    let refused = pb::WatchResponse {
                        watch_id: NO_WATCH,
                        created: true,
                        canceled: true,
                        cancel_reason,
                        ..Default::default()
                    };
                    self.respond(self.api.monitor().member_state().revision, refused);
                }
            }
            Some(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id })) => {
                self.cancel(watch_id, String::new())
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                // An earlier request keeps its revision. Otherwise a client that asks often might never get an answer.
                let now = self.api.monitor().member_state().revision;
                let revision = self.asked.as_ref().map_or(now, |asked| asked.revision);
                self.asked = Some(ProgressRequest::new(revision, now));
            }
            None => {}
        }
    }

    fn cancel(&mut self, watch_id: i64, cancel_reason: String) {
        if let Some(watch) = self.watches.remove(&watch_id) {
            watch.next.cancel.abort();
            let canceled =
                pb::WatchResponse { watch_id, canceled: true, cancel_reason, ..Default::default() };
            self.respond(self.api.monitor().member_state().revision, canceled);
        }
    }

    /// Cancels a watch that is no longer allowed. If the caller is no user any more, the whole stream ends, so that the client
    /// opens another one with new credentials.
    fn refuse(&mut self, id: i64, error: AuthError) {
        self.cancel(id, denial(error));
        if error != AuthError::PermissionDenied {
            while let Some(other) = self.watches.keys().next().copied() {
                self.cancel(other, denial(error));
            }
            self.refusal = Some(Error::of_auth(error).into());
        }
    }

    /// Starts a watch, or returns why not.
    fn create(&mut self, request: &pb::WatchCreateRequest) -> Result<(), String> {
        if request.start_revision < 0 {
            return Err(text(Error::COMPACTED));
        }
        let range = watched(&request.key, &request.range_end)?;
        let filters = |kind: FilterType| request.filters.contains(&kind.into());
        let from = Some(crate::messages::convert::number(request.start_revision)).filter(|from| *from > 0);
        let watch = self.api.data().watch(&WatchRequest {
            range: range.clone(),
            from,
            prev_kv: request.prev_kv,
            no_put: filters(FilterType::Noput),
            no_delete: filters(FilterType::Nodelete),
        });
        let watch = match watch {
            Ok(watch) => watch.sharing(&self.past_reads),
            Err(WatchEnd::Refused(error)) => return Err(denial(error)),
            Err(WatchEnd::Failed(_)) => return Err(text(Error::NO_LEADER)),
        };
        request
            .filters
            .iter()
            .try_for_each(|kind| known::<FilterType>("filters", *kind).map(drop))
            .map_err(text)?;
        let _permit =
            self.api.quotas().watch_permit(&range, 0).map_err(|reason| text(over_limit(&reason)))?;
        let id = match request.watch_id {
            0 => {
                while self.watches.contains_key(&self.next_id) {
                    self.next_id += 1;
                }
                self.next_id += 1;
                self.next_id - 1
            }
            id if self.watches.contains_key(&id) => {
                return Err("mvcc: duplicate watch ID provided on the WatchStream".to_owned());
            }
            id => id,
        };

        // A watch from now on reports what comes after the revision in this header.
        let created = pb::WatchResponse { watch_id: id, created: true, ..Default::default() };
        self.respond(watch.watcher().started_at(), created);
        let (progress, next) = (watch.watcher().progress_handle(), self.wait(id, watch));
        self.watches.insert(
            id,
            Watch {
                meter: self.api.monitor().watch_meter(&range),
                _permit,
                reports_progress: request.progress_notify,
                allows_fragments: request.fragment,
                from: from.unwrap_or_default(),
                progress,
                has_sent: false,
                next,
            },
        );
        Ok(())
    }

    /// Waits for the next events of a watch.
    fn wait(&self, id: i64, mut watcher: kv::server::Watch) -> Next {
        let is_encoding = Arc::new(AtomicBool::new(false));
        let (encoding, resources) = (Arc::clone(&is_encoding), Arc::clone(&self.resources));
        let next = async move {
            let reported = match internal::next_report(&mut watcher).await {
                Ok(Report::Batch(batch)) => {
                    if batch.parts.iter().any(|part| part.events().len() > resources.sizes.inline_events_max)
                    {
                        encoding.store(true, Ordering::Relaxed);
                        let parts = batch.parts.clone();
                        // If this fails, they are encoded when they are sent.
                        let _ = resources.events.run(move || encoded_bytes(&parts)).await;
                    }
                    Ok(Events::Batch(batch))
                }
                Ok(Report::Large(large)) => {
                    let parts =
                        internal::measure(&mut watcher, large, encode, resources.sizes.fragment_bytes);
                    Box::pin(parts).await.map(|parts| Events::Large(Box::new(parts)))
                }
                Err(end) => Err(end),
            };
            (id, watcher, reported)
        };
        let (next, cancel) = abortable(next);
        self.waiting.push(Box::pin(next));
        Next { cancel, is_encoding }
    }

    fn report(&mut self, (id, watcher, reported): Reported) -> Result<(), Status> {
        match reported {
            _ if !self.watches.contains_key(&id) => {}
            Ok(events) => {
                let next = self.wait(id, watcher);
                let Some(watch) = self.watches.get_mut(&id) else {
                    next.cancel.abort();
                    return Ok(());
                };
                (watch.next, watch.has_sent) = (next, true);
                self.send(id, events);
            }
            Err(WatchEnd::Refused(error)) => self.refuse(id, error),
            Err(WatchEnd::Failed(WatchError::Compacted { compacted })) => {
                self.watches.remove(&id);
                self.respond(
                    self.api.monitor().member_state().revision,
                    pb::WatchResponse {
                        watch_id: id,
                        canceled: true,
                        compact_revision: signed(compacted),
                        ..Default::default()
                    },
                );
            }
            Err(WatchEnd::Failed(WatchError::Stopped)) => return Err(Error::STOPPED.into()),
        }
        Ok(())
    }

    fn send(&mut self, id: i64, events: Events) {
        let Some(watch) = self.watches.get_mut(&id) else { return };
        let through = match &events {
            Events::Batch(batch) => batch.through,
            Events::Large(parts) => parts.revision(),
        };
        self.reported = self.reported.max(through);
        let header = Some(header::at(&self.api, through));
        let response = pb::WatchResponse { header, watch_id: id, ..Default::default() };
        match events {
            Events::Batch(WatchBatch { parts, .. }) => {
                let fragment_bytes = self.resources.sizes.fragment_bytes;
                let bytes = encoded_bytes(&parts);
                watch.meter.sent(parts.iter().map(|part| part.events().len()).sum(), bytes);
                if watch.allows_fragments && bytes >= fragment_bytes {
                    self.ready.extend(fragments(&response, &parts, fragment_bytes));
                } else {
                    self.ready.push_back(Outgoing::Whole { response, shared: parts });
                }
            }
            Events::Large(parts) => {
                let count = parts.events_left();
                let bytes = parts.bytes_left();
                let outgoing = if watch.allows_fragments {
                    Ok(Outgoing::fragments(self.api.account(), response, *parts))
                } else {
                    Outgoing::message(self.api.account(), &response, *parts)
                };
                let Ok(outgoing) = outgoing else {
                    let why = format!(
                        "the events of revision {through} have more than 4 GiB; watch with `fragment`"
                    );
                    return self.cancel(id, why);
                };
                watch.meter.sent(count, bytes);
                self.ready.push_back(outgoing);
            }
        }
    }

    /// Answers the client's request for progress, once all watches have reported the changes before it.
    fn answer_progress_request(&mut self, cx: &mut Context<'_>) {
        while let Some(asked) = self.asked.take_if(|asked| asked.due.as_mut().poll(cx).is_ready()) {
            // `None` is less than any revision.
            let through =
                self.watches.values().map(|watch| watch.sent(watch.progress.position())).min().flatten();
            // Clients continue all watches from this revision after a failure, so it must not go back.
            if let Some(through) = through.filter(|through| *through >= asked.revision.max(self.reported)) {
                let last = asked.last_revision;
                self.asked = (through < last).then(|| ProgressRequest::new(last, last));
                return self.respond(through, pb::WatchResponse { watch_id: NO_WATCH, ..Default::default() });
            }
            let (due, pause) = (self.api.sleep(asked.pause), (2 * asked.pause).min(PAUSE_MAX));
            self.asked = Some(ProgressRequest { due, pause, ..asked });
        }
    }

    /// Reports the progress of watches that have sent nothing for a while.
    fn report_progress(&mut self) {
        let mut silent = Vec::new();
        for (id, watch) in &mut self.watches {
            if !std::mem::take(&mut watch.has_sent) && watch.reports_progress {
                silent.extend(watch.sent(watch.progress.get()).map(|through| (*id, through)));
            }
        }
        for (watch_id, through) in silent {
            self.respond(through, pb::WatchResponse { watch_id, ..Default::default() });
        }
    }
}

impl Watch {
    /// The position of its watcher, if the client may be told: all events up to there are ready to be sent.
    fn sent(&self, position: Option<Revision>) -> Option<Revision> {
        let is_encoding = self.next.is_encoding.load(Ordering::Relaxed) && !raft::mutant!("progress-early");
        position.filter(|through| *through >= self.from && !is_encoding)
    }
}

/// Divides a response. All but the last part are marked as fragments.
fn fragments(
    response: &pb::WatchResponse,
    events: &[Arc<SharedEvents>],
    fragment_bytes: usize,
) -> Vec<Outgoing> {
    let mut parts: Vec<pb::WatchResponse> = Vec::new();
    let mut bytes = usize::MAX;
    for event in events.iter().flat_map(|events| events.events()).map(event) {
        let event_bytes = prost::Message::encoded_len(&event);
        bytes = bytes.saturating_add(event_bytes);
        match parts.last_mut() {
            Some(part) if bytes < fragment_bytes => part.events.push(event),
            _ => {
                bytes = event_bytes;
                parts.push(pb::WatchResponse { events: vec![event], fragment: true, ..response.clone() });
            }
        }
    }
    if let Some(last) = parts.last_mut().filter(|_| !raft::mutant!("fragment-unended")) {
        last.fragment = false;
    }
    parts.into_iter().map(Outgoing::from).collect()
}

impl Stream for Watches {
    type Item = Result<Outgoing, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        loop {
            if let Some(response) = this.ready.pop_front() {
                return Poll::Ready(Some(Ok(response)));
            }
            if let Some(refusal) = this.refusal.take() {
                return Poll::Ready(Some(Err(refusal)));
            }
            if let Some(requests) = &mut this.requests
                && let Poll::Ready(request) = Pin::new(requests).poll_next(cx)
            {
                match request {
                    Some(Ok(request)) => this.handle(request),
                    Some(Err(status)) => return Poll::Ready(Some(Err(status))),
                    None => this.requests = None,
                }
                continue;
            }
            match Pin::new(&mut this.waiting).poll_next(cx) {
                Poll::Ready(Some(Ok(reported))) => {
                    if let Err(status) = this.report(reported) {
                        return Poll::Ready(Some(Err(status)));
                    }
                    continue;
                }
                Poll::Ready(Some(Err(Aborted))) => continue,
                Poll::Ready(None) | Poll::Pending => {}
            }

            this.answer_progress_request(cx);
            if this.due.as_mut().poll(cx).is_ready() {
                this.due = this.api.sleep(this.resources.options.progress_interval);
                this.report_progress();
                continue;
            }
            if this.ready.is_empty() {
                return Poll::Pending;
            }
        }
    }
}
