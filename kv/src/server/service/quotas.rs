//! Limits on requests that stay open: watches, observers, waiting locks and reads, renewals of leases and logins.
//!
//! Each connection has its own share, so one client cannot take what others need.

use std::sync::Arc;

use raft::net::Remote;

use super::Api;
use super::limits::{Budget, Limiter, Permit, Reservation};
use crate::command::KeyRange;
use crate::limits::range_bytes;
use crate::server::options::ServerLimits;
use crate::server::usage::{Sender, Source};
use crate::watch::PastReads;
use crate::wire::ServerReason;

/// How many watches may wait on a connection, for each other request that may run on it.
pub(crate) const WATCHES_PER_REQUEST: usize = 8;
/// The maximum number of watches on a node. Each takes about a KiB.
const WATCHES_MAX: u64 = 1 << 20;
/// The maximum size of the keys that they watch.
const WATCH_BYTES_MAX: u64 = 256 << 20;
/// A connection may have this part of both. A proxy sends the watches of many programs over one.
const CONNECTION_PART: u64 = 8;
/// A connection may have this part of the node's memory for reads: over 30,000 short ranges by default.
const READ_BYTES_PART: u64 = 2;
/// How many renewals of leases run at the same time for one connection. Further ones wait.
const RENEWALS_MAX: usize = 1_024;
/// How many passwords of one connection wait for a processor. So the logins of other clients wait for only so many.
const LOGINS_MAX: usize = 2;

/// Limits on the number of watches, and on the size of their keys.
pub(crate) struct WatchQuota {
    count: Arc<Budget>,
    bytes: Arc<Budget>,
}

impl WatchQuota {
    pub(crate) fn of_node() -> Self {
        Self {
            count: Budget::new("watches on this member", WATCHES_MAX),
            bytes: Budget::new("bytes of watched keys on this member", WATCH_BYTES_MAX),
        }
    }

    /// An operator who lowers the limit on requests lowers that on watches too, as in the private protocol.
    fn of_connection(limits: &ServerLimits) -> Self {
        let requests = limits.requests_per_connection_max;
        let lowered = requests.saturating_mul(WATCHES_PER_REQUEST) as u64;
        let is_lowered = requests < ServerLimits::default().requests_per_connection_max;
        let count_max = if is_lowered { lowered } else { lowered.max(WATCHES_MAX / CONNECTION_PART) };
        Self {
            count: Budget::new("watches on this connection", count_max),
            bytes: Budget::new("bytes of watched keys on this connection", WATCH_BYTES_MAX / CONNECTION_PART),
        }
    }

    fn take(&self, bytes: usize) -> Result<[Reservation; 2], ServerReason> {
        Ok([self.count.take(1)?, self.bytes.take(bytes as u64)?])
    }
}

/// The limits that the requests of one connection share. Cheap to clone.
#[derive(Clone)]
pub struct ConnectionQuota(Arc<Shares>);

struct Shares {
    watches: WatchQuota,
    read_bytes: Arc<Budget>,
    past_reads: PastReads,
    renewals: Limiter,
    logins: Limiter,
    source: Option<Arc<Source>>,
}

/// Counts a watch toward the limits until it is dropped.
pub struct WatchPermit {
    _of_connection: Option<[Reservation; 2]>,
    _of_node: [Reservation; 2],
}

/// Counts a request among the running ones of its connection until it is dropped.
pub struct RequestPermit {
    _permit: Option<Permit>,
}

impl Api {
    /// The limits for a new connection. Pass them to [`on_connection`](Self::on_connection) for each of its requests.
    #[must_use]
    pub fn connection_quota(&self) -> ConnectionQuota {
        self.quota(None)
    }

    /// Like [`connection_quota`](Self::connection_quota). The requests also count for [`top`](Self::top) and the slow log.
    #[must_use]
    pub fn connection_quota_of(&self, client: &Remote) -> ConnectionQuota {
        self.quota(Some(Source::new(&self.service.usage, client)))
    }

    fn quota(&self, source: Option<Arc<Source>>) -> ConnectionQuota {
        let limits = &self.service.local.options.limits;
        let read_bytes_max = limits.proposal_bytes_max / READ_BYTES_PART;
        ConnectionQuota(Arc::new(Shares {
            watches: WatchQuota::of_connection(limits),
            read_bytes: Budget::new("bytes of reads on this connection", read_bytes_max),
            past_reads: PastReads::default(),
            renewals: Limiter::new(RENEWALS_MAX),
            logins: Limiter::new(LOGINS_MAX),
            source,
        }))
    }

    /// The store for a request on a connection. Without this, only the limits of the whole node apply.
    #[must_use]
    pub fn on_connection(self, quota: ConnectionQuota) -> Self {
        Self { connection: Some(quota), ..self }
    }

    fn shares(&self) -> Option<&Shares> {
        self.connection.as_ref().map(|quota| &*quota.0)
    }

    pub(super) fn sender(&self) -> Sender<'_> {
        (self.shares().and_then(|shares| shares.source.as_ref()), &self.caller)
    }

    /// Counts a request that waits for changes of `range`, and holds `more_bytes` meanwhile.
    ///
    /// # Errors
    /// The keys are too long, or there are too many watches.
    pub fn watch_permit(&self, range: &KeyRange, more_bytes: usize) -> Result<WatchPermit, ServerReason> {
        self.service.local.options.requests.check_read(range)?;
        let bytes = range_bytes(range).saturating_add(more_bytes);
        let _of_connection = self.shares().map(|shares| shares.watches.take(bytes)).transpose()?;
        Ok(WatchPermit { _of_connection, _of_node: self.service.watches.take(bytes)? })
    }

    /// The memory for the reads of this connection.
    pub(super) fn connection_reads(&self) -> Option<&Arc<Budget>> {
        self.shares().map(|shares| &shares.read_bytes)
    }

    /// The limit that the watchers of a new stream [share](crate::watch::Watcher::sharing).
    #[must_use]
    pub fn past_reads(&self) -> PastReads {
        self.shares().map(|shares| shares.past_reads.for_stream()).unwrap_or_default()
    }

    /// Waits until the connection may renew another lease.
    pub async fn renewal_permit(&self) -> RequestPermit {
        acquire(self.shares().map(|shares| &shares.renewals)).await
    }

    /// Waits until the connection may have another password checked.
    pub async fn login_permit(&self) -> RequestPermit {
        acquire(self.shares().map(|shares| &shares.logins)).await
    }
}

async fn acquire(limiter: Option<&Limiter>) -> RequestPermit {
    match limiter {
        Some(limiter) => RequestPermit { _permit: Some(limiter.acquire().await) },
        None => RequestPermit { _permit: None },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_gets_an_eighth_of_the_watches_of_a_node() {
        let (node, connection) = (WatchQuota::of_node(), WatchQuota::of_connection(&ServerLimits::default()));
        let fill = |quota: &WatchQuota, bytes| {
            std::iter::repeat_with(|| quota.take(bytes).ok())
                .map_while(|permit| permit)
                .collect::<Vec<_>>()
                .len()
        };
        assert_eq!((fill(&connection, 256), fill(&node, 256)), (131_072, 1_048_576));
        assert_eq!((fill(&connection, 1 << 20), fill(&node, 1 << 20)), (32, 256));
    }
}
