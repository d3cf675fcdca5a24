//! A restored or recovered cluster begins with one voter, and grows to its list.

use super::*;

impl Pods {
    fn readiness(&self, pod: usize) -> (u16, String) {
        let answer = http(&self.endpoints()[pod], "GET /readyz", "", "");
        (answer.status, answer.body)
    }

    fn wait_for_log(&self, pod: usize, text: &str) {
        self.wait(text, || self.log(pod).contains(text).then_some(()));
    }

    /// Saves a backup with the key `k`. Returns the option with which the first pod restores it.
    fn restore_option(&self) -> String {
        self.put("k");
        let file = self.dir.path().join("backup").display().to_string();
        assert_eq!(code(&self.raftkv(&["snapshot", "save", &file])), 0);
        format!("--restore=m0:{file}")
    }
}

#[test]
fn a_single_survivor_is_ready_once_the_others_are_off_the_list() {
    let mut pods = Pods::started(&["--self-healing"]);
    let restore = pods.restore_option();
    pods.kill_when_equal("k");
    pods.recover(0);
    pods.start(0, &[]);
    pods.put("alone");
    let (status, reason) = pods.readiness(0);
    assert!(status == 503 && reason.contains("take them off the list"), "{reason}");

    // An option from an earlier restore does not keep a recovered member from taking writes.
    pods.processes[0] = None;
    pods.start(0, &[&restore]);
    pods.expect_key("alone");
    pods.put("with the option");

    pods.list(1);
    pods.wait("it is ready", || (pods.readiness(0).0 == 200).then_some(()));
    pods.list(3);
    pods.wait_for_log(0, "m1 is listed, but does not answer");
    run(sleep_ms(600));
    pods.put("later");
    assert_eq!(pods.readiness(0).0, 200, "a longer list takes no cluster out of service");
}

#[test]
fn no_backup_is_restored_beside_a_member_that_has_seen_a_cluster() {
    let mut pods = Pods::started(&["--self-healing"]);
    let restore = pods.restore_option();
    (1..3).for_each(|pod| pods.wipe(pod));
    for pod in 1..3 {
        // A slow founder has logged the same at its first start.
        let since = pods.log(pod).len();
        pods.start(pod, &[&restore]);
        pods.wait("it sees the cluster", || {
            pods.log(pod)[since..].contains("the cluster exists").then_some(())
        });
    }
    pods.wipe(0);
    pods.start(0, &[&restore]);
    pods.wait_for_log(0, "has seen one since it started");
    run(sleep_ms(2_500));
    assert!(!pods.log(0).contains("restores the backup"), "{}", pods.log(0));

    // As the message advises.
    (1..3).for_each(|pod| pods.processes[pod] = None);
    (1..3).for_each(|pod| pods.start(pod, &[&restore]));
    pods.wait_for_voters(3, &[]);
    pods.expect_key("k");
}
