//! Connections to etcd's gRPC API.

use std::error::Error;
use std::time::Duration;

use etcd::proto::etcdserverpb::kv_client::KvClient;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::{Failure, Host, failure};

/// The HTTP/2 window of a connection, and twice that of a stream. Go's client grows its window up to this size.
const WINDOW_BYTES: u32 = 16 << 20;

/// A connection to `HOST:PORT`, which the first request opens. `timeout` is that of each request.
pub(super) fn channel(host: &dyn Host, endpoint: &str, timeout: Duration) -> Result<Channel, Failure> {
    // The host adds TLS.
    let server = Endpoint::from_shared(format!("http://{}", authority(endpoint)));
    let server = server.map_err(|e| failure(&format!("use the address {endpoint}"), &e))?;
    let server = server.connect_timeout(host.timeout()).timeout(timeout);
    let server =
        server.initial_connection_window_size(WINDOW_BYTES).initial_stream_window_size(WINDOW_BYTES / 2);
    Ok(host.channel(server, endpoint))
}

/// A client of the KV service that accepts responses of any size.
pub(super) fn kv(channel: &Channel) -> KvClient<Channel> {
    KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX)
}

/// The `:authority` of requests to an endpoint, which may be a Unix socket.
pub(super) fn authority(endpoint: &str) -> &str {
    if endpoint.starts_with("unix:") || endpoint.starts_with("unixs:") { "localhost" } else { endpoint }
}

/// The message of a failure. For a connection, that is only "transport error", so this adds the root cause.
pub(super) fn describe(status: &Status) -> String {
    let cause =
        std::iter::successors(status.source(), |&error| error.source()).last().map(ToString::to_string);
    match cause.filter(|cause| !status.message().contains(cause)) {
        Some(cause) => format!("{}: {cause}", status.message()),
        None => status.message().to_owned(),
    }
}
