//! The requests that concern the whole store: they check, claim, compact and empty it.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use etcd::proto::etcdserverpb::auth_client::AuthClient;
use etcd::proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use etcd::proto::etcdserverpb::lease_client::LeaseClient;
use etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use etcd::proto::etcdserverpb::{self as pb, request_op};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::login::Login;
use crate::{Failure, Host, grpc};

/// The prefix of all keys in a cluster that exists. It is not Kubernetes' own, so that no API server takes them for objects.
pub(super) const ROOT: &str = "/raftkv-bench/";
const ROOT_END: &str = "/raftkv-bench0";
/// Whoever creates this key has the store.
const CLAIM: &str = "/raftkv-bench/claim";
/// As the start and the end of a range, this means all keys.
const UNBOUNDED: &str = "\0";
/// The ranges of keys outside [`ROOT`].
pub(super) const FOREIGN: [(&str, &str); 2] = [(UNBOUNDED, ROOT), (ROOT_END, UNBOUNDED)];
/// The keys that one request deletes.
const DELETED_AT_ONCE: i64 = 5_000;

/// The store, as one member serves it.
pub(super) struct Store {
    pub(super) endpoint: String,
    channel: Channel,
    login: Rc<Login>,
}

/// The keys in a range.
pub(super) struct Count {
    pub(super) keys: i64,
    pub(super) revision: i64,
}

impl Store {
    pub(super) fn new(
        host: &dyn Host,
        login: &Rc<Login>,
        endpoint: &str,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        let channel = grpc::channel(host, endpoint, timeout)?;
        Ok(Self { endpoint: endpoint.to_owned(), channel, login: Rc::clone(login) })
    }

    pub(super) async fn status(&self) -> Result<pb::StatusResponse, Status> {
        let send =
            async |channel: &Channel, request| MaintenanceClient::new(channel.clone()).status(request).await;
        self.login.call(&self.channel, pb::StatusRequest {}, send).await
    }

    async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        self.login
            .call(&self.channel, request, async |channel, request| grpc::kv(channel).range(request).await)
            .await
    }

    /// A linearizable read. A user who may not read the whole range gets an error, not a part of it.
    async fn count(&self, key: &'static str, end: &'static str) -> Result<Count, Status> {
        let request = pb::RangeRequest {
            key: key.into(),
            range_end: end.into(),
            count_only: true,
            ..Default::default()
        };
        let response = self.range(request).await?;
        let header = response.header.ok_or_else(|| Status::internal("the response has no header"))?;
        Ok(Count { keys: response.count, revision: header.revision })
    }

    pub(super) async fn all_keys(&self) -> Result<Count, Status> {
        self.count(UNBOUNDED, UNBOUNDED).await
    }

    pub(super) async fn own_keys(&self) -> Result<Count, Status> {
        self.count(ROOT, ROOT_END).await
    }

    /// The number of keys outside [`ROOT`].
    pub(super) async fn foreign_keys(&self) -> Result<i64, Status> {
        let (before, after) = (self.count(UNBOUNDED, ROOT).await?, self.count(ROOT_END, UNBOUNDED).await?);
        Ok(before.keys.saturating_add(after.keys))
    }

    /// Whether a revision before this one can be read. A new store is at revision 1.
    pub(super) async fn has_history(&self, revision: i64) -> Result<bool, Status> {
        if revision <= 1 {
            return Ok(false);
        }
        match self
            .range(pb::RangeRequest { key: CLAIM.into(), revision: revision - 1, ..Default::default() })
            .await
        {
            Err(status) if is_compacted(&status) => Ok(false),
            result => result.map(|_| true),
        }
    }

    /// Fails unless the user has the role `root`, which compactions need, or authentication is disabled.
    pub(super) async fn check_root(&self) -> Result<(), Status> {
        let send =
            async |channel: &Channel, request| AuthClient::new(channel.clone()).role_list(request).await;
        self.login.call(&self.channel, pb::AuthRoleListRequest {}, send).await.map(drop)
    }

    /// Returns whether the store is now this run's. Of two runs that have both found it empty, only one gets it.
    pub(super) async fn claim(&self) -> Result<bool, Status> {
        let is_absent = pb::Compare {
            key: CLAIM.into(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(0)),
            ..Default::default()
        };
        let put = request_op::Request::RequestPut(pb::PutRequest { key: CLAIM.into(), ..Default::default() });
        let success = vec![pb::RequestOp { request: Some(put) }];
        let txn = pb::TxnRequest { compare: vec![is_absent], success, failure: Vec::new() };
        let response =
            self.login.call(&self.channel, txn, async |channel, txn| grpc::kv(channel).txn(txn).await);
        Ok(response.await?.succeeded)
    }

    /// Deletes the first keys below [`ROOT`]. Returns their number, which is 0 if none is left.
    pub(super) async fn delete_some(&self) -> Result<i64, Status> {
        let (key, range_end) = (Bytes::from(ROOT), Bytes::from(ROOT_END));
        let page = pb::RangeRequest {
            key: key.clone(),
            range_end,
            limit: DELETED_AT_ONCE,
            keys_only: true,
            ..Default::default()
        };
        let page = self.range(page).await?;
        let Some(last) = page.kvs.last().filter(|last| last.key.starts_with(&key)) else { return Ok(0) };
        let request =
            pb::DeleteRangeRequest { key, range_end: [&last.key[..], b"\0"].concat().into(), prev_kv: false };
        let send = async |channel: &Channel, request| grpc::kv(channel).delete_range(request).await;
        Ok(self.login.call(&self.channel, request, send).await?.deleted)
    }

    pub(super) async fn revoke(&self, lease: i64) -> Result<(), Status> {
        let send =
            async |channel: &Channel, request| LeaseClient::new(channel.clone()).lease_revoke(request).await;
        match self.login.call(&self.channel, pb::LeaseRevokeRequest { id: lease }, send).await {
            Err(status) if status.code() == Code::NotFound => Ok(()),
            result => result.map(drop),
        }
    }

    /// With `physical`, etcd answers when it has removed the history from its database.
    pub(super) async fn compact(&self, revision: i64, physical: bool) -> Result<(), Status> {
        let send = async |channel: &Channel, request| grpc::kv(channel).compact(request).await;
        match self.login.call(&self.channel, pb::CompactionRequest { revision, physical }, send).await {
            // The server may also compact by itself.
            Err(status) if is_compacted(&status) => Ok(()),
            result => result.map(drop),
        }
    }
}

fn is_compacted(status: &Status) -> bool {
    status.code() == Code::OutOfRange && status.message().contains("has been compacted")
}
