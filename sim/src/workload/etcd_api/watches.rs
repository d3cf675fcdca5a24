//! Watch streams with several watches, which are created, cancelled and asked for their progress at random.
//!
//! Each response says that its watch has now reported everything up to a revision. So it must have exactly the events since
//! the watch's last response, and a report of progress must not pass any. When a stream breaks, its watches continue on
//! another node. One stream may last until the end of the run, and must then reach the last revision.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use etcd::proto::etcdserverpb::watch_client::WatchClient;
use etcd::proto::etcdserverpb::watch_create_request::FilterType;
use etcd::proto::etcdserverpb::watch_request::RequestUnion;
use etcd::proto::etcdserverpb::{self as pb, WatchResponse};
use futures_util::stream;
use kv::command::{KeyRange, Revision};
use kv::watch::{WatchEvent, WatchRequest};
use tokio::sync::mpsc;
use tonic::Streaming;

use super::errand::{Errand, MILLISECOND, Process, SECOND, revision};
use crate::workload::grpc;
use crate::workload::model::bounds;
use crate::workload::model::{EVENTS, native_event};

const PROGRESS: &str = "progress never runs ahead of events";
const PROTOCOL: &str = "watch streams follow etcd's protocol";

/// Stands for all watches of a stream.
const ALL: i64 = -1;

const WATCHES_MAX: usize = 4;
const LASTING_STREAMS_MAX: u32 = 1;

/// How often a lasting stream looks whether the run ends.
const POLL_NS: u64 = 100 * MILLISECOND;

#[derive(Clone)]
struct Watch {
    request: WatchRequest,
    /// The id that the client wants, or 0.
    wanted_id: i64,
    allows_fragments: bool,
    wants_progress: bool,
    /// It has reported everything up to this revision. Until it is created: the node's revision when it was asked for.
    through: Revision,
    is_cancelling: bool,
}

impl Watch {
    fn draw(errand: &mut Errand, other: Option<&Self>) -> Self {
        let newest = errand.committed();
        let compacted = errand.shared.model.now().compacted();
        let random = &mut errand.random;
        let range = match (other.filter(|_| random.chance(500)), random.below(8)) {
            (Some(other), _) => other.request.range.clone(),
            (_, 0) => KeyRange::Prefix("".into()),
            (_, 1) => KeyRange::Prefix("k".into()),
            (_, 2) => KeyRange::From("k1".into()),
            (_, 3) => KeyRange::HalfOpen { start: "k0".into(), end: "k2".into() },
            (_, 4) => KeyRange::HalfOpen { start: "e/".into(), end: "k1".into() },
            (_, 5) => KeyRange::Prefix("leased".into()),
            _ => KeyRange::Key(format!("k{}", random.below(3)).into()),
        };
        let from = match random.below(8) {
            0..3 => None,
            3 => Some((compacted + random.below(3)).saturating_sub(1)),
            4 => Some(compacted),
            5 => Some(newest + random.below(20)),
            _ => Some(newest.saturating_sub(random.exponential(30))),
        };
        let (prev_kv, no_put, no_delete) = (random.chance(500), random.chance(150), random.chance(150));
        Self {
            request: WatchRequest { range, from: from.map(|from| from.max(1)), prev_kv, no_put, no_delete },
            wanted_id: *random.pick(&[0, 0, 0, 1, 2, 7]),
            allows_fragments: random.chance(500),
            wants_progress: random.chance(400),
            through: 0,
            is_cancelling: false,
        }
    }

    fn create_request(&self) -> RequestUnion {
        let WatchRequest { range, from, prev_kv, no_put, no_delete } = &self.request;
        let (key, range_end) = bounds(range.clone());
        let filters = [(*no_put, FilterType::Noput), (*no_delete, FilterType::Nodelete)];
        RequestUnion::CreateRequest(pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: from.unwrap_or(0).cast_signed(),
            progress_notify: self.wants_progress,
            filters: filters.into_iter().filter(|(is_on, _)| *is_on).map(|(_, kind)| kind.into()).collect(),
            prev_kv: *prev_kv,
            watch_id: self.wanted_id,
            fragment: self.allows_fragments,
        })
    }

    /// The same watch from this revision on.
    fn starting_at(&self, revision: Revision) -> Self {
        Self {
            request: WatchRequest { from: Some(revision), ..self.request.clone() },
            wanted_id: 0,
            ..self.clone()
        }
    }
}

/// One stream to one node.
struct Stream<'a> {
    errand: &'a mut Errand,
    process: Process,
    /// `None` after the client has closed its half.
    requests: Option<mpsc::UnboundedSender<pb::WatchRequest>>,
    /// The watches that were asked for, in order.
    creating: VecDeque<Watch>,
    watches: BTreeMap<i64, Watch>,
    /// All ids that the client has cancelled.
    cancelled: BTreeSet<i64>,
    /// The fragments of a response so far.
    fragments: Option<WatchResponse>,
    /// The newest revision of a response with events.
    reported: Revision,
    /// The node's revision at the first request for progress, until an answer comes.
    asked: Option<Revision>,
    has_asked: bool,
}

pub(super) async fn run(mut errand: Errand) -> Option<()> {
    let lasts = errand.random.chance(300) && {
        let mut state = errand.shared.state.lock();
        state.lasting_streams += 1;
        state.lasting_streams <= LASTING_STREAMS_MAX
    };
    let end_ns = if lasts { u64::MAX } else { errand.now_ns() + errand.random.below(3 * SECOND) };
    let mut watches = vec![Watch::draw(&mut errand, None)];
    while errand.now_ns() < end_ns {
        let (requests, mut sent) = mpsc::unbounded_channel();
        let needs_leader = errand.random.chance(300).to_string();
        let (mut client, process) =
            (WatchClient::new(errand.channel().with("hasleader", &needs_leader)), errand.process());
        let call = client.watch(stream::poll_fn(move |cx| sent.poll_recv(cx)));
        if let Some(responses) = errand.call("Watch", call).await {
            let connection = (errand.client, errand.node);
            let mut stream = Stream::new(&mut errand, process, requests);
            watches.drain(..).for_each(|watch| stream.create(watch));
            *stream.errand.shared.state.lock().open_streams.entry(connection).or_default() += 1;
            let unfinished = stream.follow(responses, end_ns).await;
            *errand.shared.state.lock().open_streams.entry(connection).or_default() -= 1;
            watches = unfinished?;
        }
        errand.move_on().await;
    }
    None
}

impl<'a> Stream<'a> {
    fn new(
        errand: &'a mut Errand,
        process: Process,
        requests: mpsc::UnboundedSender<pb::WatchRequest>,
    ) -> Self {
        let (creating, watches, cancelled, fragments, reported, asked, has_asked) = Default::default();
        let requests = Some(requests);
        Self {
            errand,
            process,
            requests,
            creating,
            watches,
            cancelled,
            fragments,
            reported,
            asked,
            has_asked,
        }
    }

    fn send(&self, request_union: Option<RequestUnion>) {
        // If the stream has broken, its responses say so.
        let _ = self.requests.as_ref().map(|requests| requests.send(pb::WatchRequest { request_union }));
    }

    fn node_revision(&self) -> Revision {
        self.errand.inspect(&self.process, |view| view.reader.revision()).unwrap_or(0)
    }

    fn node_compacted(&self) -> Revision {
        self.errand.inspect(&self.process, |view| view.reader.compacted()).unwrap_or(Revision::MAX)
    }

    fn create(&mut self, watch: Watch) {
        self.errand.note(&format!("watches {:?}", watch.request));
        self.send(Some(watch.create_request()));
        self.creating.push_back(Watch { through: self.node_revision(), ..watch });
    }

    fn cancel(&mut self, watch_id: i64) {
        self.send(Some(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id })));
        self.cancelled.insert(watch_id);
        self.watches.entry(watch_id).and_modify(|watch| watch.is_cancelling = true);
    }

    fn ask_for_progress(&mut self) {
        // A later request may be answered together with an earlier one.
        if !std::mem::replace(&mut self.has_asked, true) {
            self.asked = Some(self.node_revision());
        }
        self.send(Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})));
    }

    /// Uses the stream until `end_ns` or the end of the run. If it ends earlier, returns the watches that must continue.
    async fn follow(mut self, mut responses: Streaming<WatchResponse>, end_ns: u64) -> Option<Vec<Watch>> {
        let (time, mut next_ns) = (self.errand.context().time.clone(), 0);
        loop {
            let response = tokio::select! {
                biased;
                () = time.sleep_until(next_ns) => None,
                response = responses.message() => Some(response),
            };
            let last_revision = self.errand.shared.state.lock().last_revision;
            match (response, last_revision) {
                (Some(Ok(Some(response))), _) => {
                    if let Err(text) = self.receive(response) {
                        self.errand.fail(PROTOCOL, &text);
                    }
                    self.errand.step("a watch stream is read").await;
                    continue;
                }
                (Some(Ok(None)), _) => {
                    self.errand.fail(PROTOCOL, "the stream ended without an error");
                    return None;
                }
                (Some(Err(status)), _) => {
                    self.errand.failed("the watch stream", &[], &status);
                    break;
                }
                (None, _) if time.now_ns() >= end_ns => return None,
                (None, Some(last)) => {
                    let is_healed = self.errand.shared.state.lock().members.contains(&self.errand.node);
                    if !is_healed || self.requests.is_none() {
                        break;
                    }
                    self.reach(last)?;
                }
                (None, None) if self.errand.is_over() => {}
                (None, None) if self.errand.random.chance(20) => break,
                (None, None) => self.act().await,
            }
            next_ns = time.now_ns()
                + if self.errand.is_over() { POLL_NS } else { self.errand.random.exponential(POLL_NS) };
        }
        let open = self.watches.values().filter(|watch| !watch.is_cancelling);
        Some(open.map(|watch| watch.starting_at(watch.through + 1)).chain(self.creating).collect())
    }

    async fn act(&mut self) {
        let ids: Vec<i64> = self.watches.keys().copied().chain([5]).collect();
        let id = *self.errand.random.pick(&ids);
        match self.errand.random.below(40) {
            _ if self.requests.is_none() => {}
            0..16 if self.watches.len() + self.creating.len() < WATCHES_MAX => {
                let watch = Watch::draw(self.errand, self.watches.get(&id));
                self.create(watch);
            }
            16..22 => self.cancel(id),
            // The client does not read.
            22..25 => self.errand.pause(400 * MILLISECOND).await,
            25 => self.requests = None,
            _ => self.ask_for_progress(),
        }
    }

    /// Makes all watches report `last`. Returns `None` when they have.
    fn reach(&mut self, last: Revision) -> Option<()> {
        // Nobody writes what these wait for, and they hold back the progress of the others.
        let is_future = |watch: &Watch| watch.request.from > Some(last) && !watch.is_cancelling;
        let future: Vec<i64> =
            self.watches.iter().filter(|(_, watch)| is_future(watch)).map(|(id, _)| *id).collect();
        future.into_iter().for_each(|id| self.cancel(id));
        let mut behind = self.watches.iter().filter(|(_, watch)| watch.through < last || watch.is_cancelling);
        let (number, node) = (self.errand.number, self.errand.node);
        let waits_for = match behind.clone().next() {
            Some((id, watch)) if watch.is_cancelling => Some(format!("the cancellation of watch {id}")),
            Some((id, Watch { request, through, .. })) => {
                Some(format!("watch {id} of {:?}, which is at revision {through} of {last}", request.range))
            }
            None => self.creating.front().map(|watch| format!("a new watch of {:?}", watch.request.range)),
        };
        if behind.all(|(_, watch)| watch.wants_progress) {
            // Only a client that sends something notices a connection that is half open.
            self.send(None);
        } else {
            self.ask_for_progress();
        }
        let waiting = &mut self.errand.shared.state.lock().waiting;
        waiting.remove(&number);
        waiting.insert(number, format!("the stream of errand #{number} on n{node} waits for {}", waits_for?));
        Some(())
    }

    fn receive(&mut self, response: WatchResponse) -> Result<(), String> {
        let Some(response) = self.join_fragments(response)? else { return Ok(()) };
        let (id, at) = (response.watch_id, revision(response.header));
        if response.created {
            return self.created(&response);
        }
        if response.canceled {
            return self.canceled(&response);
        }
        if id == ALL {
            let oldest = self.reported.max(self.asked.take().unwrap_or(0));
            if at < oldest || !self.has_asked || !response.events.is_empty() {
                return Err(format!("the stream was at revision {oldest}, and then reports {response:?}"));
            }
            let ids: Vec<i64> = self.watches.keys().copied().collect();
            ids.into_iter().for_each(|id| self.advance(id, at, &[]));
            return Ok(());
        }
        let watch = self
            .watches
            .get(&id)
            .ok_or_else(|| format!("watch {id} is not open, but reports revision {at}"))?;
        let events = response.events.into_iter().map(native_event).collect::<Result<Vec<_>, _>>()?;
        if at < watch.through {
            return Err(format!(
                "watch {id} was at revision {}, and goes back in its response at {at}",
                watch.through
            ));
        }
        if events.is_empty() && !watch.wants_progress {
            return Err(format!("watch {id} reports its progress at revision {at}, which nobody asked for"));
        }
        if !events.is_empty() {
            self.reported = self.reported.max(at);
        }
        self.advance(id, at, &events);
        Ok(())
    }

    /// Claims that these are all events of a watch up to `through`.
    fn advance(&mut self, id: i64, through: Revision, events: &[WatchEvent]) {
        let compacted = self.node_compacted();
        let is_news = |watch: &&mut Watch| through > watch.through || !events.is_empty();
        let Some(watch) = self.watches.get_mut(&id).filter(is_news) else { return };
        let revisions = watch.through + 1..=through;
        watch.through = watch.through.max(through);
        self.errand.note(&format!("watch {id} has {} events up to revision {through}", events.len()));
        self.errand.claim(if events.is_empty() { PROGRESS } else { EVENTS }, through, |model| {
            model
                .check_events(&watch.request, revisions, events, compacted)
                .map_err(|difference| difference.of(format_args!("watch {id}")))
        });
    }

    /// Returns a response when its last fragment has come.
    fn join_fragments(&mut self, mut response: WatchResponse) -> Result<Option<WatchResponse>, String> {
        let (id, at) = (response.watch_id, revision(response.header));
        let pairs = response.events.iter().flat_map(|event| event.kv.iter().chain(&event.prev_kv));
        let bytes: usize = pairs.map(|pair| pair.key.len() + pair.value.len()).sum();
        let is_large = response.events.len() > 1
            && bytes >= grpc::sizes(self.errand.context(), self.errand.node).fragment_bytes;
        if self
            .watches
            .get(&id)
            .is_some_and(|watch| if watch.allows_fragments { is_large } else { response.fragment })
        {
            return Err(format!(
                "watch {id} divides its {bytes} bytes at revision {at} differently than it was asked to"
            ));
        }
        if let Some(mut first) = self.fragments.take() {
            if (first.watch_id, revision(first.header)) != (id, at) || response.events.is_empty() {
                return Err(format!(
                    "a fragment of watch {} is followed by a response of watch {id} at revision {at}",
                    first.watch_id
                ));
            }
            first.events.append(&mut response.events);
            response.events = first.events;
        }
        if response.fragment {
            self.fragments = Some(response);
            return Ok(None);
        }
        Ok(Some(response))
    }

    /// The errands of one client share a connection. Returns whether their streams can have as many watches as a refusal says.
    fn is_connection_full(&self, reason: &str) -> bool {
        let Some((start, _)) = reason.split_once(" watches on this connection") else { return false };
        let limit = start.rsplit(' ').next().and_then(|number| number.parse::<usize>().ok());
        let streams = self.errand.shared.state.lock().open_streams[&(self.errand.client, self.errand.node)];
        limit.is_some_and(|limit| streams > 1 && streams * WATCHES_MAX >= limit)
    }

    fn created(&mut self, response: &WatchResponse) -> Result<(), String> {
        let (id, at, reason) = (response.watch_id, revision(response.header), &response.cancel_reason);
        let mut watch = self.creating.pop_front().ok_or_else(|| format!("nobody asked for watch {id}"))?;
        let wanted_id = watch.wanted_id;
        if response.canceled {
            let is_duplicate =
                wanted_id != 0 && self.watches.contains_key(&wanted_id) && reason.contains("duplicate");
            let is_explained = is_duplicate
                || reason.ends_with("no leader")
                || is_about_users(reason)
                || self.is_connection_full(reason);
            return is_explained
                .then_some(())
                .ok_or_else(|| format!("{:?} is refused: {reason}", watch.request));
        }
        if self.watches.contains_key(&id) || (wanted_id != 0 && id != wanted_id) || at < watch.through {
            let through = watch.through;
            return Err(format!(
                "watch {wanted_id} was asked for at revision {through}, and is created as {id} at {at}"
            ));
        }
        watch.through = watch.request.from.map_or(at, |from| from - 1);
        self.watches.insert(id, watch);
        Ok(())
    }

    fn canceled(&mut self, response: &WatchResponse) -> Result<(), String> {
        let (id, compacted) = (response.watch_id, response.compact_revision.cast_unsigned());
        let watch =
            self.watches.remove(&id).ok_or_else(|| format!("watch {id} is not open, but is cancelled"))?;
        if compacted == 0 {
            let is_explained = self.cancelled.contains(&id) || is_about_users(&response.cancel_reason);
            return is_explained
                .then_some(())
                .ok_or_else(|| format!("watch {id} is cancelled: {response:?}"));
        }
        let (next, own) = (watch.through + 1, self.node_compacted());
        if next >= compacted || compacted > own {
            return Err(format!(
                "watch {id} needs revision {next}, and is told that {compacted} is the oldest; it is {own}"
            ));
        }
        if self.requests.is_some() && !watch.is_cancelling {
            self.create(watch.starting_at(compacted));
        }
        Ok(())
    }
}

/// Whether a watch ended because authentication was enabled.
fn is_about_users(reason: &str) -> bool {
    reason.ends_with("user name is empty") || reason.ends_with("invalid auth token")
}
