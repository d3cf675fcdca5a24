//! The services as a transport sees them.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use http::{Request, Response};
use kv::server::{Api, ConnectionQuota};
use raft::net::Remote;
use tonic::body::Body;
use tonic::codegen::StdError;

use super::dispatch::Router;
use super::grpc::request_budget::{RequestBody, RequestBudget};
use super::grpc::response_budget::{CHECK_INTERVAL, ResponseBudget};
use super::resources::{Resources, ServiceOptions};

/// The gRPC services of one member.
pub struct Services {
    api: Api,
    pub(crate) router: Router,
    requests: RequestBudget,
}

/// The calls of one client's connection, which share its limits. Cheap to clone.
#[derive(Clone)]
pub struct Connection {
    api: Api,
    /// Has the quota already, which saves each gRPC request the allocation of an extension.
    router: Router,
    pub(crate) quota: ConnectionQuota,
    requests: RequestBudget,
    pub(crate) responses: ResponseBudget,
}

impl Services {
    /// The services of the member behind `api`.
    #[must_use]
    pub fn new(api: &Api, options: ServiceOptions) -> Self {
        let router = Router::new(api, Arc::new(Resources::new(options)));
        Self { api: api.clone(), router, requests: RequestBudget::new(api.clone()) }
    }

    /// Begins a client's connection.
    #[must_use]
    pub fn connect(&self) -> Connection {
        self.connection(self.api.connection_quota())
    }

    /// Begins the connection of a known client. Its requests count for `raftkv top` and the slow log.
    #[must_use]
    pub fn connect_from(&self, client: &Remote) -> Connection {
        self.connection(self.api.connection_quota_of(client))
    }

    fn connection(&self, quota: ConnectionQuota) -> Connection {
        Connection {
            api: self.api.clone(),
            router: self.router.on_connection(quota.clone()),
            quota,
            requests: self.requests.for_connection(),
            responses: ResponseBudget::new(self.api.unread().clone()),
        }
    }
}

impl Connection {
    /// Answers a gRPC request. Its path names the service and the method. Errors are responses with a gRPC status. A request
    /// from a client with a certificate has its [`CertificateName`](crate::CertificateName) as an extension.
    pub fn call<B>(&self, request: Request<B>) -> impl Future<Output = Response<Body>> + use<B>
    where
        B: http_body::Body<Data = Bytes> + Send + Unpin + 'static,
        B::Error: Into<StdError>,
    {
        let responses = self.responses.clone();
        self.router.call(self.receive(request)).map(move |response| responses.send(response))
    }

    /// Counts a request's body while it arrives.
    pub(crate) fn receive<B>(&self, request: Request<B>) -> Request<RequestBody<B>> {
        let (parts, body) = request.into_parts();
        let body = self.requests.receive(parts.uri.path(), body);
        Request::from_parts(parts, body)
    }

    /// Completes when the client reads a large response too slowly. The transport must then close the connection.
    pub async fn until_stuck(&self) {
        let (pause, others_wait) = (|| self.api.sleep(CHECK_INTERVAL), || self.api.unread().is_awaited());
        self.responses.until_stuck(pause, others_wait).await;
    }
}
