//! An operator starts a pod with a copy of another member's volume.

use super::ledger::ONE_CLUSTER;
use super::mistakes::CONFLICT;
use super::{Operator, PATIENCE_NS, Service};
use crate::report::Failure;

impl<S: Service> Operator<'_, S> {
    /// The copy halts, and stays halted when its original stops.
    pub(super) async fn copy_volume(&mut self) -> Result<(), Failure> {
        let order = self.shuffled();
        let (original, other) = (order[0], order[1]);
        // This stops the original.
        let copy = self.pods.copy_volume(original);
        self.pods.start(original);
        self.settle().await?;
        let volume = self.pods.swap_volume(other, Some(copy));
        self.pods.allow_exit(CONFLICT);
        self.pods.start(other);
        self.pass(PATIENCE_NS).await?;
        self.expect_undisturbed(&[original])?;
        self.pods.stop(original);
        self.pass(PATIENCE_NS).await?;
        if self.pods.hold(other).is_none() || self.pods.raft(other).is_some() {
            let text = format!(
                "p{other} has a copy of the volume of p{original}, and has not halted\n  {}",
                self.describe()
            );
            return Err(Failure::new(ONE_CLUSTER, text));
        }
        self.pods.swap_volume(other, Some(volume));
        self.start_all();
        Ok(())
    }
}
