//! What operators and load balancers ask a member over HTTP: its health, its version and its Prometheus metrics.

pub(crate) mod metrics;
mod peers;
pub(crate) mod probes;
