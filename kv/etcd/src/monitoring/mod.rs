//! What operators and load balancers ask a member over HTTP: its health, its version, its Prometheus metrics and the page at `/ui`.

pub(crate) mod metrics;
mod peers;
pub(crate) mod probes;
pub(crate) mod threads;
mod ui;
