//! Which parts of the memory budget a method draws on.

use kv::server::memory::Pool;

/// How long the calls of a method stay, and how large their answers are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::services) enum Traffic {
    /// The answer is tiny, or the service reserves room for it.
    Sized,
    /// The same, but the call can wait for ever.
    Waiting,
    /// A stream of answers, each of which waits for room in this pool.
    Stream(Pool),
    /// A health check. It waits for nothing.
    Probe,
    /// Any other call. It gets a fixed room before it begins.
    Report,
}

impl Traffic {
    pub(in crate::services) fn of(path: &str) -> Self {
        match path.rsplit_once('/').unwrap_or_default() {
            (_, "RangeStream" | "Watch" | "Observe" | "Snapshot") => Self::Stream(Pool::Events),
            // Leases must not end because a watcher is slow.
            (_, "LeaseKeepAlive") => Self::Stream(Pool::Tiny),
            (_, "Lock" | "Campaign") => Self::Waiting,
            ("/etcdserverpb.KV" | "/etcdserverpb.Lease" | "/v3lockpb.Lock" | "/v3electionpb.Election", _)
            | (_, "Authenticate") => Self::Sized,
            ("/grpc.health.v1.Health", _) => Self::Probe,
            _ => Self::Report,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_the_streams_of_the_definitions_are_paced() {
        for service in crate::gateway::descriptors().services() {
            for method in service.methods() {
                let traffic = Traffic::of(&format!("/{}/{}", service.full_name(), method.name()));
                assert_eq!(matches!(traffic, Traffic::Stream(_)), method.is_server_streaming(), "{method:?}");
            }
        }
    }
}
