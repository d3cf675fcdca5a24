//! The requests that are counted, over etcd's gRPC API.

use std::fmt;

use bytes::Bytes;
use etcd::proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::watch_client::WatchClient;
use etcd::proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
    WatchResponse, request_op, watch_request,
};
use futures_util::future::try_join_all;
use futures_util::{StreamExt, stream};
use raft::core::SplitMix64;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::Failure;
use crate::cluster::Cluster;

/// A load sends one request for each key.
pub(crate) const KEYS: u64 = 1024;

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
pub(crate) enum Request {
    Put,
    /// A linearizable read of one key
    Get,
    /// A put if the key's revision is unchanged, as Kubernetes sends it
    Txn,
    /// A transaction while each member has a watcher that asks for previous values: three events
    WatchedTxn,
}

impl Request {
    pub(crate) const ALL: [Self; 4] = [Self::Put, Self::Get, Self::Txn, Self::WatchedTxn];

    fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::Txn => "txn",
            Self::WatchedTxn => "watched-txn",
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Load {
    pub(crate) request: Request,
    pub(crate) clients: u64,
    pub(crate) value_bytes: usize,
}

impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = if self.clients == 1 { "" } else { "s" };
        write!(f, "{}, {} client{plural}", self.request.name(), self.clients)
    }
}

/// A load whose keys exist, and whose watchers are open.
pub(crate) struct Prepared {
    load: Load,
    leader: KvClient<Channel>,
    /// The revision of each key.
    revisions: Vec<i64>,
    watchers: Vec<Streaming<WatchResponse>>,
}

impl Load {
    pub(crate) fn file_name(self) -> String {
        format!("{}-{}", self.request.name(), self.clients)
    }

    pub(crate) async fn prepare(self, cluster: &Cluster) -> Result<Prepared, Failure> {
        let leader = KvClient::new(cluster.leader()?.channel.clone());
        let mut revisions = Vec::new();
        for number in 0..KEYS {
            let answer = leader.clone().put(self.put(number)).await?.into_inner();
            revisions.push(answer.header.unwrap_or_default().revision);
        }
        let mut watchers = Vec::new();
        for member in &cluster.members {
            // The member has applied all puts when it has answered.
            KvClient::new(member.channel.clone()).range(get(0)).await?;
            if self.request == Request::WatchedTxn {
                watchers.push(watch(member.channel.clone()).await?);
            }
        }
        Ok(Prepared { load: self, leader, revisions, watchers })
    }

    /// A quarter of the value is random digits, so that it compresses like an object of Kubernetes.
    fn put(self, number: u64) -> PutRequest {
        let mut random = SplitMix64::new(number);
        let mut value = String::new();
        while value.len() < self.value_bytes {
            value += &format!(
                r#""metadata":{{"labels":{{}},"resourceVersion":{{"id":"{:016x}"}}}},"#,
                random.next_u64()
            );
        }
        value.truncate(self.value_bytes);
        PutRequest { key: key(number), value: value.into(), ..PutRequest::default() }
    }
}

impl Prepared {
    pub(crate) async fn run(mut self) -> Result<(), Failure> {
        let watchers = std::mem::take(&mut self.watchers);
        let clients = try_join_all((0..self.load.clients).map(|first| self.run_client(first)));
        tokio::try_join!(biased; clients, try_join_all(watchers.into_iter().map(await_events))).map(drop)
    }

    async fn run_client(&self, first_key: u64) -> Result<(), Failure> {
        let mut leader = self.leader.clone();
        for number in (first_key..KEYS).step_by(self.load.clients as usize) {
            match self.load.request {
                Request::Put => drop(leader.put(self.load.put(number)).await?),
                Request::Get => drop(leader.range(get(number)).await?),
                Request::Txn | Request::WatchedTxn => {
                    if !leader.txn(self.txn(number)).await?.into_inner().succeeded {
                        return Err("a transaction has found another revision".into());
                    }
                }
            }
        }
        Ok(())
    }

    fn txn(&self, number: u64) -> TxnRequest {
        let unchanged = Compare {
            key: key(number),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(self.revisions[number as usize])),
            ..Compare::default()
        };
        TxnRequest {
            compare: vec![unchanged],
            success: vec![RequestOp {
                request: Some(request_op::Request::RequestPut(self.load.put(number))),
            }],
            failure: vec![RequestOp { request: Some(request_op::Request::RequestRange(get(number))) }],
        }
    }
}

fn key(number: u64) -> Bytes {
    format!("/count/{:016x}", SplitMix64::new(number).next_u64()).into()
}

fn get(number: u64) -> RangeRequest {
    RangeRequest { key: key(number), ..RangeRequest::default() }
}

async fn watch(channel: Channel) -> Result<Streaming<WatchResponse>, Failure> {
    let create = WatchCreateRequest {
        key: "/count/".into(),
        range_end: "/count0".into(),
        prev_kv: true,
        ..WatchCreateRequest::default()
    };
    let request = WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) };
    let requests = stream::iter([request]).chain(stream::pending());
    let mut answers = WatchClient::new(channel).watch(requests).await?.into_inner();
    answers.message().await?;
    Ok(answers)
}

async fn await_events(mut watcher: Streaming<WatchResponse>) -> Result<(), Failure> {
    let mut events = 0;
    while events < KEYS {
        events += watcher.message().await?.ok_or("a watch has ended")?.events.len() as u64;
    }
    Ok(())
}
