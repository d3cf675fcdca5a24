//! Membership changes on real nodes while clients write, and how an operator's mistakes are refused.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use crate::common::values::random_value;
use crate::common::{
    Cluster, PATIENCE, code, eventually, free_ports, now, patient, run, sleep_ms, stderr, stdout,
};
use kv::client::{Client, Consistency, Writer};
use kv::command::{KeyRange, Range};
use serde_json::{Value, json};
use tokio::task::LocalSet;

fn all() -> Range {
    Range::of(KeyRange::Prefix("k".into()))
}

/// Runs a client command that must succeed. Returns its output.
fn expect_success(cluster: &Cluster, args: &[&str]) -> String {
    let output = cluster.raftkv(args);
    assert_eq!(code(&output), 0, "{args:?}: {}{}\n{}", stdout(&output), stderr(&output), cluster.logs());
    stdout(&output)
}

/// Runs a client command that must be refused. Its last line of output must contain `expected`.
fn expect_refusal(cluster: &Cluster, args: &[&str], expected: &str) {
    let output = cluster.raftkv(args);
    let message = stderr(&output);
    assert_eq!(code(&output), 2, "{args:?}: {}{message}", stdout(&output));
    let last = message.lines().last().unwrap_or_default();
    assert!(last.contains(expected), "{args:?} says: {message}");
}

fn list(cluster: &Cluster) -> Value {
    cluster.json(&["member", "list"])
}

/// The ids of the members with this role.
fn ids_of(list: &Value, role: &str) -> Vec<u64> {
    let members = list["members"].as_array().unwrap();
    members.iter().filter(|m| m["role"] == role).map(|m| m["id"].as_u64().unwrap()).collect()
}

fn leader(cluster: &Cluster) -> usize {
    list(cluster)["leader"].as_u64().unwrap() as usize
}

/// Waits until the leader has noticed that member `id` does not answer.
fn wait_until_missed(cluster: &Cluster, id: usize) {
    run(async {
        eventually("the leader reports that the member does not answer", || async {
            let list = list(cluster);
            let members = list["members"].as_array().unwrap();
            members.iter().any(|member| member["id"] == id && member["answers"] == false)
        })
        .await;
    });
}

/// Runs a client command that must succeed, concurrently with the writers.
async fn expect_success_async(cluster: &Cluster, args: &[&str]) {
    let endpoints = cluster.endpoints.join(",");
    let args = [&patient(args), &["--endpoints", &endpoints][..]].concat();
    let log = cluster.dir.path().join("command.log");
    let out = std::fs::File::create(&log).unwrap();
    let mut command = std::process::Command::new(crate::common::RAFTKV);
    command.args(&args).stdout(out.try_clone().unwrap()).stderr(out);
    let mut process = crate::common::Process { child: command.spawn().unwrap() };
    let begun = now();
    while now().since(begun) < 5 * PATIENCE {
        if let Some(status) = process.child.try_wait().unwrap() {
            let message = std::fs::read_to_string(&log).unwrap();
            assert!(status.success(), "{args:?}: {message}\n{}", cluster.logs());
            return;
        }
        sleep_ms(10).await;
    }
    panic!("{args:?} does not end\n{}", cluster.logs());
}

/// Writes new keys until it is told to stop. Every put must be acknowledged.
async fn write(client: Client, acked: Rc<RefCell<BTreeMap<String, u64>>>, stop: Rc<Cell<bool>>) {
    let session = client.session(Duration::from_secs(600)).await.unwrap();
    for n in 0.. {
        if stop.get() {
            return;
        }
        let key = format!("k{n:06}");
        let revision = session.put(key.clone(), "v").await.unwrap();
        acked.borrow_mut().insert(key, revision);
        sleep_ms(5).await;
    }
}

/// Waits until a node exits, which must be with this code.
async fn wait_for_exit(cluster: &mut Cluster, id: usize, expected: i32) {
    let begun = now();
    while now().since(begun) < PATIENCE {
        if let Some(code) = cluster.ended(id) {
            assert_eq!(code, expected, "node {id}\n{}", cluster.log(id));
            return;
        }
        sleep_ms(10).await;
    }
    panic!("node {id} does not exit\n{}", cluster.logs());
}

#[test]
fn removing_the_leader_reports_the_next_one() {
    let cluster = Cluster::started();
    let gone = leader(&cluster);
    let message = expect_success(&cluster, &["member", "remove", &gone.to_string(), "--json"]);
    let answer: Value = serde_json::from_str(&message).unwrap();
    let leads = |member: &&Value| member["leader"] == json!(true) && member["answers"] == json!(true);
    assert_eq!(answer["members"].as_array().unwrap().iter().filter(leads).count(), 1, "{answer}");
    assert_ne!(answer["leader"], json!(gone), "{answer}");
    assert_eq!(answer["removed"], json!([gone]), "{answer}");
}

#[test]
fn members_are_added_removed_and_replaced_under_writes() {
    let mut cluster = Cluster::configured();
    let small = ["retain_log_bytes", "segment_bytes", "snapshot_log_bytes", "keep_log_bytes"]
        .map(|name| (name, 4 << 20));
    for id in 1..=3 {
        cluster.limit(id, &[&small[..], &[("snapshot_entries", 10)]].concat());
    }
    cluster.start_all();
    cluster.wait_for_leader();
    // So much state that new members cannot get it from the log.
    run(async {
        let client = cluster.client(3);
        for n in 0..100 {
            client.put(format!("state{n}"), random_value(n, 200_000)).await.unwrap();
        }
    });
    let (fourth, fifth) = (cluster.spare(4), cluster.spare(5));
    cluster.start_spare(4, &fourth);
    cluster.start_spare(5, &fifth);
    run(LocalSet::new().run_until(async {
        let (acked, stop) = (Rc::default(), Rc::new(Cell::new(false)));
        let writer = tokio::task::spawn_local(write(cluster.client(1), Rc::clone(&acked), Rc::clone(&stop)));
        expect_success_async(&cluster, &["member", "add", &fourth]).await;
        let four = list(&cluster);
        assert_eq!(ids_of(&four, "voter"), [1, 2, 3, 4], "{four}");
        // A repeated command has nothing to do.
        expect_success_async(&cluster, &["member", "add", &fourth]).await;

        let gone = leader(&cluster);
        expect_success_async(&cluster, &["member", "remove", &gone.to_string()]).await;
        wait_for_exit(&mut cluster, gone, 0).await;
        expect_success_async(&cluster, &["member", "remove", &gone.to_string()]).await;
        let three = list(&cluster);
        assert_eq!(ids_of(&three, "voter").len(), 3, "{three}");
        assert_eq!(three["removed"], json!([gone]), "{three}");

        // A dead member is replaced.
        let dead =
            ids_of(&three, "voter").into_iter().find(|id| json!(id) != three["leader"] && *id != 4).unwrap();
        cluster.kill(dead as usize);
        expect_success_async(&cluster, &["member", "replace", &dead.to_string(), &fifth]).await;
        expect_success_async(&cluster, &["member", "replace", &dead.to_string(), &fifth]).await;
        let last = list(&cluster);
        let voters = ids_of(&last, "voter");
        assert!(voters.len() == 3 && voters.contains(&5) && !voters.contains(&dead), "{last}");

        eventually("clients write all the time", || async { acked.borrow().len() > 20 }).await;
        stop.set(true);
        writer.await.unwrap();
        let acked = acked.take();
        let client = cluster.client(2);
        let whole = client.range(all(), Consistency::Linearizable).await.unwrap();
        let found: BTreeMap<_, _> = whole
            .kvs
            .iter()
            .map(|kv| (String::from_utf8(kv.key.to_vec()).unwrap(), kv.mod_revision))
            .collect();
        assert_eq!(found, acked);
        assert!(whole.kvs.iter().all(|kv| kv.version == 1));
        for member in last["members"].as_array().unwrap() {
            let one = crate::common::client(&[member["client"].as_str().unwrap().to_owned()], 1);
            eventually("all members have the same data", || async {
                one.range(all(), Consistency::Serializable).await.is_ok_and(|result| result.kvs == whole.kvs)
            })
            .await;
        }
    }));
}

#[test]
fn a_client_finds_the_members_that_replaced_those_it_knew() {
    let mut cluster = Cluster::started();
    let fourth = cluster.spare(4);
    cluster.start_spare(4, &fourth);
    expect_success(&cluster, &["member", "add", &fourth]);
    expect_success(&cluster, &["leader", "transfer", "4"]);
    // The nodes' own files do not list it.
    let text = std::fs::read_to_string(cluster.config(1)).unwrap();
    let (_, client) = fourth.split_once(',').unwrap();
    assert!(!text.contains(client));
    let one = patient(&["put", "k", "v", "--endpoints", &cluster.endpoints[0]]);
    assert_eq!(code(&crate::common::raftkv(&one, "")), 0, "{}", cluster.logs());
    let status = crate::common::raftkv(&["status", "--json", "--endpoints", &cluster.endpoints[0]], "");
    let status: Value = serde_json::from_slice(&status.stdout).unwrap();
    assert_eq!(
        (status["nodes"].as_array().map(Vec::len), &status["leader"]),
        (Some(4), &json!(4)),
        "{status}"
    );
}

#[test]
fn a_learner_serves_reads_and_is_promoted_and_demoted() {
    let mut cluster = Cluster::started();
    let fourth = cluster.spare(4);
    // Its configuration file omits member 3, whose client address it takes from the cluster's list.
    let listed = std::fs::read_to_string(cluster.config(4)).unwrap();
    let (without_third, _) = listed.rsplit_once("[[members]]").unwrap();
    std::fs::write(cluster.config(4), without_third).unwrap();
    cluster.start_spare(4, &fourth);
    let (_, own) = fourth.split_once(',').unwrap();
    assert_eq!(expect_success(&cluster, &["member", "add", &fourth, "--learner"]), "member 4 is a learner\n");
    assert_eq!(ids_of(&list(&cluster), "learner"), [4]);
    expect_success(&cluster, &["put", "k", "fresh"]);
    // This client cannot reach the leader, but the learner can.
    if leader(&cluster) != 3 {
        expect_success(&cluster, &["leader", "transfer", "3"]);
    }
    let peer = list(&cluster)["members"][2]["peer"].as_str().unwrap().to_owned();
    expect_success(&cluster, &["member", "update", &format!("3={peer},127.0.0.1:9")]);
    run(async {
        eventually("the learner answers without the leader's client address", || async {
            let output = crate::common::raftkv(&["get", "k", "--any", "--endpoints", own], "");
            (code(&output), stdout(&output).as_str()) == (0, "fresh\n")
        })
        .await;
    });
    let output = crate::common::raftkv(&["get", "k", "--timeout", "1", "--endpoints", own], "");
    assert_eq!(code(&output), 2, "only the leader may answer this: {}", stdout(&output));
    let status = stdout(&cluster.raftkv(&["status"]));
    assert!(status.lines().any(|line| line.starts_with('4') && line.contains("learner")), "{status}");
    let message = expect_success(&cluster, &["member", "promote", "4"]);
    assert_eq!(
        message,
        "now:        3 voters (1, 2 and 3); 2 needed, 3 answer: 1 may fail\n\
         afterwards: 4 voters (1, 2, 3 and 4); 3 needed, 4 answer: 1 may fail\n\
         member 4 is a voter\n"
    );
    expect_refusal(&cluster, &["member", "promote", "4"], "member 4 is a voter already");
    assert!(expect_success(&cluster, &["member", "demote", "4"]).ends_with("member 4 is a learner\n"));
    assert_eq!(ids_of(&list(&cluster), "voter"), [1, 2, 3]);
}

#[test]
fn a_node_with_a_wiped_disk_is_refused_and_can_be_replaced() {
    let mut cluster = Cluster::started();
    let fourth = cluster.spare(4);
    expect_success(&cluster, &["put", "k", "v"]);
    let wiped = leader(&cluster) % 3 + 1;
    cluster.kill(wiped);
    std::fs::remove_dir_all(cluster.dir.path().join(wiped.to_string())).unwrap();
    let before = cluster.log(wiped).len();
    cluster.start(wiped);
    run(wait_for_exit(&mut cluster, wiped, 2));
    let message = cluster.log(wiped)[before..].to_owned();
    let last = message.lines().last().unwrap_or_default();
    assert!(last.starts_with("raftkv: ") && last.contains("new"), "{message}");
    // Two members cannot share an address.
    let listed = expect_success(&cluster, &["member", "list"]);
    let row = listed.lines().find(|line| line.starts_with(&wiped.to_string())).unwrap();
    let addresses: Vec<&str> = row.split_whitespace().filter(|word| word.contains(':')).collect();
    let at_same_address = format!("4={},{}", addresses[0], addresses[1]);
    let dry_run = ["member", "replace", &wiped.to_string(), &at_same_address, "--dry-run"];
    expect_refusal(&cluster, &dry_run, &format!("run `raftkv member remove {wiped}`"));
    // Follow the message: start a node with another id.
    cluster.start_spare(4, &fourth);
    expect_success(&cluster, &["member", "replace", &wiped.to_string(), &fourth]);
    assert_eq!(expect_success(&cluster, &["get", "k"]), "v\n");
    // With the old id, the node is told that it was removed.
    run(async {
        eventually("the node learns that it was removed", || async {
            let output =
                crate::common::raftkv(&["serve", "--config", cluster.config(wiped).to_str().unwrap()], "");
            assert_eq!(code(&output), 2, "{}", stderr(&output));
            stderr(&output).lines().last().unwrap_or_default().contains("was removed from the cluster")
        })
        .await;
    });
    expect_refusal(
        &cluster,
        &["member", "add", &format!("{wiped}=127.0.0.1:1,127.0.0.1:2")],
        "ids are not used again",
    );
}

#[test]
fn leadership_is_transferred_or_stays_if_that_fails() {
    let mut cluster = Cluster::started();
    let old = leader(&cluster);
    let (to, other) = (old % 3 + 1, (old + 1) % 3 + 1);
    assert_eq!(
        expect_success(&cluster, &["leader", "transfer", &to.to_string()]),
        format!("member {to} leads\n")
    );
    assert_eq!(leader(&cluster), to);
    expect_refusal(&cluster, &["leader", "transfer", &to.to_string()], "leads already");
    expect_refusal(&cluster, &["leader", "transfer", "9"], "member 9 is not a voter");
    // Without a target, a running member takes over.
    cluster.kill(other);
    wait_until_missed(&cluster, other);
    assert_eq!(expect_success(&cluster, &["leader", "transfer"]), format!("member {old} leads\n"));
    expect_refusal(&cluster, &["leader", "transfer", &other.to_string()], "did not take over in time");
    expect_success(&cluster, &["put", "k", "still served"]);
    assert_eq!(leader(&cluster), old);
    // A leader transfers the leadership when it is told to stop.
    cluster.start(other);
    run(async {
        let one = crate::common::client(&cluster.endpoints[other - 1..other], 1);
        eventually("the restarted node has the data", || async {
            one.range(all(), Consistency::Serializable).await.is_ok_and(|range| range.count == 1)
        })
        .await;
    });
    let before = cluster.json(&["status"]);
    let node = cluster.nodes[old - 1].as_mut().unwrap();
    node.terminate();
    assert_eq!(node.child.wait().unwrap().code(), Some(0));
    expect_success(&cluster, &["put", "k", "and served"]);
    let after = crate::common::raftkv(&["status", "--json", "--endpoints", &cluster.endpoints[to - 1]], "");
    let after: Value = serde_json::from_slice(&after.stdout).unwrap();
    let term = |status: &Value| {
        let nodes = status["nodes"].as_array().unwrap();
        nodes.iter().filter_map(|node| node["term"].as_u64()).max().unwrap()
    };
    assert_eq!(term(&after), term(&before) + 1, "one election, and it was won: {after}");
}

#[test]
fn a_change_that_would_stop_the_cluster_is_refused() {
    let mut cluster = Cluster::started();
    let leads = leader(&cluster);
    let (dead, alive) = (leads % 3 + 1, (leads + 1) % 3 + 1);
    let message = expect_success(&cluster, &["member", "remove", &dead.to_string(), "--dry-run"]);
    assert!(message.contains("3 voters (1, 2 and 3); 2 needed, 3 answer: 1 may fail"), "{message}");
    assert!(message.contains("2 needed, 2 answer: none may fail"), "{message}");
    cluster.kill(dead);
    wait_until_missed(&cluster, dead);
    let remove = ["member", "remove", &alive.to_string()];
    expect_refusal(&cluster, &remove, &format!("bring back {dead} first"));
    let dry = cluster.raftkv(&[&remove[..], &["--dry-run"]].concat());
    assert_eq!(code(&dry), 1, "{}{}", stdout(&dry), stderr(&dry));
    assert!(stdout(&dry).contains("no quorum"), "{}", stdout(&dry));
    let dry = cluster.raftkv(&[&remove[..], &["--dry-run", "--json"]].concat());
    let json: Value = serde_json::from_slice(&dry.stdout).unwrap();
    assert_eq!((code(&dry), &json["dry_run"]["after"]["may_fail"]), (1, &Value::Null), "{json}");
    assert_eq!(list(&cluster)["index"], list(&cluster)["index"]);
    assert_eq!(ids_of(&list(&cluster), "voter"), [1, 2, 3]);
    // The dead member can be removed: the other two are enough for a quorum of two.
    assert!(
        expect_success(&cluster, &["member", "remove", &dead.to_string()])
            .ends_with(&format!("member {dead} is removed\n"))
    );
    expect_success(&cluster, &["put", "k", "v"]);
}

#[test]
fn impossible_changes_are_refused_in_one_line() {
    let mut cluster = Cluster::started();
    let fourth = cluster.spare(4);
    expect_refusal(&cluster, &["member", "add", &fourth], "cannot be added: ");
    expect_refusal(
        &cluster,
        &["member", "add", "1=127.0.0.1:1,127.0.0.1:2"],
        "member 1 is in the cluster already",
    );
    expect_refusal(&cluster, &["member", "add", "0=127.0.0.1:1,127.0.0.1:2"], "ids start at 1");
    expect_refusal(&cluster, &["member", "remove", "9"], "member 9 is not in the cluster");
    expect_refusal(&cluster, &["member", "promote", "9"], "member 9 is not in the cluster");
    expect_refusal(&cluster, &["member", "replace", "9", &fourth], "member 9 is not in the cluster");
    expect_refusal(&cluster, &["member", "replace", "4", &fourth], "needs a new id");
    expect_refusal(
        &cluster,
        &["member", "update", "9=127.0.0.1:1,127.0.0.1:2"],
        "member 9 is not in the cluster",
    );
    // The address belongs to another member.
    let first = list(&cluster)["members"][0].clone();
    let taken = format!("4={},127.0.0.1:2", first["peer"].as_str().unwrap());
    expect_refusal(&cluster, &["member", "add", &taken], "already belongs to member 1");
    expect_refusal(&cluster, &["member", "update", &taken.replacen("4=", "2=", 1)], "belongs to member 1");
    // A node of another cluster cannot be added.
    let stranger = Cluster::started();
    let theirs = list(&stranger)["members"][2].clone();
    let flag = format!("3={},{}", theirs["peer"].as_str().unwrap(), theirs["client"].as_str().unwrap());
    let flag = flag.replacen("3=", "7=", 1);
    expect_refusal(&cluster, &["member", "add", &flag], "cannot be added: ");
    assert_eq!(ids_of(&list(&cluster), "voter"), [1, 2, 3]);
    assert_eq!(list(&cluster)["members"].as_array().map(Vec::len), Some(3));
}

#[test]
fn reads_by_lease_are_switched_on_and_off() {
    let cluster = Cluster::started();
    assert_eq!(expect_success(&cluster, &["leader", "lease", "show"]), "off\n");
    assert_eq!(expect_success(&cluster, &["leader", "lease", "off"]), "off\n", "it was off already");
    let on =
        expect_success(&cluster, &["leader", "lease", "on", "--duration-ms", "400", "--drift-ppm", "500"]);
    assert_eq!(
        on,
        "on, with leases of 400 ms; safe if no clock runs more than 500 millionths faster than another\n"
    );
    assert_eq!(
        cluster.json(&["leader", "lease", "show"]),
        json!({ "lease": { "duration_ms": 400, "drift_ppm": 500 } })
    );
    expect_success(&cluster, &["put", "k", "v"]);
    for _ in 0..20 {
        assert_eq!(expect_success(&cluster, &["get", "k"]), "v\n");
    }
    let status = stdout(&cluster.raftkv(&["status"]));
    assert!(status.contains("reads by lease: on, with leases of 400 ms"), "{status}");
    assert_eq!(expect_success(&cluster, &["leader", "lease", "off"]), "off\n");
    assert_eq!(expect_success(&cluster, &["get", "k"]), "v\n");
}

#[test]
fn a_removed_follower_exits() {
    let mut cluster = Cluster::started();
    let follower = leader(&cluster) % 3 + 1;
    expect_success(&cluster, &["member", "remove", &follower.to_string()]);
    run(wait_for_exit(&mut cluster, follower, 0));
    expect_success(&cluster, &["put", "k", "v"]);
}

#[test]
fn a_members_addresses_can_be_changed() {
    let cluster = Cluster::started();
    let list_before = list(&cluster);
    let peer = list_before["members"][2]["peer"].as_str().unwrap().to_owned();
    for (n, endpoint) in cluster.endpoints.iter().enumerate() {
        assert_eq!(
            &list_before["members"][n]["client"], endpoint,
            "the address with which the cluster was formed"
        );
    }
    let message = expect_success(&cluster, &["member", "update", &format!("3={peer},127.0.0.1:9")]);
    assert_eq!(message, format!("member 3 serves peers at {peer} and clients at 127.0.0.1:9\n"));
    // The nodes' files still have the old address, and override the new one: both are shown.
    let after = list(&cluster);
    assert_eq!(after["members"][2]["client"], list_before["members"][2]["client"]);
    let text = expect_success(&cluster, &["member", "list"]);
    assert!(text.contains(&format!("and {peer},127.0.0.1:9 in the cluster's list")), "{text}");
    assert_eq!(after["members"][2]["incarnation"], list_before["members"][2]["incarnation"]);
    assert_eq!(after["members"][2]["answers"], true);
}

#[test]
fn commands_refuse_an_old_only_voter_beside_a_follower_of_the_real_leader() {
    let mut cluster = Cluster::started_with(1_000);
    let (dir, old_disk) = (cluster.data_dir(1), cluster.dir.path().join("old"));
    let spares = [4, 5].map(|id| cluster.spare(id));
    for id in ["2", "3"] {
        expect_success(&cluster, &["member", "remove", id]);
    }
    cluster.stop(1);
    assert!(std::process::Command::new("cp").arg("-a").args([&dir, &old_disk]).status().unwrap().success());
    cluster.start(1);
    for (id, spare) in (4..).zip(&spares) {
        cluster.start_spare(id, spare);
        expect_success(&cluster, &["member", "add", spare]);
        cluster.endpoints.push(spare.split_once(',').unwrap().1.to_owned());
    }
    expect_success(&cluster, &["member", "remove", "1"]);
    cluster.kill(1);
    let all = cluster.endpoints.clone();
    cluster.endpoints.drain(..3);
    let real_leader = leader(&cluster);
    let nodes = cluster.json_of(&["status"])["nodes"].clone();
    let real = nodes.as_array().unwrap().iter().find(|node| node["id"] == real_leader).unwrap();

    // The old disk gets both a later term and a longer log than the real cluster.
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::rename(&old_disk, &dir).unwrap();
    cluster.endpoints = vec![all[0].clone()];
    let is_ahead = |own: Value| ["term", "last"].iter().all(|it| own[it].as_u64() > real[it].as_u64());
    loop {
        cluster.start(1);
        for _ in 0..10 {
            expect_success(&cluster, &["put", "k", "v"]);
        }
        if is_ahead(cluster.node_status(1).unwrap()) {
            break;
        }
        cluster.kill(1);
    }
    let follower = if real_leader == 4 { 5 } else { 4 };
    cluster.endpoints.push(all[follower - 1].clone());
    // The command does not wait for a slow endpoint.
    run(eventually("the command is refused", || async {
        let output = cluster.raftkv(&["member", "list"]);
        code(&output) == 2 && stderr(&output).contains("split brain: node 1 leads as the only voter")
    }));
}

#[test]
fn an_only_voter_that_lists_only_itself_ignores_join() {
    let mut cluster = Cluster::configured();
    cluster.endpoints.truncate(1);
    let (dir, client, peer) = (cluster.data_dir(1), cluster.endpoints[0].clone(), free_ports(1)[0]);
    for join in [false, true] {
        let member = format!("id = 1\npeer = \"127.0.0.1:{peer}\"\nclient = {client:?}");
        let text = format!("id = 1\njoin = {join}\ndata_dir = {dir:?}\n[[members]]\n{member}\n");
        std::fs::write(cluster.config(1), text).unwrap();
        cluster.start(1);
        cluster.wait_for_leader();
        cluster.stop(1);
    }
}
