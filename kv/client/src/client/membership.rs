//! Membership changes and leadership transfers.
//!
//! A change that may have started is not retried: it ends as [`ClientError::Unknown`], and the membership shows whether
//! it was made. Repeating a change that was made is refused, for example as [`AlreadyMember`] or [`NothingToChange`].
//! With `expected`, a change is refused if the membership has changed since it was read.
//!
//! [`AlreadyMember`]: raft::core::Reason::AlreadyMember
//! [`NothingToChange`]: raft::core::Reason::NothingToChange

use raft::core::{Change, Configuration, Lease, NodeId};

use crate::dry_run::Danger;
use crate::internal::change_check;
use crate::internal::cluster_health::Reports;
use crate::quorum_check::NO_OP;
use crate::wire::{Membership, NodeReport, Reply, RequestBody};

use super::call::{Called, Kind};
use super::outcome::wrong_answer;
use super::{Client, ClientError};

/// A new member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewMember {
    /// Its id, which was never used before.
    pub id: NodeId,
    /// Its address for peers.
    pub peer: String,
    /// Its address for clients.
    pub client: String,
    /// Whether it becomes a voter once it has caught up. Otherwise it stays a learner.
    pub joining: bool,
}

impl Client {
    /// The current configuration, including every acknowledged change.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn membership(&self) -> Result<Membership, ClientError> {
        membership_of(self.inner.call(RequestBody::Membership, Kind::LeaderRead).await?)
    }

    /// Makes all `changes` in one step. Returns the new configuration once it is committed and no longer joint. With
    /// `expected`, does so only if the current configuration has this [index](Membership::index).
    ///
    /// Without `expected`, the leader refuses a change after which too few voters would answer. With it, the change is forced:
    /// check it with [`danger_of`](Self::danger_of) first. Use [`add_member`](Self::add_member) for new members.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn change_members(
        &self,
        changes: Vec<Change>,
        expected: Option<u64>,
    ) -> Result<Membership, ClientError> {
        membership_of(self.inner.call(RequestBody::ChangeMembers { changes, expected }, Kind::Write).await?)
    }

    /// Returns why `changes` would stop the cluster now, if they would. A voter that has just failed does not count.
    ///
    /// It judges by what the leader knows, so a disk that has stalled shows only once its member falls behind, and a learner's
    /// disk counts as it was last measured.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn danger_of(
        &self,
        configuration: &Configuration,
        changes: &[Change],
    ) -> Result<Option<Danger>, ClientError> {
        self.danger_by(configuration, changes, || std::future::ready(None)).await
    }

    pub(crate) async fn danger_by<Collected: Future<Output = Option<Reports>>>(
        &self,
        configuration: &Configuration,
        changes: &[Change],
        collect: impl Fn() -> Collected,
    ) -> Result<Option<Danger>, ClientError> {
        let mark = self.inner.call(RequestBody::Propose(NO_OP), Kind::IdempotentWrite);
        let observe = || {
            let reports = collect();
            async {
                let reports = reports.await;
                Ok((self.leader_status().await?, reports))
            }
        };
        change_check::danger(configuration, changes, &*self.inner.clock, mark, observe).await
    }

    /// Adds a node as a learner, after checking that it answers at its address. Returns the new configuration.
    ///
    /// # Errors
    /// As [`change_members`](Self::change_members).
    pub async fn add_member(
        &self,
        member: NewMember,
        expected: Option<u64>,
    ) -> Result<Membership, ClientError> {
        let NewMember { id, peer, client, joining } = member;
        let body = RequestBody::AddMember { id, peer, client, joining, expected };
        membership_of(self.inner.call(body, Kind::Write).await?)
    }

    /// Adds a node that need not be running yet, as a learner with the next free id. When it starts, it asks the
    /// cluster for that id, by its peer address. With `joining`, it becomes a voter once it has caught up. Returns
    /// the new configuration.
    ///
    /// # Errors
    /// As [`change_members`](Self::change_members).
    pub async fn expect_member(&self, peer: String, joining: bool) -> Result<Membership, ClientError> {
        membership_of(self.inner.call(RequestBody::ExpectMember { peer, joining }, Kind::Write).await?)
    }

    /// Turns lease-based reads on, or off with `None`.
    ///
    /// # Errors
    /// As [`change_members`](Self::change_members).
    pub async fn set_lease(&self, lease: Option<Lease>) -> Result<Membership, ClientError> {
        self.change_members(vec![Change::SetLease(lease)], None).await
    }

    /// Transfers the leadership to `to`, or to the most up-to-date voter. Returns the new leader.
    ///
    /// # Errors
    /// As [`change_members`](Self::change_members). If the outcome is unknown, the member may still take over.
    pub async fn transfer_leader(&self, to: Option<NodeId>) -> Result<NodeId, ClientError> {
        let called = self.inner.call(RequestBody::TransferLeader { to }, Kind::Write).await?;
        match called.reply {
            Reply::Leader(leader) => Ok(leader),
            _ => Err(wrong_answer(&called.endpoint)),
        }
    }

    /// The leader's status, which includes the progress of the other members.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn leader_status(&self) -> Result<NodeReport, ClientError> {
        let called = self.inner.call(RequestBody::LeaderStatus, Kind::LeaderRead).await?;
        match called.reply {
            Reply::Status(report) => Ok(*report),
            _ => Err(wrong_answer(&called.endpoint)),
        }
    }
}

fn membership_of(called: Called) -> Result<Membership, ClientError> {
    match called.reply {
        Reply::Membership(membership) => Ok(*membership),
        _ => Err(wrong_answer(&called.endpoint)),
    }
}
