//! Histories conflict. A member stops with its data in place, and `raftkv conflict` shows what each side has.

use raft::codec::{decode_body, encode_frame, first_frame};
use raft::core::{Index, LogId, NodeId, Term};
use raft::disk::RealDisk;
use raft::identity::{self, ClusterId};

use super::*;

impl Pods {
    fn conflict(&self, pod: usize, more: &[&str]) -> Output {
        self.raftkv(&[&["conflict", self.volume(pod).to_str().unwrap()], more].concat())
    }

    /// A start waits only half a second for the answer of its original. If a busy machine misses that, the copy runs, and is started again.
    fn refusal_of_copy(&mut self, pod: usize) -> String {
        for _ in 0..5 {
            self.start(pod, &[]);
            for _ in 0..100 {
                if self.processes[pod].as_mut().unwrap().child.try_wait().unwrap().is_some() {
                    return self.refusal(pod);
                }
                run(sleep_ms(100));
            }
            self.processes[pod] = None;
        }
        panic!("the copy runs:\n{}", self.log(pod));
    }

    fn expect_hold(&mut self, pod: usize, reason: &str) {
        self.start(pod, &[]);
        let message = self.refusal(pod);
        assert!(message.contains("stops with its data in place") && message.contains(reason), "{message}");
    }
}

#[test]
fn a_recovery_beside_a_cluster_that_works_stops_and_either_side_can_be_compared_and_kept() {
    let mut pods = Pods::started(&["--self-healing"]);
    ["both", "deleted"].into_iter().for_each(|key| pods.put(key));
    pods.kill_when_equal("deleted");
    pods.recover(2);
    (0..2).for_each(|pod| pods.start(pod, &[]));
    pods.put("later\x1b[2J");
    assert_eq!(code(&pods.raftkv(&["del", "deleted"])), 0);
    pods.expect_hold(2, "has a majority and works");

    let shown = pods.conflict(2, &[]);
    let text = stdout(&shown);
    assert!(
        code(&shown) == 1 && text.contains("has a majority and works") && !text.contains('\x1b'),
        "{shown:?}"
    );
    pods.processes.fill_with(|| None);
    let compared = pods.conflict(2, &[pods.volume(0).to_str().unwrap(), "--json"]);
    let compared: Value = serde_json::from_slice(&compared.stdout).unwrap();
    let keys: Vec<_> = compared["keys"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| (it["key"].as_str().unwrap(), it["here"].is_null()))
        .collect();
    assert_eq!(keys, [("deleted", false), ("later\x1b[2J", true)], "{compared}");
    assert_eq!(
        (&compared["equal_keys"], &compared["there"]["own_revisions"]),
        (&1.into(), &serde_json::json!([4, 4]))
    );

    // Silence of the other side decides nothing.
    pods.expect_hold(2, "has a majority and works");
    (0..2).for_each(|pod| pods.wipe(pod));
    (0..3).for_each(|pod| pods.start(pod, &[]));
    pods.wait_for_voters(3, &[]);
    pods.expect_key("deleted");
}

#[test]
fn a_copy_of_a_running_member_halts_and_never_takes_its_place() {
    let mut pods = Pods::started(&[]);
    let id = pods.member(1)["id"].clone();
    pods.processes[1] = None;
    assert!(Command::new("cp").arg("-a").args([pods.volume(1), pods.volume(3)]).status().unwrap().success());
    std::os::unix::fs::symlink(pods.volume(1), pods.volume(4)).unwrap();
    pods.list(5);

    // A member without a leader may be the outdated one, so a start beside it is only refused.
    pods.processes.fill_with(|| None);
    pods.start(1, &[]);
    let endpoint = pods.endpoints().remove(1);
    let own_status = || {
        let status = raftkv(&["status", "--json", "--endpoints", &endpoint], "");
        let status: Value = serde_json::from_slice(&status.stdout).ok()?;
        status["nodes"].as_array()?.iter().find(|node| node["id"] == id).cloned()
    };
    pods.wait("the member runs", || own_status()?["term"].as_u64());
    let message = pods.refusal_of_copy(3);
    assert!(message.contains("already runs") && !pods.volume(3).join("CONFLICT").exists(), "{message}");

    pods.start(0, &[]);
    pods.start(2, &[]);
    // On a busy machine, the member may lose its leader again for a moment.
    let has_halted = (0..5).any(|_| {
        pods.wait("the member has a leader", || own_status()?["leader"].as_u64());
        pods.refusal_of_copy(3).contains("stops with its data in place")
    });
    assert!(has_halted, "{}", pods.log(3));

    // This one has the very directory of the member.
    pods.start(4, &[]);
    let message = pods.refusal(4);
    assert!(message.contains("another process") && !pods.volume(1).join("CONFLICT").exists(), "{message}");

    pods.processes[1] = None;
    pods.expect_hold(3, "another copy");
}

#[test]
fn a_disk_from_an_image_that_was_made_before_the_cluster_does_not_return_as_the_old_voter() {
    let mut pods = Pods::started(&[]);
    let start_from_image = |pods: &mut Pods, pod| {
        pods.wipe(pod);
        identity::open(&RealDisk, &pods.volume(pod), NodeId(1), 7).unwrap();
        pods.start(pod, &[]);
    };
    pods.processes.fill_with(|| None);
    (0..3).for_each(|pod| start_from_image(&mut pods, pod));
    pods.wait_for_voters(3, &[]);
    let image = identity::open(&RealDisk, &pods.volume(3), NodeId(1), 7).unwrap();
    for pod in 0..3 {
        let identity = identity::load(&RealDisk, &pods.volume(pod)).unwrap().unwrap();
        assert_ne!(identity.incarnation, image.incarnation, "m{pod}");
    }
    for pod in 0..2 {
        start_from_image(&mut pods, pod);
        let message = pods.refusal(pod);
        assert!(message.contains("does not hold the data of a member"), "{message}");
    }
}

/// The old disk has forgotten its vote. So the entries of both sides have the same terms and indexes.
#[test]
fn the_intact_member_stops_if_an_old_disk_elects_a_second_leader_of_its_term() {
    elect_a_second_leader_of_a_term(true);
}

/// A member has no samples of entries that it got in a snapshot, and one of 0.2.0 has no outline at all.
#[test]
fn the_states_show_a_second_leader_of_a_term_if_the_outline_has_no_samples() {
    elect_a_second_leader_of_a_term(false);
}

fn elect_a_second_leader_of_a_term(has_samples: bool) {
    assert!((0..10).any(|_| try_a_second_leader(has_samples)), "the two sides never had the same term");
}

fn highest(pods: &Pods, field: &str) -> u64 {
    pods.wait("a member tells its status", || {
        let status: Value = serde_json::from_slice(&pods.raftkv(&["status", "--json"]).stdout).ok()?;
        status["nodes"].as_array()?.iter().filter_map(|node| node[field].as_u64()).max()
    })
}

/// Deleting the files would not do: a start takes the marks after the last stored one from the log.
fn remove_samples(volume: &std::path::Path, applied: LogId) {
    for path in ["history", "history.copy"].map(|name| volume.join(name)) {
        let stored = std::fs::read(&path).unwrap();
        let mut outline: (u32, u64, Vec<(LogId, Option<u32>)>) =
            decode_body(first_frame(&stored, u32::MAX).unwrap().unwrap()).unwrap();
        outline.2.iter_mut().for_each(|(_, checksum)| *checksum = None);
        outline.2.retain(|(id, _)| *id != applied);
        outline.2.push((applied, None));
        let mut bytes = bytes::BytesMut::new();
        encode_frame(&outline, u32::MAX, &mut bytes).unwrap();
        std::fs::write(path, bytes).unwrap();
    }
}

/// Returns false if a split vote has given the two sides different terms.
fn try_a_second_leader(has_samples: bool) -> bool {
    let mut pods = Pods::started(&["--self-healing"]);
    pods.put("both");
    pods.wait("m2 leads", || {
        pods.raftkv(&["leader", "transfer", "m2"]);
        let status: Value = serde_json::from_slice(&pods.raftkv(&["status", "--json"]).stdout).ok()?;
        (status["leader"] == pods.member(2)["id"]).then_some(())
    });
    pods.processes[1] = None;
    let old = pods.dir.path().join("old");
    assert!(Command::new("cp").arg("-a").args([&pods.volume(1), &old]).status().unwrap().success());
    pods.processes[2] = None;
    pods.start(1, &[]);
    pods.put("lost");
    let term = highest(&pods, "term");
    if !has_samples {
        // A checkpoint comes within 5 s. Without it, the member would outline the entries again as it applies them.
        run(sleep_ms(8_000));
    }
    let applied = LogId { term: Term(highest(&pods, "term")), index: Index(highest(&pods, "applied")) };
    pods.processes[0] = None;
    if applied.term != Term(term) {
        return false;
    }
    if !has_samples {
        remove_samples(&pods.volume(0), applied);
    }
    pods.wipe(1);
    std::fs::rename(old, pods.volume(1)).unwrap();
    (1..3).for_each(|pod| pods.start(pod, &[]));
    (0..20).for_each(|number| pods.put(&format!("later{number}")));
    if highest(&pods, "term") != term {
        return false;
    }

    pods.expect_hold(0, if has_samples { "put back to an earlier state" } else { "its state differs" });
    pods.expect_hold(0, "put back to an earlier state");
    assert!(stdout(&pods.conflict(0, &["--limit=0"])).contains("lost "));
    pods.processes.fill_with(|| None);
    (1..3).for_each(|pod| pods.wipe(pod));
    pods.recover(0);
    (0..3).for_each(|pod| pods.start(pod, &[]));
    pods.wait_for_voters(3, &[]);
    pods.expect_key("lost");
    true
}

#[test]
fn members_that_are_all_forced_stay_one_cluster() {
    let mut pods = Pods::started(&["--self-healing"]);
    pods.put("k");
    pods.kill_when_equal("k");
    let cluster = pods.cluster(0);
    pods.wipe(2);
    (0..2).for_each(|pod| pods.start(pod, &["--force-new-cluster"]));
    pods.start(2, &[]);
    pods.wait_for_voters(3, &[]);
    assert_eq!([0, 1, 2].map(|pod| pods.cluster(pod)), [cluster; 3]);
    pods.expect_key("k");
}

#[test]
fn members_with_a_cluster_id_join_that_cluster_and_form_no_other() {
    let mut pods = Pods::started(&["--self-healing"]);
    let cluster = pods.cluster(0);
    let [right, wrong] = [cluster, cluster ^ 1].map(|id| format!("--cluster-id={}", ClusterId(id)));
    assert!(stdout(&pods.raftkv(&["status"])).contains(&ClusterId(cluster).to_string()));
    pods.processes[0] = None;
    pods.start(0, &[&wrong]);
    assert!(pods.refusal(0).contains("not to the one that it is set to"));
    let former = pods.member(0);
    pods.wipe(0);
    pods.start(0, &[&wrong]);
    let found = format!("but {} answers", ClusterId(cluster));
    pods.wait("it names the other cluster", || pods.log(0).contains(&found).then_some(()));
    pods.processes[0] = None;
    pods.start(0, &[&right]);
    pods.wait_for_voters(3, &[former]);

    (0..3).for_each(|pod| pods.wipe(pod));
    let since = [0, 1, 2].map(|pod| pods.log(pod).len());
    (0..3).for_each(|pod| pods.start(pod, &[&right]));
    let waits = |pod: usize| pods.log(pod)[since[pod]..].contains("waiting for a cluster to join");
    pods.wait("all wait", || (0..3).all(waits).then_some(()));
    assert!((0..3).all(|pod| !pods.volume(pod).join("logs").exists()));
}

#[test]
fn without_self_healing_a_stale_recovery_is_a_conflict_in_either_order() {
    let mut pods = Pods::started(&[]);
    pods.processes[2] = None;
    pods.put("acknowledged");
    pods.processes.fill_with(|| None);
    pods.recover(2);
    (0..2).for_each(|pod| pods.start(pod, &[]));
    pods.expect_key("acknowledged");
    pods.expect_hold(2, "has a majority and works");
    pods.expect_key("acknowledged");

    pods.processes.fill_with(|| None);
    std::fs::remove_file(pods.volume(2).join("CONFLICT")).unwrap();
    pods.start(2, &[]);
    pods.put("recovered");
    (0..2).for_each(|pod| pods.expect_hold(pod, "may have later writes"));
    let same = pods.conflict(0, &[pods.volume(1).to_str().unwrap()]);
    assert!(code(&same) == 2 && stderr(&same).contains("on the same side"), "{same:?}");
    pods.wipe(2);
    (0..2).for_each(|pod| std::fs::remove_file(pods.volume(pod).join("CONFLICT")).unwrap());
    (0..2).for_each(|pod| pods.start(pod, &[]));
    pods.expect_key("acknowledged");
}

#[test]
fn restored_members_that_are_all_forced_form_one_cluster() {
    for flags in [&["--self-healing"][..], &[]] {
        let mut pods = Pods::started(flags);
        pods.put("k");
        let file = pods.dir.path().join("backup").display().to_string();
        assert_eq!(code(&pods.raftkv(&["snapshot", "save", &file])), 0);
        for pod in 0..3 {
            pods.wipe(pod);
            let restored =
                raftkv(&["snapshot", "restore", &file, "--data-dir", pods.volume(pod).to_str().unwrap()], "");
            assert_eq!(code(&restored), 0, "{restored:?}");
        }
        (0..3).for_each(|pod| pods.start(pod, &["--force-new-cluster"]));
        pods.wait_for_voters(3, &[]);
        assert_eq!([1, 2].map(|pod| pods.cluster(pod)), [pods.cluster(0); 2]);
        pods.expect_key("k");

        pods.wipe(0);
        let volume = format!("--data-dir={}", pods.volume(0).display());
        let alone = format!("--initial-cluster=m0={}", pods.peer_url(0));
        let own = format!("--initial-advertise-peer-urls={}", pods.peer_url(0));
        assert_eq!(code(&raftkv(&["snapshot", "restore", &file, &volume, "--name=m0", &alone, &own], "")), 0);
        pods.put("the others have a leader");
        pods.start(0, &[]);
        assert!(pods.refusal(0).contains("holds a backup to restore, but a cluster runs at"));
    }
}

#[test]
fn the_list_of_another_cluster_stops_nobody() {
    let (mut pods, other) = (Pods::started(&["--self-healing"]), Pods::started(&["--self-healing"]));
    pods.processes[2] = None;
    pods.put("before");
    std::fs::copy(other.dir.path().join("list"), pods.dir.path().join("list.new")).unwrap();
    std::fs::rename(pods.dir.path().join("list.new"), pods.dir.path().join("list")).unwrap();
    pods.wait("it is noticed", || stdout(&pods.raftkv(&["status"])).contains("second cluster").then_some(()));
    // A member looks once per second.
    run(sleep_ms(3_000));
    pods.put("after");
    other.put("after");
}

#[test]
fn a_lone_founder_starts_with_the_list_of_another_cluster() {
    let (mut pods, other) = (Pods::started(&["--self-healing"]), Pods::started(&["--self-healing"]));
    pods.processes.fill_with(|| None);
    let is_written = |pods: &Pods| (code(&pods.raftkv(&["put", "k", "v"])) == 0).then_some(());
    pods.start(0, &["--force-new-cluster"]);
    pods.wait("it has recovered", || is_written(&pods));
    pods.processes[0] = None;
    std::fs::copy(other.dir.path().join("list"), pods.dir.path().join("list")).unwrap();
    pods.start(0, &[]);
    pods.wait("it serves", || is_written(&pods));
}

#[test]
fn a_request_to_recover_that_is_older_than_the_disk_does_nothing() {
    let mut pods = Pods::started(&["--self-healing"]);
    let (cluster, former) = (pods.cluster(0), pods.member(0));
    let flag = format!("--recover=m0:{}", ClusterId(cluster));
    pods.wipe(0);
    pods.start(0, &[&flag]);
    pods.wait_for_voters(3, &[former]);
    pods.processes.fill_with(|| None);
    pods.start(0, &[&flag]);
    pods.wait("it is ignored", || pods.log(0).contains("--recover is ignored").then_some(()));
    assert_eq!(pods.cluster(0), cluster);
}

#[test]
fn members_that_are_each_told_to_restore_form_one_cluster() {
    let mut pods = Pods::started(&["--self-healing"]);
    pods.put("k");
    let file = pods.dir.path().join("backup").display().to_string();
    assert_eq!(code(&pods.raftkv(&["snapshot", "save", &file])), 0);
    (0..3).for_each(|pod| pods.wipe(pod));
    (0..3).for_each(|pod| pods.start(pod, &[&format!("--restore=m{pod}:{file}")]));
    pods.wait_for_voters(3, &[]);
    assert_eq!((0..3).filter(|pod| pods.log(*pod).contains("restored the backup")).count(), 1);
    pods.expect_key("k");
}

#[test]
fn conflict_refuses_endpoints_of_two_clusters() {
    let (mut pods, other) = (Pods::started(&[]), Pods::started(&[]));
    pods.processes[2] = None;
    let endpoints = format!("--endpoints={},{}", pods.endpoints()[0], other.endpoints()[0]);
    let refused = raftkv(&["conflict", pods.volume(2).to_str().unwrap(), &endpoints], "");
    assert!(code(&refused) == 2 && stderr(&refused).contains("in different clusters"), "{refused:?}");
}

#[test]
fn backups_that_differ_only_in_a_value_form_no_cluster() {
    let mut pods = Pods::started(&[]);
    let backup = pods.dir.path().join("backup");
    assert_eq!(
        [
            code(&pods.raftkv(&["put", "k", "AAAA"])),
            code(&pods.raftkv(&["snapshot", "save", backup.to_str().unwrap()]))
        ],
        [0, 0]
    );
    let disk: raft::disk::SharedDisk = std::sync::Arc::new(raft::disk::RealDisk);
    for (pod, value) in ["AAAA", "BBBB", "BBBB"].into_iter().enumerate() {
        pods.wipe(pod);
        let (state, versions) =
            kv::backup::read(raft::snapshot::open_backup(&disk, &backup).unwrap().1).unwrap();
        let changed = versions.map(|version| {
            let mut version = version.unwrap();
            version.kv.value = value.into();
            Ok(version)
        });
        kv::backup::restore_state(&disk, &backup, state, changed, &pods.volume(pod), 0).unwrap();
    }
    (0..3).for_each(|pod| pods.start(pod, &[]));
    pods.wait("the backups differ", || pods.log(0).contains("checksum").then_some(()));
    assert!(!pods.volume(0).join("logs").exists());
}

#[test]
fn a_recovered_member_restarts_although_another_cluster_has_its_old_addresses() {
    let mut pods = Pods::started(&[]);
    pods.put("before");
    (1..3).for_each(|pod| pods.wipe(pod));
    pods.processes[0] = None;
    pods.start(0, &["--force-new-cluster"]);
    let is_ready = |pods: &Pods, pod: usize| {
        (code(&raftkv(&["put", "k", "v", "--endpoints", &pods.endpoints()[pod]], "")) == 0).then_some(())
    };
    pods.wait("it is recovered", || is_ready(&pods, 0));
    let others = format!("m1={}\nm2={}\n", pods.peer_url(1), pods.peer_url(2));
    std::fs::write(pods.dir.path().join("others"), others).unwrap();
    (1..3).for_each(|pod| pods.start(pod, &["--initial-cluster-file=others"]));
    pods.wait("the others work", || is_ready(&pods, 1));
    pods.processes[0] = None;
    pods.start(0, &[]);
    pods.wait("it serves again", || is_ready(&pods, 0));
}

#[test]
fn an_abandoned_recovery_stops_no_majority_that_answers_slowly() {
    let mut pods = Pods::started(&[]);
    pods.put("before");
    (0..3).for_each(|pod| pods.processes[pod] = None);
    let is_ready = |pods: &Pods, pod: usize| {
        (code(&raftkv(&["put", "k", "v", "--endpoints", &pods.endpoints()[pod]], "")) == 0).then_some(())
    };
    pods.start(0, &["--force-new-cluster"]);
    pods.wait("it is recovered", || is_ready(&pods, 0));
    pods.processes[0] = None;
    (1..3).for_each(|pod| pods.start(pod, &[]));
    pods.wait("the others work", || is_ready(&pods, 1));
    let signal = |pods: &Pods, signal| {
        for process in pods.processes[1..].iter().flatten() {
            rustix::process::kill_process(rustix::process::Pid::from_child(&process.child), signal).unwrap();
        }
    };
    signal(&pods, rustix::process::Signal::STOP);
    pods.start(0, &[]);
    run(sleep_ms(900));
    signal(&pods, rustix::process::Signal::CONT);
    pods.wait("it stops", || pods.volume(0).join("CONFLICT").exists().then_some(()));
    pods.wait("the others still work", || is_ready(&pods, 1));
}
