//! HTTP/1 and HTTP/2 connections, on hyper.
//!
//! `server` routes each request to the services, the gateway or the probes. The other modules are filters on a connection's
//! bytes: they end connections that send no request, accept slightly wrong HTTP/2, and save system calls.

pub(crate) mod h2_repair;
mod head_timeout;
mod options;
mod server;
mod write_coalescing;

use std::sync::Arc;

use kv::server::{FrontEnd, MakeFrontEnd};

use crate::Options;
use crate::monitoring::metrics::Metrics;
pub use options::HttpOptions;

/// Serves the API on a server's client port. Set it as [`front_end`](kv::server::ServerOptions::front_end).
#[must_use]
pub fn front_end(options: Options, metrics: Metrics) -> MakeFrontEnd {
    restricted_front_end(options, HttpOptions::default(), metrics)
}

/// Like [`front_end`], with restrictions on what is served besides gRPC.
#[must_use]
pub fn restricted_front_end(options: Options, http: HttpOptions, metrics: Metrics) -> MakeFrontEnd {
    Arc::new(move |api| {
        Arc::new(server::Server::new(&api, options, http.clone(), metrics.clone())) as Arc<dyn FrontEnd>
    })
}
