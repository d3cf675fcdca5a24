//! One budget for the memory that clients make a node hold.
//!
//! Each connection has an [`Account`]. Its front end charges to it every request from its first byte, inflated, and every answer
//! until its last byte has left. The service reserves room for an answer before it reads the store. A request without room is
//! refused, and an answer without room is not made yet.
//!
//! The budget is divided into [`Pool`]s, so that nothing waits for memory that only it could free, and small answers do not wait
//! for large ones. One rule holds in all of them: **a connection may hold half of what it leaves** of the first three quarters.
//! These are the dynamic thresholds of a switch's shared buffer (Choudhury and Hahne, 1998). The last quarter is for connections
//! that hold little. A connection that keeps memory from others [is closed](Account::until_stuck).

mod account;
#[cfg(test)]
mod tests;
mod unread;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::Notify;

pub use account::{Account, Charge, Gate};
pub use unread::{Unread, UnreadAnswer};

const MIB: u64 = 1 << 20;

/// The largest tiny answer, and the largest small one.
pub(crate) const TINY_BYTES: usize = 64 << 10;
pub(crate) const SMALL_BYTES: usize = 1 << 20;

/// How much larger an answer can become than its room: as JSON, or as a page that ends with a large pair.
const ENCODED_GROWTH: usize = 4;

/// The size of each pool is a multiple of this, on a node with enough memory.
const UNIT_BYTES: u64 = 64 * MIB;

/// A part of the budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Pool {
    /// Requests that arrive, wait or run.
    Requests,
    /// Requests that stay open: watches, streams, and waiting locks.
    Watches,
    /// Answers up to 64 KiB.
    Tiny,
    /// Answers up to 1 MiB.
    Small,
    /// Answers whose size nobody estimates, such as a status or the list of users.
    Reports,
    /// Larger answers.
    Large,
    /// The messages of streams.
    Events,
    /// Backups that are being read.
    Backups,
}

const POOLS: usize = Pool::ALL.len();

impl Pool {
    const ALL: [Self; 8] = [
        Self::Requests,
        Self::Watches,
        Self::Tiny,
        Self::Small,
        Self::Reports,
        Self::Large,
        Self::Events,
        Self::Backups,
    ];

    /// The pool in which an answer of this size gets its room.
    pub(crate) const fn of_answer(bytes: usize) -> Self {
        if bytes <= TINY_BYTES {
            Self::Tiny
        } else if bytes <= SMALL_BYTES {
            Self::Small
        } else {
            Self::Large
        }
    }

    /// The pool for an answer that is encoded already. It must count against the pool that admitted it, or that would never fill.
    #[must_use]
    pub const fn of_encoded(bytes: usize) -> Self {
        Self::of_answer(bytes / ENCODED_GROWTH)
    }

    /// The name in messages and metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Requests => "requests",
            Self::Watches => "watches",
            Self::Tiny => "tiny answers",
            Self::Small => "small answers",
            Self::Reports => "reports",
            Self::Large => "large answers",
            Self::Events => "events",
            Self::Backups => "backups",
        }
    }

    /// The size on a node with this much memory.
    fn bytes(self, memory_bytes: u64) -> u64 {
        let (part, units_max) = match self {
            Self::Requests => return (memory_bytes / 8).min(512 * MIB),
            Self::Watches => return (memory_bytes / 8).min(2048 * MIB),
            Self::Reports => (32, 1),
            Self::Tiny | Self::Small | Self::Events => (16, 2),
            Self::Large => (8, 4),
            Self::Backups => (16, 4),
        };
        (memory_bytes / part).min(units_max * raft::drawn!(UNIT_BYTES, 1024))
    }

    /// What counts against this pool. An answer often turns out smaller than the room that it had.
    const fn includes(self) -> &'static [Self] {
        match self {
            Self::Requests => &[Self::Requests],
            Self::Watches => &[Self::Watches],
            Self::Tiny => &[Self::Tiny],
            Self::Small => &[Self::Tiny, Self::Small],
            Self::Reports => &[Self::Reports],
            Self::Large => &[Self::Tiny, Self::Small, Self::Reports, Self::Large],
            Self::Events => &[Self::Events],
            Self::Backups => &[Self::Backups],
        }
    }
}

/// A number for each pool.
#[derive(Default)]
struct Counters([AtomicU64; POOLS]);

impl Counters {
    const fn of(&self, pool: Pool) -> &AtomicU64 {
        &self.0[pool as usize]
    }

    fn against(&self, pool: Pool) -> u64 {
        pool.includes().iter().map(|pool| self.of(*pool).load(Ordering::SeqCst)).sum()
    }
}

/// The budget of a node.
pub struct Memory {
    /// All memory of the node.
    bytes: AtomicU64,
    /// The operator's limit on commands lifts that on requests.
    requests_bytes_min: u64,
    used: Counters,
    /// The number of answers that wait for room: in all, and by pool.
    waiting: AtomicU64,
    awaited: Counters,
    /// How many charges share the bytes at each address.
    holders: Mutex<BTreeMap<usize, usize>>,
    freed: Notify,
}

impl Memory {
    /// The budget of a node with any amount of memory. One connection can send `command_bytes` at a time.
    pub(crate) fn new(command_bytes: u64) -> Arc<Self> {
        Arc::new(Self {
            bytes: AtomicU64::new(u64::MAX),
            requests_bytes_min: command_bytes.saturating_mul(4),
            used: Counters::default(),
            waiting: AtomicU64::new(0),
            awaited: Counters::default(),
            holders: Mutex::default(),
            freed: Notify::new(),
        })
    }

    /// States how much memory the whole node has. The pools then take two thirds of it at most, unless the limit on commands
    /// lifts that on requests.
    pub fn set_bytes(&self, bytes: u64) {
        self.bytes.store(bytes, Ordering::Relaxed);
        self.freed.notify_waiters();
    }

    /// Each pool, with the bytes that count against it and its size.
    pub fn pools(&self) -> impl Iterator<Item = (Pool, u64, u64)> {
        Pool::ALL.into_iter().map(|pool| (pool, self.used.against(pool), self.size(pool)))
    }

    /// The number of answers that wait for room.
    #[must_use]
    pub fn waiting(&self) -> u64 {
        self.waiting.load(Ordering::SeqCst)
    }

    /// The largest answer that may be in memory as a whole. As JSON, it is there three times while it is encoded.
    pub(crate) fn answer_bytes_max(&self) -> usize {
        usize::try_from(self.bytes.load(Ordering::Relaxed) / 6).unwrap_or(usize::MAX)
    }

    /// Notes another holder of the bytes at `address`. Returns whether it is the first.
    fn hold(&self, address: usize) -> bool {
        let mut all = self.holders.lock().unwrap_or_else(PoisonError::into_inner);
        *all.entry(address).and_modify(|holders| *holders += 1).or_insert(1) == 1
    }

    /// Returns whether it was the last holder.
    fn release(&self, address: usize) -> bool {
        let mut all = self.holders.lock().unwrap_or_else(PoisonError::into_inner);
        let left = *all.entry(address).and_modify(|holders| *holders -= 1).or_default();
        left == 0 && all.remove(&address).is_some()
    }

    fn size(&self, pool: Pool) -> u64 {
        let least = if pool == Pool::Requests { self.requests_bytes_min } else { 0 };
        pool.bytes(self.bytes.load(Ordering::Relaxed)).max(least)
    }
}
