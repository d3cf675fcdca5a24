//! Tells systemd when the node is ready. A service of the type `notify` needs it.

use std::convert::Infallible;
use std::ffi::OsStr;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use kv::server::Node;

const SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";

/// An empty variable counts as unset.
fn socket_name() -> Option<std::ffi::OsString> {
    std::env::var_os(SOCKET_VARIABLE).filter(|name| !name.is_empty())
}

/// Does nothing unless systemd has started this process.
pub(super) async fn notify_when_ready(node: &Node) -> Infallible {
    if socket_name().is_some() {
        node.started().await;
        notify_ready();
    }
    std::future::pending().await
}

/// A process must call this before it ends on purpose. Otherwise systemd takes even the exit code 0 for a failure, and restarts it.
pub(super) fn notify_ready() {
    if let Some(socket) = socket_name()
        && let Err(error) = notify(&socket)
    {
        tracing::warn!(%error, "cannot tell systemd that this node is ready");
    }
}

fn notify(socket: &OsStr) -> std::io::Result<()> {
    let address = match socket.as_encoded_bytes() {
        #[cfg(target_os = "linux")]
        [b'@', name @ ..] => <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(b"READY=1\n", &address).map(drop)
}
