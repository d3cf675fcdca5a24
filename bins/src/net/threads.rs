//! Threads for the connections of clients.
//!
//! The process's own runtime has one thread, for consensus and the connections of members. A second runtime accepts the
//! connections of clients, so their sockets, TLS, HTTP/2 and requests all stay on its threads.

use std::io;
use std::num::NonZeroUsize;
use std::sync::Arc;

use raft::clock::BoxFuture;
use raft::net::{BoxStream, Listener, Net, SharedNet};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;

/// More threads than this would only wait for the one of consensus.
const DEFAULT_THREADS_MAX: usize = 8;

/// With two cores, the log and the store already keep the second one busy, and passing requests between threads only costs.
fn default_threads(cores: usize) -> usize {
    if cores <= 2 { 0 } else { (cores - 1).min(DEFAULT_THREADS_MAX) }
}

/// Makes `net` serve its connections on this many threads, by default as many as suit the machine. With 0, they stay on the
/// current runtime.
pub(crate) fn on_threads(net: SharedNet, threads: Option<u64>) -> io::Result<SharedNet> {
    // This respects the affinity of the process and the CPU limit of its container.
    let cores = || std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let threads = threads.map_or_else(|| default_threads(cores()), |threads| threads as usize);
    if threads == 0 {
        return Ok(net);
    }
    let runtime =
        Builder::new_multi_thread().worker_threads(threads).thread_name("clients").enable_all().build()?;
    tracing::info!(threads, "clients are served on threads of their own");
    Ok(Arc::new(ThreadedNet { net, runtime: Some(runtime) }))
}

struct ThreadedNet {
    net: SharedNet,
    /// `None` only while this is dropped.
    runtime: Option<Runtime>,
}

impl Net for ThreadedNet {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<BoxStream>> {
        self.net.connect(address)
    }

    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        self.net.listen(address)
    }

    fn spawn_acceptor(&self, task: BoxFuture<'static, ()>) -> JoinHandle<()> {
        let _entered = self.runtime.as_ref().map(Runtime::enter);
        tokio::spawn(task)
    }
}

impl Drop for ThreadedNet {
    fn drop(&mut self) {
        // To wait for the threads is not allowed inside a runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_leaves_a_core_to_consensus() {
        assert_eq!([1, 2, 3, 4, 9, 64].map(default_threads), [0, 0, 2, 3, 8, 8]);
    }
}
