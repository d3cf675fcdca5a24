//! HTTP connections. gRPC requests go to the services, and all others to the JSON gateway and the pages for operators.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use http::{Request, Response, Version, header};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use kv::server::{Api, FrontEnd, Port};
use raft::clock::BoxFuture;
use raft::net::{BoxStream, Remote};
use tonic::body::Body;

use crate::arriving::{Arrivals, Arriving};
use crate::authority::repaired;
use crate::gateway::Gateway;
use crate::joined_writes::JoinedWrites;
use crate::metrics::Metrics;
use crate::pages::Pages;
use crate::services::Services;
use crate::unread::{Answers, CHECK_INTERVAL};
use crate::websocket::AfterHttp;
use crate::{CertificateName, Options};

/// The maximum number of concurrent requests on one connection. Programs with many watches need many.
const STREAMS_MAX: u32 = 65_536;

/// The maximum size of the headers of a request.
const HEADERS_BYTES_MAX: u32 = 1 << 20;

/// How much a client may send before the server has read it, per request and per connection.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;

/// A silent HTTP/2 client is probed after this time, and closed if it does not answer in time.
const PROBE_AFTER: Duration = Duration::from_secs(60);
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);

/// Serves etcd's API.
pub(crate) struct Server {
    shared: Arc<Shared>,
}

struct Shared {
    api: Api,
    arrivals: Arrivals,
    services: Services,
    gateway: Gateway,
    pages: Pages,
    metrics: Metrics,
}

impl Server {
    pub(crate) fn new(api: &Api, options: Options, metrics: Metrics) -> Self {
        let arrivals = Arrivals::new(api.clone());
        let services = Services::new(api, options);
        let gateway = Gateway::new(services.clone(), api.unread().clone());
        let pages = Pages::new(api.clone(), metrics.clone());
        Self { shared: Arc::new(Shared { api: api.clone(), arrivals, services, gateway, pages, metrics }) }
    }
}

impl Shared {
    /// The returned future is small, because the HTTP library moves it several times for each request.
    fn answer(
        self: &Arc<Self>,
        request: Request<Incoming>,
        port: Port,
        client: Option<CertificateName>,
    ) -> impl Future<Output = Response<Body>> + use<> {
        let (parts, body) = request.into_parts();
        let body = self.arrivals.receive(parts.uri.path(), body);
        let mut request = Request::from_parts(parts, body);
        if let Some(client) = client {
            request.extensions_mut().insert(client);
        }
        let content = request.headers().get(header::CONTENT_TYPE);
        let is_grpc = content.is_some_and(|content| content.as_bytes().starts_with(b"application/grpc"));
        if is_grpc && port == Port::Clients {
            let call = self.metrics.begin(request.uri().path());
            let request = request.map(|body| self.metrics.receive(body));
            return self.services.call(request).map(|response| call.answer(response)).left_future();
        }
        Arc::clone(self).answer_http(request, port).boxed().right_future()
    }

    async fn answer_http(self: Arc<Self>, request: Request<Arriving>, port: Port) -> Response<Body> {
        let answer = match port {
            Port::Clients => self.gateway.answer(request).await,
            Port::Pages => Err(request),
        };
        open_to_all(match answer {
            Ok(response) => response,
            Err(request) => self.pages.answer(&request.map(drop)).await,
        })
    }
}

/// Lets web pages of any origin use the API, as with etcd.
fn open_to_all(mut response: Response<Body>) -> Response<Body> {
    let headers = response.headers_mut();
    for (name, value) in [
        (header::ACCESS_CONTROL_ALLOW_ORIGIN, "*"),
        (header::ACCESS_CONTROL_ALLOW_METHODS, "POST, GET, OPTIONS, PUT, DELETE"),
        (header::ACCESS_CONTROL_ALLOW_HEADERS, "accept, content-type, authorization"),
    ] {
        headers.insert(name, header::HeaderValue::from_static(value));
    }
    response
}

impl FrontEnd for Server {
    fn serve(
        &self,
        stream: BoxStream,
        from: Remote,
        port: Port,
        draining: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, ()> {
        let shared = Arc::clone(&self.shared);
        let client = from.name().map(|name| CertificateName(name.into()));
        let answers = Answers::new(shared.api.unread().clone());
        Box::pin(async move {
            let after = AfterHttp::default();
            let service = service_fn(|mut request: Request<Incoming>| {
                // HTTP/2 never continues with another protocol.
                if request.version() < Version::HTTP_2 {
                    request.extensions_mut().insert(after.clone());
                }
                let answers = answers.clone();
                let response = shared.answer(request, port, client.clone());
                response.map(move |response| Ok::<_, Infallible>(answers.send(response)))
            });
            let mut builder = auto::Builder::new(TokioExecutor::new());
            // Programs keep idle connections open.
            builder.http1().timer(TokioTimer::new()).header_read_timeout(None);
            builder
                .http2()
                .timer(TokioTimer::new())
                .auto_date_header(false)
                .max_concurrent_streams(STREAMS_MAX)
                // Programs may cancel all their requests at once.
                .max_pending_accept_reset_streams(STREAMS_MAX as usize)
                .max_local_error_reset_streams(None)
                .max_header_list_size(HEADERS_BYTES_MAX)
                .initial_stream_window_size(STREAM_WINDOW_BYTES)
                .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
                .keep_alive_interval(PROBE_AFTER)
                .keep_alive_timeout(PROBE_TIMEOUT);
            let stream = JoinedWrites::new(repaired(stream));
            let mut connection =
                pin!(builder.serve_connection_with_upgrades(TokioIo::new(stream.clone()), service));
            let (api, all_answers) = (&shared.api, shared.api.unread());
            let (pause, others_wait) = (|| api.sleep(CHECK_INTERVAL), || all_answers.is_awaited());
            let ended = tokio::select! {
                biased;
                ended = poll_fn(|cx| stream.poll_joined(cx, connection.as_mut())) => ended,
                () = answers.until_stuck(pause, others_wait) => {
                    tracing::warn!(%from, "closed a connection: the client reads a large answer too slowly");
                    return;
                }
                () = draining => {
                    connection.as_mut().graceful_shutdown();
                    connection.await
                }
            };
            if let Err(error) = ended {
                tracing::debug!(%error, "an HTTP connection ended");
            }
            after.clone().run().await;
        })
    }
}
