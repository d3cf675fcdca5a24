//! The network: byte streams to an address, for peers and clients.

use std::fmt;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use crate::address;
use crate::clock::BoxFuture;

/// An ordered, reliable stream of bytes in both directions, which can break at any time.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A boxed stream.
pub type BoxStream = Box<dyn Stream>;

/// Changes what is read from a stream.
pub trait ReadFilter: Send + Unpin {
    /// Reads from `stream` into `buffer`, with the contract of [`AsyncRead::poll_read`].
    fn poll_read(
        &mut self,
        stream: &mut BoxStream,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>>;
}

/// A stream that is read through a filter. Writes pass unchanged.
pub struct FilteredStream<F> {
    stream: BoxStream,
    filter: F,
}

impl<F: ReadFilter> FilteredStream<F> {
    /// Reads `stream` through `filter`.
    pub fn new(stream: BoxStream, filter: F) -> Self {
        Self { stream, filter }
    }
}

impl<F: ReadFilter> AsyncRead for FilteredStream<F> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, filter } = &mut *self;
        filter.poll_read(stream, cx, buffer)
    }
}

impl<F: ReadFilter> AsyncWrite for FilteredStream<F> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// The other end of an accepted stream.
#[derive(Clone, Debug, Default)]
pub struct Remote {
    address: String,
    name: Arc<OnceLock<String>>,
    listen_address: Option<Arc<str>>,
    is_encrypted: Arc<AtomicBool>,
}

impl Remote {
    /// The other end is at `address`, which is only used in logs.
    #[must_use]
    pub fn at(address: impl Into<String>) -> Self {
        Self { address: address.into(), ..Self::default() }
    }

    /// Records where a listener with several addresses has accepted the stream.
    #[must_use]
    pub fn accepted_at(self, listen_address: Arc<str>) -> Self {
        Self { listen_address: Some(listen_address), ..self }
    }

    /// The address that has accepted the stream, as the listener was given it, if the listener has recorded it.
    #[must_use]
    pub fn listen_address(&self) -> Option<&str> {
        self.listen_address.as_deref()
    }

    /// Records that the stream uses TLS, for all clones too.
    #[must_use]
    pub fn encrypted(self) -> Self {
        self.is_encrypted.store(true, Ordering::Relaxed);
        self
    }

    /// Whether the stream uses TLS. It is known as soon as something was read from the stream.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.is_encrypted.load(Ordering::Relaxed)
    }

    /// The name that the other end has proved, such as the common name in a client's certificate. It is known as soon
    /// as something was read from the stream.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        self.name.get().map(String::as_str)
    }

    /// Sets the proved name. Only the stream itself calls this, once.
    pub fn prove(&self, name: String) {
        let _ = self.name.set(name);
    }
}

impl fmt::Display for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)
    }
}

/// Accepts connections on one address. Dropping it closes the address, not the accepted streams.
pub trait Listener: Send {
    /// Waits for the next connection.
    ///
    /// # Errors
    /// As the operating system reports them. Most are temporary, such as too many open files: wait a little and try
    /// again.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(BoxStream, Remote)>>;

    /// The address it listens on. Useful after listening on port 0.
    fn local_address(&self) -> String;
}

/// One node's network.
pub trait Net: Send + Sync + 'static {
    /// Opens a stream to `address`, given as `host:port`. Names are resolved again on every call.
    ///
    /// # Errors
    /// The address cannot be resolved, or nothing answers there. This call can also hang: use a timeout.
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<BoxStream>>;

    /// Opens a stream to one [`address`] of a member, which may begin with `http://` or `https://`. By default,
    /// the scheme is ignored.
    ///
    /// # Errors
    /// As for [`connect`](Self::connect). [`io::ErrorKind::InvalidData`] means that the two sides disagree about TLS.
    fn connect_url(&self, url: &str) -> BoxFuture<'static, io::Result<BoxStream>> {
        self.connect(address::host_port(url))
    }

    /// Listens on `address`.
    ///
    /// # Errors
    /// The address cannot be resolved or is in use.
    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>>;

    /// Starts a task that works for clients, such as the one that accepts their connections. They are served where that task runs,
    /// which by default is the current runtime.
    fn spawn_acceptor(&self, task: BoxFuture<'static, ()>) -> JoinHandle<()> {
        tokio::spawn(task)
    }
}

/// A shared network.
pub type SharedNet = Arc<dyn Net>;

/// The real network: TCP, without TLS. Another [`Net`] can add that to these streams.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealNet;

/// TCP with options of the program's choice. The function sets them on each new stream.
#[derive(Clone, Copy, Debug)]
pub struct TcpNet(pub fn(&TcpStream) -> io::Result<()>);

impl TcpNet {
    /// Accepts the connections of a listener with options of the program's choice.
    ///
    /// # Errors
    /// The listener has no address.
    pub fn accept_from(self, listener: TcpListener) -> io::Result<Box<dyn Listener>> {
        let local = listener.local_addr()?.to_string();
        Ok(Box::new(TcpAcceptor { net: self, listener, local }))
    }
}

struct TcpAcceptor {
    net: TcpNet,
    listener: TcpListener,
    local: String,
}

impl Listener for TcpAcceptor {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(BoxStream, Remote)>> {
        Box::pin(async move {
            let (stream, from) = self.listener.accept().await?;
            // Fails only on a broken stream, and its reader will notice that.
            let _ = (self.net.0)(&stream);
            // A listener for IPv6 writes addresses of IPv4 in a form of its own.
            let from = SocketAddr::new(from.ip().to_canonical(), from.port());
            Ok((Box::new(stream) as BoxStream, Remote::at(from.to_string())))
        })
    }

    fn local_address(&self) -> String {
        self.local.clone()
    }
}

impl Net for RealNet {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<BoxStream>> {
        PLAIN.connect(address)
    }

    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        PLAIN.listen(address)
    }
}

const PLAIN: TcpNet = TcpNet(|stream| stream.set_nodelay(true));

impl Net for TcpNet {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<BoxStream>> {
        let (net, address) = (*self, address.to_owned());
        Box::pin(async move {
            // Tries each address that the name resolves to.
            let stream = TcpStream::connect(address.as_str()).await?;
            (net.0)(&stream)?;
            Ok(Box::new(stream) as BoxStream)
        })
    }

    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        let (net, address) = (*self, address.to_owned());
        Box::pin(async move { net.accept_from(TcpListener::bind(address.as_str()).await?) })
    }
}
