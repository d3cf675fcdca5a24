//! gRPC over the simulated network, so that clients reach the real services of etcd's API on any member.
//!
//! HTTP/2 is not simulated. Each call has a connection of its own to the member's client port, which carries its headers,
//! data and trailers (`frame`). So a call meets what the network does: delays, bounded buffers, cut links, resets, and members
//! that pause or die. A client cancels a call by dropping it. The calls from one host share the limits of one connection.
//!
//! The generated clients run on a [`Channel`]:
//!
//! ```ignore
//! let mut kv = KvClient::new(Channel::new(&context, client, node));
//! let answer = grpc::within(&context, timeout_ns, kv.put(request)).await;
//! ```

mod channel;
mod frame;
mod server;

use std::time::Duration;

use tonic::{Code, Response, Status};

use super::record::Outcome;
use crate::context::RunContext;
pub use channel::Channel;
pub use server::{front_end, sizes};

/// The message of a response, unless the client gives up after `timeout_ns` and cancels the call.
pub async fn within<T>(
    context: &RunContext,
    timeout_ns: u64,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    tokio::select! {
        biased;
        response = call => response.map(Response::into_inner),
        () = context.time.sleep(timeout_ns) => Err(Status::cancelled("the client gave up")),
    }
}

/// Whether a range that began at `begun_ns` has taken so long that a compaction may end it (docs/reference/limits.md).
pub fn has_outlasted_pin(context: &RunContext, begun_ns: u64) -> bool {
    // The member's own constant, which some runs make smaller. No clock runs twice as fast as it should, unless a fault steps it.
    const PIN_MAX: Duration = Duration::from_secs(300);
    let pin = raft::drawn!(PIN_MAX, 8);
    pin < PIN_MAX
        && (context.has_clock_faults || 2 * Duration::from_nanos(context.time.now_ns() - begun_ns) >= pin)
}

/// Whether a call that failed may have had an effect. Programs repeat the others without checking.
pub fn outcome(status: &Status) -> Outcome {
    let is_not_done = match (status.code(), status.message()) {
        (Code::Unavailable, text) => {
            matches!(text, channel::NOT_CONNECTED | "etcdserver: no leader" | "etcdserver: leader changed")
                || text.ends_with(kv::follow::NO_WRITES)
        }
        (Code::ResourceExhausted, text) => !text.contains("was done"),
        (
            Code::InvalidArgument
            | Code::OutOfRange
            | Code::NotFound
            | Code::FailedPrecondition
            | Code::PermissionDenied
            | Code::Unauthenticated
            | Code::Unimplemented,
            _,
        ) => true,
        _ => false,
    };
    if is_not_done { Outcome::Fail } else { Outcome::Info }
}
