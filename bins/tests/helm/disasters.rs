//! The procedures of docs/operating/kubernetes-recovery.md for a lost majority and for a lost cluster.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::common::single::Single;
use crate::common::{Process, RAFTKV, eventually, raftkv, run};
use crate::pods::{Pods, ip};
use crate::{ADDITIONS, SECURE, succeeds};

/// Waits until the newest backup of a pod has this many keys.
fn wait_for_backup(pods: &Pods, pod: usize, keys: u64) {
    run(eventually("a backup has the keys", || async {
        let files = std::fs::read_dir(pods.volume(pod, "backups")).unwrap().map(|file| file.unwrap().path());
        files.filter(|file| file.extension() == Some("snap".as_ref())).max().is_some_and(|newest| {
            let status = raftkv(&["snapshot", "status", "--json", newest.to_str().unwrap()], "");
            serde_json::from_slice::<serde_json::Value>(&status.stdout).unwrap()["keys"] == keys
        })
    }));
}

/// The value `restore` as the log of a pod without data proposes it.
fn proposed_restore(pods: &Pods, pod: usize) -> String {
    let proposed = pods.wait_for_log(pod, "set --restore ");
    let (name, file) = proposed.split_once(':').unwrap();
    format!("--set=restore={name}:/var/backups/raftkv/{}", Path::new(file).file_name().unwrap().display())
}

fn expect_waiting(pods: &Pods) {
    for pod in 0..3 {
        pods.wait_for_log(pod, "waiting for a cluster to join");
        assert!(pods.page(pod, "/metrics").unwrap().contains("\netcd_server_has_leader 0\n"));
    }
}

/// Each pod has its own backups, so only one has the file.
#[test]
fn a_lost_cluster_waits_and_is_restored_by_one_value() {
    let mut pods = Pods::installed(&[SECURE]);
    pods.client.put("a", "saved");
    (0..3).for_each(|pod| wait_for_backup(&pods, pod, 1));
    pods.lose_volumes(&[0, 1, 2]);
    expect_waiting(&pods);
    let restore = proposed_restore(&pods, 1);
    pods.upgrade(&[SECURE, &restore]);
    pods.restart(1);
    pods.settle();
    assert_eq!(pods.client.keys(), ["a"]);

    // The value is left on. Its pod loses its volume while the others are down, and must wait for them.
    pods.client.put("b", "later");
    pods.running.clear();
    pods.lose_volumes(&[1]);
    pods.wait_for_log(1, "before a cluster is formed; kv-raftkv-0 does not answer");
    [0, 2].into_iter().for_each(|pod| pods.start(pod));
    pods.settle();
    assert_eq!(pods.client.keys(), ["a", "b"]);

    // After the next disaster, it names an old file.
    wait_for_backup(&pods, 1, 2);
    pods.lose_volumes(&[0, 1, 2]);
    let newer = pods.wait_for_log(1, "is not restored, because ");
    let newer = Path::new(&newer).file_name().unwrap().display();
    pods.upgrade(&[SECURE, &format!("--set=restore=kv-raftkv-1:/var/backups/raftkv/{newer}")]);
    pods.settle();
    assert_eq!(pods.client.keys(), ["a", "b"]);
}

#[test]
fn a_lost_cluster_begins_empty_only_if_its_backups_are_abandoned() {
    let shared = "--set=backups.existingClaim=shared";
    let mut pods = Pods::installed(&[SECURE, shared]);
    pods.client.put("a", "saved");
    wait_for_backup(&pods, 0, 1);
    pods.lose_volumes(&[0, 1, 2]);
    expect_waiting(&pods);
    let cluster = pods.wait_for_log(0, "set --abandon ");
    pods.upgrade(&[SECURE, shared, &format!("--set=backups.abandon={{{cluster}}}")]);
    (0..3).for_each(|pod| pods.restart(pod));
    pods.settle();
    pods.client.put("b", "new");
    assert_eq!(pods.client.keys(), ["b"]);
}

#[test]
fn a_new_release_is_installed_from_a_backup_on_another_volume() {
    let mut pods = Pods::new();
    pods.client.user = Some("root:sesame");
    pods.upgrade(&[SECURE, ADDITIONS, "--set=replicaCount=1"]);
    pods.settle();
    pods.client.put("a", "saved");
    let file = pods.volume(0, "imports").join("backup.snap");
    succeeds(&pods.client.run(&["snapshot", "save", file.to_str().unwrap()]));

    // A single member has nobody to wait for, so it exits.
    wait_for_backup(&pods, 0, 1);
    pods.lose_volumes(&[0]);
    pods.wait_for_log(0, "raftkv: kv-raftkv-0 has no data, but there are backups");
    pods.running.clear();

    pods.upgrade(&[SECURE, ADDITIONS, "--set=restore=kv-raftkv-2:/imports/backup.snap"]);
    pods.settle();
    assert_eq!(pods.client.keys(), ["a"]);
}

/// Starts this pod before the others, as after a power cut, and waits until it runs without a majority.
fn restart_all_with_one_early(pods: &mut Pods, early: usize) -> String {
    pods.running.clear();
    pods.start(early);
    let cluster = running_cluster(pods, early);
    (0..3).filter(|pod| *pod != early).for_each(|pod| pods.start(pod));
    pods.settle();
    cluster
}

fn running_cluster(pods: &Pods, pod: usize) -> String {
    let id = pods.wait_for_log(pod, "running id=");
    pods.wait_for_log(pod, &format!("running id={id} cluster="))
}

fn wait_for_key(pods: &Pods, pod: usize, key: &str) {
    let own = ["get", key, "--serializable", "--endpoints", &format!("{}:2379", ip(pod))];
    run(eventually("the pod has the key", || async { pods.client.run(&own).status.success() }));
}

#[test]
fn one_pod_recovers_from_a_lost_majority_once() {
    let mut pods = Pods::installed(&[SECURE]);
    pods.client.put("a", "kept");
    wait_for_key(&pods, 1, "a");
    pods.lose_volumes(&[0, 2]);
    let old = running_cluster(&pods, 1);
    let recover = format!("--set=recover=kv-raftkv-1:{old}");
    pods.upgrade(&[SECURE, &recover]);
    pods.restart(1);
    pods.settle();
    let recovered = running_cluster(&pods, 1);
    assert_ne!(recovered, old);
    pods.client.put("b", "later");

    // The value is removed, and comes back.
    pods.upgrade(&[SECURE]);
    pods.restart(1);
    pods.settle();
    pods.upgrade(&[SECURE, &recover]);
    assert_eq!(restart_all_with_one_early(&mut pods, 1), recovered);

    // It is set for a healthy cluster, and left on.
    pods.upgrade(&[SECURE, &format!("--set=recover=kv-raftkv-1:{recovered}")]);
    pods.restart(1);
    pods.wait_for_log(1, "--recover is refused");
    assert_eq!(restart_all_with_one_early(&mut pods, 1), recovered);
    assert_eq!(pods.client.keys(), ["a", "b"]);
}

/// The procedure of 0.2.0. One of the lost volumes returns.
#[test]
fn pods_recover_with_the_flag_on_all_of_them() {
    let mut pods = Pods::installed(&[SECURE]);
    pods.client.put("a", "kept");
    wait_for_key(&pods, 1, "a");
    pods.running.clear();
    std::fs::remove_dir_all(pods.volume(0, "data")).unwrap();
    pods.apply(&[SECURE, "--set=extraArgs={--force-new-cluster}"]);
    (0..2).for_each(|pod| pods.start(pod));
    // It is not ready before the third pod votes.
    pods.wait_for_log(1, "is not ready until 3 members vote");
    pods.running.clear();
    pods.upgrade(&[SECURE]);
    pods.settle();
    assert_eq!(pods.client.keys(), ["a"]);
}

#[test]
fn the_program_refuses_options_that_cannot_work() {
    let node = Single::new();
    let (empty, long) = (node.path("empty"), node.path("long"));
    std::fs::write(&empty, "\n").unwrap();
    std::fs::write(&long, "x".repeat(73)).unwrap();
    let list = format!("--initial-cluster=default=http://{}", node.peer);
    let cases: [(&[&str], _); 7] = [
        (&["--guard-backups"], "need --self-healing"),
        (&["--restore=backup.snap"], "the name of a member, a colon"),
        (&["--recover=default:7"], "32 hexadecimal digits"),
        (&["--self-healing", &list, "--restore=other:backup.snap"], "other, which is not listed"),
        (&["--self-healing", &list, &format!("--restore=default:{}", node.path("none"))], "check the path"),
        (&["--root-password-file", &empty], "has 0 bytes"),
        (&["--root-password-file", &long], "has 73 bytes"),
    ];
    for (options, why) in cases {
        let mut serve = Command::new(RAFTKV);
        serve.args(["serve", "--data-dir", &node.path("data"), "--stop-with-stdin"]).args(options);
        serve.args(["--listen-peer-urls", &format!("http://{}", node.peer)]);
        for flag in ["listen", "advertise"] {
            serve.arg(format!("--{flag}-client-urls=http://{}", node.client));
        }
        let mut process =
            Process { child: serve.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap() };
        run(eventually(why, || std::future::ready(process.child.try_wait().unwrap().is_some())));
        let log = std::io::read_to_string(process.child.stderr.take().unwrap()).unwrap();
        assert!(log.contains(why) && !process.child.wait().unwrap().success(), "{options:?}: {log}");
    }
}
