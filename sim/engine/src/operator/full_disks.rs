//! The steps of an operator who recovers while another program has filled some disks.

use super::mistakes::CONFLICT;
use super::{Operator, PATIENCE_NS, Service};
use crate::report::Failure;
use crate::simulation::SECOND;

impl<S: Service> Operator<'_, S> {
    fn set_full(&self, pods: &[usize], is_full: bool) {
        for &pod in pods {
            self.pods
                .note(&format!("the disk of p{pod} {}", if is_full { "is full" } else { "has space again" }));
            self.pods.configure(pod, |it| it.volume.disk.set_free(is_full.then_some(0)));
        }
    }

    /// A member that waits for space is not lost. The one that is asked to recover may lack the space to record that.
    pub(super) async fn force_beside_full_disks(&mut self) -> Result<(), Failure> {
        let order = self.shuffled();
        let majority = &order[..=self.size / 2];
        let forced = majority[0];
        let cluster = self.pods.cluster(forced);
        self.stop_all();
        let full = if self.random.chance(500) { majority } else { &majority[1..] };
        if self.random.chance(700) {
            // Without its store, a member needs space to start at all.
            self.pods.configure(majority[1], |it| it.volume.store = S::Store::default());
        }
        self.set_full(full, true);
        if self.random.chance(500) {
            self.pods.configure(forced, |it| it.recovers = cluster);
        } else {
            self.pods.allow_exit("majority");
            self.pods.configure(forced, |it| it.is_forced = true);
        }
        majority.iter().for_each(|pod| self.pods.start(*pod));
        self.pass(PATIENCE_NS).await?;
        if self.pods.cluster(forced) != cluster {
            return Err(Failure::new("no member recovers beside its majority", self.describe()));
        }
        self.set_full(full, false);
        self.pass(2 * SECOND).await?;
        self.pods.stop(forced);
        self.pods.configure(forced, |it| it.is_forced = false);
        self.pods.configure(forced, |it| it.recovers = None);
        self.start_all();
        Ok(())
    }

    /// The old members must stay halted when they have space again, and the recovered one is silent.
    pub(super) async fn halt_on_full_disks(&mut self) -> Result<(), Failure> {
        let order = self.shuffled();
        let recovered = order[0];
        let others = &order[1..];
        self.pods.stop(recovered);
        self.pass(2 * SECOND).await?;
        let written = || self.pods.ledger(|ledger| ledger.owed().len());
        let before = written();
        self.wait("a majority takes writes", || written() > before + 5).await?;
        self.stop_all();
        self.recover(&[recovered])?;
        self.pods.start(recovered);
        self.wait("a recovered member starts", || self.pods.raft(recovered).is_some()).await?;

        self.set_full(others, true);
        self.pods.allow_exit(CONFLICT);
        self.start_all();
        self.pass(PATIENCE_NS).await?;
        self.stop_all();
        self.set_full(others, false);
        let before = self.pods.ledger(|ledger| ledger.owed());
        others.iter().for_each(|pod| self.pods.start(*pod));
        self.pass(PATIENCE_NS).await?;
        if self.pods.ledger(|ledger| ledger.owed()) != before {
            return Err(Failure::new("a member that has halted stays halted", self.describe()));
        }
        let halted = others.iter().copied().filter(|pod| self.pods.halt_marker(*pod).is_some());
        let sides: Vec<usize> = halted.chain([recovered]).collect();
        let chosen = *self.random.pick(&sides);
        self.stop_all();
        self.wipe(&Vec::from_iter((0..self.size).filter(|pod| *pod != chosen)));
        self.keep_only(&[chosen]);
        if chosen != recovered {
            self.recover(&[chosen])?;
        }
        self.start_all();
        Ok(())
    }
}
