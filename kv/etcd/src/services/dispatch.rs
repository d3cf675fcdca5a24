//! Finds the service of a gRPC request.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{FutureExt, future};
use http::request::Parts;
use http::{Request, Response};
use http_body_util::Full;
use kv::command::Caller;
use kv::server::memory::{Charge, Pool};
use kv::server::{Api, ConnectionQuota};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::{Code, Status};

use super::access;
use super::auth::Auth;
use super::cluster::Cluster;
use super::condition::Condition;
use super::election::Election;
use super::follow::Follow;
use super::fronts::Fronts;
use super::grpc::requests::{self, Early, Received, RequestBody};
use super::grpc::responses::{self, REPORT_BYTES};
use super::grpc::traffic::Traffic;
use super::grpc::unary::{self, Answering, Call};
use super::grpc::{deadline, stream, txn_size};
use super::health::{self, Health};
use super::health_reports::HealthReports;
use super::history::History;
use super::journal::Journal;
use super::kv::Kv;
use super::lease::{self, Lease};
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
use crate::proto::etcdserverpb::maintenance_server::MaintenanceServer;
use crate::proto::grpc::health::v1::health_server::HealthServer;
use crate::proto::raftkvpb::condition_server::ConditionServer;
use crate::proto::raftkvpb::follow_server::FollowServer;
use crate::proto::raftkvpb::fronts_server::FrontsServer;
use crate::proto::raftkvpb::health_reports_server::HealthReportsServer;
use crate::proto::raftkvpb::history_server::HistoryServer;
use crate::proto::raftkvpb::journal_server::JournalServer;
use crate::proto::raftkvpb::peers_server::PeersServer;
use crate::proto::raftkvpb::upgrade_server::UpgradeServer;
use crate::proto::raftkvpb::usage_server::UsageServer;

/// The memory that a call which stays open takes in addition.
const STREAM_BYTES: usize = 6 << 10;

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

    /// The store as the requests of this connection see it.
    pub(crate) const fn api(&self) -> &Api {
        &self.api
    }

    /// Answers a request. Its path names the service and the method. Whatever that is, the call is charged to its connection,
    /// and does no work while that has no room for answers.
    pub(crate) fn call<B: RequestBody>(
        &self,
        request: Request<B>,
    ) -> impl Future<Output = Response<Body>> + use<B> {
        let (traffic, account) = (Traffic::of(request.uri().path()), self.api.account());
        let bytes = requests::call_bytes(&request);
        let held = match traffic {
            _ if raft::mutant!("method-uncharged") && request.uri().path().ends_with("/RoleList") => {
                account.take(Pool::Requests, 0)
            }
            Traffic::Probe => account.take_vital(Pool::Requests, bytes),
            Traffic::Stream(Pool::Tiny) => account.take_vital(Pool::Watches, bytes + STREAM_BYTES),
            Traffic::Waiting | Traffic::Stream(_) => account.take(Pool::Watches, bytes + STREAM_BYTES),
            Traffic::Sized | Traffic::Report => account.take(Pool::Requests, bytes),
        };
        let needs_leader = stream::needs_leader(request.headers());
        let is_plain = traffic == Traffic::Sized
            && access::needs_no_check(&request)
            && !(needs_leader && self.api.monitor().member_state().leader.is_none())
            && account.try_reserve(Pool::Tiny, 0).is_some();
        let call = Call { api: self.api.clone(), resources: Arc::clone(&self.resources), request };
        let (answer, held): (Answering, _) = match held {
            Err(reason) => (Box::pin(future::err(requests::no_room(reason))), None),
            Ok(held) if is_plain => (dispatch(call), Some(held)),
            Ok(held) => (Box::pin(admit_and_dispatch(call, traffic, held)), None),
        };
        answer.map(move |answer| {
            drop(held);
            answer.unwrap_or_else(Status::into_http)
        })
    }
}

async fn admit_and_dispatch(
    Call { api, resources, request }: Call<impl RequestBody>,
    traffic: Traffic,
    held: Charge,
) -> Result<Response<Body>, Status> {
    let (parts, body) = request.into_parts();
    let (account, mut body) = (api.account().clone(), Early::new(body));
    // Its room must not wait for a client that sends slowly.
    if traffic == Traffic::Report {
        requests::in_time(&api, body.receive(&account)).await?;
    }
    let (api, _room) = tokio::select! {
        biased;
        admitted = admit(&api, &parts, traffic) => admitted?,
        Err(status) = body.receive(&account) => return Err(status),
    };
    let mut response = dispatch(Call { api, resources, request: Request::from_parts(parts, body) }).await?;
    match traffic {
        Traffic::Stream(pool) => response = responses::pace(&account, pool, held, response),
        Traffic::Report => _ = response.extensions_mut().insert(Pool::Reports),
        _ => {}
    }
    Ok(response)
}

/// Waits until a call may begin. Returns the store as its caller sees it, and the room for its answer.
async fn admit(api: &Api, request: &Parts, traffic: Traffic) -> Result<(Api, Option<Charge>), Status> {
    // A node can wait long to be added, and a short lease would expire meanwhile. Other calls wait for its start.
    if kv::internal::waits_to_be_added(api)
        && request.uri.path().ends_with("/LeaseKeepAlive")
        && !raft::mutant!("joiner-holds-renewals")
    {
        return Err(Error::LEADER_CHANGED.into());
    }
    let (needs_leader, monitor) = (stream::needs_leader(&request.headers), api.monitor());
    if needs_leader && monitor.member_state().leader.is_none() {
        // After "no leader", a client would give up its watch, although the other members may have one.
        if kv::internal::is_stranded(api) {
            return Err(Error::LEADER_CHANGED.into());
        }
        if !monitor.has_leader().await {
            return Err(stream::leaderless_error(api).into());
        }
    }
    let api = tokio::select! {
        biased;
        allowed = access::admit(api, request) => match allowed {
            // The check of the caller has found no leader, and the member may have learned of its removal meanwhile.
            Err(status) if needs_leader && status.code() == Code::Unavailable && kv::internal::is_stranded(api) => {
                return Err(Error::LEADER_CHANGED.into());
            }
            allowed => allowed?,
        },
        () = monitor.without_leader(), if needs_leader => return Err(stream::leaderless_error(api).into()),
    };
    let room = match traffic {
        Traffic::Probe => None,
        Traffic::Report => Some(api.account().reserve(Pool::Reports, REPORT_BYTES).await),
        _ => Some(api.account().reserve(Pool::Tiny, 0).await),
    };
    Ok((api, room))
}

/// Passes a request to its service, which acts for the caller of its `api`.
fn dispatch(call: Call<impl RequestBody>) -> Answering {
    match call.request.uri().path().strip_prefix("/etcdserverpb.KV/") {
        Some("Range") => Box::pin(async move {
            let whole = call.request.extensions().get().copied();
            let (range, _held) = requests::only(&call.api, call.request).await?.decode()?;
            range::answer(&call.api, range, whole, &call.resources).await
        }),
        Some("RangeStream") => Box::pin(async move {
            let range = requests::only(&call.api, call.request).await?.decode()?;
            range_stream::answer(call.api, range, call.resources.sizes.range_page_bytes).await
        }),
        Some("Put") => call.unary(|api, put| Kv(api).put(put)),
        Some("DeleteRange") => call.unary(|api, delete| Kv(api).delete_range(delete)),
        Some("Txn") => {
            let operations_max = call.api.quotas().txn_operations_max();
            call.unary_checked(move |txn| txn_size::check(txn, operations_max), |api, txn| Kv(api).txn(txn))
        }
        Some("Compact") => call.unary(|api, compact| Kv(api).compact(compact)),
        // Locks and campaigns can wait for ever. The methods above end in time by themselves, and need no timer.
        _ => Box::pin(async move {
            let mut deadline = deadline::start(&call.api, call.request.headers())?;
            deadline::before(&mut deadline, dispatch_others(call)).await?
        }),
    }
}

/// Like [`dispatch`], for all services but KV.
fn dispatch_others(call: Call<impl RequestBody>) -> Answering {
    match call.request.uri().path() {
        "/etcdserverpb.Watch/Watch" => Box::pin(future::ready(watch::call(call))),
        "/etcdserverpb.Lease/LeaseKeepAlive" => Box::pin(future::ready(lease::keep_alive(call))),
        "/etcdserverpb.Lease/LeaseGrant" => call.unary(|api, it| Lease(api).lease_grant(it)),
        "/etcdserverpb.Lease/LeaseRevoke" => call.unary(|api, it| Lease(api).lease_revoke(it)),
        "/etcdserverpb.Lease/LeaseTimeToLive" => call.unary(|api, it| Lease(api).lease_time_to_live(it)),
        "/etcdserverpb.Lease/LeaseLeases" => call.unary(|api, it| Lease(api).lease_leases(it)),
        "/v3lockpb.Lock/Lock" => call.unary(|api, it| Lock(api).lock(it)),
        "/v3lockpb.Lock/Unlock" => call.unary(|api, it| Lock(api).unlock(it)),
        "/v3electionpb.Election/Campaign" => call.unary(|api, it| Election(api).campaign(it)),
        "/v3electionpb.Election/Proclaim" => call.unary(|api, it| Election(api).proclaim(it)),
        "/v3electionpb.Election/Leader" => call.unary(|api, it| Election(api).leader(it)),
        "/v3electionpb.Election/Resign" => call.unary(|api, it| Election(api).resign(it)),
        "/v3electionpb.Election/Observe" => Box::pin(async move {
            let (request, _held) = requests::only(&call.api, call.request).await?.decode()?;
            Election(call.api).observe(&request)
        }),
        "/grpc.health.v1.Health/List" => call.unary(|api, it| Health(health::for_checks(&api)).list(it)),
        _ => Box::pin(dispatch_generated(call)),
    }
}

/// Passes a request to a server that the gRPC library has generated. It gets the whole message, inflated.
async fn dispatch_generated(
    Call { api, resources, request }: Call<impl RequestBody>,
) -> Result<Response<Body>, Status> {
    let (mut parts, body) = request.into_parts();
    let Received { bytes, held: _held } =
        requests::only(&api, Request::from_parts(parts.clone(), body)).await?;
    parts.headers.remove("grpc-encoding");
    let framed = Bytes::from([&unary::prefix(bytes.len())?[..], &bytes].concat());
    drop(bytes);
    let request = Request::from_parts(parts, Full::new(framed));
    macro_rules! call {
        ($service:expr) => {
            $service.call(request).await.unwrap_or_else(|never| match never {})
        };
    }
    Ok(match request.uri().path().split('/').nth(1) {
        Some("etcdserverpb.Cluster") => {
            call!(ClusterServer::new(Cluster { api, options: resources.options }))
        }
        Some("etcdserverpb.Maintenance") => call!(MaintenanceServer::new(Maintenance(api, resources))),
        Some("etcdserverpb.Auth") => call!(AuthServer::new(Auth(api, resources))),
        Some("raftkvpb.Condition") => call!(ConditionServer::new(Condition(api))),
        Some("raftkvpb.Follow") => call!(FollowServer::new(Follow(api))),
        Some("raftkvpb.Fronts") => call!(FrontsServer::new(Fronts(api))),
        Some("raftkvpb.History") => call!(HistoryServer::new(History(api))),
        Some("raftkvpb.Journal") => call!(JournalServer::new(Journal(api))),
        Some("raftkvpb.HealthReports") => call!(HealthReportsServer::new(HealthReports(api))),
        Some("raftkvpb.Peers") => call!(PeersServer::new(Peers(api))),
        Some("raftkvpb.Upgrade") => call!(UpgradeServer::new(Upgrade(api))),
        Some("raftkvpb.Usage") => call!(UsageServer::new(Usage(api))),
        // A watch stays, so it counts for its connection.
        Some("grpc.health.v1.Health") if request.uri().path().ends_with("/Watch") => {
            call!(HealthServer::new(Health(api.for_caller(Caller::Cluster))))
        }
        Some("grpc.health.v1.Health") => call!(HealthServer::new(Health(health::for_checks(&api)))),
        _ => return Err(Status::unimplemented("unknown service or method")),
    })
}
