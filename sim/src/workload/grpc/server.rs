//! The member's end of calls: its front end.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use etcd::CertificateName;
use etcd::services::{Connection, ServiceOptions, Services, Sizes};
use futures_util::{StreamExt, stream};
use http::Request;
use http_body_util::StreamBody;
use kv::auth::AuthSettings;
use kv::server::{FrontEnd, MakeFrontEnd, Port};
use parking_lot::Mutex;
use raft::clock::BoxFuture;
use raft::net::{BoxStream, Remote};
use raft::node::Environment;
use tokio::io::{AsyncReadExt, BufReader};
use tokio::sync::mpsc;

use super::frame;
use crate::context::RunContext;
use crate::random::Random;
use crate::workload::profile::Profile;

/// When responses count as large on `node`. In most runs, even small ones do.
pub fn sizes(context: &RunContext, node: u8) -> Sizes {
    let (mut random, mut sizes) =
        (Random::stream(context.seed, &format!("sizes of n{node}")), Sizes::default());
    let mut pick = |sizes: &[usize]| if context.scenario.extreme { sizes[0] } else { *random.pick(sizes) };
    sizes.fragment_bytes = pick(&[50, 300, 3_000]);
    sizes.inline_events_max = pick(&[0, 2, 1_024]);
    sizes.inline_bytes_max = pick(&[1 << 10, 256 << 10]);
    sizes.backup_part_bytes = pick(&[4 << 10, 16 << 10, 256 << 10]);
    sizes.range_page_bytes = pick(&[1, 200, 1 << 20]);
    sizes
}

/// The front end of a process of `node` that starts now.
pub fn front_end(context: &RunContext, node: u8, environment: &Environment) -> MakeFrontEnd {
    let mut random = Random::stream(context.seed, &format!("services of n{node}"));
    let mut options = ServiceOptions::default();
    options.options.progress_interval = Duration::from_millis(*random.pick(&[60, 300, 1_000]));
    options.sizes = sizes(context, node);
    options.blocking = Arc::clone(&environment.blocking);
    let entropy = Mutex::new(Random::new(random.next_u64() ^ context.time.now_ns()));
    options.entropy = Arc::new(move |bytes| {
        bytes.fill_with(|| entropy.lock().next_u64() as u8);
        Ok(())
    });
    let token_ttl = Profile::of(context).token_ttl;
    Arc::new(move |api| {
        let cheapest = api.auth_settings().with_bcrypt_cost(*AuthSettings::BCRYPT_COSTS.start());
        api.set_auth_settings(cheapest.unwrap_or_default().with_token_ttl(token_ttl));
        Arc::new(Server { services: Services::new(&api, options.clone()), connections: Mutex::default() })
    })
}

struct Server {
    services: Services,
    /// By the client's host.
    connections: Mutex<BTreeMap<String, Connection>>,
}

impl FrontEnd for Server {
    /// A connection has only one call, so it needs no notice of a shutdown.
    fn serve(
        &self,
        stream: BoxStream,
        from: Remote,
        _: Port,
        _: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, ()> {
        let mut connections = self.connections.lock();
        let connection =
            connections.entry(from.to_string()).or_insert_with(|| self.services.connect()).clone();
        Box::pin(async move {
            tokio::select! {
                biased;
                _ = serve(&connection, stream) => {}
                () = connection.until_stuck() => {}
            }
        })
    }
}

/// Answers one call. Ends when the client closes the connection, which cancels the call if it still runs.
async fn serve(connection: &Connection, stream: BoxStream) -> io::Result<()> {
    let (from, mut to) = tokio::io::split(stream);
    let mut from = BufReader::with_capacity(1 << 10, from);
    let mut headers = frame::receive_headers(&mut from).await?;
    let mut take = |name| Some(headers.remove(name)?.to_str().ok()?.to_owned());
    let (path, certificate) = (take(frame::PATH).unwrap_or_default(), take(frame::CERTIFICATE));
    let (frames, mut received) = mpsc::channel(4);
    let body = StreamBody::new(stream::poll_fn(move |cx| received.poll_recv(cx)).map(Ok::<_, Infallible>));
    let mut request = Request::post(path).body(body).map_err(io::Error::other)?;
    *request.headers_mut() = headers;
    if let Some(name) = certificate {
        request.extensions_mut().insert(CertificateName(name.into()));
    }
    let receiving = async {
        loop {
            let frame = frame::receive(&mut from).await?;
            if !frame.is_data() {
                break;
            }
            // A service may answer without reading everything.
            let _ = frames.send(frame).await;
        }
        drop(frames);
        while from.read_u8().await? == frame::PING {}
        Ok(())
    };
    let answering = async {
        let (response, body) = connection.call(request).await.into_parts();
        let has_status = response.headers.contains_key("grpc-status");
        assert!(
            !has_status || http_body::Body::is_end_stream(&body),
            "a status in the headers does not end the stream"
        );
        frame::send(&mut to, &response.headers, body).await?;
        std::future::pending().await
    };
    tokio::select! {
        biased;
        closed = receiving => closed,
        failed = answering => failed,
    }
}
