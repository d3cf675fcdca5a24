//! What one connection holds of the budget.

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use raft::clock::BoxFuture;

use super::{Counters, Memory, POOLS, Pool, TINY_BYTES};
use crate::server::service::InFlight;
use crate::wire::ServerReason;

/// A connection may draw on the last quarter of a pool up to this much, or up to this part of what is left.
const FLOOR_BYTES: u64 = TINY_BYTES as u64;
const FLOOR_PARTS: u64 = 128;
/// Or it may take one large answer up to this size, such as a page of a list.
const LARGE_FLOOR_BYTES: u64 = 4 << 20;

/// A connection may always have this much of tiny answers. So its writes and renewals never wait for others.
const OWN_BYTES: u64 = 4 << 10;

/// How often to check whether a client reads its answers.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A client with this much to read must read something during this many checks.
const SILENT_BYTES_MIN: u64 = 1 << 20;
const SILENT_CHECKS_MAX: u32 = 30;
/// While others wait, a client with this much to read must read the second amount within the given number of checks. It is half
/// of what the manual asks for, because the buffers of TCP hide some progress.
const SLOW_BYTES_MIN: u64 = FLOOR_BYTES / 2;
const READ_BYTES_MIN: u64 = 512 << 10;
const SLOW_CHECKS_MAX: u32 = 5;
/// And it must read something during this many.
const STALLED_CHECKS_MAX: u32 = 2;

/// The memory that one connection holds. Clones share it.
#[derive(Clone)]
pub struct Account(Arc<Shared>);

// A panic cannot leave a counter half updated.
impl UnwindSafe for Account {}
impl RefUnwindSafe for Account {}

struct Shared {
    memory: Arc<Memory>,
    own: Counters,
    /// Only the first waiting answer of a pool looks for room, so they get it in order.
    queues: [tokio::sync::Mutex<()>; POOLS],
    /// The queue of answers that need no room of other connections.
    own_queue: tokio::sync::Mutex<()>,
    /// The bytes that wait for the client, and those that it has read. To have read all counts as [`READ_BYTES_MIN`].
    unsent: AtomicU64,
    sent: AtomicU64,
    /// What [`Account::take_vital`] has granted without room.
    vital: AtomicU64,
}

/// Counts memory until it is dropped.
#[must_use]
pub struct Charge {
    account: Account,
    pool: Pool,
    bytes: u64,
    is_unsent: bool,
    /// The part of it that counts as vital.
    vital: u64,
    /// The address of bytes that other charges may count too.
    shared: Option<usize>,
}

/// An account with a budget of its own.
impl Default for Account {
    fn default() -> Self {
        Self::new(&Memory::new(0))
    }
}

impl Account {
    pub(crate) fn new(memory: &Arc<Memory>) -> Self {
        Self(Arc::new(Shared {
            memory: Arc::clone(memory),
            own: Counters::default(),
            queues: Default::default(),
            own_queue: tokio::sync::Mutex::default(),
            unsent: AtomicU64::new(0),
            sent: AtomicU64::new(0),
            vital: AtomicU64::new(0),
        }))
    }

    /// The budget that this account draws on.
    #[must_use]
    pub fn memory(&self) -> &Memory {
        &self.0.memory
    }

    fn queue(&self, pool: Pool, bytes: usize) -> &tokio::sync::Mutex<()> {
        if pool == Pool::Tiny && bytes as u64 <= OWN_BYTES {
            &self.0.own_queue
        } else {
            &self.0.queues[pool as usize]
        }
    }

    /// Whoever has room may take any amount. So large answers never starve, and each connection overdraws by one at most.
    fn has_room(&self, pool: Pool, bytes: usize) -> bool {
        let Shared { memory, own, .. } = &*self.0;
        let (own, used, size) = (own.against(pool), memory.used.against(pool), memory.size(pool));
        let after = own + bytes as u64;
        let floor = if pool == Pool::Large && own < FLOOR_BYTES { LARGE_FLOOR_BYTES } else { FLOOR_BYTES };
        2 * own + used < size / 4 * 3
            || (used < size && after <= floor.max((size - used) / FLOOR_PARTS))
            || (pool == Pool::Tiny && after <= OWN_BYTES)
    }

    /// Why there is no room. A connection is blamed only if it holds at least as much as all others together.
    fn refusal(&self, pool: Pool) -> ServerReason {
        let Shared { memory, own, .. } = &*self.0;
        let name = pool.name();
        let what = if 2 * own.against(pool) >= memory.used.against(pool) {
            format!("this connection has used its share of the memory for {name}")
        } else {
            format!("the node is short of memory for {name}, and other connections hold most of it")
        };
        ServerReason::Overloaded { what }
    }

    /// Counts memory that is taken already.
    pub fn charge(&self, pool: Pool, bytes: usize) -> Charge {
        let mut charge =
            Charge { account: self.clone(), pool, bytes: 0, is_unsent: false, vital: 0, shared: None };
        charge.add(bytes);
        charge
    }

    /// Counts bytes that wait until the client reads them.
    pub fn charge_unsent(&self, pool: Pool, bytes: usize) -> Charge {
        let mut charge = self.charge(pool, bytes);
        self.0.unsent.fetch_add(charge.bytes, Ordering::Relaxed);
        charge.is_unsent = true;
        charge
    }

    /// Like [`charge_unsent`](Self::charge_unsent), for bytes that other streams send too. The pool counts them once.
    pub fn charge_shared(&self, pool: Pool, bytes: &[u8]) -> Charge {
        let (mut charge, address) = (self.charge_unsent(pool, bytes.len()), bytes.as_ptr().addr());
        if !bytes.is_empty() {
            charge.shared = Some(address);
            if !self.0.memory.hold(address) {
                self.0.memory.used.of(pool).fetch_sub(charge.bytes, Ordering::SeqCst);
            }
        }
        charge
    }

    /// Takes memory for a request.
    ///
    /// # Errors
    /// The connection has no room.
    pub fn take(&self, pool: Pool, bytes: usize) -> Result<Charge, ServerReason> {
        let mut charge = self.charge(pool, 0);
        charge.grow(bytes).map(|()| charge)
    }

    /// Takes memory for a health check, the renewal of a lease, or a short message of a stream. Other requests cannot make this fail.
    ///
    /// # Errors
    /// The connection has no room, and has many such requests already.
    pub fn take_vital(&self, pool: Pool, bytes: usize) -> Result<Charge, ServerReason> {
        self.take(pool, bytes).or_else(|reason| {
            if self.0.vital.load(Ordering::Relaxed) + bytes as u64 > FLOOR_BYTES {
                return Err(reason);
            }
            let mut charge = self.charge(pool, bytes);
            charge.vital = charge.bytes;
            self.0.vital.fetch_add(charge.vital, Ordering::Relaxed);
            Ok(charge)
        })
    }

    /// Takes room for an answer, if there is some and no earlier answer waits for it.
    #[must_use]
    pub fn try_reserve(&self, pool: Pool, bytes: usize) -> Option<Charge> {
        let is_first = self.0.memory.waiting() == 0 || self.queue(pool, bytes).try_lock().is_ok();
        (is_first && self.has_room(pool, bytes)).then(|| self.charge(pool, bytes))
    }

    /// Waits for room for an answer. The caller must hold no other room meanwhile, and must be polled whether its client reads or
    /// not.
    pub async fn reserve(&self, pool: Pool, bytes: usize) -> Charge {
        match self.try_reserve(pool, bytes) {
            Some(charge) => charge,
            None => Box::pin(self.wait(pool, bytes)).await,
        }
    }

    async fn wait(&self, pool: Pool, bytes: usize) -> Charge {
        raft::sometimes!("memory/answer-waits");
        let memory = &self.0.memory;
        let _waiting = (InFlight::begin(&memory.waiting), InFlight::begin(memory.awaited.of(pool)));
        let _first = self.queue(pool, bytes).lock().await;
        loop {
            let mut freed = pin!(memory.freed.notified());
            // From here on no notification is missed.
            freed.as_mut().enable();
            if self.has_room(pool, bytes) {
                return self.charge(pool, bytes);
            }
            freed.await;
        }
    }

    /// Notes that the client has read a part of what is [unsent](Self::charge_unsent).
    pub fn note_sent(&self, bytes: usize) {
        self.0.sent.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Completes when the client has stopped reading in the middle of large answers, or reads very slowly while others wait for
    /// memory. The front end must then close the connection.
    pub async fn until_stuck(&self, sleep: impl Fn(Duration) -> BoxFuture<'static, ()>) {
        let (mut silent, mut slow) = (Lull::default(), Lull::default());
        loop {
            sleep(CHECK_INTERVAL).await;
            let unsent = self.0.unsent.load(Ordering::Relaxed);
            let sent = (unsent >= SLOW_BYTES_MIN).then(|| self.0.sent.load(Ordering::Relaxed));
            let (silent, slow) = (silent.checks(sent, 1), slow.checks(sent, READ_BYTES_MIN));
            let is_slow = silent >= STALLED_CHECKS_MAX || slow >= SLOW_CHECKS_MAX;
            if (silent >= SILENT_CHECKS_MAX && unsent >= SILENT_BYTES_MIN)
                || (is_slow && self.keeps_others_waiting())
            {
                return;
            }
        }
    }

    /// Whether it holds a part of a pool for which answers wait, and not only because of their connection's own share.
    fn keeps_others_waiting(&self) -> bool {
        let Shared { memory, own, .. } = &*self.0;
        memory.pools().any(|(pool, used, size)| {
            memory.awaited.of(pool).load(Ordering::SeqCst) > 0
                && used >= size / 2
                && own.against(pool) >= SLOW_BYTES_MIN
        })
    }
}

/// A time in which a client has had something to read, and has read little.
#[derive(Default)]
struct Lull {
    sent_at_start: Option<u64>,
    checks: u32,
}

impl Lull {
    /// For how many checks it has read less than `enough`. `sent` is `None` if it has almost nothing to read.
    fn checks(&mut self, sent: Option<u64>, enough: u64) -> u32 {
        match sent.zip(self.sent_at_start) {
            Some((now, before)) if now - before < enough => self.checks = self.checks.saturating_add(1),
            _ => *self = Self { sent_at_start: sent, checks: 0 },
        }
        self.checks
    }
}

impl Charge {
    /// The bytes that it counts.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes as usize
    }

    /// Takes more memory for the same request.
    ///
    /// # Errors
    /// The connection has no room.
    pub fn grow(&mut self, bytes: usize) -> Result<(), ServerReason> {
        if bytes > 0 && !self.account.has_room(self.pool, bytes) {
            return Err(self.account.refusal(self.pool));
        }
        self.add(bytes);
        Ok(())
    }

    fn add(&mut self, bytes: usize) {
        let Shared { memory, own, .. } = &*self.account.0;
        if bytes > 0 {
            own.of(self.pool).fetch_add(bytes as u64, Ordering::SeqCst);
            memory.used.of(self.pool).fetch_add(bytes as u64, Ordering::SeqCst);
            self.bytes += bytes as u64;
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let (Shared { memory, own, unsent, sent, vital, .. }, bytes) = (&*self.account.0, self.bytes);
        if bytes == 0 || (self.pool == Pool::Events && raft::mutant!("room-kept")) {
            return;
        }
        if self.is_unsent && unsent.fetch_sub(bytes, Ordering::Relaxed) == bytes {
            sent.fetch_add(READ_BYTES_MIN, Ordering::Relaxed);
        }
        if self.vital > 0 {
            vital.fetch_sub(self.vital, Ordering::Relaxed);
        }
        own.of(self.pool).fetch_sub(bytes, Ordering::SeqCst);
        if self.shared.is_none_or(|address| memory.release(address)) {
            memory.used.of(self.pool).fetch_sub(bytes, Ordering::SeqCst);
        }
        let is_answer = !matches!(self.pool, Pool::Requests | Pool::Watches);
        if is_answer && memory.waiting() > 0 && !raft::mutant!("room-unannounced") {
            memory.freed.notify_waiters();
        }
    }
}

/// Holds a stream back while its connection has no room for another message.
pub struct Gate {
    account: Account,
    pool: Pool,
    waiting: Option<BoxFuture<'static, ()>>,
}

impl Gate {
    /// A gate for messages that are charged to `pool`.
    #[must_use]
    pub const fn new(account: Account, pool: Pool) -> Self {
        Self { account, pool, waiting: None }
    }

    /// Ready when the stream may take its next message. After `Pending`, it must be polled again when it is woken.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.waiting.is_none() && self.account.try_reserve(self.pool, 0).is_some() {
            return Poll::Ready(());
        }
        let (account, pool) = (self.account.clone(), self.pool);
        let waiting =
            self.waiting.get_or_insert_with(|| Box::pin(async move { drop(account.wait(pool, 0).await) }));
        ready!(waiting.as_mut().poll(cx));
        self.waiting = None;
        Poll::Ready(())
    }

    /// Gives up the place in the queue, because the stream will not be polled for a while.
    pub(crate) fn leave(&mut self) {
        self.waiting = None;
    }
}
