//! gRPC clients on the network of this process.

use std::io;
use std::task::{Context, Poll};

use http::Uri;
use hyper_util::rt::TokioIo;
use raft::clock::BoxFuture;
use raft::net::BoxStream;
use tonic::codegen::Service;

use super::NodeNet;

/// Opens the connections of gRPC clients to one endpoint.
pub(crate) struct Connector(pub(crate) NodeNet, pub(crate) String);

impl Service<Uri> for Connector {
    type Response = TokioIo<BoxStream>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<TokioIo<BoxStream>>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let stream = self.0.connect_for(&self.1, true);
        Box::pin(async move { stream.await.map(TokioIo::new) })
    }
}
