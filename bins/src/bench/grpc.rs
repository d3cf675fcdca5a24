//! Connections to etcd's gRPC API.

use std::time::Duration;

use etcd::proto::etcdserverpb::kv_client::KvClient;
use tonic::transport::{Channel, Endpoint};

use super::cluster::failure;
use crate::failure::Failure;

/// The HTTP/2 window of a connection, and twice that of a stream. Go's client grows its window up to this size.
const WINDOW_BYTES: u32 = 16 << 20;

/// A connection to `HOST:PORT`, which the first request opens. `timeout` is that of each request.
pub(super) fn channel(endpoint: &str, timeout: Duration) -> Result<Channel, Failure> {
    let address = Endpoint::from_shared(format!("http://{endpoint}"));
    let address = address.map_err(|e| failure("use the address of a node", &e))?.timeout(timeout);
    Ok(address
        .initial_connection_window_size(WINDOW_BYTES)
        .initial_stream_window_size(WINDOW_BYTES / 2)
        .connect_lazy())
}

/// A client of the KV service that accepts responses of any size.
pub(super) fn kv(channel: &Channel) -> KvClient<Channel> {
    KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX)
}
