//! The procedure of docs/operating/undo.md for keys that were changed by mistake.

use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use kv::client::{Client, ClientError, Consistency, Done, Writer};
use kv::command::{KeyRange, Operation, Put, Range, Txn, TxnOperation};
use kv::undo::{self, Outcome};
use kv::watch::WatchRequest;

use crate::common::single::Single;
use crate::common::{Cluster, client, code, eventually, patient, raftkv, run, sleep_ms, stderr, stdout};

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

/// The flags that a text advises to add.
fn advised(text: &str) -> Vec<&str> {
    text.lines().rev().find_map(|line| line.split_once("add: ")).expect(text).1.split(' ').collect()
}

#[test]
fn the_advice_applies_the_plan_that_was_shown_also_later_and_twice() {
    let cluster = Cluster::started();
    cluster.json(&["put", "app/a", "old"]);
    let good: u64 = revision(&cluster, &["put", "app/b", "old"]).parse().unwrap();
    let command = ["undo", "--prefix", "app/", "--to", "0s ago"];
    let is_at = |revision: u64| {
        run(eventually("it has a time", || async { cluster.json_of(&command)["to_revision"] == revision }))
    };
    is_at(good);
    let began = jiff::Timestamp::now();
    cluster.json(&["del", "app/", "--prefix"]);
    cluster.json(&["put", "app/c", "bad"]);
    let plan = stdout(&cluster.raftkv(&["undo", "--prefix", "app/", "--to", &began.to_string()]));
    cluster.json(&["put", "app/b", "brief"]);
    cluster.json(&["del", "app/b"]);
    // The same words now mean the state after the mistake.
    is_at(good + 4);
    let refused = cluster.raftkv(&[&command[..], &advised(&plan)[2..]].concat());
    assert!(code(&refused) == 2 && stderr(&refused).contains("give --to as the revision"), "{refused:?}");
    for counts in ["2, skipped: 1; to reverse", "0, skipped: 1, back already: 2\n"] {
        let applied = cluster.raftkv(&[&command[..], &advised(&plan)].concat());
        let ending = format!("skip\tapp/b\tit has changed meanwhile\nkeys put back: {counts}");
        assert!(code(&applied) == 1 && stdout(&applied).contains(&ending), "{applied:?}");
        assert_eq!(keys(&cluster), "app/a=old ");
    }
}

#[test]
fn the_advice_to_reverse_an_undo_keeps_the_writes_of_others() {
    let cluster = Cluster::started();
    let [good, bad] = ["good", "bad"].map(|value| revision(&cluster, &["put", "a", value]));
    let undo = |more: &[&str]| stdout(&cluster.raftkv(&[&["undo", "--prefix", "", "--yes"], more].concat()));
    cluster.json(&["put", "before", "other"]);
    let undone = undo(&["--to", &good, "--as-of", &bad]);
    cluster.json(&["put", "after", "other"]);
    undo(
        &undone.split_once("to reverse this, use ").expect(&undone).1.split_whitespace().collect::<Vec<_>>(),
    );
    assert_eq!(keys(&cluster), "a=bad after=other before=other ");
}

#[test]
fn a_target_after_the_revision_of_the_plan_is_refused() {
    let cluster = Cluster::started();
    let [first, second] = ["1", "2"].map(|value| revision(&cluster, &["put", "a", value]));
    let backup = cluster.dir.path().join("backup").display().to_string();
    cluster.json(&["snapshot", "save", &backup]);
    for target in [["--to", &second], ["--from", &backup]] {
        let refused = cluster.raftkv(&[&["undo", "--prefix", "", "--as-of", &first], &target[..]].concat());
        assert!(code(&refused) == 2 && stderr(&refused).contains("is before"), "{refused:?}");
    }
}

/// The age that means this time now.
fn age(time: jiff::Timestamp) -> String {
    format!("{}ms ago", jiff::Timestamp::now().as_millisecond() - time.as_millisecond())
}

/// Makes a change. Returns a time that means its revision, with room for a command that starts late.
fn time_after(cluster: &Cluster, change: &[&str]) -> jiff::Timestamp {
    let revision = cluster.json(change)["revision"].clone();
    let plan = || cluster.json_of(&["undo", "--prefix", "", "--to", "0s ago"]);
    run(eventually("the revision has a time", || async { plan()["to_revision"] == revision }));
    let time = jiff::Timestamp::now();
    run(sleep_ms(2000));
    time
}

#[test]
fn a_repeated_age_does_not_take_back_what_the_first_run_has_restored() {
    let cluster = Cluster::started();
    let backup = cluster.dir.path().join("backup").display().to_string();
    cluster.json(&["put", "changed", "good"]);
    let good = time_after(&cluster, &["put", "deleted", "good"]);
    cluster.json(&["put", "changed", "bad"]);
    let bad = time_after(&cluster, &["del", "deleted"]);
    cluster.json(&["snapshot", "save", &backup]);
    let undo = |prefix, time, more: &[&str]| {
        cluster.raftkv(&[&["undo", "--prefix", prefix, "--to", &age(time)], more].concat())
    };
    assert_eq!(code(&undo("", good, &["--yes"])), 0);
    for prefix in ["", "changed", "deleted"] {
        for more in [&["--yes"][..], &["--yes", "--from", &backup]] {
            let repeated = undo(prefix, bad, more);
            assert!(code(&repeated) == 2 && stderr(&repeated).contains("earlier undo"), "{repeated:?}");
        }
    }
    assert_eq!(keys(&cluster), "changed=good deleted=good ");
    assert!(stderr(&undo("", bad, &[])).contains("warning: "));
    let refusal = stderr(&undo("", bad, &["--yes"]));
    assert_eq!(code(&undo("", bad, &advised(&refusal))), 0);
    assert_eq!(keys(&cluster), "changed=bad ");
}

#[test]
fn an_age_puts_back_deleted_keys_beside_one_that_alternates() {
    let cluster = Cluster::started();
    let written = ["app/a", "app/b", "flag"].map(|key| revision(&cluster, &["put", key, "on"]));
    cluster.json(&["compact", &written[2]]);
    let good = time_after(&cluster, &["put", "flag", "off"]);
    cluster.json(&["put", "flag", "on"]);
    cluster.json(&["del", "app/", "--prefix"]);
    cluster.json(&["undo", "--prefix", "", "--to", &age(good), "--yes"]);
    assert_eq!(keys(&cluster), "app/a=on app/b=on flag=off ");
}

#[test]
fn the_warning_of_a_backup_from_before_a_recovery_says_when_it_is_right() {
    let mut node = Single::started(&[]);
    let (file, endpoint) = (node.path("backup"), node.client.clone());
    let on = |args: &[&str]| raftkv(&[args, &["--endpoints", &endpoint]].concat(), "");
    assert_eq!(code(&on(&["snapshot", "save", &file])), 0);
    node.start(&["--force-new-cluster"]);
    let said = stderr(&on(&["undo", "--prefix", "", "--from", &file]));
    assert!(said.contains("another cluster") && said.contains("or recovered from that one"), "{said}");
}

/// A writer before whose first request another client writes a key and deletes it again.
struct Overtaken(Client, AtomicBool);

impl Writer for Overtaken {
    async fn operate(&self, operation: Operation) -> Result<Done, ClientError> {
        if !self.1.swap(true, Ordering::Relaxed) {
            self.0.put("b", "brief").await?;
            self.0.delete(KeyRange::Key("b".into()), false).await?;
        }
        self.0.operate(operation).await
    }
}

#[test]
fn a_key_that_comes_and_goes_just_before_its_transaction_does_not_come_back() {
    let cluster = Cluster::started();
    let (client, all) = (cluster.client(1), KeyRange::Prefix("".into()));
    _ = ["a", "b"].map(|key| cluster.json(&["put", key, "old"]));
    let old = run(client.range(Range::of(all.clone()), Consistency::Linearizable)).unwrap();
    cluster.json(&["del", "", "--prefix"]);
    let mut changes = undo::plan(Vec::new(), old.kvs, &[].into());
    let writer = Overtaken(client.clone(), AtomicBool::new(false));
    run(undo::apply_since((&client, &writer), (all, old.revision + 1), &mut changes, |_| {})).unwrap();
    assert_eq!([changes[0].outcome, changes[1].outcome], [Outcome::Done, Outcome::ChangedMeanwhile]);
    assert_eq!(keys(&cluster), "a=old ");
}

#[test]
fn a_key_that_changes_just_before_its_transaction_is_not_overwritten() {
    let cluster = Cluster::started();
    let (client, all) = (cluster.client(1), KeyRange::Prefix("".into()));
    let [old, bad] = ["old", "bad"].map(|value| {
        _ = ["a", "b"].map(|key| cluster.json(&["put", key, value]));
        run(client.range(Range::of(all.clone()), Consistency::Linearizable)).unwrap()
    });
    let mut changes = undo::plan(bad.kvs, old.kvs, &[].into());
    let writer = Overtaken(client.clone(), AtomicBool::new(false));
    run(undo::apply_since((&client, &writer), (all, bad.revision), &mut changes, |_| {})).unwrap();
    assert_eq!([changes[0].outcome, changes[1].outcome], [Outcome::Done, Outcome::ChangedMeanwhile]);
    assert_eq!(keys(&cluster), "a=old ");
}

#[test]
fn an_interrupted_undo_says_what_is_done_and_how_to_continue() {
    let cluster = Cluster::started();
    let client = cluster.client(1);
    let puts =
        |batch| (0..100).map(move |n| TxnOperation::Put(Put::new(format!("k{batch}-{n}"), "v"))).collect();
    let txn = |batch| run(client.txn(Txn { compares: vec![], success: puts(batch), failure: vec![] }));
    let good = (0..50).map(|batch| txn(batch).unwrap().revision).max().unwrap().to_string();
    let before = keys(&cluster);
    let deleted: u64 = revision(&cluster, &["del", "k", "--prefix"]).parse().unwrap();
    let command = ["undo", "--prefix", "k", "--json", "--to", &good];
    let request = WatchRequest { from: Some(deleted + 1), ..WatchRequest::new(KeyRange::Prefix("k".into())) };
    let mut watch = run(client.watch(request)).unwrap();
    let mut child = Command::new(env!("CARGO_BIN_EXE_raftkv"));
    child.args(patient(&command)).args(["--yes", "--endpoints", &cluster.endpoints.join(",")]);
    let child = child.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    run(watch.next()).unwrap();
    assert!(Command::new("kill").args(["-INT", &child.id().to_string()]).status().unwrap().success());
    let stopped = child.wait_with_output().unwrap();
    assert!(
        stdout(&stopped).contains("of 5000 keys were put back, then: the command was interrupted"),
        "{stopped:?}"
    );
    let advice = stderr(&stopped);
    let continued = cluster.json(&[&command[..3], &advised(&advice)].concat());
    assert!(continued["changes"].as_array().unwrap().iter().all(|change| change["outcome"] == "done"));
    assert!(keys(&cluster) == before);
}

#[test]
fn a_backup_of_another_cluster_gets_a_warning_and_a_value_that_does_not_fit_is_named() {
    let (mut roomy, mut narrow) = (Single::new(), Single::new());
    roomy.start(&[]);
    narrow.start(&["--max-request-bytes", "100000"]);
    for (key, bytes) in [("a", 1), ("b", 100_000), ("c", 99_999)] {
        run(client(&[roomy.client.clone()], 1).put(key, vec![b'v'; bytes])).unwrap();
    }
    let file = roomy.path("backup");
    let on = |node: &Single, args: &[&str]| raftkv(&[args, &["--endpoints", &node.client]].concat(), "");
    assert_eq!(code(&on(&roomy, &["snapshot", "save", &file])), 0);
    let undo = |node| on(node, &["undo", "--prefix", "", "--from", &file, "--yes"]);
    assert_eq!(stderr(&undo(&roomy)), "");
    let undone = undo(&narrow);
    assert!(stderr(&undone).contains("warning: the backup is of another cluster"), "{undone:?}");
    assert!(
        code(&undone) == 1
            && stdout(&undone).contains("skip\tb\t")
            && stdout(&undone).contains("the limit is 100000"),
        "{undone:?}"
    );
    assert_eq!(stdout(&on(&narrow, &["range", "--keys-only"])), "a\nc\n");
}
