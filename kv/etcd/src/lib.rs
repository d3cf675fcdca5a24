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
//! [`kv::server::Api`] reads and changes the store on any member. This crate adds what only etcd's API has: HTTP, locks,
//! elections, passwords, metrics and etcd's format for backups.
//!
//! A request arrives in `http`. If it is JSON, `gateway` translates it to gRPC. [`services`] then decides everything about its
//! answer: access, deadline, limits and result. Requests for health and metrics go to `monitoring` instead. The simulator's
//! build has the services, but neither HTTP, JSON nor metrics.
//!
//! [`proto`] has the generated messages and clients, and [`database`] reads and writes backups in etcd's format.

#![cfg_attr(madsim, allow(dead_code, reason = "some items of the services are only for HTTP and JSON"))]

pub mod database;
#[doc(hidden)]
pub mod follow;
#[cfg(any(test, feature = "fuzz"))]
#[doc(hidden)]
pub mod fuzz;
#[cfg(not(madsim))]
mod gateway;
#[cfg(not(madsim))]
mod http;
#[doc(hidden)]
pub mod internal;
mod messages;
#[cfg(not(madsim))]
mod monitoring;
pub mod proto;
pub mod services;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

#[cfg(not(madsim))]
pub use self::http::{HttpOptions, front_end, restricted_front_end};
#[cfg(not(madsim))]
#[doc(hidden)]
pub use gateway::json_routes;
pub use messages::header::{cluster_id, member_id_in};
#[cfg(not(madsim))]
pub use monitoring::metrics::Metrics;
// For `raftkv-bench`, which reads the threads of other processes.
#[cfg(not(madsim))]
#[doc(hidden)]
pub use monitoring::threads::{ThreadTime, ThreadTimes};
pub use services::upgrade::set_commit;

/// The version of etcd that the API corresponds to. Programs read it to find out which features they can use.
pub const ETCD_VERSION: &str = "3.7.0";

/// The version of etcd whose format backups have. etcd writes it without a patch number.
const STORAGE_VERSION: &str = "3.6.0";

/// What an operator can choose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// The scheme of the members' addresses for peers that have none: `http`, or `https` for TLS.
    pub peer_scheme: &'static str,
    /// The same for their addresses for clients.
    pub client_scheme: &'static str,
    /// How often a watch without events reports its progress, if the client wants that.
    pub progress_interval: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self { peer_scheme: "http", client_scheme: "http", progress_interval: Duration::from_secs(600) }
    }
}

/// A token from the Auth service or an outside issuer, as clients of the store's own protocol
/// [need it](kv::client::ClientOptions::token).
#[must_use]
pub fn token(text: &str) -> Bytes {
    services::access::bytes(text)
}

/// The common name in the certificate of a request's client. A request over TLS has it as an extension.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateName(pub Arc<str>);
