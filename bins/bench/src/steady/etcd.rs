//! A client of etcd's gRPC API.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use etcd::proto::etcdserverpb::{self as pb};
use kv::client::{ClientError, ClientReason};
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::{BenchArgs, Store, connections};
use crate::Failure;
use crate::cluster::Cluster;
use crate::grpc;

/// A client with one connection to each node. It sends its requests to the leader.
#[derive(Clone)]
pub(super) struct EtcdClient {
    nodes: Vec<(String, Channel)>,
    /// The position of the leader in `nodes`. All clients share it.
    leader: Rc<Cell<usize>>,
}

impl EtcdClient {
    /// Sends a request to the leader.
    async fn call<T>(
        &self,
        request: impl AsyncFnOnce(KvClient<Channel>) -> Result<Response<T>, Status>,
    ) -> Result<T, ClientError> {
        let (endpoint, channel) = &self.nodes[self.leader.get()];
        // A request that could not be sent counts as one without an answer, too.
        request(grpc::kv(channel)).await.map(Response::into_inner).map_err(|status| {
            ClientError::Unknown(ClientReason::NoAnswer {
                endpoint: endpoint.clone(),
                reason: status.to_string(),
            })
        })
    }
}

impl Store for EtcdClient {
    fn connect(cluster: &Cluster, args: &BenchArgs) -> Result<Vec<Self>, Failure> {
        let leader = Rc::new(Cell::new(0));
        let node = |endpoint: String| {
            grpc::channel(&*args.host, &endpoint, args.host.timeout()).map(|it| (endpoint, it))
        };
        let client = |_| {
            let nodes = cluster.endpoints().into_iter().map(node).collect::<Result<_, Failure>>()?;
            Ok(Self { nodes, leader: Rc::clone(&leader) })
        };
        (0..connections(args)).map(client).collect()
    }

    async fn put(&self, key: Bytes, value: Bytes) -> Result<u64, ClientError> {
        let request = pb::PutRequest { key, value, ..Default::default() };
        let response = self.call(async |mut kv| kv.put(request).await).await?;
        Ok(response.header.map_or(0, |header| header.revision as u64))
    }

    async fn get(&self, key: Bytes) -> Result<(), ClientError> {
        let request = pb::RangeRequest { key, ..Default::default() };
        self.call(async |mut kv| kv.range(request).await).await.map(drop)
    }

    async fn compact(&self, revision: u64) -> Result<(), ClientError> {
        let request = pb::CompactionRequest { revision: revision as i64, physical: false };
        self.call(async |mut kv| kv.compact(request).await).await.map(drop)
    }

    async fn find_leader(&self) -> Option<u64> {
        for (node, (_, channel)) in self.nodes.iter().enumerate() {
            let status = MaintenanceClient::new(channel.clone()).status(pb::StatusRequest {}).await;
            if let Ok(pb::StatusResponse { header: Some(header), leader, .. }) =
                status.map(Response::into_inner)
                && header.member_id == leader
            {
                self.leader.set(node);
                return Some(header.raft_term);
            }
        }
        None
    }
}
