//! etcd's gRPC services, without a transport.
//!
//! A transport creates the [`Services`] of a member once, and a [`Connection`] for each client. It passes each request to
//! [`Connection::call`], and sends the response as fast as the client reads it. It cancels a call by dropping it. The server's
//! transport is HTTP/2. The simulator has its own, so it tests the same services.
//!
//! A call is admitted for a user (`access`), routed by its path (`dispatch`) and answered by a service, which translates it
//! to the member's [`Api`](::kv::server::Api). Time comes from that API's clock; threads and entropy come from the
//! [`ServiceOptions`]. The members of one process share nothing.

pub(crate) mod access;
mod auth;
mod backup;
mod cluster;
mod condition;
mod connection;
pub(crate) mod dispatch;
mod election;
mod follow;
mod fronts;
pub(crate) mod grpc;
pub(crate) mod health;
mod health_reports;
mod history;
mod journal;
mod kv;
mod lease;
mod lock;
pub(crate) mod maintenance;
pub(crate) mod passwords;
mod peers;
pub(crate) mod pool;
pub(crate) mod range;
mod range_stream;
mod resources;
pub(crate) mod upgrade;
mod usage;
mod wait_queue;
mod watch;

pub use connection::{Connection, Services};
pub use resources::{Entropy, ServiceOptions, Sizes};
