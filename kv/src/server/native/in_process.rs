//! The client library for front ends that want it. Its one endpoint is this member, which forwards for it.

use std::io;
use std::sync::{Arc, Weak};

use raft::clock::BoxFuture;
use raft::net::{BoxStream, Listener, Net};
use tokio::sync::watch;

use crate::client::{Client, ClientOptions};
use crate::server::Phase;
use crate::server::local::REQUEST_TIMEOUT;
use crate::server::service::{Api, Service};

use super::{Origin, serve};

const BUFFER_BYTES: usize = 64 << 10;

impl Api {
    /// A client of the cluster. It reaches the leader through this member.
    #[must_use]
    pub fn client(&self) -> &Client {
        self.service.client.get_or_init(|| {
            let local = &self.service.local;
            let (request_timeout, attempt_timeout) = (REQUEST_TIMEOUT, REQUEST_TIMEOUT);
            let options = ClientOptions { request_timeout, attempt_timeout, ..ClientOptions::default() };
            let net = Arc::new(InProcessNet(Arc::downgrade(&self.service)));
            match Client::new(Arc::clone(&local.clock), net, [local.options.id.0.to_string()], options) {
                Ok(client) => client,
                Err(error) => panic!("a client with an endpoint was refused: {error}"),
            }
        })
    }
}

struct InProcessNet(Weak<Service>);

impl Net for InProcessNet {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<BoxStream>> {
        let service = self.0.upgrade().filter(|service| address == service.local.options.id.0.to_string());
        Box::pin(async move {
            let service = service.ok_or(io::ErrorKind::ConnectionRefused)?;
            let (ours, theirs) = tokio::io::duplex(BUFFER_BYTES);
            tokio::spawn(async move {
                // The service owns the client, so the connection must not outlive the server.
                let (mut stopping, phase) = (service.local.stopping(), watch::Sender::new(Phase::Serving));
                tokio::select! {
                    biased;
                    _ = stopping.wait_for(|stopping| *stopping) => {}
                    _ = serve(service, Box::new(theirs), Origin::InProcess, phase.subscribe()) => {}
                }
            });
            Ok(Box::new(ours) as BoxStream)
        })
    }

    fn listen(&self, _: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        Box::pin(std::future::ready(Err(io::ErrorKind::Unsupported.into())))
    }
}
