//! An operator starts a pod with a copy of another member's volume.

use super::{Operator, PATIENCE_NS, Service, pods};
use crate::report::Failure;

const ONE_PROCESS: &str = "a member runs only once";

/// A part of the message with which a copy halts, or is refused.
const COPY: &str = "another copy of this data directory";

impl<S: Service> Operator<'_, S> {
    /// The copy halts, and stays halted when its original stops.
    pub(super) async fn copy_volume(&mut self) -> Result<(), Failure> {
        let order = self.shuffled();
        let original = order[0];
        let other = order[1];
        // This stops the original.
        let copy = self.pods.copy_volume(original);
        self.pods.start(original);
        self.settle().await?;
        let volume = self.pods.swap_volume(other, Some(copy));
        if self.random.chance(500) {
            // As on a machine from which the member has moved away.
            let mut list = pods::list(self.size);
            list.remove(&pods::name(original));
            self.pods.set_list(other, list);
        }
        let heals = !S::HAS_FLAGS || self.random.chance(500);
        self.pods.configure(other, |it| it.heals = heals);
        self.pods.allow_exit(COPY);
        self.start_copy(original, other).await?;

        self.wait(ONE_PROCESS, || self.pods.halt_marker(other).is_some()).await?;
        self.expect_undisturbed(&[original])?;
        self.pods.stop(original);
        self.expect_no_start(original, other).await?;

        self.pods.swap_volume(other, Some(volume));
        self.pods.set_list(other, pods::list(self.size));
        self.pods.configure(other, |it| it.heals = true);
        self.start_all();
        Ok(())
    }

    /// A copy may run only if it reaches nobody at its start.
    async fn start_copy(&mut self, original: usize, copy: usize) -> Result<(), Failure> {
        self.pods.note(&format!("the volume of p{copy} is a copy of that of p{original}"));
        if self.random.chance(600) {
            self.pods.start(copy);
            return self.expect_no_start(original, copy).await;
        }
        self.cut_off(copy, true);
        self.pods.start(copy);
        self.pass(PATIENCE_NS / 2).await?;
        self.cut_off(copy, false);
        Ok(())
    }

    async fn expect_no_start(&self, original: usize, copy: usize) -> Result<(), Failure> {
        let end_ns = self.context.time.now_ns() + PATIENCE_NS / 2;
        while self.context.time.now_ns() < end_ns {
            self.pass(1).await?;
            if self.pods.raft(copy).is_some() {
                let text = format!(
                    "p{copy} has started from a copy of the volume of p{original}: {}",
                    self.describe()
                );
                return Err(Failure::new(ONE_PROCESS, text));
            }
        }
        Ok(())
    }
}
