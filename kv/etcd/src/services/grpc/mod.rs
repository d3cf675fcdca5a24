//! What gRPC itself asks of a server: framing, compression, deadlines, and limits on the memory of requests and responses.

pub(crate) mod deadline;
pub(crate) mod request_budget;
pub(crate) mod response_budget;
pub(super) mod stream;
pub(super) mod txn_size;
pub(crate) mod unary;
