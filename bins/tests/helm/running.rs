//! Changes to a cluster that keeps its majority.

use crate::common::{eventually, run, stderr};
use crate::pods::{Pods, Writer, ip};
use crate::{ADDITIONS, SECURE, items, succeeds, text};

#[test]
fn pods_survive_deleted_volumes_and_scaling_without_a_command() {
    let mut pods = Pods::installed(&[SECURE]);
    let writer = Writer::start(&pods.client);
    for pod in 0..3 {
        pods.lose_volumes(&[pod]);
        pods.settle();
    }
    // The second time, pods 3 and 4 find the volumes of removed members.
    for replicas in [5, 3, 5] {
        pods.upgrade(&[SECURE, &format!("--set=replicaCount={replicas}")]);
        pods.settle();
    }
    writer.expect_nothing_lost();
    run(eventually("a backup is reported", || async {
        let files = std::fs::read_dir(pods.volume(0, "backups")).unwrap().count();
        files > 2
            && pods.page(0, "/metrics").is_some_and(|page| page.contains("\nraftkv_backup_age_seconds "))
    }));
}

#[test]
fn the_leader_is_in_the_preferred_zone() {
    let pods = Pods::installed(&[SECURE, "--set=leaderPriority.zone-2=2,leaderPriority.zone-0=0"]);
    run(eventually("zone-2 leads", || async {
        let status = pods.client.json(&["status"]);
        let of =
            |field: &str| items(&status["nodes"]).iter().map(|node| node[field].clone()).collect::<Vec<_>>();
        of("leader_priority") == [0, 1, 2]
            && of("role")[2] == "leader"
            && status["zones"][2]["is_loss_survived"] == true
    }));
}

#[test]
fn tls_for_peers_is_turned_on_and_off_under_writes() {
    let clients = "--set=tls.clients.secretName=c";
    let prepared = [clients, "--set=tls.peers.secretName=p,tls.peers.prepareOnly=true"];
    let mut pods = Pods::installed(&[clients]);
    let writer = Writer::start(&pods.client);
    let steps: [(&[&str], _); 4] = [
        (&prepared, "http://"),
        (&[clients, "--set=tls.peers.secretName=p"], "https://"),
        (&prepared, "http://"),
        (&[clients], "http://"),
    ];
    for (values, scheme) in steps {
        pods.roll(values);
        writer.expect_progress();
        run(eventually(&format!("the members have {scheme}"), || async {
            let list = pods.client.json(&["member", "list"]);
            items(&list["members"]).iter().filter(|member| text(&member["peer"]).starts_with(scheme)).count()
                == 3
        }));
    }
    writer.expect_nothing_lost();
}

#[test]
fn root_gets_its_password_before_any_client_is_served() {
    let mut pods = Pods::new();
    let anonymous = pods.client.clone();
    let early = Writer::start(&anonymous);
    pods.client.user = Some("root:sesame");
    pods.upgrade(&[SECURE, ADDITIONS]);
    pods.settle();
    // Healing needs no user.
    pods.lose_volumes(&[1]);
    pods.settle();
    pods.client.put("key", "value");
    drop(early);
    assert_eq!(pods.client.keys(), ["key"]);
    for pod in 0..3 {
        let refused = anonymous.run(&["get", "key", "--endpoints", &format!("{}:2379", ip(pod))]);
        assert!(stderr(&refused).contains("permission denied"), "{}", stderr(&refused));
    }
    assert!(pods.log(0).starts_with('{'), "extraEnv sets the format of the log");
}

#[test]
fn a_running_cluster_gets_a_root_password() {
    let mut pods = Pods::installed(&[SECURE]);
    pods.client.put("key", "value");
    pods.roll(&[SECURE, ADDITIONS]);
    run(eventually("a client needs a user", || async {
        stderr(&pods.client.run(&["get", "key"])).contains("permission denied")
    }));
    pods.client.user = Some("root:sesame");
    pods.settle();
    assert_eq!(succeeds(&pods.client.run(&["get", "key"])), "value\n");
}
