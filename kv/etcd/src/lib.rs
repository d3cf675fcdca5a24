//! etcd's v3 API for raftkv, so that programs written for etcd run unchanged: gRPC, and JSON over HTTP.
//!
//! [`front_end`] adds it to a member that runs inside your own program:
//!
//! ```
//! # use std::collections::BTreeMap;
//! let mut server = kv::server::ServerOptions::new(raft::core::NodeId(1), "127.0.0.1:2379".into(), BTreeMap::new());
//! server.front_end = Some(etcd::front_end(etcd::Options::default(), etcd::Metrics::default()));
//! ```
//!
//! [`kv::server::Api`](::kv::server::Api) reads and changes the store on any member. This crate adds what only etcd's API has:
//! HTTP, locks, elections, passwords, metrics and etcd's format for backups.
//!
//! | module | content |
//! |---|---|
//! | `server`, `http_options`, `authority`, `head_timeout`, `arriving`, `unread`, `joined_writes` | HTTP connections |
//! | `services`, `codec`, `unary`, `txn_size`, `deadline` | finds the service of a gRPC request, and decodes it |
//! | `access` | finds the user that sent a request |
//! | `kv`, `watch`, `lease`, `cluster`, `maintenance`, `auth`, `lock`, `election` | the services |
//! | `health` | the health check that all gRPC services share |
//! | `upgrade` | raftkv's own service for upgrades |
//! | `queue` | what locks and elections have in common |
//! | `gateway`, `websocket` | the services as JSON over HTTP |
//! | `pages`, `metrics` | `/version`, `/health`, `/metrics` and other pages for operators |
//! | [`database`] | backups in etcd's format |
//! | `convert`, `error`, `header` | etcd's messages, errors and ids |
//! | [`proto`] | the generated messages and clients |

mod access;
mod arriving;
mod auth;
mod authority;
mod background;
mod cluster;
mod codec;
mod convert;
pub mod database;
mod deadline;
mod election;
mod error;
#[cfg(any(test, feature = "fuzz"))]
#[doc(hidden)]
pub mod fuzz;
mod gateway;
mod head_timeout;
mod header;
mod health;
mod http_options;
mod joined_writes;
mod kv;
mod lease;
mod lock;
mod maintenance;
mod metrics;
mod pages;
mod passwords;
pub mod proto;
mod queue;
mod server;
mod services;
mod stream;
mod txn_size;
mod unary;
mod unread;
mod upgrade;
mod watch;
mod websocket;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use ::kv::server::{FrontEnd, MakeFrontEnd};

pub use http_options::HttpOptions;
pub use metrics::Metrics;
pub use upgrade::set_commit;

/// The version of etcd that the API corresponds to. Programs read it to find out which features they can use.
pub const ETCD_VERSION: &str = "3.6.5";

/// What an operator can choose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// The scheme of the members' URLs for peers: `http`, or `https` for TLS.
    pub peer_scheme: &'static str,
    /// The scheme of the members' URLs for clients.
    pub client_scheme: &'static str,
    /// How often a watch without events reports its progress, if the client wants that.
    pub progress_interval: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self { peer_scheme: "http", client_scheme: "http", progress_interval: Duration::from_secs(600) }
    }
}

/// A token from the Auth service, as clients of the store's own protocol
/// [need it](::kv::client::ClientOptions::token).
#[must_use]
pub fn token(text: &str) -> Bytes {
    access::bytes(text)
}

/// Serves the API on a server's client port. Set it as [`front_end`](::kv::server::ServerOptions::front_end).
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

/// The common name in the certificate of a request's client. A request over TLS has it as an extension.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateName(pub Arc<str>);
