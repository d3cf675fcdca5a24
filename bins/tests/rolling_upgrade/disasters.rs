//! Self-healing and recovery with the command lines and directories of earlier releases.

use std::path::PathBuf;

use super::{Release, V0_2, V0_3};
use crate::common::pods::Pods;
use crate::common::{RAFTKV, code, stderr, stdout};

fn program(release: &Release) -> PathBuf {
    release.command().get_program().into()
}

impl Pods {
    fn put(&self, key: &str) {
        self.wait(key, || (code(&self.raftkv(&["put", key, key])) == 0).then_some(()));
    }

    fn expect_keys(&self, keys: &[&str]) {
        for key in keys {
            assert_eq!(stdout(&self.raftkv(&["get", key])).trim_end(), *key);
        }
    }

    fn upgrade(&mut self, pod: usize, more: &[&str]) {
        (self.processes[pod], self.program) = (None, RAFTKV.into());
        self.start(pod, more);
        self.wait_for_voters(3, &[]);
    }

    fn lead(&self, pod: usize) {
        self.wait("it leads", || {
            self.raftkv(&["leader", "transfer", &format!("m{pod}")]);
            (self.member(pod)["leader"] == true).then_some(())
        });
    }

    fn replace(&mut self, pod: usize, program: PathBuf) {
        let former = self.member(pod);
        self.wipe(pod);
        self.program = program;
        self.start(pod, &[]);
        self.wait_for_voters(3, &[former]);
    }

    /// Stops all members, and keeps only the volume of the first. That of the second is in `old`.
    fn lose_majority(&mut self) {
        self.processes.fill_with(|| None);
        std::fs::rename(self.volume(1), self.dir.path().join("old")).unwrap();
        self.wipe(2);
    }
}

#[test]
fn this_release_and_0_3_heal_members_of_each_other() {
    heal_each_other(&V0_3);
}

#[test]
#[ignore = "full tier"]
fn this_release_and_0_2_heal_members_of_each_other() {
    heal_each_other(&V0_2);
}

fn heal_each_other(release: &Release) {
    let mut pods = Pods::started_of(program(release), &["--self-healing"]);
    pods.put("before");
    pods.upgrade(0, &[]);
    pods.lead(1);
    pods.replace(2, RAFTKV.into());
    pods.lead(0);
    pods.replace(1, program(release));
    pods.upgrade(1, &[]);
    pods.expect_keys(&["before"]);
}

#[test]
#[ignore = "full tier"]
fn a_cluster_that_0_2_has_recovered_is_upgraded_heals_and_is_recovered_again() {
    let mut pods = Pods::started_of(program(&V0_2), &["--self-healing"]);
    pods.lead(0);
    pods.put("before");
    pods.lose_majority();
    pods.start(0, &["--force-new-cluster"]);
    pods.put("recovered");
    (1..3).for_each(|pod| pods.start(pod, &[]));
    pods.wait_for_voters(3, &[]);

    // The flag was left on.
    pods.upgrade(0, &["--force-new-cluster"]);
    assert!(pods.log(0).contains("--force-new-cluster is ignored"), "{}", pods.log(0));
    (1..3).for_each(|pod| pods.upgrade(pod, &[]));
    pods.wait("the upgrade is finished", || (code(&pods.raftkv(&["upgrade", "finish"])) == 0).then_some(()));
    pods.replace(2, RAFTKV.into());

    // Nobody knows which writes of the old volume the recovery lacks.
    let former = pods.member(1);
    pods.wipe(1);
    std::fs::rename(pods.dir.path().join("old"), pods.volume(1)).unwrap();
    pods.start(1, &[]);
    assert!(pods.refusal(1).contains("it is unknown which writes it lacks"), "{}", pods.log(1));
    pods.wipe(1);
    pods.start(1, &[]);
    pods.wait_for_voters(3, &[former]);

    pods.lead(0);
    pods.put("upgraded");
    pods.lose_majority();
    let recovered = crate::common::raftkv(&["recover", pods.volume(0).to_str().unwrap(), "--apply"], "");
    assert_eq!(code(&recovered), 0, "{}", stderr(&recovered));
    (0..3).for_each(|pod| pods.start(pod, &[]));
    pods.wait_for_voters(3, &[]);
    pods.expect_keys(&["before", "recovered", "upgraded"]);
}

#[test]
fn a_directory_that_0_3_has_recovered_starts_but_not_beside_its_working_cluster() {
    start_recovered_directory(&V0_3);
}

#[test]
#[ignore = "full tier"]
fn a_directory_that_0_2_has_recovered_starts_but_not_beside_its_working_cluster() {
    start_recovered_directory(&V0_2);
}

fn start_recovered_directory(release: &Release) {
    let mut pods = Pods::started_of(program(release), &["--self-healing"]);
    pods.lead(0);
    pods.put("before");
    pods.processes.fill_with(|| None);
    let recovered = release.command().arg("recover").arg(pods.volume(0)).arg("--apply").output().unwrap();
    assert_eq!(code(&recovered), 0, "{}", stderr(&recovered));
    (1..3).for_each(|pod| pods.start(pod, &[]));
    pods.put("beside");
    pods.program = RAFTKV.into();
    pods.start(0, &[]);
    assert!(pods.refusal(0).contains("has a majority and works"), "{}", pods.log(0));
    pods.expect_keys(&["before", "beside"]);

    (1..3).for_each(|pod| pods.wipe(pod));
    (0..3).rev().for_each(|pod| pods.start(pod, &[]));
    pods.wait_for_voters(3, &[]);
    pods.expect_keys(&["before"]);
}
