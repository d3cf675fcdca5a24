//! What the requests of one connection share: its account of memory, and its turns for past events, renewals and logins.
//!
//! Each connection has its own, so one client cannot take what others need.

use std::sync::Arc;

use raft::net::Remote;

use super::Api;
use super::limits::{Budget, Limiter, Permit, Reservation};
use super::parts::Quotas;
use crate::command::KeyRange;
use crate::limits::range_bytes;
use crate::server::memory::{Account, Charge, Memory, Pool};
use crate::server::options::ServerLimits;
use crate::server::usage::{Sender, Source};
use crate::watch::PastReads;
use crate::wire::ServerReason;

/// How many watches may wait on a connection, for each other request that may run on it.
pub(crate) const WATCHES_PER_REQUEST: usize = 8;
/// The memory that a watch takes, besides its keys.
const WATCH_BYTES: usize = 1536;
/// How many renewals of leases run at the same time for one connection. Further ones wait.
const RENEWALS_MAX: usize = 1_024;
/// How many passwords of one connection wait for a processor. So the logins of other clients wait for only so many.
const LOGINS_MAX: usize = 2;

/// An operator who lowers the limit on requests limits the watches too.
fn watches_max(limits: &ServerLimits) -> u64 {
    let requests = limits.requests_per_connection_max;
    let is_lowered = requests < ServerLimits::default().requests_per_connection_max;
    if is_lowered { (requests * WATCHES_PER_REQUEST) as u64 } else { u64::MAX }
}

/// The limits that the requests of one connection share. Cheap to clone.
#[derive(Clone)]
pub struct ConnectionQuota(Arc<Shares>);

struct Shares {
    account: Account,
    watches: Arc<Budget>,
    past_reads: PastReads,
    renewals: Limiter,
    logins: Limiter,
    source: Option<Arc<Source>>,
}

/// Counts a watch toward the limits until it is dropped.
pub struct WatchPermit {
    _count: Option<Reservation>,
    _memory: Charge,
}

/// Counts a request among the running ones of its connection until it is dropped.
pub struct RequestPermit {
    _permit: Option<Permit>,
}

impl<'a> Quotas<'a> {
    /// The limits for a new connection. Pass them to [`on_connection`](Api::on_connection) for each of its requests.
    #[must_use]
    pub fn connection_quota(self) -> ConnectionQuota {
        self.quota(&self.service.memory, None)
    }

    /// Like [`connection_quota`](Self::connection_quota). The requests also count for [`top`](super::Monitor::top) and the slow log.
    #[must_use]
    pub fn connection_quota_of(self, client: &Remote) -> ConnectionQuota {
        self.quota(&self.service.memory, Some(Source::new(&self.service.usage, client)))
    }

    /// The budget of all clients.
    #[must_use]
    pub fn memory(self) -> &'a Memory {
        &self.0.service.memory
    }

    /// States how much memory the node has. See [`Memory::set_bytes`].
    pub fn set_memory_bytes(self, bytes: u64) {
        self.service.memory.set_bytes(bytes);
        self.service.reserve.set_bytes(bytes / 2);
    }

    /// The limits for a connection with a budget of its own, like that of a node with `memory_bytes`. For health checks.
    #[must_use]
    pub fn separate_quota(self, memory_bytes: u64) -> ConnectionQuota {
        let memory = Memory::new(0);
        memory.set_bytes(memory_bytes);
        self.quota(&memory, None)
    }

    /// The limits for a connection of another member, or of this one. Clients cannot use up its memory.
    pub(crate) fn member_quota(self) -> ConnectionQuota {
        self.quota(&self.service.reserve, None)
    }

    /// Counts a request that waits for changes of `range`, and holds `more_bytes` meanwhile.
    ///
    /// # Errors
    /// The keys are too long, or there are too many watches.
    pub fn watch_permit(self, range: &KeyRange, more_bytes: usize) -> Result<WatchPermit, ServerReason> {
        self.service.local.options.requests.check_read(range)?;
        let count = if raft::mutant!("watch-counts-as-request") { WATCHES_PER_REQUEST } else { 1 };
        let _count = self.shares().map(|shares| shares.watches.take(count as u64)).transpose()?;
        let _memory = self.account().take(Pool::Watches, WATCH_BYTES + range_bytes(range) + more_bytes)?;
        Ok(WatchPermit { _count, _memory })
    }

    /// The limit that the watchers of a new stream [share](crate::watch::Watcher::sharing).
    #[must_use]
    pub fn past_reads(self) -> PastReads {
        self.shares().map(|shares| shares.past_reads.for_stream()).unwrap_or_default()
    }

    /// Waits until the connection may renew another lease.
    pub async fn renewal_permit(self) -> RequestPermit {
        acquire(self.shares().map(|shares| &shares.renewals)).await
    }

    /// Waits until the connection may have another password checked.
    pub async fn login_permit(self) -> RequestPermit {
        acquire(self.shares().map(|shares| &shares.logins)).await
    }
}

impl Api {
    fn quota(&self, memory: &Arc<Memory>, source: Option<Arc<Source>>) -> ConnectionQuota {
        ConnectionQuota(Arc::new(Shares {
            account: Account::new(memory),
            watches: Budget::new(
                "watches on this connection",
                watches_max(&self.service.local.options.limits),
            ),
            past_reads: PastReads::default(),
            renewals: Limiter::new(RENEWALS_MAX),
            logins: Limiter::new(LOGINS_MAX),
            source,
        }))
    }

    /// The store for a request on a connection. All requests without one share an account.
    #[must_use]
    pub fn on_connection(self, quota: ConnectionQuota) -> Self {
        Self { connection: Some(quota), ..self }
    }

    fn shares(&self) -> Option<&Shares> {
        self.connection.as_ref().map(|quota| &*quota.0)
    }

    /// The account for the memory of this handle's connection.
    #[must_use]
    pub fn account(&self) -> &Account {
        self.shares().map_or(&self.service.unread.0, |shares| &shares.account)
    }

    pub(crate) fn sender(&self) -> Sender<'_> {
        (self.shares().and_then(|shares| shares.source.as_ref()), &self.caller)
    }
}

async fn acquire(limiter: Option<&Limiter>) -> RequestPermit {
    match limiter {
        Some(limiter) => RequestPermit { _permit: Some(limiter.acquire().await) },
        None => RequestPermit { _permit: None },
    }
}
