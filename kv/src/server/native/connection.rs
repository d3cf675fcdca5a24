//! One client's connection: reads requests, starts them, and writes answers as they become ready.
//!
//! Each connection is a single task, without a task or channel per request. In each turn it first collects all
//! answers that are ready and sends them with one write. Then it reads, and starts all requests that arrived with one
//! read. So many concurrent requests cost few system calls, and a single request costs one read and one write.
//!
//! Requests continue while the client does not read its answers, because other clients may wait for their permits.
//!
//! Everything is bounded. While there are too many concurrent requests, or the client does not read its answers, no
//! further requests are read. The buffers and the waiting answers are charged to the connection's account.
//! A connection without any traffic is closed after a while.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use raft::clock::{self, BoxFuture};
use raft::codec::FrameError;
use raft::core::RequestError;
use raft::net::BoxStream;
use tokio::sync::watch;

use crate::wire::{
    Answer, ClientHello, FRAME_BYTES_MAX, FrameStream, HELLO_BYTES_MAX, Outcome, REQUEST_OVERHEAD_BYTES,
    Request, RequestBody, ServerHello, ServerReason, WireError,
};

use crate::server::Phase;
use crate::server::memory::{Charge, Gate, Pool, TINY_BYTES};
use crate::server::service::{Service, WATCHES_PER_REQUEST};
use crate::watch::large::RevisionParts;

use super::Origin;
use super::dispatch::{Answered, Dispatcher, Pending, PendingWatch};
use super::watch::{self as watches, Events, FrameParts, Watched};

/// While this many bytes wait to be sent, no answers are added and no requests are read.
const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// How long a large request may take to arrive, and the pause before it looks for room again.
const INPUT_TIMEOUT: Duration = Duration::from_secs(60);
const INPUT_PAUSE: Duration = Duration::from_millis(20);

/// Serves one client, which can be another member, until it disconnects, violates the protocol, or the server closes.
pub(crate) async fn serve(
    service: Arc<Service>,
    stream: BoxStream,
    origin: Origin,
    mut phase: watch::Receiver<Phase>,
) -> Result<(), WireError> {
    let mut frames = FrameStream::new(stream, HELLO_BYTES_MAX);
    let handshake_timeout = service.local.options.handshake_timeout;
    let handshake =
        clock::timeout(&*service.local.clock, handshake_timeout, shake_hands(&service, &mut frames));
    let welcome = tokio::select! {
        biased;
        _ = phase.wait_for(|phase| *phase != Phase::Serving) => return Ok(()),
        welcome = handshake => welcome,
    };
    match welcome {
        Ok(Ok(true)) => {}
        Ok(Ok(false)) => return Ok(()),
        Ok(Err(error)) => return Err(error),
        Err(clock::Elapsed) => {
            return Err(WireError::Protocol(format!(
                "the client sent no hello within {} ms",
                handshake_timeout.as_millis()
            )));
        }
    }
    let dispatcher = Dispatcher::new(&service, origin);
    let mut connection = Connection {
        next_phase: next_phase(phase, Phase::Serving),
        phase: Phase::Serving,
        idle: idle(&service),
        moved_bytes: 0,
        frames,
        pending: FuturesUnordered::new(),
        watches: FuturesUnordered::new(),
        next_large: None,
        large: None,
        answered: VecDeque::new(),
        events: Gate::new(dispatcher.account().clone(), Pool::Events),
        input: None,
        output: None,
        has_events: false,
        stuck: None,
        dispatcher,
        service,
    };
    std::future::poll_fn(|cx| connection.turn(cx)).await
}

/// Waits until the server enters a later phase than `phase`.
fn next_phase(mut phases: watch::Receiver<Phase>, phase: Phase) -> PhaseFuture {
    Box::pin(async move {
        // If the sender is gone, the server is, too.
        let next = phases.wait_for(|now| *now > phase).await.map_or(Phase::Closed, |now| *now);
        (phases, next)
    })
}

type PhaseFuture = BoxFuture<'static, (watch::Receiver<Phase>, Phase)>;

/// Exchanges hellos. Returns false if the client disconnected first.
async fn shake_hands(service: &Service, frames: &mut FrameStream) -> Result<bool, WireError> {
    let Some(hello) = frames.receive::<ClientHello>().await? else { return Ok(false) };
    let request_bytes_max = service.local.options.requests.request_bytes_max + crate::server::ENCODING_BYTES;
    let request_bytes_max = u32::try_from(request_bytes_max).unwrap_or(FRAME_BYTES_MAX);
    let answer = ServerHello::answer(&hello, service.local.options.id, u64::from(request_bytes_max));
    frames.push(&answer)?;
    frames.send().await?;
    if let ServerHello::Refused { reason } = answer {
        return Err(WireError::Protocol(reason));
    }
    frames.set_limits(request_bytes_max.saturating_add(REQUEST_OVERHEAD_BYTES), FRAME_BYTES_MAX);
    Ok(true)
}

fn idle(service: &Service) -> BoxFuture<'static, ()> {
    service.local.clock.sleep_until(service.local.clock.now() + service.local.options.idle_max)
}

/// Continues requests until one of them has its answer.
fn next_answer<F: Future>(requests: &mut FuturesUnordered<F>, cx: &mut Context<'_>) -> Option<F::Output> {
    // Polling an empty set reads memory that is seldom in the processor's cache.
    if requests.is_empty() {
        return None;
    }
    match requests.poll_next_unpin(cx) {
        Poll::Ready(answered) => answered,
        Poll::Pending => None,
    }
}

/// The answer with a large revision.
struct LargeFrame {
    parts: FrameParts,
    /// Covers the part that is being read and those in the output. So a frame that has begun waits for no other connection.
    _room: Charge,
}

struct Connection {
    service: Arc<Service>,
    frames: FrameStream,
    pending: FuturesUnordered<Pending>,
    /// The requests that wait for events. They take no permit of other requests, because they may wait for long.
    watches: FuturesUnordered<PendingWatch>,
    /// A frame with a large revision that waits for room before it begins. Only other watches wait for it.
    next_large: Option<BoxFuture<'static, LargeFrame>>,
    /// The rest of such a frame. All other answers wait for it.
    large: Option<LargeFrame>,
    /// Answers that wait for space in the output.
    answered: VecDeque<(Answered, Charge)>,
    events: Gate,
    /// The room for a large request that has arrived in part, and its deadline. Without room, the time to try again.
    input: Option<(Option<Charge>, BoxFuture<'static, ()>)>,
    /// The output that the client has not taken.
    output: Option<[Charge; 2]>,
    /// Whether the output has events.
    has_events: bool,
    /// Completes if the client keeps that output for too long.
    stuck: Option<BoxFuture<'static, ()>>,
    dispatcher: Dispatcher,
    phase: Phase,
    next_phase: PhaseFuture,
    /// Completes regularly, to check whether there was traffic since the last time.
    idle: BoxFuture<'static, ()>,
    /// The bytes sent and received up to the last check.
    moved_bytes: u64,
}

impl Connection {
    /// Does everything that is possible now. Returns `Ready` when the connection has ended.
    fn turn(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), WireError>> {
        while self.phase != Phase::Closed
            && let Poll::Ready((phases, phase)) = self.next_phase.as_mut().poll(cx)
        {
            self.phase = phase;
            self.next_phase = next_phase(phases, phase);
        }
        if self.phase == Phase::Closed {
            return Poll::Ready(Ok(()));
        }
        if self.is_idle(cx) {
            return Poll::Ready(Err(WireError::Protocol(
                "there was no traffic on the connection for too long".into(),
            )));
        }
        loop {
            self.dispatcher.tick();
            let has_more = self.collect_answers(cx)?;
            let sent = self.send(cx)?;
            if self.phase == Phase::Draining && sent && self.running() == 0 {
                return Poll::Ready(Ok(()));
            }
            if !sent && self.is_output_full() {
                return Poll::Pending;
            }
            if has_more || self.begin_requests()? {
                continue;
            }
            if self.is_full() || !self.has_room_for_input(cx)? {
                // The next answer makes room for a request.
                return Poll::Pending;
            }
            match self.frames.poll_receive(cx)? {
                Poll::Ready(true) => {}
                // The client has disconnected. Commands already proposed are still applied, but nobody reads the
                // answers.
                Poll::Ready(false) => return Poll::Ready(Ok(())),
                Poll::Pending => return Poll::Pending,
            }
        }
    }

    /// Sends the output. Returns whether all of it has left.
    fn send(&mut self, cx: &mut Context<'_>) -> Result<bool, WireError> {
        let (account, before) = (self.dispatcher.account(), self.frames.written_bytes());
        if self.frames.poll_send(cx)?.is_ready() {
            (self.output, self.stuck, self.has_events) = (None, None, false);
            return Ok(true);
        }
        account.note_sent((self.frames.written_bytes() - before) as usize);

        let bytes = self.frames.unsent_bytes();
        let events = account.charge(Pool::Events, if self.has_events { bytes } else { 0 });
        self.output = Some([account.charge_unsent(Pool::of_encoded(bytes), bytes), events]);
        let stuck = self.stuck.get_or_insert_with(|| {
            let (account, clock) = (account.clone(), Arc::clone(&self.service.local.clock));
            Box::pin(async move { account.until_stuck(|pause| clock.sleep_until(clock.now() + pause)).await })
        });
        match stuck.as_mut().poll(cx) {
            Poll::Ready(()) => Err(WireError::Protocol("the client reads its answers too slowly".into())),
            Poll::Pending => Ok(false),
        }
    }

    /// A large request is read on when there is room for the largest one, and must then arrive in time.
    fn has_room_for_input(&mut self, cx: &mut Context<'_>) -> Result<bool, WireError> {
        if self.frames.untaken_bytes() <= TINY_BYTES {
            return Ok(true);
        }
        let local = &self.service.local;
        let sleep = |pause| local.clock.sleep_until(local.clock.now() + pause);
        loop {
            match &mut self.input {
                Some((room, timer)) => match (timer.as_mut().poll(cx), room) {
                    (Poll::Pending, room) => return Ok(room.is_some()),
                    (Poll::Ready(()), Some(_)) => {
                        return Err(WireError::Protocol("a request has not arrived in time".into()));
                    }
                    (Poll::Ready(()), None) => self.input = None,
                },
                None => {
                    let bytes = local.options.requests.request_bytes_max;
                    let room = self.dispatcher.account().take(Pool::Requests, bytes).ok();
                    let timer = sleep(if room.is_some() { INPUT_TIMEOUT } else { INPUT_PAUSE });
                    self.input = Some((room, timer));
                }
            }
        }
    }

    /// The number of requests whose answers are not in the output yet.
    fn running(&self) -> usize {
        let has_large = self.next_large.is_some() || self.large.is_some();
        self.pending.len() + self.watches.len() + self.answered.len() + usize::from(has_large)
    }

    fn is_full(&self) -> bool {
        let max = self.service.local.options.limits.requests_per_connection_max;
        self.pending.len() + self.answered.len() >= max
            || self.watches.len() >= max.saturating_mul(WATCHES_PER_REQUEST)
    }

    /// Adds the parts of a large revision to the output as long as it has space.
    fn collect_parts(&mut self, cx: &mut Context<'_>) -> Result<(), WireError> {
        if let Some(next_large) = &mut self.next_large
            && let Poll::Ready(large) = next_large.as_mut().poll(cx)
        {
            self.next_large = None;
            self.large = Some(large);
        }
        while !self.is_output_full()
            && let Some(large) = &mut self.large
            && let Poll::Ready(part) = large.parts.poll_next_unpin(cx)
        {
            match part {
                Some(Ok(part)) => kv_client::internal::push_part(&mut self.frames, &part),
                Some(Err(error)) => {
                    return Err(WireError::Protocol(format!("a watch was broken off: {error}")));
                }
                None => {
                    // The frame's room is freed, so what is left in the output needs a charge of its own.
                    self.large = None;
                    self.has_events = true;
                }
            }
        }
        Ok(())
    }

    /// Continues all requests, and adds answers to the output as long as it has space. Returns whether there may be more.
    fn collect_answers(&mut self, cx: &mut Context<'_>) -> Result<bool, WireError> {
        self.collect_parts(cx)?;
        while self.takes_answers()
            && let Some((answered, _charge)) = self.answered.pop_front()
        {
            self.answer(answered.id, answered.outcome)?;
        }
        while let Some(answered) = next_answer(&mut self.pending, cx) {
            if self.takes_answers() {
                self.answer(answered.id, answered.outcome)?;
            } else {
                let bytes = postcard::experimental::serialized_size(&answered.outcome).unwrap_or_default();
                let charge = self.dispatcher.account().charge_unsent(Pool::of_encoded(bytes), bytes);
                self.answered.push_back((answered, charge));
            }
        }
        // Events stay in the history until there is space for them.
        while self.takes_answers() && self.next_large.is_none() {
            let may_take = !self.watches.is_empty() && self.events.poll(cx).is_ready();
            let Some((id, watched)) = may_take.then(|| next_answer(&mut self.watches, cx)).flatten() else {
                return Ok(false);
            };
            self.answer_watch(id, watched)?;
            if self.next_large.is_some() {
                return Ok(true);
            }
        }
        self.events.leave();
        Ok(self.is_output_full())
    }

    fn is_output_full(&self) -> bool {
        self.frames.unsent_bytes() >= raft::drawn!(OUTPUT_BYTES_MAX)
    }

    fn takes_answers(&self) -> bool {
        self.large.is_none() && !self.is_output_full()
    }

    fn answer_watch(&mut self, id: u64, watched: Watched) -> Result<(), WireError> {
        self.has_events |= !matches!(watched, Ok(Events::Large(_)));
        match watched {
            Ok(Events::Whole(reply)) => self.answer(id, Ok(reply)),
            Ok(Events::Large(parts)) => match watches::frame(id, *parts) {
                Ok(parts) => {
                    let account = self.dispatcher.account().clone();
                    let bytes = RevisionParts::ROOM_BYTES + raft::drawn!(OUTPUT_BYTES_MAX);
                    self.next_large = Some(Box::pin(async move {
                        LargeFrame { parts, _room: account.reserve(Pool::Events, bytes).await }
                    }));
                    Ok(())
                }
                Err(reason) => self.answer(id, Err(reason.into())),
            },
            Err(error) => self.answer(id, Err(error)),
        }
    }

    /// Starts the requests that are in the input, up to the limit. Returns whether there were any.
    fn begin_requests(&mut self) -> Result<bool, WireError> {
        let mut any = false;
        while !self.is_output_full() && !self.is_full() {
            let before = self.frames.untaken_bytes();
            let taken = match self.dispatcher.is_for_member() {
                true => self.frames.take_forwarded()?,
                false => self.frames.take::<Request>()?.map(|request| (request, Bytes::new())),
            };
            let Some((request, compressed)) = taken else { break };
            (any, self.input) = (true, None);
            let bytes = before - self.frames.untaken_bytes();
            if matches!(request.body, RequestBody::Watch { .. }) {
                self.watches.push(self.dispatcher.start_watch(request, bytes));
            } else {
                self.pending.push(self.dispatcher.start(request, compressed.into(), bytes));
            }
        }
        Ok(any)
    }

    fn answer(&mut self, id: u64, outcome: Outcome) -> Result<(), WireError> {
        let leader = self.dispatcher.leader_hint(&outcome);
        match self.frames.push(&Answer { id, outcome, leader }) {
            Err(WireError::Frame(FrameError::TooLarge { .. })) => {
                let outcome = Err(RequestError::Unknown(ServerReason::AnswerTooLarge));
                self.frames.push(&Answer { id, outcome, leader: None })
            }
            result => result,
        }
    }

    /// Whether there was no traffic for so long that the client counts as gone. A connection is not idle while the
    /// client waits for a running request.
    fn is_idle(&mut self, cx: &mut Context<'_>) -> bool {
        while self.idle.as_mut().poll(cx).is_ready() {
            let client_waits = self.running() > 0 && self.frames.unsent_bytes() == 0;
            let moved_bytes = self.frames.moved_bytes();
            if moved_bytes == self.moved_bytes && !client_waits {
                return true;
            }
            self.moved_bytes = moved_bytes;
            self.idle = idle(&self.service);
        }
        false
    }
}
