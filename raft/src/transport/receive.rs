//! Receives a snapshot from a peer.
//!
//! A transfer can end only between two steps. A chunk that is being written must be completed, so that the transfer can
//! continue later.

use std::future::Future;
use std::io::ErrorKind;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::sync::Notify;

use super::handshake::HELLO_BYTES_MAX;
use super::incoming_handshakes::Accepted;
use super::room::{Room, Shortage};
use super::support::{Idle, IdleTimer, Ticker, run_on};
use super::transfer::{FileName, Frame, KEPT_MAX, Reply, TRANSFERS_WITHOUT_PROGRESS_MAX};
use super::{Incoming, PeerEvent, Shared};
use crate::blocking::Worker;
use crate::codec::{FrameError, encode_frame};
use crate::core::{NodeId, Term};
use crate::internal::task_step;
use crate::mutant;
use crate::snapshot::{SnapshotError, SnapshotFile, SnapshotReceiver};

/// Limits the node to one snapshot at a time. A snapshot contains committed state, whichever member sends it and in
/// whatever term. So a transfer continues when the leader changes, and the new leader has to wait. A new attempt from
/// the same sender replaces its old one, whose stream is most likely half open.
#[derive(Default)]
pub(super) struct Slot {
    holder: Mutex<Option<Holder>>,
    /// Locked while a file is being written. Contains the file of a broken transfer, which the next one can continue.
    turn: tokio::sync::Mutex<Option<Kept>>,
    pub(super) room: Arc<Room>,
    /// Set with each chunk that is stored.
    pub(super) has_progressed: AtomicBool,
}

struct Holder {
    from: NodeId,
    close: Arc<Notify>,
}

/// An incomplete file.
struct Kept {
    from: NodeId,
    file: FileName,
    receiver: SnapshotReceiver,
    /// How many transfers in a row have added nothing.
    without_progress: u32,
    /// The id of the last transfer.
    transfer: u64,
}

impl Kept {
    fn on(self, worker: &Arc<dyn Worker>) -> Staged {
        Staged { receiver: Some(self.receiver), worker: Arc::clone(worker) }
    }
}

/// Why a transfer failed.
#[derive(Debug, thiserror::Error)]
enum Fault {
    #[error("the stream broke: {0}")]
    Frame(#[from] FrameError),
    #[error("the sender closed the stream too early")]
    Left,
    #[error("the sender was silent for too long")]
    Idle,
    #[error("{0}")]
    File(#[from] SnapshotError),
    #[error("{0}")]
    NoSpace(#[from] Shortage),
    #[error("unexpected frame: {0}")]
    Protocol(String),
    #[error("already receiving a snapshot from {0}")]
    Busy(NodeId),
    #[error("a newer transfer replaced this one, or the sender is not a member any more")]
    Replaced,
    #[error("the node is stopping")]
    Stopping,
}

impl Fault {
    /// Whether only the stream failed, and the chunks so far can be kept.
    const fn is_of_stream(&self) -> bool {
        matches!(self, Self::Frame(_) | Self::Left | Self::Idle | Self::Replaced)
    }
}

/// Receives one snapshot after the handshake, makes it durable and passes it to the event loop.
pub(super) async fn run(shared: &Shared, accepted: Accepted) {
    let (from, remote) = (accepted.from, accepted.remote.clone());
    let mut pipe = Pipe {
        accepted,
        ticker: shared.ticker(),
        close: None,
        transfer: None,
        staged: 0,
        out: BytesMut::new(),
    };
    let result = match pipe.begin(shared).await {
        Ok((term, name)) => match receive(shared, &mut pipe, name).await {
            Ok(file) => deliver(shared, &mut pipe, term, file).await,
            Err(fault) => Err(fault),
        },
        Err(fault) => Err(fault),
    };
    let Err(fault) = result else { return };
    // If something else has used up the space since the transfer began, the file is removed, which frees some again.
    if let Fault::File(SnapshotError::Io { source, .. }) = &fault
        && source.kind() != ErrorKind::StorageFull
    {
        // Fails only if the node has stopped.
        let _ = shared.inbox.send(Incoming::DiskFailed(format!("receiving a snapshot: {fault}")), 0).await;
    }
    shared.handshakes.warn((from.0, "receiving", "snapshot"), || {
        format!("a snapshot from {from} at {remote} failed: {fault}")
    });
    // Tells the sender the reason, for its log. The sender may be gone.
    let transfer = pipe.transfer.unwrap_or(0);
    let _ = pipe.reply(shared, &Reply::Failed { transfer, reason: fault.to_string() }).await;
    drop(pipe);
    shared.receiving.forget_later(shared, transfer).await;
}

async fn receive(shared: &Shared, pipe: &mut Pipe, name: FileName) -> Result<SnapshotFile, Fault> {
    let close = shared.receiving.enter(pipe.accepted.from)?;
    pipe.close = Some(Arc::clone(&close));
    let result = stage(shared, pipe, name).await;
    pipe.close = None;
    shared.receiving.leave(&close);
    result
}

/// Writes the chunks to a temporary file, and renames it when it is complete. If the stream breaks earlier, keeps the
/// file.
async fn stage(shared: &Shared, pipe: &mut Pipe, name: FileName) -> Result<SnapshotFile, Fault> {
    let mut partial = pipe.during(shared, shared.receiving.turn.lock()).await?;
    let (mut staged, without_progress) = Staged::begin(shared, pipe, partial.take(), &name).await?;
    let begun = pipe.staged;
    match staged.take(shared, pipe, &name).await {
        Ok(()) => {
            task_step("transfer/all-received").await;
            let Some(receiver) = staged.receiver.take() else { return Err(Fault::Stopping) };
            let commit = run_on(&shared.worker, move || receiver.commit());
            Ok(pipe.during(shared, commit).await?.ok_or(Fault::Stopping)??)
        }
        Err(fault) => {
            let kept = staged.receiver.take_if(|receiver| fault.is_of_stream() && receiver.is_good());
            if let (Some(receiver), Some(transfer)) = (kept, pipe.transfer) {
                let without_progress = if receiver.frames() > begun { 0 } else { without_progress + 1 };
                if receiver.frames() > 0 && without_progress <= TRANSFERS_WITHOUT_PROGRESS_MAX {
                    let from = pipe.accepted.from;
                    *partial = Some(Kept { from, file: name, receiver, without_progress, transfer });
                } else {
                    staged.receiver = Some(receiver);
                }
            }
            Err(fault)
        }
    }
}

/// Passes the file to the event loop, and then confirms the delivery.
async fn deliver(shared: &Shared, pipe: &mut Pipe, term: Term, file: SnapshotFile) -> Result<(), Fault> {
    let from = pipe.accepted.from;
    tracing::info!(peer = %from, snapshot = %file.meta.last, bytes = file.bytes, "snapshot received");
    task_step("transfer/file-committed").await;
    let passing_on = shared.inbox.send(Incoming::Snapshot { from, term, file }, 0);
    pipe.during(shared, passing_on).await?.map_err(|_| Fault::Stopping)?;
    pipe.reply(shared, &Reply::Delivered { transfer: pipe.transfer.unwrap_or(0) }).await
}

/// A temporary file. Dropping it removes the file on the worker, because that can block.
struct Staged {
    receiver: Option<SnapshotReceiver>,
    worker: Arc<dyn Worker>,
}

impl Staged {
    /// Continues with the file that was kept, or starts a new one. Also returns how many transfers in a row have added
    /// nothing to it.
    async fn begin(
        shared: &Shared,
        pipe: &mut Pipe,
        partial: Option<Kept>,
        name: &FileName,
    ) -> Result<(Self, u32), Fault> {
        let worker = Arc::clone(&shared.worker);
        let (staged, without_progress) = match partial {
            Some(Kept { from, file, receiver, without_progress, .. })
                if from == pipe.accepted.from && (file == *name || mutant!("chunk-mix")) =>
            {
                crate::sometimes!("snapshot/transfer-resumed");
                (Self { receiver: Some(receiver), worker }, without_progress)
            }
            other => {
                crate::sometimes!("snapshot/transfer-started");
                drop(other.map(|kept| kept.on(&worker)));
                let (snapshots, name) = (Arc::clone(&shared.snapshots), name.clone());
                let (room, reserve) = (Arc::clone(&shared.receiving.room), shared.options.free_bytes_min);
                let work = run_on(&worker, move || {
                    let free = snapshots.free_bytes()?;
                    room.check_again(&name, free)?;
                    let reception = snapshots.plan_reception(name.bytes);
                    room.check(&name, reception.needed_bytes().saturating_add(reserve), free)?;
                    Ok::<_, Fault>(snapshots.begin_reception(&name.meta, reception)?)
                });
                let receiver = pipe.during(shared, work).await?.ok_or(Fault::Stopping)??;
                (Self { receiver: Some(receiver), worker }, 0)
            }
        };
        pipe.staged = staged.receiver.as_ref().map_or(0, SnapshotReceiver::frames);
        Ok((staged, without_progress))
    }

    /// Tells the sender where to start, and receives chunks until the end.
    async fn take(&mut self, shared: &Shared, pipe: &mut Pipe, name: &FileName) -> Result<(), Fault> {
        let (transfer, chunk) = (pipe.transfer.unwrap_or(0), pipe.staged);
        pipe.reply(shared, &Reply::From { transfer, chunk }).await?;
        loop {
            match pipe.next(shared).await? {
                Frame::Chunk { transfer, number, bytes } => {
                    pipe.check(transfer, number)?;
                    shared.observe(pipe.accepted.from, PeerEvent::Received(bytes.len()));
                    self.write(shared, pipe, name, bytes).await?;
                    pipe.staged += 1;
                    shared.receiving.has_progressed.store(true, Ordering::Relaxed);
                    pipe.progress(shared).await?;
                }
                Frame::End { transfer, chunks } => return pipe.check(transfer, chunks),
                Frame::Begin { .. } => return Err(Fault::Protocol("a second beginning".to_owned())),
                Frame::Ping => pipe.progress(shared).await?,
            }
        }
    }

    /// Writes a chunk. If the stream breaks meanwhile, the file is still intact.
    async fn write(
        &mut self,
        shared: &Shared,
        pipe: &mut Pipe,
        name: &FileName,
        bytes: Bytes,
    ) -> Result<(), Fault> {
        let Some(mut receiver) = self.receiver.take() else { return Err(Fault::Stopping) };
        let (snapshots, name) = (Arc::clone(&shared.snapshots), name.clone());
        let (room, reserve) = (Arc::clone(&shared.receiving.room), shared.options.free_bytes_min);
        let mut work = pin!(run_on(&shared.worker, move || {
            let written = receiver.chunk(&bytes).map_err(Fault::from).and_then(|()| {
                let free = snapshots.free_bytes()?.saturating_add(receiver.used_bytes());
                Ok(room.check(&name, receiver.needed_bytes().saturating_add(reserve), free)?)
            });
            (receiver, written)
        }));
        let (done, broken) = match pipe.during(shared, work.as_mut()).await {
            Ok(done) => (done, Ok(())),
            Err(fault) => (work.await, Err(fault)),
        };
        let (receiver, written) = done.ok_or(Fault::Stopping)?;
        self.receiver = Some(receiver);
        written?;
        broken
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        if let Some(receiver) = self.receiver.take() {
            self.worker.submit(Box::new(move || drop(receiver)));
        }
    }
}

/// The stream and its progress.
struct Pipe {
    accepted: Accepted,
    ticker: Ticker,
    /// Notified to end the transfer. Set once the transfer has its turn.
    close: Option<Arc<Notify>>,
    /// Set once the transfer has started.
    transfer: Option<u64>,
    /// The number of chunks verified and written.
    staged: u64,
    out: BytesMut,
}

impl Pipe {
    /// Waits for the first frame.
    async fn begin(&mut self, shared: &Shared) -> Result<(Term, FileName), Fault> {
        match self.next(shared).await? {
            Frame::Begin { transfer, term, file } => {
                self.transfer = Some(transfer);
                Ok((term, file))
            }
            _ => Err(Fault::Protocol("the first frame is not a beginning".to_owned())),
        }
    }

    /// Waits for the next frame.
    async fn next(&mut self, shared: &Shared) -> Result<Frame, Fault> {
        let mut idle_timer = IdleTimer::default();
        loop {
            tokio::select! {
                biased;
                () = closed(self.close.as_deref()) => return Err(Fault::Replaced),
                frame = self.accepted.reader.read::<Frame>() => return frame?.ok_or(Fault::Left),
                () = self.ticker.tick() => {}
            }
            match idle_timer.ticked(self.accepted.reader.buffered_bytes()) {
                Idle::TimedOut => return Err(Fault::Idle),
                Idle::Receiving => self.progress(shared).await?,
                Idle::Waiting => {}
            }
        }
    }

    /// Checks that a frame belongs to this transfer and is the next one.
    fn check(&self, transfer: u64, number: u64) -> Result<(), Fault> {
        let Some(current) = self.transfer else {
            return Err(Fault::Protocol(format!("transfer {transfer:x} has not begun")));
        };
        if transfer != current {
            return Err(Fault::Protocol(format!("it belongs to transfer {transfer:x}, not to {current:x}")));
        }
        if number != self.staged {
            return Err(Fault::Protocol(format!("chunk {number} instead of {}", self.staged)));
        }
        Ok(())
    }

    async fn progress(&mut self, shared: &Shared) -> Result<(), Fault> {
        let Some(transfer) = self.transfer else { return Ok(()) };
        self.reply(shared, &Reply::Progress { transfer, chunks: self.staged }).await
    }

    async fn reply(&mut self, shared: &Shared, reply: &Reply) -> Result<(), Fault> {
        encode_frame(reply, HELLO_BYTES_MAX, &mut self.out)?;
        let written = shared.write_all(&mut self.accepted.writer, &mut self.out).await;
        Ok(written.map_err(|_| Fault::Idle)??)
    }

    /// Waits for `work`, and keeps sending the progress meanwhile.
    async fn during<T>(&mut self, shared: &Shared, work: impl Future<Output = T>) -> Result<T, Fault> {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                () = closed(self.close.as_deref()) => return Err(Fault::Replaced),
                done = work.as_mut() => return Ok(done),
                () = self.ticker.tick() => {}
            }
            self.progress(shared).await?;
        }
    }
}

/// Waits until the transfer must end.
async fn closed(close: Option<&Notify>) {
    match close {
        Some(close) => close.notified().await,
        None => std::future::pending().await,
    }
}

impl Slot {
    pub(super) fn sender(&self) -> Option<NodeId> {
        self.holder.lock().unwrap_or_else(PoisonError::into_inner).as_ref().map(|holder| holder.from)
    }

    /// Removes the kept file of this transfer after a while, or once this node has a snapshot that is as new, unless
    /// another transfer has continued with it.
    async fn forget_later(&self, shared: &Shared, transfer: u64) {
        let is_this = |kept: &mut Kept| kept.transfer == transfer;
        let Some(last) = self
            .turn
            .lock()
            .await
            .as_mut()
            .and_then(|kept| is_this(kept).then_some(kept.file.meta.last.index))
        else {
            return;
        };
        let is_needed = || {
            shared.snapshots.newest().is_none_or(|own| own.meta.last.index < last)
                || mutant!("partial-file-kept")
        };
        let end = shared.clock.now() + crate::drawn!(KEPT_MAX, 300);
        while shared.clock.now() < end && is_needed() {
            shared.clock.sleep_until(end.min(shared.clock.now() + Duration::from_secs(1))).await;
        }
        let kept = self.turn.lock().await.take_if(is_this);
        drop(kept.map(|kept| kept.on(&shared.worker)));
    }

    /// Removes the kept file.
    pub(super) async fn clear(&self, worker: &Arc<dyn Worker>) {
        drop(self.turn.lock().await.take().map(|kept| kept.on(worker)));
    }

    /// Registers a transfer, unless another sender has one.
    fn enter(&self, from: NodeId) -> Result<Arc<Notify>, Fault> {
        let mut holder = self.holder.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(before) = &*holder {
            if before.from != from {
                return Err(Fault::Busy(before.from));
            }
            before.close.notify_one();
        }
        let close = Arc::new(Notify::new());
        *holder = Some(Holder { from, close: Arc::clone(&close) });
        Ok(close)
    }

    /// Ends the transfer from this peer.
    pub(super) fn close(&self, from: NodeId) {
        let holder = self.holder.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(holder) = holder.as_ref().filter(|h| h.from == from) {
            holder.close.notify_one();
        }
    }

    /// Unregisters a transfer, unless a newer one has replaced it.
    fn leave(&self, close: &Arc<Notify>) {
        let mut holder = self.holder.lock().unwrap_or_else(PoisonError::into_inner);
        if holder.as_ref().is_some_and(|h| Arc::ptr_eq(&h.close, close)) {
            *holder = None;
        }
    }
}
