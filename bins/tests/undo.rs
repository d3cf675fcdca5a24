//! The procedure of docs/operations.md for keys that were changed by mistake.

use crate::common::{Cluster, code, eventually, run, sleep_ms, stderr, stdout};
use kv::client::Writer;
use kv::command::{KeyRange, Put, Txn, TxnOperation};

fn keys(cluster: &Cluster) -> String {
    stdout(&cluster.raftkv(&["range"])).replace('\t', "=").replace('\n', " ")
}

fn revision(cluster: &Cluster, args: &[&str]) -> String {
    cluster.json(args)["revision"].to_string()
}

#[test]
fn undo_shows_its_plan_and_keeps_what_changes_meanwhile() {
    let cluster = Cluster::started();
    let lease = stdout(&cluster.raftkv(&["lease", "grant", "600"])).trim().to_owned();
    cluster.json(&["put", "app/lock", "held", "--lease", &lease]);
    let good = ["app/a", "app/b", "app/c", "other"].map(|key| revision(&cluster, &["put", key, "old"]));
    cluster.json(&["lease", "revoke", &lease]);
    cluster.json(&["del", "app/a"]);
    let bad = ["app/b", "app/c", "app/d", "other"].map(|key| revision(&cluster, &["put", key, "bad"]));
    let undo =
        |more: &[&str]| cluster.raftkv(&[&["undo", "--prefix", "app/", "--to", &good[3]], more].concat());

    let (before, plan) = (keys(&cluster), stdout(&undo(&[])));
    let advice = format!("--yes --as-of {}", bad[3]);
    for line in
        ["create\tapp/a", "update\tapp/b", "delete\tapp/d", "skip\tapp/lock\tits lease has ended", &advice]
    {
        assert!(plan.contains(line), "{plan}");
    }
    assert_eq!(keys(&cluster), before);

    cluster.json(&["put", "app/c", "newer"]);
    let applied = undo(&["--yes", "--as-of", &bad[3]]);
    assert!(stdout(&applied).contains("skip\tapp/c\tit has changed meanwhile"), "{applied:?}");
    assert_eq!((code(&applied), &*keys(&cluster)), (1, "app/a=old app/b=old app/c=newer other=bad "));
}

#[test]
fn a_time_is_found_after_the_leader_is_gone_and_in_a_backup_after_a_compaction() {
    let mut cluster = Cluster::started();
    let good: u64 = revision(&cluster, &["put", "app/a", "old"]).parse().unwrap();
    let plan = |cluster: &Cluster, to: &str| cluster.json_of(&["undo", "--prefix", "app/", "--to", to]);
    run(eventually("the revision has a time", || async { plan(&cluster, "0s ago")["to_revision"] == good }));
    let time = jiff::Timestamp::now().to_string();
    run(sleep_ms(5));
    cluster.json(&["del", "app/", "--prefix"]);
    let leader = (1..=3).find(|id| cluster.node_status(*id).unwrap()["role"] == "leader").unwrap();
    cluster.kill(leader);
    cluster.wait_for_leader();
    assert_eq!(plan(&cluster, &time)["to_revision"], good);
    let too_early = plan(&cluster, "1h ago")["error"].to_string();
    assert!(too_early.contains("the history begins at"), "{too_early}");

    let backup = cluster.dir.path().join("backup").display().to_string();
    let newest = revision(&cluster, &["snapshot", "save", &backup]);
    cluster.json(&["compact", &newest]);
    let undo = ["undo", "--prefix", "app/", "--yes", "--to", &time];
    assert!(stderr(&cluster.raftkv(&undo)).contains("give a backup with --from"));
    cluster.json(&[&undo[..], &["--from", &backup]].concat());
    assert_eq!(keys(&cluster), "app/a=old ");
}

#[test]
fn many_keys_and_large_values_stay_within_the_limits_of_requests() {
    let cluster = Cluster::started();
    let client = cluster.client(1);
    let good = run(async {
        for batch in 0..3 {
            let success =
                (0..100).map(|n| TxnOperation::Put(Put::new(format!("k{batch}{n}"), "v"))).collect();
            client.txn(Txn { compares: vec![], success, failure: vec![] }).await.unwrap();
        }
        client.put("k1", vec![b'1'; 1 << 20]).await.unwrap();
        client.put("k1-", vec![b'2'; 1 << 20]).await.unwrap()
    });
    let before = keys(&cluster);
    run(cluster.client(2).delete(KeyRange::Prefix("k".into()), false)).unwrap();
    cluster.json(&["undo", "--prefix", "", "--to", &good.to_string(), "--yes"]);
    assert!(keys(&cluster) == before);
}
