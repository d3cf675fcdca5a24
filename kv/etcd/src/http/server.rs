//! HTTP connections. gRPC requests go to the services, and all others to the JSON gateway and the pages for operators.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{FutureExt, future};
use http::{Request, Response, StatusCode, Version, header};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use kv::server::memory::Pool;
use kv::server::{Api, FrontEnd, Port};
use raft::clock::BoxFuture;
use raft::net::{BoxStream, FilteredStream, Remote};
use tonic::Status;
use tonic::body::Body;

use super::h2_repair::{HEADERS_BYTES_MAX, repaired};
use super::head_timeout::{HEAD_TIMEOUT, HeadTimeout, Requests};
use super::options::HttpOptions;
use super::write_coalescing::CoalescedWrites;
use crate::gateway::websocket::AfterHttp;
use crate::gateway::{Gateway, refused, text};
use crate::monitoring::metrics::Metrics;
use crate::monitoring::probes::Probes;
use crate::services::grpc::requests::{call_bytes, no_room};
use crate::services::grpc::responses::{self, REPORT_BYTES};
use crate::services::grpc::stream::CutShort;
use crate::services::{Connection, ServiceOptions, Services};
use crate::{CertificateName, Options};

/// The maximum number of concurrent requests on one connection. Programs with many watches need many.
const STREAMS_MAX: u32 = 65_536;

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
    http: HttpOptions,
    services: Services,
    gateway: Gateway,
    probes: Probes,
    metrics: Metrics,
    /// Each request has a clone until its task first runs.
    unstarted: Arc<()>,
}

impl Server {
    pub(crate) fn new(api: &Api, options: Options, http: HttpOptions, metrics: Metrics) -> Self {
        let services = Services::new(api, ServiceOptions { options, ..ServiceOptions::default() });
        let gateway = Gateway::new(metrics.clone());
        let probes = Probes::new(api.clone(), metrics.clone(), options.client_scheme);
        let (api, unstarted) = (api.clone(), Arc::default());
        Self { shared: Arc::new(Shared { api, http, services, gateway, probes, metrics, unstarted }) }
    }

    fn client(&self, from: &Remote, port: Port) -> Client {
        let (serves_keys, services) = (port == Port::Clients, &self.shared.services);
        Client {
            connection: if serves_keys { services.connect_from(from) } else { services.connect_monitor() },
            name: from.name().map(|name| CertificateName(name.into())),
            may_use_grpc: serves_keys && !self.is_exclusive(from),
            may_use_gateway: serves_keys && self.shared.http.gateway,
            may_name_any_host: !serves_keys || from.is_encrypted(),
        }
    }
}

/// A connection's limits, and what follows from its certificate and from the address that accepted it.
#[derive(Clone)]
struct Client {
    connection: Connection,
    name: Option<CertificateName>,
    may_use_grpc: bool,
    may_use_gateway: bool,
    may_name_any_host: bool,
}

/// What follows `application/grpc` in the content type, if it begins like that.
fn grpc_suffix<B>(request: &Request<B>) -> Option<&[u8]> {
    request.headers().get(header::CONTENT_TYPE)?.as_bytes().strip_prefix(b"application/grpc")
}

/// gRPC-Web is another protocol. Neither it nor HTTP/1 counts, because any web page can send those.
fn is_grpc<B>(request: &Request<B>) -> bool {
    request.version() == Version::HTTP_2 && matches!(grpc_suffix(request), Some([] | [b'+' | b';', ..]))
}

impl Shared {
    /// The returned future is small, because the HTTP library moves it several times for each request.
    fn answer(
        self: &Arc<Self>,
        mut request: Request<Incoming>,
        client: &Client,
    ) -> impl Future<Output = Response<Body>> + use<> {
        // A browser shows its certificate for every web page that asks. Only listed origins may act as that user.
        if let Some(name) = &client.name
            && request.headers().get(header::ORIGIN).is_none_or(|origin| self.http.lists_origin(origin))
        {
            request.extensions_mut().insert(name.clone());
        }
        if client.may_use_grpc && is_grpc(&request) {
            let call = self.metrics.begin(request.uri().path());
            let request = request.map(|body| self.metrics.receive(body));
            return client.connection.call(request).map(|response| call.answer(response)).left_future();
        }
        let account = client.connection.router.api().account().clone();
        let response = Arc::clone(self).answer_http(request, client.clone());
        response.map(move |response| responses::send(&account, response)).boxed().right_future()
    }

    async fn answer_http(self: Arc<Self>, request: Request<Incoming>, client: Client) -> Response<Body> {
        let (router, is_probe) = (&client.connection.router, Probes::is_probe(request.uri().path()));
        let (account, bytes) = (router.api().account(), call_bytes(&request));
        let held = if is_probe || request.uri().path().ends_with("/lease/keepalive") {
            account.take_vital(Pool::Requests, bytes)
        } else {
            account.take(Pool::Requests, bytes)
        };
        let held = match held {
            Ok(held) => held,
            Err(reason) => {
                let mut refusal = refused(&no_room(reason));
                self.http.add_cors(request.headers().get(header::ORIGIN).cloned(), refusal.headers_mut());
                // Over HTTP/2, any number of bodies could wait for the client.
                return refusal
                    .map(|body| if request.version() == Version::HTTP_2 { Body::empty() } else { body });
            }
        };
        let response = self.answer_page(request, &client, is_probe).await;
        // A stream has a charge of its own.
        let held = response.body().size_hint().exact().map(|_| held);
        until_sent(held, response)
    }

    async fn answer_page(
        &self,
        request: Request<Incoming>,
        client: &Client,
        is_probe: bool,
    ) -> Response<Body> {
        let router = &client.connection.router;
        if grpc_suffix(&request).is_some() {
            let reason =
                "gRPC is served only over HTTP/2 at the URLs for clients, and gRPC-Web is not served\n";
            return text(StatusCode::UNSUPPORTED_MEDIA_TYPE, reason);
        }
        if !client.may_name_any_host && !self.http.allows_host(&request) {
            let reason =
                "the header Host names a host that is not in --host-whitelist; add it there, or use TLS\n";
            return text(StatusCode::MISDIRECTED_REQUEST, reason);
        }
        let origin = request.headers().get(header::ORIGIN).cloned();
        let answer = match redirect_to_clean_path(request.uri()) {
            Some(redirect) => Ok(redirect),
            None if client.may_use_gateway => self.gateway.answer(router, request).await,
            None => Err(request),
        };
        let mut response = match answer {
            Ok(response) => response,
            Err(request) if is_probe => self.probes.answer(&request.map(drop), false).await,
            Err(request) => {
                let request = request.map(drop);
                let _room = router.api().account().reserve(Pool::Reports, REPORT_BYTES).await;
                let mut page = self.probes.answer(&request, client.may_use_gateway).await;
                page.extensions_mut().insert(Pool::Reports);
                page
            }
        };
        self.http.add_cors(origin, response.headers_mut());
        response
    }
}

/// A client whose base URL ends with a slash asks for `//health`. etcd redirects it to the path with single slashes.
fn redirect_to_clean_path(uri: &http::Uri) -> Option<Response<Body>> {
    // A browser would take `/\name` for another host.
    if !uri.path().contains("//") || uri.path().contains('\\') {
        return None;
    }
    let mut location = uri.path().to_owned();
    while location.contains("//") {
        location = location.replace("//", "/");
    }
    if let Some(query) = uri.query() {
        location = format!("{location}?{query}");
    }
    let mut response = text(StatusCode::TEMPORARY_REDIRECT, "Temporary Redirect\n");
    response.headers_mut().insert(header::LOCATION, header::HeaderValue::from_str(&location).ok()?);
    Some(response)
}

fn connection_builder() -> auto::Builder<TokioExecutor> {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    // Programs keep idle connections open.
    builder.http1().timer(TokioTimer::new()).header_read_timeout(None);
    // Otherwise the library copies up to 400 KiB of a response into a buffer of each connection, and drops the bytes that are charged.
    builder.http1().writev(true);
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
    builder
}

/// hyper resets the stream of a body that fails, with the reason in this error. [`CutShort`] says why it matters.
fn into_h2_error(status: Status) -> Box<dyn std::error::Error + Send + Sync> {
    if !CutShort::needs_reset(&status) {
        return status.into();
    }
    // A reset has no text, so the client does not learn the cause.
    tracing::info!(cause = status.message(), "an answer was broken off, and its client may retry");
    h2::Error::from(h2::Reason::REFUSED_STREAM).into()
}

/// Keeps a value until a response is sent.
fn until_sent(active: Option<impl Send + 'static>, response: Response<Body>) -> Response<Body> {
    let Some(active) = active else { return response };
    // Unlike `map_frame`, this keeps the body's length.
    response.map(|body| {
        Body::new(body.map_err(move |error| {
            let _ = &active;
            error
        }))
    })
}

impl FrontEnd for Server {
    fn is_exclusive(&self, from: &Remote) -> bool {
        self.shared.http.http_only.iter().any(|address| from.listen_address() == Some(address))
    }

    fn serve(
        &self,
        stream: BoxStream,
        from: Remote,
        port: Port,
        draining: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, ()> {
        let shared = Arc::clone(&self.shared);
        let client = self.client(&from, port);
        Box::pin(async move {
            let account = client.connection.router.api().account();
            let after = AfterHttp::new(account.clone());
            let requests = Requests::default();
            let api = shared.api.clone();
            let head_timeout =
                HeadTimeout::new(requests.clone(), account.clone(), move || api.sleep(HEAD_TIMEOUT));
            let stream = Box::new(FilteredStream::new(stream, head_timeout));
            let stream =
                CoalescedWrites::new(repaired(stream, account.clone()), Arc::downgrade(&shared.unstarted));
            let service = service_fn(|mut request: Request<Incoming>| {
                stream.note_request();
                // HTTP/2 never continues with another protocol.
                let active = (request.version() < Version::HTTP_2).then(|| {
                    request.extensions_mut().insert(after.clone());
                    requests.begin()
                });
                let (response, unstarted) = (shared.answer(request, &client), Arc::clone(&shared.unstarted));
                let response = future::lazy(move |_| {
                    drop(unstarted);
                    response
                })
                .flatten();
                response.map(move |response| {
                    let response = until_sent(active, response);
                    Ok::<_, Infallible>(response.map(|body| body.map_err(into_h2_error)))
                })
            });
            let builder = connection_builder();
            let mut connection =
                pin!(builder.serve_connection_with_upgrades(TokioIo::new(stream.clone()), service));
            let serving = async {
                let ended = tokio::select! {
                    biased;
                    ended = poll_fn(|cx| stream.poll_coalescing(cx, connection.as_mut())) => ended,
                    () = draining => {
                        connection.as_mut().graceful_shutdown();
                        connection.await
                    }
                };
                if let Err(error) = ended {
                    tracing::debug!(%error, "an HTTP connection ended");
                }
                // The rest of the connection is a single request.
                let _active = requests.begin();
                after.clone().run().await;
            };
            tokio::select! {
                biased;
                () = serving => {}
                () = client.connection.until_stuck() => {
                    tracing::warn!(%from, "closed a connection: the client reads its answers too slowly");
                }
            }
        })
    }
}
