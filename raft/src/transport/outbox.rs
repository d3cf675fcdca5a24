//! The queue to one peer. Messages are stored encoded, so that the queue knows their real size, and many of them can be
//! sent with one write.
//!
//! There are two queues. *Appends* are large and can pile up behind a slow follower. *Control* messages (votes,
//! heartbeats, responses) are small, have their own space, and go first. Each queue keeps its order.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::BytesMut;
use serde::Serialize;
use tokio::sync::Notify;

use super::PeerOptions;
use super::frame::Outgoing;
use crate::codec::encode_frame;
use crate::core::{Message, MessageBody};

/// Appends are sent in batches of about this size. Control messages can go between two batches.
const BATCH_BYTES: usize = 256 * 1024;
/// The space for control messages.
const CONTROL_BYTES_MAX: usize = 256 * 1024;
const CONTROL_MESSAGES_MAX: usize = 1024;
/// How many buffers are kept for reuse, and their maximum size.
const SPARE_MAX: usize = 4;
const SPARE_BYTES_MAX: usize = 2 * BATCH_BYTES;

/// The queue to one peer.
#[derive(Debug)]
pub(super) struct Outbox {
    state: Mutex<State>,
    wake: Notify,
    /// Notified if the event loop may need a report about the peer.
    report_due: Notify,
    /// Notified if the peer connects to this node while there is no stream to it.
    returned: Notify,
    /// Notified if the peer has a new address.
    redirected: Notify,
    /// Notifies all waiters when the peer has answered a ping.
    pongs: Notify,
    link_state: Mutex<LinkState>,
    appends_max: usize,
    append_bytes_max: usize,
    frame_bytes_max: u32,
}

/// The result of the last attempt to connect to a peer.
#[derive(Clone, Debug, Default)]
pub(super) enum LinkState {
    /// No attempt has ended since the start, or since the last stream ended.
    #[default]
    Connecting,
    Connected {
        address: String,
        protocol: u16,
    },
    Failed {
        reason: String,
        is_absent: bool,
    },
}

#[derive(Debug, Default)]
struct State {
    /// Whether there is a stream. Without one, all messages are dropped, because they would be outdated when the peer
    /// returns.
    open: bool,
    loss: Loss,
    /// Whether the stream from the peer has broken, and no new one has come since this node connected.
    incoming_broke: bool,
    /// Whether the event loop needs the report about the peer again.
    report_again: bool,
    control: Batch,
    appends: VecDeque<Batch>,
    append_messages: usize,
    append_bytes: usize,
    spare: Vec<BytesMut>,
}

#[derive(Debug, Default)]
struct Batch {
    frames: BytesMut,
    messages: usize,
}

/// Whether messages have been dropped since the queue was last empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Loss {
    #[default]
    None,
    Unreported,
    Reported,
}

/// The result of [`Outbox::take`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Taken {
    /// Whether to report that messages were dropped.
    pub(super) report_loss: bool,
}

impl Outbox {
    pub(super) fn new(options: &PeerOptions) -> Self {
        Self {
            state: Mutex::default(),
            wake: Notify::new(),
            report_due: Notify::new(),
            returned: Notify::new(),
            redirected: Notify::new(),
            pongs: Notify::new(),
            link_state: Mutex::default(),
            appends_max: options.queue_messages_max.max(1),
            append_bytes_max: options.queue_bytes_max.max(1),
            frame_bytes_max: options.frame_bytes_max,
        }
    }

    /// Queues a message, or drops it and returns false if there is no space or no stream.
    pub(super) fn push(&self, message: &Message) -> bool {
        let mut state = self.lock();
        if !state.open {
            return false;
        }
        let queued = if matches!(message.body, MessageBody::AppendEntries { .. }) {
            self.push_append(&mut state, message)
        } else {
            self.push_control(&mut state, &Outgoing::Message(message))
        };
        if !queued && state.loss == Loss::None {
            state.loss = Loss::Unreported;
        }
        drop(state);
        self.wake.notify_one();
        queued
    }

    /// Queues a ping. If there is no space, the queued messages will show whether the stream works.
    pub(super) fn ping(&self) {
        self.push_control(&mut self.lock(), &Outgoing::Ping);
    }

    /// Sends a ping at once, and waits for an answer, however long that takes. Returns false if either stream with the peer is known to
    /// be broken.
    pub(super) async fn is_ping_answered(&self) -> bool {
        if !self.is_connected() {
            return false;
        }
        let pong = self.pongs.notified();
        self.ping();
        self.wake.notify_one();
        pong.await;
        true
    }

    /// The peer has answered a ping.
    pub(super) fn heard_pong(&self) {
        self.pongs.notify_waiters();
    }

    fn push_control(&self, state: &mut State, frame: &Outgoing<'_>) -> bool {
        if state.control.messages >= crate::drawn!(CONTROL_MESSAGES_MAX, 8)
            || state.control.frames.len() >= CONTROL_BYTES_MAX
        {
            return false;
        }
        self.encode(frame, &mut state.control)
    }

    fn push_append(&self, state: &mut State, message: &Message) -> bool {
        if state.append_messages >= self.appends_max || state.append_bytes >= self.append_bytes_max {
            return false;
        }
        if state.appends.back().is_none_or(|batch| batch.frames.len() >= crate::drawn!(BATCH_BYTES)) {
            let frames = state.spare.pop().unwrap_or_default();
            state.appends.push_back(Batch { frames, messages: 0 });
        }
        let Some(batch) = state.appends.back_mut() else { return false };
        let before = batch.frames.len();
        if !self.encode(&Outgoing::Message(message), batch) {
            return false;
        }
        state.append_bytes += batch.frames.len() - before;
        state.append_messages += 1;
        true
    }

    fn encode(&self, frame: &impl Serialize, batch: &mut Batch) -> bool {
        match encode_frame(frame, self.frame_bytes_max, &mut batch.frames) {
            Ok(()) => {
                batch.messages += 1;
                true
            }
            Err(error) => {
                // Only happens if the configured limits contradict each other.
                tracing::error!(%error, "cannot send a message: increase frame_bytes_max");
                false
            }
        }
    }

    /// Moves all control messages and the first batch of appends into the buffers, which must be empty. Reuses their
    /// memory.
    pub(super) fn take(&self, control: &mut BytesMut, appends: &mut BytesMut) -> Taken {
        assert!(
            control.is_empty() && appends.is_empty(),
            "the buffers still contain {} + {} bytes",
            control.len(),
            appends.len()
        );
        let mut state = self.lock();
        std::mem::swap(control, &mut state.control.frames);
        state.control.messages = 0;
        if let Some(mut batch) = state.appends.pop_front() {
            state.append_messages -= batch.messages;
            state.append_bytes -= batch.frames.len();
            std::mem::swap(appends, &mut batch.frames);
            if batch.frames.capacity() <= SPARE_BYTES_MAX && state.spare.len() < SPARE_MAX {
                state.spare.push(batch.frames);
            }
        }
        let report_loss = state.loss == Loss::Unreported;
        if control.is_empty() && appends.is_empty() {
            state.loss = Loss::None;
        } else if report_loss {
            state.loss = Loss::Reported;
        }
        Taken { report_loss }
    }

    /// Waits until a message has been queued since the last wait. Can be cancelled without missing one.
    pub(super) async fn pushed(&self) {
        self.wake.notified().await;
    }

    /// Records that the stream from the peer broke, or that there is a new one.
    pub(super) fn set_incoming_broke(&self, incoming_broke: bool) {
        let mut state = self.lock();
        state.incoming_broke = incoming_broke;
        if !incoming_broke && !state.open {
            self.returned.notify_one();
        }
        drop(state);
        self.report_due.notify_one();
    }

    /// Waits until the peer connects to this node while there is no stream to it. Can be cancelled without missing that.
    pub(super) async fn returned(&self) {
        self.returned.notified().await;
    }

    /// Makes the link connect again at once, because the peer has a new address.
    pub(super) fn redirect(&self) {
        self.redirected.notify_one();
    }

    /// Waits until [`redirect`](Self::redirect) was called. Can be cancelled without missing a call.
    pub(super) async fn redirected(&self) {
        self.redirected.notified().await;
    }

    pub(super) fn link_state(&self) -> LinkState {
        self.link_state.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn set_link_state(&self, state: LinkState) {
        *self.link_state.lock().unwrap_or_else(PoisonError::into_inner) = state;
    }

    /// Requests another report to the event loop, which may have ignored the last one.
    pub(super) fn report_again(&self) {
        self.lock().report_again = true;
        self.report_due.notify_one();
    }

    /// Whether the peer was reported as connected.
    pub(super) fn is_connected(&self) -> bool {
        let state = self.lock();
        state.open && !state.incoming_broke
    }

    /// Waits until [`set_incoming_broke`](Self::set_incoming_broke) or [`report_again`](Self::report_again) was called.
    /// Can be cancelled without missing a call.
    pub(super) async fn report_due(&self) {
        self.report_due.notified().await;
    }

    /// Whether the stream from the peer is broken, and whether to repeat the report to the event loop.
    pub(super) fn take_report(&self) -> (bool, bool) {
        let mut state = self.lock();
        (state.incoming_broke, std::mem::take(&mut state.report_again))
    }

    /// Starts keeping messages, with an empty queue.
    pub(super) fn open(&self) {
        *self.lock() = State { open: true, ..State::default() };
        // From now on, only a later return counts.
        pin!(self.returned.notified()).enable();
    }

    /// Drops all messages, queued and new ones, and releases the memory.
    pub(super) fn close(&self) {
        *self.lock() = State::default();
    }

    /// The number of queued bytes.
    #[cfg(all(test, not(madsim)))]
    pub(super) fn bytes(&self) -> usize {
        let state = self.lock();
        state.control.frames.len() + state.appends.iter().map(|batch| batch.frames.len()).sum::<usize>()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use bytes::{Buf, Bytes};

    use super::*;
    use crate::codec::{FRAME_HEADER_BYTES, decode_body, first_frame};
    use crate::core::{Entry, Index, LogId, NodeId, Payload, Term};
    use crate::transport::frame::Frame;

    fn append(number: u64, bytes: usize) -> Message {
        let payload = Payload::Command(Bytes::from(vec![7; bytes]));
        let entry = Entry { term: Term(1), index: Index(number), payload };
        let body =
            MessageBody::AppendEntries { prev: LogId::ZERO, entries: vec![entry], commit: Index(number) };
        Message { from: NodeId(1), to: NodeId(2), term: Term(1), body }
    }

    fn heartbeat(round: u64) -> Message {
        let body = MessageBody::Heartbeat { commit: Index(0), matched: LogId::ZERO, round, lease: false };
        Message { from: NodeId(1), to: NodeId(2), term: Term(1), body }
    }

    fn open(messages: usize, bytes: usize) -> Outbox {
        let options =
            PeerOptions { queue_messages_max: messages, queue_bytes_max: bytes, ..PeerOptions::default() };
        let outbox = Outbox::new(&options);
        outbox.open();
        outbox
    }

    /// The names of the messages in a buffer.
    fn decode(buffer: &mut BytesMut) -> Vec<String> {
        let mut found = Vec::new();
        while let Some(body) = first_frame(buffer, u32::MAX).unwrap() {
            let name = match decode_body(body).unwrap() {
                Frame::Ping => "ping".to_owned(),
                Frame::History(_) => "history".to_owned(),
                Frame::Message(m) => match m.body {
                    MessageBody::AppendEntries { commit, .. } => format!("append {commit}"),
                    MessageBody::Heartbeat { round, .. } => format!("heartbeat {round}"),
                    other => other.name().to_owned(),
                },
            };
            found.push(name);
            let length = body.len();
            buffer.advance(FRAME_HEADER_BYTES + length);
        }
        assert!(buffer.is_empty(), "{} bytes are not a frame", buffer.len());
        found
    }

    fn take(outbox: &Outbox) -> (Vec<String>, Vec<String>, bool) {
        let (mut control, mut appends) = (BytesMut::new(), BytesMut::new());
        let taken = outbox.take(&mut control, &mut appends);
        (decode(&mut control), decode(&mut appends), taken.report_loss)
    }

    #[test]
    fn messages_of_one_queue_keep_their_order() {
        let outbox = open(10, 1000);
        for i in 1..=3 {
            outbox.push(&append(i, 1));
            outbox.push(&heartbeat(i));
        }
        outbox.ping();
        let (control, appends, lost) = take(&outbox);
        assert_eq!(control, ["heartbeat 1", "heartbeat 2", "heartbeat 3", "ping"]);
        assert_eq!(appends, ["append 1", "append 2", "append 3"]);
        assert!(!lost);
    }

    #[test]
    fn a_full_queue_drops_appends_and_reports_it_once() {
        let outbox = open(2, usize::MAX);
        for i in 1..=5 {
            outbox.push(&append(i, 1));
        }
        let (_, appends, lost) = take(&outbox);
        assert_eq!(appends, ["append 1", "append 2"]);
        assert!(lost);
        for i in 6..=9 {
            outbox.push(&append(i, 1));
        }
        assert!(!take(&outbox).2, "the queue was never empty since, so the loss is known");
        assert_eq!(take(&outbox), (vec![], vec![], false));
        for i in 10..=13 {
            outbox.push(&append(i, 1));
        }
        assert!(take(&outbox).2, "a new loss");
    }

    #[test]
    fn the_byte_limit_is_exceeded_by_at_most_one_message() {
        let outbox = open(usize::MAX, 1000);
        for i in 1..=100 {
            outbox.push(&append(i, 300));
        }
        let (_, appends, lost) = take(&outbox);
        assert_eq!((appends.len(), lost), (4, true));
        let state = outbox.lock();
        assert_eq!((state.append_bytes, state.append_messages), (0, 0), "taking messages frees their space");
    }

    #[test]
    fn control_messages_do_not_wait_for_appends() {
        let outbox = open(1, 1);
        for i in 1..=5 {
            outbox.push(&append(i, 1000));
        }
        outbox.push(&heartbeat(1));
        let (control, appends, _) = take(&outbox);
        assert_eq!(
            (control.as_slice(), appends.as_slice()),
            (["heartbeat 1".into()].as_slice(), ["append 1".into()].as_slice())
        );
        assert_eq!(take(&outbox), (vec![], vec![], false));
        for i in 0..10_000 {
            outbox.push(&heartbeat(i));
        }
        let (control, _, lost) = take(&outbox);
        assert_eq!((control.len(), lost), (CONTROL_MESSAGES_MAX, true), "and it is bounded too");
    }

    #[test]
    fn appends_are_sent_in_batches() {
        let outbox = open(usize::MAX, usize::MAX);
        for i in 1..=5 {
            outbox.push(&append(i, BATCH_BYTES));
        }
        for i in 1..=5 {
            outbox.push(&heartbeat(i));
            let (control, appends, _) = take(&outbox);
            assert_eq!(control, [format!("heartbeat {i}")], "control goes between two batches");
            assert_eq!(appends, [format!("append {i}")]);
        }
    }

    #[test]
    fn without_a_stream_everything_is_dropped() {
        let outbox = open(10, 1000);
        outbox.push(&append(1, 1));
        outbox.close();
        outbox.push(&append(2, 1));
        outbox.open();
        outbox.push(&append(3, 1));
        assert_eq!(take(&outbox), (vec![], vec!["append 3".to_owned()], false));
    }

    #[test]
    fn a_message_above_the_frame_limit_is_dropped_alone() {
        let outbox = Outbox::new(&PeerOptions { frame_bytes_max: 200, ..PeerOptions::default() });
        outbox.open();
        outbox.push(&append(1, 10));
        outbox.push(&append(2, 500));
        outbox.push(&append(3, 10));
        assert_eq!(take(&outbox), (vec![], vec!["append 1".to_owned(), "append 3".to_owned()], true));
    }
}
