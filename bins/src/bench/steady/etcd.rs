//! A client of etcd's gRPC API.
//!
//! The messages have only the fields that the benchmark uses. Decoding skips the others.

use std::cell::Cell;
use std::fmt::Display;
use std::rc::Rc;

use bytes::Bytes;
use http::uri::PathAndQuery;
use kv::client::{ClientError, ClientReason};
use prost::Message;
use tonic::Request;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

use super::super::cluster::{Cluster, failure};
use super::{BenchArgs, Store, connections};
use crate::failure::Failure;

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const COMPACT: &str = "/etcdserverpb.KV/Compact";
const STATUS: &str = "/etcdserverpb.Maintenance/Status";

#[derive(Clone, PartialEq, Message)]
struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

#[derive(Clone, PartialEq, Message)]
struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
}

#[derive(Clone, PartialEq, Message)]
struct CompactionRequest {
    #[prost(int64, tag = "1")]
    revision: i64,
}

#[derive(Clone, PartialEq, Message)]
struct StatusRequest {}

#[derive(Clone, PartialEq, Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member_id: u64,
    #[prost(int64, tag = "3")]
    revision: i64,
    #[prost(uint64, tag = "4")]
    raft_term: u64,
}

/// The response to any of the requests.
#[derive(Clone, PartialEq, Message)]
struct Response {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    /// Means that only in the response to a [`StatusRequest`].
    #[prost(uint64, tag = "4")]
    leader: u64,
}

/// A client with one connection to each node. It sends its requests to the leader.
#[derive(Clone)]
pub(super) struct EtcdClient {
    nodes: Vec<(String, Channel)>,
    /// The position of the leader in `nodes`. All clients share it.
    leader: Rc<Cell<usize>>,
}

impl EtcdClient {
    /// Sends a request to the node at this position.
    async fn call(
        &self,
        node: usize,
        path: &'static str,
        request: impl Message + 'static,
    ) -> Result<Response, ClientError> {
        let (endpoint, channel) = &self.nodes[node];
        // A request that could not be sent counts as one without an answer, too.
        let lost = |error: &dyn Display| {
            ClientError::Unknown(ClientReason::NoAnswer {
                endpoint: endpoint.clone(),
                reason: error.to_string(),
            })
        };
        let mut grpc = Grpc::new(channel.clone());
        grpc.ready().await.map_err(|error| lost(&error))?;
        let path = PathAndQuery::from_static(path);
        let answer = grpc.unary(Request::new(request), path, ProstCodec::default()).await;
        Ok(answer.map_err(|status| lost(&status))?.into_inner())
    }
}

impl Store for EtcdClient {
    fn connect(cluster: &Cluster, args: &BenchArgs) -> Result<Vec<Self>, Failure> {
        let leader = Rc::new(Cell::new(0));
        let node = |endpoint: String| {
            let address = Endpoint::from_shared(format!("http://{endpoint}"));
            let address = address.map_err(|e| failure("use an address of etcd", &e))?;
            Ok((endpoint, address.timeout(args.global.timeout).connect_lazy()))
        };
        let client = |_| {
            let nodes = cluster.endpoints().into_iter().map(node).collect::<Result<_, Failure>>()?;
            Ok(Self { nodes, leader: Rc::clone(&leader) })
        };
        (0..connections(args)).map(client).collect()
    }

    async fn put(&self, key: Bytes, value: Bytes) -> Result<u64, ClientError> {
        let response = self.call(self.leader.get(), PUT, PutRequest { key, value }).await?;
        Ok(response.header.map_or(0, |header| header.revision as u64))
    }

    async fn get(&self, key: Bytes) -> Result<(), ClientError> {
        self.call(self.leader.get(), RANGE, RangeRequest { key }).await.map(|_| ())
    }

    async fn compact(&self, revision: u64) -> Result<(), ClientError> {
        let request = CompactionRequest { revision: revision as i64 };
        self.call(self.leader.get(), COMPACT, request).await.map(|_| ())
    }

    async fn find_leader(&self) -> Option<u64> {
        for node in 0..self.nodes.len() {
            let Ok(Response { header: Some(header), leader }) =
                self.call(node, STATUS, StatusRequest {}).await
            else {
                continue;
            };
            if header.member_id == leader {
                self.leader.set(node);
                return Some(header.raft_term);
            }
        }
        None
    }
}
