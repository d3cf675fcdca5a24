//! Sends a snapshot to a peer.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;

use bytes::BytesMut;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::sync::Notify;

use super::dial::{DialError, Dialled};
use super::handshake::{Purpose, check_accept};
use super::support::{TICKS, Task, Ticker, run_on, write_some};
use super::transfer::{DutyCycle, FileName, Frame, Reply, WINDOW};
use super::{Incoming, PeerEvent, Shared};
use crate::codec::{FrameError, FrameReader, encode_frame};
use crate::core::{NodeId, SnapshotOutcome, Term};
use crate::internal::task_step;
use crate::net::BoxStream;
use crate::snapshot::{SnapshotError, SnapshotFile};

/// A snapshot to send, and its recipient.
pub(super) struct Order {
    pub(super) to: NodeId,
    pub(super) address: String,
    pub(super) term: Term,
    pub(super) file: SnapshotFile,
    pub(super) transfer_id: u64,
}

/// An active transfer. Dropping it ends it without a report.
pub(super) struct Transfer {
    task: Task,
    cancel: Arc<Notify>,
}

impl Transfer {
    pub(super) async fn end(self) {
        self.task.end().await;
    }
}

/// Why a snapshot did not arrive.
#[derive(Debug, thiserror::Error)]
enum Fault {
    #[error("{0}")]
    Dial(DialError),
    #[error("the connection broke: {0}")]
    Frame(#[from] FrameError),
    #[error("{0}")]
    File(#[from] SnapshotError),
    #[error("the receiver closed the connection")]
    Closed,
    #[error("the receiver has not answered for too long")]
    Silent,
    #[error("the receiver refused it: {0}")]
    Refused(String),
    #[error("the receiver sent an unexpected reply")]
    Confused,
    #[error("the node is stopping")]
    Stopping,
}

/// Ends the transfer `before`, and then starts a new one.
pub(super) fn start(shared: Arc<Shared>, order: Order, before: Option<Transfer>) -> Transfer {
    let cancel = Arc::new(Notify::new());
    let cancelled = Arc::clone(&cancel);
    let task = Task::spawn(async move {
        if let Some(before) = before {
            before.cancel.notify_one();
            before.task.finished().await;
        }
        let Order { to, file, .. } = &order;
        let (snapshot, bytes) = (file.meta.last, file.bytes);
        let result = tokio::select! {
            biased;
            () = cancelled.notified() => {
                // Report nothing. The core would take it for the end of the new transfer and start that again, and so
                // on forever.
                tracing::debug!(peer = %to, %snapshot, "another transfer replaced this one");
                return;
            }
            result = attempt(&shared, &order) => result,
        };
        let outcome = match result {
            Ok(()) => {
                tracing::info!(peer = %to, %snapshot, bytes, "snapshot delivered");
                SnapshotOutcome::Delivered
            }
            Err(fault) => {
                shared.handshakes.warn((to.0, "sending", "snapshot"), || {
                    format!("snapshot {snapshot} did not reach {to}: {fault}")
                });
                SnapshotOutcome::Failed
            }
        };
        // Fails only if the event loop has ended.
        let _ = shared.inbox.send(Incoming::SnapshotSent { to: *to, outcome, last: snapshot }, 0).await;
    });
    Transfer { task, cancel }
}

/// Reports that a snapshot for an unknown peer was not sent.
pub(super) async fn fail(shared: Arc<Shared>, to: NodeId, file: SnapshotFile) {
    let failed = Incoming::SnapshotSent { to, outcome: SnapshotOutcome::Failed, last: file.meta.last };
    let _ = shared.inbox.send(failed, 0).await;
}

async fn attempt(shared: &Shared, order: &Order) -> Result<(), Fault> {
    let dialled = shared.dial(order.to, &order.address, Purpose::Snapshot).await;
    let Dialled { reader, writer, answer, .. } = dialled.map_err(Fault::Dial)?;
    check_accept(shared.record.cluster, order.to, shared.directory.incarnation(order.to), &answer)
        .map_err(|reason| Fault::Dial(DialError::Mismatch(reason)))?;
    let transfer = order.transfer_id;
    let mut pipe = Pipe {
        reader,
        writer,
        ticker: shared.ticker(),
        transfer,
        frame_bytes_max: shared.options.frame_bytes_max,
        out: BytesMut::new(),
        unflushed: false,
        silent_ticks: 0,
        from: None,
        sent: 0,
        acknowledged: 0,
        delivered: false,
    };
    pipe.put(&Frame::Begin { transfer, term: order.term, file: FileName::of(&order.file) })?;
    let from = pipe.from().await?;
    let (snapshots, file) = (Arc::clone(&shared.snapshots), order.file.clone());
    let opened = pipe
        .during(run_on(&shared.worker, move || {
            let mut chunks = snapshots.chunks(&file)?;
            chunks.skip(from).map(|()| chunks)
        }))
        .await?;
    let mut chunks = opened.ok_or(Fault::Stopping)??;
    if from > 0 {
        tracing::info!(peer = %order.to, snapshot = %order.file.meta.last, from, "continuing a snapshot transfer");
    }
    let mut sent = from;
    pipe.sent = from;
    pipe.acknowledged = from;
    let mut cycle = DutyCycle::begin(shared.clock.now(), shared.appends());
    loop {
        while sent - pipe.acknowledged >= crate::drawn!(WINDOW) {
            pipe.step().await?;
        }
        let read = run_on(&shared.worker, move || {
            let chunk = chunks.next_chunk();
            (chunks, chunk)
        });
        let (back, chunk) = pipe.during(read).await?.ok_or(Fault::Stopping)?;
        chunks = back;
        let Some(bytes) = chunk? else { break };
        task_step("transfer/chunk-read").await;
        let ready = shared.clock.now();
        pipe.during(shared.pace.wait(&*shared.clock, bytes.len())).await?;
        cycle.paused += shared.clock.now().since(ready);
        shared.observe(order.to, PeerEvent::Sent(bytes.len()));
        pipe.put(&Frame::Chunk { transfer, number: sent, bytes })?;
        sent += 1;
        pipe.sent = sent;
        if sent.is_multiple_of(crate::drawn!(WINDOW)) {
            if cycle.must_yield(shared.appends()) && !crate::mutant!("transfer-greedy") {
                crate::sometimes!("snapshot/yields-to-entries");
                pipe.drain().await?;
                let now = shared.clock.now();
                pipe.during(shared.clock.sleep_until(now + cycle.pause(now))).await?;
            }
            cycle = DutyCycle::begin(shared.clock.now(), shared.appends());
        }
    }
    pipe.put(&Frame::End { transfer, chunks: sent })?;
    while !pipe.delivered {
        pipe.step().await?;
    }
    Ok(())
}

/// A stream with its outgoing data and the receiver's answers.
struct Pipe {
    reader: FrameReader<ReadHalf<BoxStream>>,
    writer: WriteHalf<BoxStream>,
    ticker: Ticker,
    transfer: u64,
    frame_bytes_max: u32,
    /// At most [`WINDOW`] chunks.
    out: BytesMut,
    unflushed: bool,
    silent_ticks: u32,
    /// The first chunk that the receiver needs, once it has answered.
    from: Option<u64>,
    /// The number of chunks written to `out`.
    sent: u64,
    /// Invariant: at most `sent`.
    acknowledged: u64,
    delivered: bool,
}

impl Pipe {
    fn put(&mut self, frame: &Frame) -> Result<(), Fault> {
        Ok(encode_frame(frame, self.frame_bytes_max, &mut self.out)?)
    }

    /// Waits until the receiver has said where to start.
    async fn from(&mut self) -> Result<u64, Fault> {
        loop {
            match self.from {
                Some(from) => return Ok(from),
                None => self.step().await?,
            }
        }
    }

    /// Waits until the receiver has written all chunks so far.
    async fn drain(&mut self) -> Result<(), Fault> {
        while self.acknowledged < self.sent {
            self.step().await?;
        }
        Ok(())
    }

    /// Waits for `work`, and serves the stream meanwhile.
    async fn during<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Fault> {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                done = work.as_mut() => return Ok(done),
                stepped = self.step() => stepped?,
            }
        }
    }

    /// Does one thing: reads a reply, checks the stream, or writes. Can be cancelled without losing anything.
    async fn step(&mut self) -> Result<(), Fault> {
        let to_write = !self.out.is_empty() || self.unflushed;
        tokio::select! {
            biased;
            reply = self.reader.read::<Reply>() => {
                let reply = reply?.ok_or(Fault::Closed)?;
                self.silent_ticks = 0;
                self.on_reply(reply)
            }
            () = self.ticker.tick() => {
                self.silent_ticks += 1;
                if self.silent_ticks > TICKS {
                    return Err(Fault::Silent);
                }
                if self.out.is_empty() { self.put(&Frame::Ping) } else { Ok(()) }
            }
            written = write_some(&mut self.writer, &mut self.out, &mut self.unflushed), if to_write => {
                Ok(written.map_err(FrameError::Io)?)
            }
        }
    }

    fn on_reply(&mut self, reply: Reply) -> Result<(), Fault> {
        match reply {
            Reply::From { transfer, chunk } if transfer == self.transfer && self.from.is_none() => {
                self.from = Some(chunk);
                Ok(())
            }
            Reply::Progress { transfer, chunks } if transfer == self.transfer && chunks <= self.sent => {
                self.acknowledged = self.acknowledged.max(chunks);
                Ok(())
            }
            Reply::Delivered { transfer } if transfer == self.transfer => {
                self.delivered = true;
                Ok(())
            }
            Reply::Failed { reason, .. } => Err(Fault::Refused(reason)),
            Reply::From { .. } | Reply::Progress { .. } | Reply::Delivered { .. } => Err(Fault::Confused),
        }
    }
}
