//! The front end for the store's own [protocol](crate::wire), which clients and other members speak.
//!
//! It does not forward. A member that does not lead returns the leader's address, and the client connects there. This saves a hop
//! for every later request, and a node that fails between the client and the leader cannot make an outcome unknown (ADR 0003).

mod admission;
mod connection;
mod dispatch;
mod in_process;
mod watch;

use raft::net::Remote;

pub(super) use connection::serve;

/// The other end of a connection.
pub(crate) enum Origin {
    Client(Remote),
    /// Another member, through the port for peers.
    Member(raft::core::NodeId),
    /// The [client](super::Api::client) of a front end. Its requests are forwarded.
    InProcess,
}
