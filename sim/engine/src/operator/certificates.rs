//! The network of a member that has a wrong certificate.

use std::io;

use raft::clock::BoxFuture;
use raft::net::{BoxStream, Listener, Net, SharedNet};

/// Every node that it reaches rejects the TLS handshake.
pub(super) struct WrongCertificate(pub(super) SharedNet);

impl Net for WrongCertificate {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<BoxStream>> {
        let connecting = self.0.connect(address);
        Box::pin(async move {
            connecting.await?;
            Err(io::Error::new(io::ErrorKind::InvalidData, "TLS: the certificate is rejected"))
        })
    }

    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        // No call of the others gets through either.
        self.0.listen(&format!("{address}-unreachable"))
    }
}
