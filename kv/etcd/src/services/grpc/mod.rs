//! What gRPC itself asks of a server: framing, compression and deadlines. Requests and responses are charged to the
//! [account](kv::server::memory) of their connection here, whatever their method.

pub(crate) mod deadline;
pub(crate) mod requests;
pub(crate) mod responses;
pub(crate) mod stream;
pub(super) mod traffic;
pub(super) mod txn_size;
pub(crate) mod unary;
