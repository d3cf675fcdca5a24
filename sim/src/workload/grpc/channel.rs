//! The client's end of calls.

use std::io;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::StreamBody;
use madsim::task::JoinHandle;
use raft::clock::BoxFuture;
use raft::net::Net;
use tokio::io::{AsyncWriteExt, BufReader};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;

use super::frame;
use crate::context::RunContext;
use crate::env::network::SimNet;
use crate::workload::profile::Profile;

/// The error of a call that never left its client.
pub(super) const NOT_CONNECTED: &str = "the connection was refused";

/// That of a real member's connections to its source.
const PING_INTERVAL: Duration = Duration::from_secs(10);

/// The way from a client's host to the services of one member.
#[derive(Clone)]
pub struct Channel {
    net: SimNet,
    address: String,
    metadata: HeaderMap,
    sends_pings: bool,
}

/// Stops sending a request when its response is dropped, which closes the connection.
struct Sending(JoinHandle<io::Result<()>>);

impl Drop for Sending {
    fn drop(&mut self) {
        self.0.abort();
    }
}

fn broken(error: io::Error) -> Status {
    Status::unavailable(format!("the connection broke: {error}"))
}

impl Channel {
    /// From the machine of client `client`, from 1, to `node`.
    pub fn new(context: &RunContext, client: u16, node: u8) -> Self {
        let channel = Self::anonymous(context, client, node);
        Profile::of(context).certificate().into_iter().fold(channel, Self::with_certificate)
    }

    /// Like [`new`](Self::new), without the certificate that clients have in runs with users.
    pub fn anonymous(context: &RunContext, client: u16, node: u8) -> Self {
        let host = usize::from(context.scenario.machines()) + usize::from(client) - 1;
        Self::to(context.network.of_host(host), format!("n{node}:client"))
    }

    /// From any host to any address.
    pub fn to(net: SimNet, address: String) -> Self {
        Self { net, address, metadata: HeaderMap::new(), sends_pings: false }
    }

    /// Pings while it waits for a response, as a real member does with its source. So it notices a host that has lost power.
    #[must_use]
    pub fn with_pings(self) -> Self {
        Self { sends_pings: true, ..self }
    }

    /// Adds metadata to each call, such as `token`, `hasleader` or `grpc-timeout`.
    #[must_use]
    pub fn with(mut self, name: &'static str, value: &str) -> Self {
        let Ok(value) = HeaderValue::from_str(value) else { panic!("{value:?} cannot be in a header") };
        self.metadata.insert(name, value);
        self
    }

    /// The client shows a certificate with this name. It is that user without a login.
    #[must_use]
    pub fn with_certificate(self, name: &str) -> Self {
        self.with(frame::CERTIFICATE, name)
    }

    async fn send(self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let (parts, body) = request.into_parts();
        let Self { net, address, metadata: mut headers, sends_pings } =
            self.with(frame::PATH, parts.uri.path());
        headers.extend(parts.headers);
        let stream = net.connect(&address).await;
        let (from, mut to) = tokio::io::split(stream.map_err(|_| Status::unavailable(NOT_CONNECTED))?);
        let sending = Sending(tokio::spawn(async move {
            frame::send(&mut to, &headers, body).await?;
            if !sends_pings {
                return Ok(());
            }
            loop {
                madsim::time::sleep(PING_INTERVAL).await;
                to.write_u8(frame::PING).await?;
            }
        }));
        let mut from = BufReader::with_capacity(1 << 10, from);
        let headers = frame::receive_headers(&mut from).await.map_err(broken)?;
        let frames = stream::try_unfold(Some((from, sending)), async |open| {
            let Some((mut from, sending)) = open else { return Ok::<_, Status>(None) };
            let frame = frame::receive(&mut from).await.map_err(broken)?;
            let open = frame.is_data().then_some((from, sending));
            Ok(Some((frame, open)))
        });
        let mut response = Response::new(Body::new(StreamBody::new(frames)));
        *response.headers_mut() = headers;
        Ok(response)
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Response<Body>, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(self.clone().send(request))
    }
}
