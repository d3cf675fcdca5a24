//! The services as JSON over HTTP, as etcd's gateway offers them.
//!
//! A request's JSON becomes the gRPC message of the same name, and is sent to the service in this process. The names of
//! fields come from the messages' definitions, so no message needs code of its own. 64-bit numbers are strings, bytes
//! are in base64, and fields with their default value are left out.

mod from_json;
mod lines;
#[cfg(test)]
mod tests;
mod to_json;
pub(crate) mod websocket;

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use bytes::{Buf, Bytes};
use futures_util::StreamExt;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, BodyStream, Full, StreamBody};
use hyper::body::Incoming;
use kv::server::memory::Pool as MemoryPool;
use prost_reflect::{DescriptorPool, MessageDescriptor, MethodDescriptor};
use raft::blocking::RealBlocking;
use serde_json::json;
use tonic::body::Body;

use tonic::{Code, Status};

use crate::monitoring::metrics::Metrics;
use crate::services::dispatch::Router;
use crate::services::grpc::deadline;
use crate::services::grpc::requests::{self, RequestBody};
use crate::services::grpc::responses;
use crate::services::grpc::unary::PREFIX_BYTES;
use crate::services::pool::Pool;
use crate::services::range::Whole;
use etcd_proto::DESCRIPTORS;
pub(crate) use from_json::{Messages, from_json};
use lines::Lines;
pub(crate) use to_json::to_json;

/// The maximum size of a request's JSON. Base64 takes a third more than the bytes.
const REQUEST_BYTES_MAX: usize = 8 << 20;

/// From this size on, a translation takes so long that other requests should not wait for it.
const LARGE_BYTES: usize = 16 << 10;

/// Two large translations run at the same time. Others wait.
static TRANSLATORS: LazyLock<Pool> = LazyLock::new(|| Pool::new(Arc::new(RealBlocking), "json", 2));

/// The versions of the API that are served. etcd still serves the second one for old programs.
const PREFIXES: [&str; 2] = ["/v3/", "/v3beta/"];

/// The services, and the path of each method.
const ROUTES: [(&str, &[(&str, &str)]); 8] = [
    (
        "etcdserverpb.KV",
        &[
            ("kv/range", "Range"),
            ("kv/put", "Put"),
            ("kv/deleterange", "DeleteRange"),
            ("kv/txn", "Txn"),
            ("kv/compaction", "Compact"),
        ],
    ),
    ("etcdserverpb.Watch", &[("watch", "Watch")]),
    (
        "etcdserverpb.Lease",
        &[
            ("lease/grant", "LeaseGrant"),
            ("lease/revoke", "LeaseRevoke"),
            ("kv/lease/revoke", "LeaseRevoke"),
            ("lease/keepalive", "LeaseKeepAlive"),
            ("lease/timetolive", "LeaseTimeToLive"),
            ("kv/lease/timetolive", "LeaseTimeToLive"),
            ("lease/leases", "LeaseLeases"),
            ("kv/lease/leases", "LeaseLeases"),
        ],
    ),
    (
        "etcdserverpb.Cluster",
        &[
            ("cluster/member/add", "MemberAdd"),
            ("cluster/member/remove", "MemberRemove"),
            ("cluster/member/update", "MemberUpdate"),
            ("cluster/member/list", "MemberList"),
            ("cluster/member/promote", "MemberPromote"),
        ],
    ),
    (
        "etcdserverpb.Maintenance",
        &[
            ("maintenance/alarm", "Alarm"),
            ("maintenance/status", "Status"),
            ("maintenance/defragment", "Defragment"),
            ("maintenance/hash", "Hash"),
            ("maintenance/hashkv", "HashKV"),
            ("maintenance/snapshot", "Snapshot"),
            ("maintenance/transfer-leadership", "MoveLeader"),
            ("maintenance/downgrade", "Downgrade"),
        ],
    ),
    (
        "etcdserverpb.Auth",
        &[
            ("auth/enable", "AuthEnable"),
            ("auth/disable", "AuthDisable"),
            ("auth/status", "AuthStatus"),
            ("auth/authenticate", "Authenticate"),
            ("auth/user/add", "UserAdd"),
            ("auth/user/get", "UserGet"),
            ("auth/user/list", "UserList"),
            ("auth/user/delete", "UserDelete"),
            ("auth/user/changepw", "UserChangePassword"),
            ("auth/user/grant", "UserGrantRole"),
            ("auth/user/revoke", "UserRevokeRole"),
            ("auth/role/add", "RoleAdd"),
            ("auth/role/get", "RoleGet"),
            ("auth/role/list", "RoleList"),
            ("auth/role/delete", "RoleDelete"),
            ("auth/role/grant", "RoleGrantPermission"),
            ("auth/role/revoke", "RoleRevokePermission"),
        ],
    ),
    ("v3lockpb.Lock", &[("lock/lock", "Lock"), ("lock/unlock", "Unlock")]),
    (
        "v3electionpb.Election",
        &[
            ("election/campaign", "Campaign"),
            ("election/proclaim", "Proclaim"),
            ("election/leader", "Leader"),
            ("election/observe", "Observe"),
            ("election/resign", "Resign"),
        ],
    ),
];

/// The definitions of all messages and services.
pub(crate) fn descriptors() -> DescriptorPool {
    match DescriptorPool::decode(DESCRIPTORS) {
        Ok(pool) => pool,
        Err(error) => panic!("the definitions that the build wrote are invalid: {error}"),
    }
}

/// The methods of the JSON gateway, by their paths without the version.
#[must_use]
pub fn json_routes() -> BTreeMap<&'static str, MethodDescriptor> {
    let pool = descriptors();
    let methods = ROUTES.iter().flat_map(|(service, paths)| {
        let Some(service) = pool.get_service_by_name(service) else {
            panic!("there is no service {service}")
        };
        paths.iter().map(move |(path, name)| match service.methods().find(|method| method.name() == *name) {
            Some(method) => (*path, method),
            None => panic!("{} has no method {name}", service.full_name()),
        })
    });
    methods.collect()
}

/// Calls the services, and counts each call as one over gRPC.
#[derive(Clone)]
struct CountedServices {
    router: Router,
    metrics: Arc<Metrics>,
}

impl CountedServices {
    async fn call(&self, request: Request<impl RequestBody>) -> Response<Body> {
        let call = self.metrics.begin(request.uri().path());
        call.answer(self.router.call(request.map(|body| self.metrics.receive(body))).await)
    }
}

/// Translates between JSON and the services.
pub(crate) struct Gateway {
    metrics: Arc<Metrics>,
    /// By path, without the version.
    methods: BTreeMap<&'static str, MethodDescriptor>,
}

impl Gateway {
    pub(crate) fn new(metrics: Metrics) -> Self {
        Self { metrics: Arc::new(metrics), methods: json_routes() }
    }

    /// Answers a request with the services of its connection, or returns it if its path is not one of the API.
    #[expect(clippy::result_large_err, reason = "the request only passes on to the next handler")]
    pub(crate) async fn answer(
        &self,
        router: &Router,
        request: Request<Incoming>,
    ) -> Result<Response<Body>, Request<Incoming>> {
        let path = request.uri().path();
        let Some(path) = PREFIXES.iter().find_map(|prefix| path.strip_prefix(prefix)) else {
            return Err(request);
        };
        let Some(method) = self.methods.get(path) else {
            return Ok(text(StatusCode::NOT_FOUND, "Not Found\n"));
        };
        let services = CountedServices { router: router.clone(), metrics: Arc::clone(&self.metrics) };
        Ok(match *request.method() {
            Method::GET if method.is_server_streaming() && websocket::is_wanted(request.headers()) => {
                services.stream(method, request).unwrap_or_else(|status| refused(&status))
            }
            Method::POST => services.post(method, request).await.unwrap_or_else(|status| refused(&status)),
            Method::OPTIONS => text(StatusCode::OK, ""),
            _ => text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n"),
        })
    }
}

impl CountedServices {
    /// Answers a request for a stream over WebSocket.
    fn stream(
        self,
        method: &MethodDescriptor,
        mut request: Request<Incoming>,
    ) -> Result<Response<Body>, Status> {
        let Some(upgrade) = websocket::Upgrade::of(&mut request) else {
            return Ok(text(StatusCode::BAD_REQUEST, "the header Sec-WebSocket-Key is missing\n"));
        };
        let mut deadline = deadline::start(self.router.api(), request.headers())?;
        let token = websocket::token(request.headers()).and_then(|token| HeaderValue::from_str(token).ok());
        let mut call = grpc_request(method, request.into_parts().0)?;
        call.headers_mut().extend(token.map(|token| (header::AUTHORIZATION, token)));
        let (account, input, output) = (self.router.api().account().clone(), method.input(), method.output());
        // A method with a single request begins when the requests have ended.
        let requests_max = if method.is_client_streaming() { usize::MAX } else { 1 };
        let call = move |requests: websocket::Requests| async move {
            let requests = StreamBody::new(BodyStream::new(requests).take(requests_max));
            let response = deadline::before(&mut deadline, self.call(call.map(|()| requests))).await;
            match response.and_then(checked) {
                Ok(response) => Lines::of(output, response, deadline, account),
                Err(status) => Lines::refused(status),
            }
        };
        Ok(upgrade.accept(move |json| encode(input.clone(), json, Messages::All), call))
    }

    async fn post(
        &self,
        method: &MethodDescriptor,
        request: Request<Incoming>,
    ) -> Result<Response<Body>, Status> {
        let mut deadline = deadline::start(self.router.api(), request.headers())?;
        let response = deadline::before(&mut deadline, self.forward(method, request)).await??;
        let account = self.router.api().account();
        if method.is_server_streaming() {
            return Ok(Lines::of(method.output(), response, deadline, account.clone()).into_response());
        }
        let (parts, body) = response.into_parts();
        let body = body.collect().await?;
        if let Some(trailers) = body.trailers() {
            check(trailers)?;
        }
        let mut message = body.to_bytes();
        message.advance(PREFIX_BYTES.min(message.len()));
        // Large answers wait for their translation.
        let pool = parts.extensions.get().copied().unwrap_or(MemoryPool::of_encoded(message.len()));
        let _held = account.charge(pool, message.len());
        let kind = method.output();
        let json = translate(message.len(), move || to_json(&kind, &message)).await?;
        let mut response = answer(StatusCode::OK, Body::new(Full::new(json.into())));
        response.extensions_mut().insert(pool);
        Ok(response)
    }

    /// Translates a request and passes it to its service.
    async fn forward(
        &self,
        method: &MethodDescriptor,
        request: Request<Incoming>,
    ) -> Result<Response<Body>, Status> {
        let (parts, body) = request.into_parts();
        let json = requests::whole(self.router.api(), body, REQUEST_BYTES_MAX).await?;
        let wanted = if method.is_client_streaming() { Messages::All } else { Messages::First };
        let messages = encode(method.input(), json.bytes, wanted).await?;
        // A stream keeps its messages until it is polled.
        let messages = responses::charged(messages, json.held);
        let mut request = grpc_request(method, parts)?.map(|()| Full::new(messages));
        request.extensions_mut().insert(Whole);
        checked(self.call(request).await)
    }
}

/// A gRPC request for a method, from the same user. A header `Grpc-Metadata-NAME` stands for the metadata `NAME`.
fn grpc_request(method: &MethodDescriptor, json: Parts) -> Result<Request<()>, Status> {
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    let mut request = Request::post(path).body(()).map_err(|error| Status::internal(error.to_string()))?;
    let headers = request.headers_mut();
    for (name, value) in &json.headers {
        // gRPC reserves the names that begin with `grpc-`.
        let metadata = name.as_str().strip_prefix("grpc-metadata-").filter(|name| !name.starts_with("grpc-"));
        if let Some(name) = metadata.and_then(|name| HeaderName::try_from(name).ok()) {
            headers.append(name, value.clone());
        }
    }
    if let Some(token) = json.headers.get(header::AUTHORIZATION) {
        headers.insert(header::AUTHORIZATION, token.clone());
    }
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    *request.extensions_mut() = json.extensions;
    Ok(request)
}

/// Runs a translation of `bytes` bytes. A large one gets a thread of its own.
async fn translate<T: Send + 'static>(
    bytes: usize,
    job: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    if bytes < LARGE_BYTES { job() } else { TRANSLATORS.run(job).await? }
}

/// The JSON of a request as gRPC messages.
async fn encode(kind: MessageDescriptor, json: Bytes, wanted: Messages) -> Result<Bytes, Status> {
    translate(json.len(), move || from_json(&kind, &json, wanted)).await
}

/// The size of the next message in gRPC's framing, if its prefix is complete.
pub(crate) fn message_bytes(framed: &[u8]) -> Option<usize> {
    Some(framed.get(1..PREFIX_BYTES)?.try_into().ok().map(u32::from_be_bytes)? as usize)
}

/// A gRPC response, unless its headers hold an error.
fn checked(response: Response<Body>) -> Result<Response<Body>, Status> {
    check(response.headers()).map(|()| response)
}

/// Returns the error that the headers or trailers of a gRPC response hold.
fn check(headers: &HeaderMap) -> Result<(), Status> {
    match Status::from_header_map(headers) {
        Some(status) if status.code() != Code::Ok => Err(status),
        _ => Ok(()),
    }
}

fn answer(status: StatusCode, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let json = header::HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, json);
    response
}

pub(crate) fn refused(status: &Status) -> Response<Body> {
    let (message, code) = (status.message(), status.code() as i32);
    // Clients of different versions of etcd's gateway read either `error` or `message`.
    let error = json!({ "error": message, "code": code, "message": message }).to_string();
    answer(http_status(status.code()), Body::new(Full::from(error)))
}

/// A response with plain text.
pub(crate) fn text(status: StatusCode, text: impl Into<Bytes>) -> Response<Body> {
    let mut response = answer(status, Body::new(Full::new(text.into())));
    let plain = header::HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, plain);
    response
}

/// The HTTP status that etcd's gateway gives for a gRPC code.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
