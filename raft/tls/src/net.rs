//! A network on which all streams use TLS.

use std::io;
use std::sync::Arc;

use raft::clock::BoxFuture;
use raft::net::{BoxStream, Listener, Net, Remote, SharedNet};
use raft::node::Environment;

use crate::credentials::{Credentials, TlsError, TlsFiles};

/// The real environment of a node, in which members prove to each other that the authority has signed their certificates.
/// Call this within a tokio runtime.
///
/// A member's certificate must be valid for the host in its address, and for both server and client authentication.
///
/// # Errors
/// The certificate, its key or the authority is not given, cannot be read, or is not usable.
pub fn environment(files: TlsFiles) -> Result<Environment, TlsError> {
    // Without one of them, streams would be plain, or open to anyone.
    if files.cert.is_none() || files.ca.is_none() {
        return Err(TlsError("members need a certificate, its key and an authority".to_owned()));
    }
    let (credentials, real) = (Credentials::load(files)?, Environment::real());
    credentials.follow();
    Ok(Environment { net: Arc::new(TlsNet { plain: Arc::clone(&real.net), credentials }), ..real })
}

struct TlsNet {
    plain: SharedNet,
    credentials: Arc<Credentials>,
}

impl Net for TlsNet {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<BoxStream>> {
        let (stream, credentials, address) =
            (self.plain.connect(address), Arc::clone(&self.credentials), address.to_owned());
        Box::pin(async move { credentials.connect(stream.await?, &address).await })
    }

    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        let (plain, credentials) = (self.plain.listen(address), Arc::clone(&self.credentials));
        Box::pin(async move {
            Ok(Box::new(TlsListener { plain: plain.await?, credentials }) as Box<dyn Listener>)
        })
    }
}

struct TlsListener {
    plain: Box<dyn Listener>,
    credentials: Arc<Credentials>,
}

impl Listener for TlsListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(BoxStream, Remote)>> {
        Box::pin(async move {
            let (stream, remote) = self.plain.accept().await?;
            Ok((self.credentials.accept(stream, &remote), remote.encrypted()))
        })
    }

    fn local_address(&self) -> String {
        self.plain.local_address()
    }
}
