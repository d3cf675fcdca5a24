//! Renewals that wait until the checkpoint of their lease is cleared. The state machine answers them, and the server waits.

use raft::core::Reason;
use tokio::sync::watch;

/// The waiting renewals of one lease. Dropping it tells them that the leadership was lost.
#[derive(Default)]
pub(crate) struct Renewals(watch::Sender<Option<Result<(), Reason>>>);

impl Renewals {
    pub(crate) fn join(&self) -> PendingRenewal {
        PendingRenewal(self.0.subscribe())
    }

    pub(crate) fn answer(&self, outcome: Result<(), Reason>) {
        self.0.send_replace(Some(outcome));
    }
}

/// A renewal that must not be acknowledged yet.
#[derive(Debug)]
pub(crate) struct PendingRenewal(watch::Receiver<Option<Result<(), Reason>>>);

impl PendingRenewal {
    /// Waits until the renewal holds under every later leader.
    pub(crate) async fn replicated(mut self) -> Result<(), Reason> {
        let outcome = self.0.wait_for(Option::is_some).await.ok().and_then(|outcome| outcome.clone());
        outcome.unwrap_or(Err(Reason::LeadershipLost))
    }
}
