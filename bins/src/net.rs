//! The network of a process: TCP and Unix sockets, and TLS where the operator wants it.

mod connector;
mod optional_tls;
mod peers;
mod threads;
mod unix;

use std::future::poll_fn;
use std::io;
use std::net::Ipv6Addr;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use raft::clock::BoxFuture;
use raft::net::{BoxStream, Listener, Net, Remote, TcpNet};
use raftkv_tls::Credentials;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixStream};

use crate::config::{listen_addresses, socket_path};
pub(crate) use connector::Connector;
pub(crate) use peers::PeerNet;
pub(crate) use threads::on_threads;

/// A silent stream is probed after this time. Otherwise, nobody would notice that the other computer has vanished.
const PROBE_AFTER: Duration = Duration::from_secs(30);
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

const TCP: TcpNet = TcpNet(prepare);

/// How many connections the system keeps until they are accepted.
const BACKLOG: u32 = 1024;

/// Sets the options of a new stream.
fn prepare(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let probes = TcpKeepalive::new().with_time(PROBE_AFTER).with_interval(PROBE_INTERVAL);
    SockRef::from(stream).set_tcp_keepalive(&probes)
}

/// TCP, with TLS if there are certificates.
///
/// Listens on one or several addresses, as [`listen_addresses`] reads them.
#[derive(Clone, Default)]
pub(crate) struct NodeNet {
    pub(crate) credentials: Option<Arc<Credentials>>,
}

impl NodeNet {
    fn connect_for(&self, address: &str, is_http2: bool) -> BoxFuture<'static, io::Result<BoxStream>> {
        let (credentials, address) = (self.credentials.clone(), address.to_owned());
        Box::pin(async move {
            let (stream, host) = match socket_path(&address) {
                Some(path) => (Box::new(UnixStream::connect(path).await?) as BoxStream, "localhost"),
                None => (TCP.connect(&address).await?, address.as_str()),
            };
            match credentials.filter(|_| !address.starts_with("unix://")) {
                Some(credentials) if is_http2 => credentials.connect_http2(stream, host).await,
                Some(credentials) => credentials.connect(stream, host).await,
                None => Ok(stream),
            }
        })
    }
}

impl Net for NodeNet {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<BoxStream>> {
        self.connect_for(address, false)
    }

    fn listen(&self, addresses: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        let (credentials, addresses) = (self.credentials.clone(), addresses.to_owned());
        Box::pin(async move {
            let mut listeners = Vec::<Bound>::new();
            for wanted in listen_addresses(&addresses).map_err(io::Error::other)? {
                let credentials = credentials.clone().filter(|_| !wanted.is_plain);
                let allows_plain = credentials.is_none();
                if let Some(bound) = listeners.iter_mut().find(|bound| *bound.address == *wanted.address) {
                    bound.allows_plain |= allows_plain;
                    bound.credentials = bound.credentials.take().or(credentials);
                } else {
                    let listener = listen_at(wanted.address).await?;
                    listeners.push(Bound {
                        listener,
                        address: wanted.address.into(),
                        credentials,
                        allows_plain,
                    });
                }
            }
            Ok(Box::new(Listeners(listeners)) as Box<dyn Listener>)
        })
    }
}

/// Listens on one address.
async fn listen_at(address: &str) -> io::Result<Box<dyn Listener>> {
    if let Some(path) = socket_path(address) {
        return unix::listen(path)
            .await
            .map_err(|error| io::Error::new(error.kind(), format!("{path}: {error}")));
    }
    // As in all Go programs, this means all addresses of IPv6, too. Without IPv6, those of IPv4 remain.
    let port = address.strip_prefix("0.0.0.0:").and_then(|port| port.parse().ok());
    if let Some(listener) = port.and_then(|port| listen_everywhere(port).ok()) {
        return TCP.accept_from(listener);
    }
    // `localhost` can stand for several addresses, and a listener would use only the first.
    let tcp = match address.strip_prefix("localhost:") {
        Some(port) => format!("127.0.0.1:{port}"),
        None => address.to_owned(),
    };
    TCP.listen(&tcp).await.map_err(|error| io::Error::new(error.kind(), format!("{tcp}: {error}")))
}

/// Listens on all addresses, of IPv6 and IPv4.
fn listen_everywhere(port: u16) -> io::Result<TcpListener> {
    let socket = TcpSocket::new_v6()?;
    SockRef::from(&socket).set_only_v6(false)?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv6Addr::UNSPECIFIED, port).into())?;
    socket.listen(BACKLOG)
}

/// Listens on one address.
struct Bound {
    listener: Box<dyn Listener>,
    /// As the operator wrote it.
    address: Arc<str>,
    /// Set if connections can use TLS.
    credentials: Option<Arc<Credentials>>,
    /// Whether they can do without.
    allows_plain: bool,
}

impl Bound {
    async fn accept(&mut self) -> io::Result<(BoxStream, Remote)> {
        let (stream, remote) = self.listener.accept().await?;
        let remote = remote.accepted_at(Arc::clone(&self.address));
        Ok(match &self.credentials {
            Some(credentials) if self.allows_plain => {
                (optional_tls::accept(stream, remote.clone(), Arc::clone(credentials)), remote)
            }
            Some(credentials) => (credentials.accept(stream, &remote), remote.encrypted()),
            None => (stream, remote),
        })
    }
}

/// Listens on one or more addresses.
struct Listeners(Vec<Bound>);

impl Listener for Listeners {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(BoxStream, Remote)>> {
        Box::pin(async move {
            // Another address is first each time, so that none has to wait for the others.
            self.0.rotate_left(1);
            let mut accepts: Vec<_> = self.0.iter_mut().map(|bound| Box::pin(bound.accept())).collect();
            poll_fn(|cx| {
                let mut polled = accepts.iter_mut().map(|accept| accept.as_mut().poll(cx));
                polled.find(Poll::is_ready).unwrap_or(Poll::Pending)
            })
            .await
        })
    }

    fn local_address(&self) -> String {
        let addresses: Vec<_> = self.0.iter().map(|bound| bound.listener.local_address()).collect();
        addresses.join(",")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn streams_notice_when_the_other_end_vanishes() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        prepare(&stream).unwrap();
        assert!(SockRef::from(&stream).keepalive().unwrap());
    }

    #[tokio::test]
    async fn all_addresses_include_those_of_ipv6() {
        let mut listener = NodeNet::default().listen("http://0.0.0.0:0").await.unwrap();
        let port = listener.local_address().rsplit_once(':').unwrap().1.to_owned();
        let mut hosts = vec!["127.0.0.1"];
        if std::net::TcpListener::bind("[::1]:0").is_ok() {
            hosts.push("[::1]");
        }
        for host in hosts {
            let address = format!("{host}:{port}");
            let stream = TcpStream::connect(&address).await;
            let local = stream.unwrap_or_else(|error| panic!("{address}: {error}")).local_addr().unwrap();
            let (_, remote) = listener.accept().await.unwrap();
            assert_eq!(remote.to_string(), local.to_string());
        }
    }
}
