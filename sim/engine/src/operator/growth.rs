//! The steps of an operator who loses a volume while a new cluster still grows to its list.

use raft::supervisor::decide::Bootstrap;

use super::ledger::Keys;
use super::{Operator, PATIENCE_NS, Service, pods};
use crate::report::Failure;
use crate::simulation::{HEAL_NS_MAX, MILLISECOND};

pub(super) const READY: &str = "ready means that the next member may fail";

impl<S: Service> Operator<'_, S> {
    /// All volumes are lost, and with them all writes but those in `saved`.
    pub(super) fn lose_volumes(&self, saved: &Keys) {
        self.wipe(&Vec::from_iter(0..self.size));
        self.pods.ledger(|ledger| ledger.keep_only(saved));
        self.pods.allow_another_cluster();
    }

    /// Loses all volumes, and gives all pods a `--restore` that names `restorer`.
    pub(super) async fn prepare_restore(&self, restorer: usize) -> Result<(), Failure> {
        let saved = self.save_backup().await?;
        self.lose_volumes(&saved);
        for pod in 0..self.size {
            let founding = if pod == restorer { Bootstrap::Restore } else { Bootstrap::Never };
            self.pods.configure(pod, |it| it.founding = (founding, None));
        }
        Ok(())
    }

    /// Only the first two pods reach each other for a while. One of them loses its volume as soon as any pod is ready.
    pub(super) async fn hurry_new_cluster(&mut self) -> Result<(), Failure> {
        let order = self.shuffled();
        let first = order[0];
        let slow = &order[2..];
        match self.random.below(3) {
            0 => self.lose_volumes(&Keys::new()),
            1 => self.prepare_restore(first).await?,
            _ => {
                self.stop_all();
                self.wipe(&order[1..]);
                self.keep_only(&[first]);
                self.recover(&[first])?;
            }
        }
        self.start_all();
        self.wait("a cluster begins", || self.pods.raft(first).is_some()).await?;
        slow.iter().for_each(|pod| self.cut_off(*pod, true));

        let is_ready = |pod: &usize| self.pods.configure(*pod, |it| it.is_ready);
        let end_ns = self.context.time.now_ns() + self.random.below(PATIENCE_NS) + MILLISECOND;
        self.wait(READY, || order.iter().any(is_ready) || self.context.time.now_ns() >= end_ns).await?;
        slow.iter().for_each(|pod| self.cut_off(*pod, false));
        self.wait(READY, || order.iter().any(is_ready)).await?;

        let lost = *self.random.pick(&order[..2]);
        for pod in order.iter().copied().filter(is_ready) {
            self.context.note(&format!(
                "p{pod} reports that it is ready, so the cluster must bear the loss of any one volume"
            ));
        }
        self.wipe(&[lost]);
        self.pods.start(lost);
        if !self.settles_within(HEAL_NS_MAX).await? {
            return Err(Failure::new(READY, self.describe()));
        }
        self.remove_restore_option();
        Ok(())
    }

    /// The recovered member loses its volume just after a joiner has moved its files aside. All pods now look empty, and must not bootstrap.
    pub(super) async fn lose_recovered(&mut self) -> Result<(), Failure> {
        let order = self.shuffled();
        let recovered = order[0];
        let joiner = order[1];
        self.pods.stop(joiner);
        self.pass(PATIENCE_NS / 2).await?;
        // An earlier step may have left it far behind. A read waits until it has all that is committed.
        self.keys_of(recovered).await?;
        self.stop_all();
        self.wipe(&order[2..]);
        self.keep_only(&[recovered]);
        self.recover(&[recovered])?;
        self.pods.start(recovered);
        self.wait("a recovered member starts", || self.pods.raft(recovered).is_some()).await?;
        self.pods.start(joiner);
        self.wait("a member that was behind joins a recovery", || self.pods.cluster(joiner).is_none())
            .await?;

        self.stop_all();
        let volume = self.pods.swap_volume(recovered, None);
        self.start_all();
        self.pass(PATIENCE_NS).await?;
        self.stop_all();
        self.pods.allow_exit("has a folder removed-*");
        order.iter().for_each(|pod| self.pods.configure(*pod, |it| it.heals = !S::HAS_FLAGS));
        self.start_all();
        self.pass(PATIENCE_NS / 2).await?;
        self.stop_all();
        self.pods.expect_no_exit();
        order.iter().for_each(|pod| self.pods.configure(*pod, |it| it.heals = true));
        self.pods.swap_volume(recovered, Some(volume));
        self.start_all();
        Ok(())
    }

    /// The operator restores a backup by hand on `pod`, while another member is set to restore one.
    async fn expect_no_restore_beside_backup(&self, pod: usize) -> Result<(), Failure> {
        self.pods.configure(pod, |it| it.founding.0 = Bootstrap::Never);
        self.start_restored(pod);
        self.start_all();
        self.pass(PATIENCE_NS).await?;
        if (0..self.size).any(|pod| self.pods.cluster(pod).is_some()) {
            return Err(Failure::new("a restore waits beside another backup", self.describe()));
        }
        self.wipe(&[pod]);
        Ok(())
    }

    /// The others forget the cluster in a power cut, so the backup is restored again. That must undo no acknowledged write.
    pub(super) async fn lose_restorer(&mut self) -> Result<(), Failure> {
        let restorer = self.random.range(0..self.size);
        self.prepare_restore(restorer).await?;
        if S::HAS_FLAGS && restorer == 0 {
            self.expect_no_restore_beside_backup(1).await?;
        }
        self.start_all();
        self.wait("a backup is restored", || self.pods.raft(restorer).is_some()).await?;
        self.cut_off(restorer, true);
        self.pass_up_to(PATIENCE_NS).await?;
        if self.random.chance(500) {
            // Its list is being rewritten.
            self.pods.set_list(restorer, pods::list_of_only(restorer));
            self.pass(PATIENCE_NS / 3).await?;
            self.pods.set_list(restorer, pods::list(self.size));
        }
        self.stop_all();
        self.wipe(&[restorer]);
        self.cut_off(restorer, false);
        self.pods.allow_another_cluster();
        self.start_all();
        self.settle().await?;
        self.remove_restore_option();
        Ok(())
    }
}
