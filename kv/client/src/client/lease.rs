//! Leases: keys that are removed together when nobody renews their lease.
//!
//! [`Writer::grant_lease`](super::Writer::grant_lease) creates a lease, and a [`Put`](crate::command::Put) attaches a
//! key to it. The lease ends when it was not renewed for its time to live, and its keys are then removed at one
//! revision.

use crate::command::LeaseId;
use crate::wire::{LeaseReport, LeaseRequest, Reply, RequestBody};

use super::call::Kind;
use super::outcome::wrong_answer;
use super::{Client, ClientError};

impl Client {
    /// Renews a lease: it lives for its full time to live from now on. Returns `None` if it has ended.
    ///
    /// # Errors
    /// See [`ClientError`]. The lease may have been renewed nevertheless.
    pub async fn keep_lease_alive(&self, lease: LeaseId) -> Result<Option<LeaseReport>, ClientError> {
        self.report_on(LeaseRequest::KeepAlive { lease }).await
    }

    /// Returns how long a lease still lives, and with `with_keys` its keys. Returns `None` if it has ended.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn lease(&self, lease: LeaseId, with_keys: bool) -> Result<Option<LeaseReport>, ClientError> {
        self.report_on(LeaseRequest::Show { lease, with_keys }).await
    }

    async fn report_on(&self, request: LeaseRequest) -> Result<Option<LeaseReport>, ClientError> {
        let called = self.inner.call(RequestBody::Lease(request), Kind::LeaderRead).await?;
        let Reply::Lease(report) = called.reply else { return Err(wrong_answer(&called.endpoint)) };
        Ok(report)
    }

    /// Returns all leases.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn leases(&self) -> Result<Vec<LeaseId>, ClientError> {
        let called = self.inner.call(RequestBody::Lease(LeaseRequest::List), Kind::LeaderRead).await?;
        let Reply::Leases(leases) = called.reply else { return Err(wrong_answer(&called.endpoint)) };
        Ok(leases)
    }
}
