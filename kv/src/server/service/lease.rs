//! Renews leases and reports on them.
//!
//! Only the leader knows how long a lease still lives. Renewing a lease usually takes no log entry. The leader confirms
//! that it leads, as for a linearizable read, and then changes the deadline in its memory.
//!
//! The permissions are etcd's. Renewing a lease keeps its keys, so it needs the permission to write them. The list of leases gives
//! their ids away, so it needs the permission to read the keys of all.

use std::sync::Arc;
use std::time::Duration;

use raft::core::{Reason, RoleName};

use super::parts::Data;
use super::read::Room;
use super::users::refused;
use super::{Api, Running, Service};
use crate::auth::Rights;
use crate::client::{ClientError, Consistency};
use crate::command::{Access, AuthError, LeaseId};
use crate::follow::{NO_WRITES, NOT_CURRENT};
use crate::server::forward::wrong_answer;
use crate::server::local::{Attached, run_on};
use crate::server::usage::Meter;
use crate::state_machine::KvReader;
use crate::state_machine::leases::Renewed;
use crate::wire::{LeaseReport, LeaseRequest, Outcome, Reply, RequestBody, ServerReason};

/// The memory that a key or a lease takes in a list, besides the key's bytes.
const ITEM_BYTES: usize = 64;

impl Service {
    /// Starts a request about leases on this member, which must lead.
    pub(super) fn lead_lease_request(self: &Arc<Self>, request: LeaseRequest, timeout: Duration) -> Running {
        let service = Arc::clone(self);
        Running::new(async move {
            let _permit = service.permit_for_read(timeout).await?;
            let now_ms = service.lead_leases().await?;
            if let LeaseRequest::KeepAlive { lease } = request {
                service.renew(lease, now_ms).await?;
            }
            service.answer_about_leases(request, now_ms)
        })
    }

    /// Gives a lease its full time again, if it exists.
    async fn renew(&self, lease: LeaseId, now_ms: u64) -> Result<(), ServerReason> {
        let node = self.local.ready()?;
        let renewed = if self.awaits_source(node) {
            Renewed::Paused
        } else {
            node.reader.leases().keep_alive(lease, now_ms)
        };
        match renewed {
            Renewed::Yes | Renewed::NoLease => Ok(()),
            Renewed::Pending(renewal) => Ok(renewal.replicated().await?),
            Renewed::TooLate => Err(ServerReason::LeaseEnding { lease }),
            Renewed::Paused => Err(ServerReason::refused(NO_WRITES)),
        }
    }

    fn answer_about_leases(&self, request: LeaseRequest, now_ms: u64) -> Outcome {
        let node = self.local.ready()?;
        let (may_lack, leases) = (self.copies_source(node), node.reader.leases());
        let (lease, with_keys) = match request {
            LeaseRequest::List => {
                let mut listed: Vec<LeaseId> = leases.stored().into_keys().collect();
                listed.sort_by_cached_key(|lease| leases.left_ms(*lease, now_ms));
                return Ok(Reply::Leases(listed));
            }
            LeaseRequest::Show { lease, with_keys } => (lease, with_keys),
            LeaseRequest::KeepAlive { lease } => (lease, false),
        };
        // The lease may have ended at the other site. The refusal is not `NOT_CURRENT`, which tells a standby that the lease does not
        // exist. The list is still served: etcd does not confirm it either, and fronts look for the mark in it.
        if self.has_stayed_closed() && !raft::mutant!("closed-site-shows-leases") {
            return Err(ServerReason::refused(NO_WRITES).into());
        }
        if may_lack && !leases.contains(lease) {
            return Err(ServerReason::refused(NOT_CURRENT).into());
        }
        let left_ms = leases.left_ms(lease, now_ms);
        Ok(Reply::Lease(leases.get(lease).map(|(ttl_ms, keys)| LeaseReport {
            ttl_ms,
            left_ms: if leases.is_paused() { ttl_ms } else { left_ms },
            keys: if with_keys { keys.cloned().collect() } else { Vec::new() },
        })))
    }

    /// Confirms that this node leads, and that it has applied everything that was committed. Returns the cluster time,
    /// in which the deadlines of all leases are then valid.
    pub(crate) async fn lead_leases(&self) -> Result<u64, ServerReason> {
        let node = self.local.ready()?;
        let before = *node.leadership.borrow();
        if before.role == RoleName::Leader && !raft::mutant!("ttl-unconfirmed") {
            node.raft.read_index().await.map_err(ServerReason::Raft)?;
            raft::internal::task_step("lease/leadership-confirmed").await;
        }
        let now = *node.leadership.borrow();
        // A leader of the same term has led all the time.
        if before.role != RoleName::Leader || now.role != RoleName::Leader || now.term != before.term {
            let leader = now.leader.filter(|leader| *leader != node.raft.id());
            return Err(Reason::NotLeader { leader }.into());
        }
        if !now.established {
            return Err(Reason::NotEstablished.into());
        }
        let now_ms = self.local.time.stamp_applied(now, node.reader.cluster_time_ms());
        node.reader.leases().lead(now.term, now_ms);
        Ok(now_ms)
    }
}

impl Data<'_> {
    /// Renews a lease. Returns `None` if it has ended.
    ///
    /// # Errors
    /// The caller may not write all its keys, or see [`ClientError`].
    pub async fn keep_lease_alive(self, lease: LeaseId) -> Result<Option<LeaseReport>, ClientError> {
        let reader = &self.with_newest_users().await?.reader;
        let auth = reader.auth_for_callers().map_err(refused)?;
        let rights = auth.rights(&self.caller).map_err(refused)?;
        check_keys(reader, rights, lease, Access::Write).map_err(refused)?;
        self.report_on(LeaseRequest::KeepAlive { lease }).await
    }

    /// Returns how long a lease still lives, and with `with_keys` its keys. Returns `None` if it has ended.
    ///
    /// # Errors
    /// The caller may not read all keys that it asks for, or see [`ClientError`].
    pub async fn lease(self, lease: LeaseId, with_keys: bool) -> Result<Option<LeaseReport>, ClientError> {
        let _room = self.room_for_list(LeaseRequest::Show { lease, with_keys }).await;
        let report = self.report_on(LeaseRequest::Show { lease, with_keys }).await?;
        let keys = report.as_ref().map_or(&[][..], |report| &report.keys);
        let auth = self.with_newest_users().await?.reader.auth_for_callers().map_err(refused)?;
        let checked =
            auth.rights(&self.caller).and_then(|rights| rights.check_each(keys.iter(), Access::Read));
        checked.map(|()| report).map_err(refused)
    }

    /// Returns all leases.
    ///
    /// # Errors
    /// The caller may not read the keys of all, or see [`ClientError`].
    pub async fn leases(self) -> Result<Vec<LeaseId>, ClientError> {
        let _room = self.room_for_list(LeaseRequest::List).await;
        let listed = self.service.forwarder.call(RequestBody::Lease(LeaseRequest::List)).await?;
        let Reply::Leases(leases) = listed else { return Err(wrong_answer()) };
        let (reader, caller) = (self.with_newest_users().await?.reader.clone(), self.caller.clone());
        let checked = run_on(&self.service.local.worker, move || {
            let auth = reader.auth_for_callers()?;
            let rights = auth.rights(&caller)?;
            leases.iter().try_for_each(|lease| check_keys(&reader, rights, *lease, Access::Read))?;
            Ok(leases)
        });
        checked.await.map_err(|reason| self.local_error(reason))?.map_err(refused)
    }
}

impl Api {
    async fn report_on(&self, request: LeaseRequest) -> Result<Option<LeaseReport>, ClientError> {
        let mut meter = Meter::of_lease(self.sender());
        match self.service.forwarder.call(RequestBody::Lease(request)).await.inspect(|_| meter.done())? {
            Reply::Lease(report) => Ok(report),
            _ => Err(wrong_answer()),
        }
    }

    /// Waits for room for the keys or leases in the answer.
    pub(crate) async fn room_for_list(&self, request: LeaseRequest) -> impl Send + use<> {
        let bytes = self.service.local.node().map_or(0, |node| match request {
            LeaseRequest::List => node.reader.leases().len() * ITEM_BYTES,
            LeaseRequest::Show { lease, with_keys: true } => node
                .reader
                .leases()
                .get(lease)
                .map_or(0, |(_, keys)| keys.map(|key| key.len() + ITEM_BYTES).sum()),
            _ => 0,
        });
        Room::of(self, bytes).await
    }

    /// While authentication is enabled, waits until this member has the newest permissions and the newest keys of leases.
    async fn with_newest_users(&self) -> Result<&Attached, ClientError> {
        self.access().know_users().await?;
        match self.service.local.node().filter(|node| !node.reader.auth().is_enabled()) {
            Some(node) => Ok(node),
            None => self.up_to_date(Consistency::Linearizable).await,
        }
    }
}

fn check_keys(
    reader: &KvReader,
    rights: Rights<'_>,
    lease: LeaseId,
    access: Access,
) -> Result<(), AuthError> {
    if rights.are_all() {
        return Ok(());
    }
    reader.leases().get(lease).map_or(Ok(()), |(_, keys)| rights.check_each(keys, access))
}
