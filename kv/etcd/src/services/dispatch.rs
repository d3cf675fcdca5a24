//! Finds the service of a gRPC request.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use kv::command::Caller;
use kv::server::{Api, ConnectionQuota};
use tonic::Status;
use tonic::body::Body;
use tonic::codec::CompressionEncoding;
use tonic::codegen::{Service, StdError};

use super::access;
use super::auth::Auth;
use super::cluster::Cluster;
use super::condition::Condition;
use super::election::Election;
use super::grpc::deadline;
use super::grpc::request_budget::message_bytes_max;
use super::grpc::txn_size;
use super::grpc::unary;
use super::health::Health;
use super::history::History;
use super::journal::Journal;
use super::kv::Kv;
use super::lease::Lease;
use super::lock::Lock;
use super::maintenance::Maintenance;
use super::peers::Peers;
use super::range;
use super::range_stream;
use super::resources::Resources;
use super::upgrade::Upgrade;
use super::usage::Usage;
use super::watch;
use crate::messages::error::Error;
use crate::proto::etcdserverpb::auth_server::AuthServer;
use crate::proto::etcdserverpb::cluster_server::ClusterServer;
use crate::proto::etcdserverpb::lease_server::LeaseServer;
use crate::proto::etcdserverpb::maintenance_server::MaintenanceServer;
use crate::proto::grpc::health::v1::health_server::HealthServer;
use crate::proto::raftkvpb::condition_server::ConditionServer;
use crate::proto::raftkvpb::history_server::HistoryServer;
use crate::proto::raftkvpb::journal_server::JournalServer;
use crate::proto::raftkvpb::peers_server::PeersServer;
use crate::proto::raftkvpb::upgrade_server::UpgradeServer;
use crate::proto::raftkvpb::usage_server::UsageServer;
use crate::proto::v3electionpb::election_server::ElectionServer;
use crate::proto::v3lockpb::lock_server::LockServer;

/// Passes requests to all services.
#[derive(Clone)]
pub(crate) struct Router {
    api: Api,
    resources: Arc<Resources>,
}

impl Router {
    pub(super) fn new(api: &Api, resources: Arc<Resources>) -> Self {
        Self { api: api.for_caller(Caller::Anonymous), resources }
    }

    /// The services for the requests of one connection.
    pub(crate) fn on_connection(&self, quota: ConnectionQuota) -> Self {
        Self { api: self.api.clone().on_connection(quota), resources: Arc::clone(&self.resources) }
    }

    /// Answers a request. Its path names the service and the method. The gateway serves all connections, so its requests
    /// carry their [`ConnectionQuota`] as an extension.
    pub(crate) fn call<B>(&self, request: Request<B>) -> impl Future<Output = Response<Body>> + use<B>
    where
        B: http_body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<StdError> + Send + 'static,
    {
        let Self { api, resources } = match request.extensions().get::<ConnectionQuota>() {
            Some(quota) => self.on_connection(quota.clone()),
            None => self.clone(),
        };
        let needs_leader = request.headers().get("hasleader").is_some_and(|value| value == "true");
        let lacks_leader = needs_leader && api.member_state().leader.is_none();
        let answer = if !lacks_leader && access::needs_no_check(&request) {
            dispatch(api, resources, request)
        } else {
            Box::pin(async move {
                if lacks_leader && !api.has_leader().await {
                    return Err(Error::NO_LEADER.into());
                }
                let (parts, body) = request.into_parts();
                let api = tokio::select! {
                    biased;
                    allowed = access::admit(&api, &parts) => allowed?,
                    () = api.without_leader(), if needs_leader => return Err(Error::NO_LEADER.into()),
                };
                dispatch(api, resources, Request::from_parts(parts, body)).await
            })
        };
        answer.map(|answer| answer.unwrap_or_else(Status::into_http))
    }
}

/// Passes a request to its service, which acts for the caller of `api`.
fn dispatch<B>(
    api: Api,
    resources: Arc<Resources>,
    request: Request<B>,
) -> BoxFuture<'static, Result<Response<Body>, Status>>
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<StdError> + Send + 'static,
{
    let bytes_max = message_bytes_max(&api);
    match request.uri().path().strip_prefix("/etcdserverpb.KV/") {
        Some("Range") => Box::pin(async move {
            range::answer(&api, unary::message(request, bytes_max).await?, &resources).await
        }),
        Some("RangeStream") => Box::pin(async move {
            let range = unary::message(request, bytes_max).await?;
            range_stream::answer(api, range, resources.sizes.range_page_bytes).await
        }),
        Some("Put") => unary::call(request, resources, bytes_max, |put| Kv(api).put(put)),
        Some("DeleteRange") => {
            unary::call(request, resources, bytes_max, |delete| Kv(api).delete_range(delete))
        }
        Some("Txn") => {
            let operations_max = api.txn_operations_max();
            let check = move |txn: &[u8]| txn_size::check(txn, operations_max);
            unary::call_checked(request, resources, bytes_max, check, |txn| Kv(api).txn(txn))
        }
        Some("Compact") => unary::call(request, resources, bytes_max, |compact| Kv(api).compact(compact)),
        None if request.uri().path() == "/grpc.health.v1.Health/List" => {
            unary::call(request, resources, bytes_max, move |list| {
                Health(api.for_caller(Caller::Cluster)).list(list)
            })
        }
        // Locks and campaigns can wait for ever. The methods above end in time by themselves, and need no timer.
        _ => Box::pin(async move {
            let mut deadline = deadline::start(&api, request.headers())?;
            deadline::before(&mut deadline, dispatch_others(api, resources, request)).await
        }),
    }
}

/// Like [`dispatch`], for all services but KV.
async fn dispatch_others<B>(api: Api, resources: Arc<Resources>, request: Request<B>) -> Response<Body>
where
    B: http_body::Body + Send + 'static,
    B::Error: Into<StdError> + Send + 'static,
{
    macro_rules! call {
        ($service:expr) => {{
            let answer = $service.accept_compressed(CompressionEncoding::Gzip).call(request).await;
            answer.unwrap_or_else(|never| match never {})
        }};
    }
    match request.uri().path().split('/').nth(1) {
        Some("etcdserverpb.Lease") => call!(LeaseServer::new(Lease(api))),
        Some("etcdserverpb.Cluster") => {
            call!(ClusterServer::new(Cluster { api, options: resources.options }))
        }
        Some("etcdserverpb.Maintenance") => call!(MaintenanceServer::new(Maintenance(api, resources))),
        Some("etcdserverpb.Auth") => call!(AuthServer::new(Auth(api, resources))),
        Some("etcdserverpb.Watch") => watch::call(&api, resources, request).unwrap_or_else(Status::into_http),
        Some("raftkvpb.Condition") => call!(ConditionServer::new(Condition(api))),
        Some("raftkvpb.History") => call!(HistoryServer::new(History(api))),
        Some("raftkvpb.Journal") => call!(JournalServer::new(Journal(api))),
        Some("raftkvpb.Peers") => call!(PeersServer::new(Peers(api))),
        Some("raftkvpb.Upgrade") => call!(UpgradeServer::new(Upgrade(api))),
        Some("raftkvpb.Usage") => call!(UsageServer::new(Usage(api))),
        Some("v3lockpb.Lock") => call!(LockServer::new(Lock(api))),
        Some("v3electionpb.Election") => call!(ElectionServer::new(Election(api))),
        Some("grpc.health.v1.Health") => {
            call!(HealthServer::new(Health(api.for_caller(Caller::Cluster))))
        }
        _ => Status::unimplemented("unknown service or method").into_http(),
    }
}
