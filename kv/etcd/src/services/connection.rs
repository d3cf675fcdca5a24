//! The services as a transport sees them.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use http::{Request, Response};
use http_body_util::BodyExt;
use kv::server::{Api, ConnectionQuota};
use raft::net::Remote;
use tonic::body::Body;
use tonic::codegen::StdError;

use super::dispatch::Router;
use super::grpc::responses;
use super::resources::{Resources, ServiceOptions};

/// The gRPC services of one member.
pub struct Services {
    api: Api,
    router: Router,
}

/// The calls of one client's connection, which share its limits. Cheap to clone.
#[derive(Clone)]
pub struct Connection {
    pub(crate) router: Router,
}

impl Services {
    /// The services of the member behind `api`.
    #[must_use]
    pub fn new(api: &Api, options: ServiceOptions) -> Self {
        let router = Router::new(api, Arc::new(Resources::new(options)));
        Self { api: api.clone(), router }
    }

    /// Begins a client's connection.
    #[must_use]
    pub fn connect(&self) -> Connection {
        self.connection(self.api.quotas().connection_quota())
    }

    /// Begins the connection of a known client. Its requests count for `raftkv top` and the slow log.
    #[must_use]
    pub fn connect_from(&self, client: &Remote) -> Connection {
        self.connection(self.api.quotas().connection_quota_of(client))
    }

    /// Begins a connection at the address for metrics. There are few of them, and each has a small budget of its own.
    pub(crate) fn connect_monitor(&self) -> Connection {
        self.connection(self.api.quotas().separate_quota(8 << 20))
    }

    fn connection(&self, quota: ConnectionQuota) -> Connection {
        Connection { router: self.router.on_connection(quota) }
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
        let account = self.router.api().account().clone();
        let request = request.map(|body| body.map_err(Into::<StdError>::into));
        self.router.call(request).map(move |response| responses::send(&account, response))
    }

    /// Completes when the client reads its responses too slowly. The transport must then close the connection.
    pub async fn until_stuck(&self) {
        let api = self.router.api();
        api.account().until_stuck(|pause| api.sleep(pause)).await;
    }
}
