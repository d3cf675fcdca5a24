//! Malformed calls, watches and requests of operators. Each must be refused with its own error. The model's clients send bad
//! requests about keys and leases.

use std::convert::Infallible;

use bytes::Bytes;
use etcd::proto::etcdserverpb as pb;
use etcd::proto::etcdserverpb::cluster_client::ClusterClient;

use etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use etcd::proto::etcdserverpb::watch_client::WatchClient;
use etcd::proto::etcdserverpb::watch_request::RequestUnion;
use etcd::proto::grpc::health::v1::HealthCheckRequest;
use etcd::proto::grpc::health::v1::health_client::HealthClient;
use etcd::proto::v3electionpb::ProclaimRequest;
use etcd::proto::v3electionpb::election_client::ElectionClient;
use futures_util::stream;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};

use kv::limits::KEY_BYTES_MAX;
use raft::clock::BoxFuture;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::{Code, Response, Status};

use super::errand::{Errand, is_transient};

use crate::workload::grpc::{self, Channel};

/// A call, and the code and the end of the text of its error.
type Refused = (BoxFuture<'static, Result<(), Status>>, Code, &'static str);

const PUT: &str = "/etcdserverpb.KV/Put";
const TXN: &str = "/etcdserverpb.KV/Txn";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// Makes a call on a client that the future owns.
macro_rules! call {
    ($client:expr, $method:ident, $request:expr) => {{
        let (mut client, request) = ($client, $request);
        Box::pin(async move { client.$method(request).await.map(drop) })
    }};
}

pub(super) async fn run(mut errand: Errand) -> Option<()> {
    let (choice, case) = (errand.random.below(3), errand.random.next_u64());
    let (call, code, text) = match choice {
        0 => malformed(errand.channel(), case),
        1 => of_watches(errand.channel(), case),
        _ => of_others(&errand, case),
    };
    let answer =
        grpc::within(errand.context(), errand.timeout_ns, async { call.await.map(Response::new) }).await;
    let status = answer.err().unwrap_or_else(|| Status::ok(""));
    errand.note(&format!("a bad request ends with {:?}: {}", status.code(), status.message()));
    let is_right = status.code() == code && status.message().ends_with(text);
    errand.require("bad requests are refused with their errors", is_right || is_transient(&status), || {
        format!("the answer is {:?} {:?} instead of {code:?} {text:?}", status.code(), status.message())
    });
    Some(())
}

/// Sends these bytes as the body of a request.
fn raw(mut channel: Channel, path: &'static str, body: Vec<u8>) -> BoxFuture<'static, Result<(), Status>> {
    let parts: Vec<_> = body
        .chunks(4 << 10)
        .map(|part| Ok::<_, Infallible>(Frame::data(Bytes::copy_from_slice(part))))
        .collect();
    let mut request = http::Request::new(Body::new(StreamBody::new(stream::iter(parts))));
    *request.uri_mut() = http::Uri::from_static(path);
    Box::pin(async move {
        let (response, body) = channel.call(request).await?.into_parts();
        let body = body.collect().await?;
        let status =
            Status::from_header_map(&response.headers).or_else(|| Status::from_header_map(body.trailers()?));
        status.filter(|status| status.code() != Code::Ok).map_or(Ok(()), Err)
    })
}

fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
    [&[flag][..], &(message.len() as u32).to_be_bytes(), message].concat()
}

fn malformed(channel: Channel, case: u64) -> Refused {
    use Code::{Internal, InvalidArgument, Unimplemented};
    let (empty, huge) = (framed(0, &[]), vec![0, 0x10, 0, 0, 0]);
    match case % 11 {
        0 => (raw(channel, PUT, huge), InvalidArgument, "request is too large"),
        1 => (raw(channel, WATCH, huge), InvalidArgument, "request is too large"),
        2 => (raw(channel, PUT, vec![0, 0, 0, 0, 9, 1]), Internal, "exactly one complete message"),
        3 => (raw(channel, PUT, framed(1, b"x")), Internal, "does not match the header grpc-encoding"),
        4 => (raw(channel.with("grpc-encoding", "gzip"), PUT, framed(1, b"x")), Internal, ""),
        5 => (raw(channel.with("grpc-encoding", "snappy"), PUT, empty), Unimplemented, "use gzip"),
        6 => (raw(channel, "/etcdserverpb.KV/Other", empty), Unimplemented, "unknown service or method"),
        7 => (raw(channel.with("grpc-timeout", "5s"), WATCH, empty), InvalidArgument, "such as 5S"),
        8 => (raw(channel, PUT, framed(0, &[0xFF])), Internal, ""),
        // A transaction with one nested transaction, which has 34,000 empty comparisons.
        9 => {
            let nested =
                [&[0x12, 0xA4, 0x93, 0x04, 0x22, 0xA0, 0x93, 0x04][..], &[0x0A, 0].repeat(34_000)].concat();
            (raw(channel, TXN, framed(0, &nested)), InvalidArgument, "too many operations in txn request")
        }
        _ => (raw(channel, "/grpc.health.v1.Health/List", empty), Code::Ok, ""),
    }
}

/// A watch is refused in a response, and its stream goes on.
fn of_watches(channel: Channel, case: u64) -> Refused {
    let valid = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    let (create, text) = match case % 4 {
        0 => (pb::WatchCreateRequest { range_end: "a".into(), ..valid }, "watcher range is empty"),
        1 => (pb::WatchCreateRequest { start_revision: -1, ..valid }, "has been compacted"),
        2 => (pb::WatchCreateRequest { filters: vec![7], ..valid }, "unknown value 7 for filters"),
        _ => (pb::WatchCreateRequest { key: vec![b'k'; KEY_BYTES_MAX + 1].into(), ..valid }, ""),
    };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let call = async move {
        let mut responses = WatchClient::new(channel).watch(stream::iter([request])).await?.into_inner();
        match responses.message().await?.filter(|response| response.created && response.canceled) {
            Some(refused)
                if refused.cancel_reason.contains("no leader")
                    || refused.cancel_reason.contains("rpc error") =>
            {
                Err(Status::unavailable(refused.cancel_reason))
            }
            Some(refused) => Err(Status::aborted(refused.cancel_reason)),
            None => Ok(()),
        }
    };
    (Box::pin(call), Code::Aborted, text)
}

fn of_others(errand: &Errand, case: u64) -> Refused {
    use Code::{FailedPrecondition, InvalidArgument, NotFound, Unimplemented, Unknown};
    let (maintenance, cluster) =
        (MaintenanceClient::new(errand.channel()), ClusterClient::new(errand.channel()));
    let downgrade = |action, version: &str| pb::DowngradeRequest { action, version: version.to_owned() };
    let alarm = |member_id, alarm| pb::AlarmRequest { action: 1, member_id, alarm };
    let add = pb::MemberAddRequest { peer_ur_ls: vec!["http://no port".to_owned()], is_learner: false };
    let check = HealthCheckRequest { service: "other".to_owned() };
    match case % 9 {
        0 => {
            (call!(maintenance, downgrade, downgrade(0, "3.5")), InvalidArgument, "downgrade target version")
        }
        1 => (call!(maintenance, downgrade, downgrade(1, "x")), InvalidArgument, "version format"),
        2 => {
            (call!(maintenance, downgrade, downgrade(2, "")), FailedPrecondition, "no inflight downgrade job")
        }
        3 => (call!(maintenance, alarm, alarm(7, 1)), NotFound, "member not found"),
        4 => (call!(maintenance, alarm, alarm(0, 2)), Unimplemented, "can be raised"),
        5 => (call!(cluster, member_add, add), InvalidArgument, "member URLs are invalid"),
        6 => (call!(cluster, member_remove, pb::MemberRemoveRequest { id: 7 }), NotFound, "member not found"),
        7 => (call!(HealthClient::new(errand.channel()), check, check), NotFound, "unknown service"),
        _ => (
            call!(ElectionClient::new(errand.channel()), proclaim, ProclaimRequest::default()),
            Unknown,
            "must be provided",
        ),
    }
}
