//! A self-healing member gives up its data for a recovered cluster only if that has all of its writes.

use raft::disk::RealDisk;
use raft::identity;

use super::*;

impl Pods {
    pub(super) fn put(&self, key: &str) {
        let put = self.raftkv(&["put", key, "v"]);
        assert_eq!(code(&put), 0, "{}", stderr(&put));
    }

    pub(super) fn expect_key(&self, key: &str) {
        assert_eq!(stdout(&self.raftkv(&["get", key])), "v\n");
    }

    /// Waits until each of the three has applied all writes, and kills them.
    pub(super) fn kill_when_equal(&mut self, key: &str) {
        for endpoint in &self.endpoints()[..3] {
            let get = || raftkv(&["get", key, "--serializable", "--endpoints", endpoint], "");
            self.wait("the member has the key", || (stdout(&get()) == "v\n").then_some(()));
        }
        self.processes.fill_with(|| None);
    }

    /// Returns the id of the new cluster.
    pub(super) fn recover(&self, pod: usize) -> u128 {
        let output = raftkv(&["recover", "--apply", self.volume(pod).to_str().unwrap()], "");
        assert_eq!(code(&output), 0, "{}", stderr(&output));
        self.cluster(pod)
    }

    pub(super) fn cluster(&self, pod: usize) -> u128 {
        identity::load(&RealDisk, &self.volume(pod)).unwrap().unwrap().cluster.unwrap().cluster
    }

    /// Starts a recovered pod and the old ones, and expects that those stop for this reason with their data.
    fn expect_conflict(&mut self, recovered: usize, old: [usize; 2], reason: &str) {
        let cluster = self.cluster(old[0]);
        self.start(recovered, &[]);
        self.wait("it serves", || (self.members().len() == 1).then_some(()));
        old.into_iter().for_each(|pod| self.start(pod, &[]));
        for pod in old {
            let message = self.refusal(pod);
            assert!(
                message.contains("stops with its data in place") && message.contains(reason),
                "{message}"
            );
            assert!(self.cluster(pod) == cluster && self.volume(pod).join("logs").exists());
        }
    }
}

#[test]
fn a_recovery_from_a_stale_member_stops_the_others_and_their_writes_can_be_kept() {
    let mut pods = Pods::started(&["--self-healing"]);
    pods.processes[2] = None;
    pods.put("acknowledged");
    // After a crash, they do not know that the write is committed.
    pods.processes.fill_with(|| None);
    pods.recover(2);
    pods.expect_conflict(2, [0, 1], "may have later writes");

    // As the message advises.
    pods.wipe(2);
    (0..3).for_each(|pod| pods.start(pod, &[]));
    pods.wait_for_voters(3, &[]);
    pods.expect_key("acknowledged");
}

#[test]
fn old_members_join_a_recovered_cluster_that_has_their_writes() {
    let mut pods = Pods::started(&["--self-healing"]);
    pods.put("k");
    pods.kill_when_equal("k");
    let cluster = pods.recover(2);
    pods.start(2, &[]);
    pods.expect_key("k");
    // Without its list, an old member cannot join, but must remember that it is fenced.
    pods.start(0, &["--initial-cluster-file=absent"]);
    pods.refusal(0);
    assert!(pods.volume(0).join("CONFLICT").exists(), "{}", pods.log(0));
    (0..2).for_each(|pod| pods.start(pod, &[]));
    pods.wait("they move their files", || {
        (0..2).all(|pod| pods.volume(pod).join(format!("removed-{}/logs", pod + 1)).exists()).then_some(())
    });
    pods.wait_for_voters(3, &[]);
    assert_eq!([0, 1].map(|pod| pods.cluster(pod)), [cluster; 2]);
    pods.expect_key("k");
}

#[test]
fn old_members_keep_their_data_if_the_point_of_the_recovery_is_unknown() {
    let mut pods = Pods::started(&["--self-healing"]);
    pods.put("k");
    pods.kill_when_equal("k");
    pods.recover(2);
    // As 0.2.0 draws it.
    let mut recovered = identity::load(&RealDisk, &pods.volume(2)).unwrap().unwrap();
    let record = recovered.cluster.as_mut().unwrap();
    record.cluster = raft::lineage::successor(pods.cluster(0), 7);
    recovered.incarnation += 1;
    record.members.values_mut().for_each(|founder| founder.incarnation += 1);
    identity::store(&RealDisk, &pods.volume(2), &recovered).unwrap();
    pods.expect_conflict(2, [0, 1], "it is unknown which writes it lacks");
}

#[test]
fn an_abandoned_recovery_with_the_higher_id_does_not_stop_the_one_in_use() {
    let mut pods = Pods::started(&["--self-healing"]);
    pods.put("k");
    pods.kill_when_equal("k");
    let is_second_higher = raft::lineage::supersedes(pods.recover(2), pods.recover(1));
    let (used, abandoned) = if is_second_higher { (1, 2) } else { (2, 1) };
    pods.wipe(0);
    [used, 0].into_iter().for_each(|pod| pods.start(pod, &[]));
    pods.wait("two members vote", || {
        (pods.members().iter().filter(|member| member["role"] == "voter").count() == 2).then_some(())
    });
    pods.put("acknowledged");
    pods.processes[0] = None;
    pods.start(abandoned, &[]);
    // A member without a majority asks the listed addresses about itself, every two to four seconds.
    run(sleep_ms(7_000));
    pods.processes[abandoned] = None;
    assert!(!pods.log(used).contains("was removed"), "{}", pods.log(used));
    pods.start(0, &[]);
    pods.expect_key("acknowledged");
}
