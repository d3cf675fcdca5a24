//! Lets a benchmark clean up when it is told to stop.

use futures_util::future::select_all;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::{Failure, failure};

/// SIGINT and SIGTERM.
pub(crate) struct StopSignals([Signal; 2]);

impl StopSignals {
    pub(crate) fn new() -> Result<Self, Failure> {
        let listen = |kind| signal(kind).map_err(|e| failure("wait for signals", &e));
        Ok(Self([listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?]))
    }

    /// Runs `work`. Drops it and returns `None` if a signal comes first.
    pub(crate) async fn interrupt<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            _ = select_all(self.0.iter_mut().map(|signal| Box::pin(signal.recv()))) => None,
            result = Box::pin(work) => Some(result),
        }
    }
}
