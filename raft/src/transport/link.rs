//! The sending side of one peer: connects to it, writes the queue to the stream, and connects again when the stream
//! breaks.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use tokio::io::{ReadHalf, WriteHalf};
use tokio::sync::oneshot;

use super::dial::{DialError, Dialled};
use super::frame::{Outgoing, Pong};
use super::handshake::{Answer, Purpose, Refusal, check_accept};
use super::outbox::{LinkState, Outbox};
use super::support::{Backoff, TICKS, Ticker, write_some};
use super::{Incoming, PeerEvent, Shared};
use crate::clock::{Monotonic, sleep};
use crate::codec::{FrameError, FrameReader, encode_frame};
use crate::core::NodeId;
use crate::net::BoxStream;

/// The first protocol in which a stream carries the outline of the [history](crate::history).
const HISTORY_PROTOCOL: u16 = 3;

/// Why a stream to a peer ended.
#[derive(Debug, thiserror::Error)]
enum Ended {
    #[error("the peer closed it")]
    Closed,
    #[error("{0}")]
    Broken(#[from] FrameError),
    #[error("the peer does not accept data any more")]
    Stalled,
    #[error("the peer does not answer pings")]
    Silent,
    #[error("the peer has moved")]
    Moved,
    #[error("the node has stopped")]
    NodeStopped,
}

/// The connection to one peer. It is replaced if the configuration gives the peer another address.
pub(super) struct Link {
    shared: Arc<Shared>,
    to: NodeId,
    /// For a peer that is no member. Those of members are in the [routes](super::routes).
    address: String,
    outbox: Arc<Outbox>,
    backoff: Backoff,
    /// Whether the last report to the event loop was that the peer cannot be reached.
    reported_unreachable: bool,
    /// Whether the last report to the event loop was that the peer is connected.
    reported_connected: bool,
    tried: Option<oneshot::Sender<()>>,
}

impl Link {
    /// `reported_connected`: whether this replaces a link that was reported as connected. `tried` is notified when the
    /// first attempt to connect has ended.
    pub(super) fn new(
        shared: Arc<Shared>,
        to: NodeId,
        address: String,
        outbox: Arc<Outbox>,
        seed: u64,
        reported_connected: bool,
        tried: Option<oneshot::Sender<()>>,
    ) -> Self {
        let backoff = Backoff::new(shared.options.backoff_min, shared.options.backoff_max, seed);
        Self { shared, to, address, outbox, backoff, reported_unreachable: false, reported_connected, tried }
    }

    /// Connects and sends until dropped.
    pub(super) async fn run(mut self) {
        // The messages in the queue of the previous link are lost.
        if self.reported_connected && !self.tell_unreachable().await {
            return;
        }
        loop {
            let connected = tokio::select! {
                biased;
                () = self.outbox.redirected() => continue,
                connected = self.connect() => connected,
            };
            match connected {
                Ok(stream) => {
                    let began = self.shared.clock.now();
                    let ended = self.serve(stream).await;
                    if !matches!(ended, Ended::NodeStopped) {
                        self.log_end(&ended);
                    }
                    // If a peer accepts connections and closes them at once, wait longer and longer.
                    let lasted = self.shared.clock.now().since(began);
                    if lasted >= self.shared.options.backoff_max || matches!(ended, Ended::Moved) {
                        self.backoff.reset();
                    }
                }
                Err(error) => {
                    self.log(&error);
                    let (reason, is_absent) =
                        (error.explain(self.shared.member(), self.to), error.is_absence());
                    self.outbox.set_link_state(LinkState::Failed { reason, is_absent });
                    let by = self.to;
                    if matches!(error, DialError::Refused(Refusal::Removed))
                        && self.tell(Incoming::Removed { by }).await.is_err()
                    {
                        return;
                    }
                }
            }
            self.tried();
            if self.tell_connected(false).await.is_err() || !self.tell_unreachable().await {
                return;
            }
            self.wait().await;
        }
    }

    /// Waits before the next attempt. If the peer connects to this node, it is up, and the wait ends.
    async fn wait(&mut self) {
        let wait = self.backoff.draw();
        tokio::select! {
            biased;
            () = self.outbox.redirected() => {}
            () = self.outbox.returned() => {}
            () = sleep(&*self.shared.clock, wait) => {}
        }
    }

    fn listed(&self) -> String {
        self.shared.routes.listed(self.to).unwrap_or_else(|| self.address.clone())
    }

    async fn connect(&self) -> Result<Dialled, DialError> {
        let Shared { record, directory, .. } = &*self.shared;
        let dialled = self.shared.dial(self.to, &self.listed(), Purpose::Messages).await?;
        check_accept(record.cluster, self.to, directory.incarnation(self.to), &dialled.answer)
            .map_err(DialError::Mismatch)?;
        Ok(dialled)
    }

    /// Sends on a new stream until it ends. Reports both to the event loop.
    async fn serve(&mut self, stream: Dialled) -> Ended {
        tracing::debug!(peer = %self.to, address = stream.address, "connected");
        let mut takes_history = false;
        if let Answer::Accept { protocol, .. } = stream.answer {
            takes_history = protocol >= HISTORY_PROTOCOL;
            self.outbox.set_link_state(LinkState::Connected { address: stream.address, protocol });
        }
        self.outbox.open();
        self.reported_unreachable = false;
        if let Err(gone) = self.tell_connected(true).await {
            return gone;
        }
        self.tried();
        let outbox = Arc::clone(&self.outbox);
        let ended = tokio::select! {
            biased;
            Err(ended) = self.pump(stream.reader, stream.writer, takes_history) => ended,
            () = outbox.redirected() => Ended::Moved,
        };
        self.outbox.close();
        self.outbox.set_link_state(LinkState::Connecting);
        ended
    }

    /// Reports that the first attempt has ended.
    fn tried(&mut self) {
        if let Some(tried) = self.tried.take() {
            // The receiver may be gone.
            let _ = tried.send(());
        }
    }

    /// Reports whether the peer is connected, unless that has not changed.
    async fn tell_connected(&mut self, connected: bool) -> Result<(), Ended> {
        if std::mem::replace(&mut self.reported_connected, connected) == connected {
            return Ok(());
        }
        let to = self.to;
        self.tell(if connected { Incoming::Connected(to) } else { Incoming::Disconnected(to) }).await
    }

    /// Handles a change of the stream from the peer. If that one breaks, the peer may be gone.
    async fn report(&mut self) -> Result<(), Ended> {
        let (incoming_broke, report_again) = self.outbox.take_report();
        if report_again {
            self.reported_connected = false;
        }
        self.tell_connected(!incoming_broke).await
    }

    /// Writes the queue to the stream.
    async fn pump(
        &mut self,
        mut reader: FrameReader<ReadHalf<BoxStream>>,
        mut writer: WriteHalf<BoxStream>,
        takes_history: bool,
    ) -> Result<std::convert::Infallible, Ended> {
        let (mut history, mut history_sent) = (BytesMut::new(), None);
        let (mut control, mut appends) = (BytesMut::new(), BytesMut::new());
        let mut timeout = PeerTimeout::new(&self.shared);
        let outbox = Arc::clone(&self.outbox);
        loop {
            if outbox.take(&mut control, &mut appends).report_loss {
                tracing::debug!(peer = %self.to, "the queue was full: messages were dropped");
                self.tell(Incoming::Unreachable(self.to)).await?;
            }
            if control.is_empty() && appends.is_empty() {
                // Rare events come first, so that a busy queue cannot starve them.
                tokio::select! {
                    biased;
                    pong = reader.read::<Pong>() => self.heard(pong, &mut timeout)?,
                    () = timeout.ticker.tick() => self.ping(&mut timeout, false)?,
                    () = outbox.report_due() => self.report().await?,
                    () = outbox.pushed() => {}
                }
                continue;
            }
            if takes_history && let Some(marks) = self.shared.history.news(&mut history_sent) {
                encode_frame(&Outgoing::History(&marks), self.shared.options.frame_bytes_max, &mut history)?;
            }
            let mut out = Buf::chain(history.as_ref(), control.as_ref()).chain(appends.as_ref());
            let mut unflushed = true;
            while unflushed {
                tokio::select! {
                    biased;
                    pong = reader.read::<Pong>() => self.heard(pong, &mut timeout)?,
                    () = timeout.ticker.tick() => self.ping(&mut timeout, true)?,
                    () = outbox.report_due() => self.report().await?,
                    written = write_some(&mut writer, &mut out, &mut unflushed) => {
                        written.map_err(FrameError::Io)?;
                        timeout.stalled_ticks = 0;
                    }
                }
            }
            self.shared.observe(self.to, PeerEvent::Sent(control.len() + appends.len()));
            history.clear();
            control.clear();
            appends.clear();
        }
    }

    fn heard(&self, pong: Result<Option<Pong>, FrameError>, timeout: &mut PeerTimeout) -> Result<(), Ended> {
        let Some(Pong::Pong) = pong? else { return Err(Ended::Closed) };
        timeout.silent_ticks = 0;
        self.outbox.heard_pong();
        if let Some(pinged) = timeout.pinged.take() {
            let took = self.shared.clock.now().since(pinged);
            self.shared.observe(self.to, PeerEvent::Answered(took));
        }
        Ok(())
    }

    /// Sends a ping at every tick, even between other messages: only an answer shows that the other end still reads
    /// them.
    fn ping(&self, timeout: &mut PeerTimeout, writing: bool) -> Result<(), Ended> {
        timeout.ticked(writing)?;
        timeout.pinged.get_or_insert_with(|| self.shared.clock.now());
        self.outbox.ping();
        Ok(())
    }

    async fn tell(&self, incoming: Incoming) -> Result<(), Ended> {
        self.shared.inbox.send(incoming, 0).await.map_err(|_| Ended::NodeStopped)
    }

    /// Returns whether the event loop still exists.
    async fn tell_unreachable(&mut self) -> bool {
        if self.reported_unreachable {
            return true;
        }
        self.reported_unreachable = true;
        self.tell(Incoming::Unreachable(self.to)).await.is_ok()
    }

    fn log_end(&self, ended: &Ended) {
        let (to, address) = (self.to, self.listed());
        if self.shared.handshakes.may_log((to.0, "sending", "ended")) {
            tracing::info!(peer = %to, address, "the stream to {to} ended: {ended}");
        }
    }

    fn log(&self, error: &DialError) {
        let (local, to) = (self.shared.member(), self.to);
        let address = self.shared.routes.candidates(to, &self.listed());
        if matches!(error, DialError::Refused(Refusal::NotFormed)) {
            tracing::debug!(peer = %to, address, "the peer does not know the cluster yet");
            return;
        }
        // The members of a cluster never start at the same moment.
        if error.is_silence() && !self.backoff.is_longest() {
            tracing::debug!(peer = %to, address, "not connected yet: {error}");
            return;
        }
        self.shared.handshakes.warn((to.0, "sending", error.name()), || {
            format!("cannot send to {to} at {address}: {}", error.explain(local, to))
        });
    }
}

/// Detects that the other end is gone although nothing breaks, for example after a frozen process or a cut cable.
struct PeerTimeout {
    ticker: Ticker,
    /// Ticks since the last progress of the current write.
    stalled_ticks: u32,
    /// Ticks since the last answer.
    silent_ticks: u32,
    /// When the first ping without an answer was sent.
    pinged: Option<Monotonic>,
}

impl PeerTimeout {
    fn new(shared: &Shared) -> Self {
        Self { ticker: shared.ticker(), stalled_ticks: 0, silent_ticks: 0, pinged: None }
    }

    fn ticked(&mut self, writing: bool) -> Result<(), Ended> {
        self.stalled_ticks = if writing { self.stalled_ticks + 1 } else { 0 };
        self.silent_ticks += 1;
        if self.stalled_ticks > TICKS {
            return Err(Ended::Stalled);
        }
        if self.silent_ticks > TICKS {
            return Err(Ended::Silent);
        }
        Ok(())
    }
}

impl Shared {
    /// A ticker for checking a stream.
    pub(super) fn ticker(&self) -> Ticker {
        Ticker::new(&self.clock, (self.options.read_idle_max / TICKS).max(Duration::from_millis(1)))
    }
}
