//! The operator recovers one member of a cluster that works.
//!
//! If the recovered member has every write, the others must join it by themselves. Otherwise a majority of them must keep its
//! data, and the advice in their message must bring the cluster back.

use kv::client::Writer;

use super::{Operator, PATIENCE_NS};
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::SECOND;

const NOTHING_DISCARDED: &str = "automation discards no acknowledged write";

impl Operator<'_> {
    /// No other client may write meanwhile.
    pub(super) async fn recover_by_mistake(&mut self) -> Result<(), Failure> {
        let mut random = Random::stream(self.context.seed, "mistaken recovery");
        let (chosen, is_stale) = (random.range(0..self.size), random.chance(600));
        // Every member gets the last writes.
        self.pass(3 * SECOND).await?;
        self.pods.stop(chosen);
        let mut missed = Vec::new();
        for key in
            (0..if is_stale { random.between(3, 60) } else { 0 }).map(|number| format!("k-missed-{number}"))
        {
            missed.extend(self.client.put(key.clone(), key.clone()).await.ok().map(|_| key));
        }
        self.acknowledged.lock().extend(missed.iter().cloned());
        if random.chance(500) {
            // They forget what is committed.
            (0..self.size).for_each(|pod| self.pods.stop(pod));
        }
        let recovered = self.pods.recover(chosen, random.next_u64());
        recovered.map_err(|error| Failure::new(NOTHING_DISCARDED, format!("the recovery fails: {error}")))?;
        (0..self.size).for_each(|pod| self.pods.start(pod));
        if !is_stale {
            return self.settle().await;
        }
        self.pass(PATIENCE_NS).await?;
        let (kept, joined): (Vec<_>, Vec<_>) =
            (0..self.size).partition(|pod| self.pods.has_first_cluster(*pod));
        let Some(lost) = missed.first() else { return Ok(()) };
        if kept.len() <= self.size / 2 {
            let text = format!(
                "the recovered p{chosen} lacks {lost}, but only the pods {kept:?} have kept their data"
            );
            return Err(Failure::new(NOTHING_DISCARDED, text));
        }
        (0..self.size).for_each(|pod| self.pods.stop(pod));
        joined.into_iter().for_each(|pod| drop(self.pods.swap_volume(pod, None)));
        (0..self.size).for_each(|pod| self.pods.start(pod));
        self.settle().await
    }
}
