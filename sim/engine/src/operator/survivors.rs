//! An operator recovers from a survivor that lacks something: the last writes, or the entry that has added it.

use raft::supervisor::decide::Bootstrap;

use super::pods::PODS;
use super::{Operator, PATIENCE_NS, Service};
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::{HEAL_NS_MAX, MILLISECOND, SECOND};

/// A part of the message with which a recovery is refused beside a better survivor.
const SURVIVOR_AHEAD: &str = "recover that member instead";
/// The library gives only the reason.
const SURVIVOR_AHEAD_IN_LIBRARY: &str = "runs and has a more up-to-date log";
const RECOVERED_ALREADY: &str = "has recovered this cluster already";

impl<S: Service> Operator<'_, S> {
    pub(super) async fn force_stale(&mut self) -> Result<(), Failure> {
        if self.size < PODS {
            self.grow().await?;
            self.settle().await?;
        }
        let order = self.shuffled();
        let stale = order[0];
        let ahead = order[1];
        self.pods.stop(stale);
        self.wait_for_leader(&order[1..]).await?;
        self.pass(PATIENCE_NS / 2).await?;
        self.keys_of(ahead).await?;
        self.wipe(&order[2..]);
        self.keep_only(&[ahead]);
        self.pass(PATIENCE_NS / 2).await?;

        let cluster = self.pods.cluster(stale);
        self.pods.allow_exits(&[SURVIVOR_AHEAD, SURVIVOR_AHEAD_IN_LIBRARY]);
        self.pods.configure(stale, |it| it.is_forced = true);
        self.pods.start(stale);
        let has_recovered = || self.pods.cluster(stale) != cluster;
        self.wait("a forced member decides", || has_recovered() || self.pods.last_exit(stale).is_some())
            .await?;
        if has_recovered() {
            let text = format!("p{stale} has recovered, although p{ahead} runs and has later writes");
            return Err(Failure::new("no member recovers beside a better survivor", text));
        }

        self.stop_all();
        self.recover(&[ahead])?;
        if Random::stream(self.context.seed, "a flag that stays on after a recovery").chance(500) {
            self.force_beside_recovered(stale, ahead).await?;
        }
        self.pods.configure(stale, |it| it.is_forced = false);
        self.wipe(&[stale]);
        self.start_all();
        Ok(())
    }

    /// A forced member meets the recovered one, and is refused. That one is down at its next start.
    async fn force_beside_recovered(&self, forced: usize, recovered: usize) -> Result<(), Failure> {
        let cluster = self.pods.cluster(forced);
        // A start without the flag makes it count again.
        self.pods.configure(forced, |it| it.is_forced = false);
        self.pods.start(forced);
        self.pass(3 * SECOND).await?;
        self.pods.stop(forced);
        self.pods.configure(forced, |it| it.is_forced = true);

        self.pods.allow_exit(RECOVERED_ALREADY);
        self.pods.start(recovered);
        self.wait_for_leader(&[recovered]).await?;
        self.pods.start(forced);
        let is_refused = || self.pods.last_exit(forced).is_some_and(|it| it.contains(RECOVERED_ALREADY));
        self.wait("a forced member decides", is_refused).await?;
        self.pods.stop(recovered);
        self.pass(PATIENCE_NS).await?;
        if self.pods.cluster(forced) != cluster {
            let text = format!("p{forced} has recovered, although it has met the recovered p{recovered}");
            return Err(Failure::new("no member recovers beside a better survivor", text));
        }
        Ok(())
    }

    /// The snapshot is from before the joiner was added, so its files may not say where it is.
    pub(super) async fn recover_joiner(&mut self) -> Result<(), Failure> {
        let order = self.shuffled();
        let joiner = order[0];
        self.prepare_restore(order[1]).await?;
        self.start_all();
        let end_ns = self.context.time.now_ns() + HEAL_NS_MAX;
        while self.status(joiner).await.is_none_or(|it| it.snapshot.is_none()) {
            if self.context.time.now_ns() >= end_ns {
                return Err(Failure::new("the listed pods become the voters", self.describe()));
            }
            self.context.time.sleep(MILLISECOND).await;
            self.pods.watch();
        }
        self.cut_off(joiner, true);
        self.pass(SECOND).await?;
        self.stop_all();
        self.cut_off(joiner, false);
        self.wipe(&order[1..]);
        self.keep_only(&[joiner]);
        order.iter().for_each(|pod| self.pods.configure(*pod, |it| it.founding = (Bootstrap::WithAll, None)));
        self.recover(&[joiner])?;
        self.start_all();
        Ok(())
    }
}
