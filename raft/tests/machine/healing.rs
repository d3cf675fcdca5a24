//! Self-healing, recovery, priority and explanations.

use raft::machine::{Healing, HealingError, ListError, RecoveryError};

use super::*;

impl Cluster {
    fn healing(&self, id: u64) -> Healing {
        let Options { raft, timeout, .. } = self.options(id);
        let mut healing = Healing::new(id, raft.data_dir, self.members.clone());
        (healing.options.timeout, healing.options.raft.core.election_timeout_ticks) = (timeout, 200);
        healing
    }

    async fn heal(&self, id: u64) -> Node<Words> {
        let node = Node::start_healing(self.healing(id)).await.unwrap();
        node.ready().await.unwrap();
        node
    }
}

#[tokio::test]
async fn a_cluster_with_ids_turns_healing_on_and_replaces_a_lost_disk() {
    let cluster = Cluster::new();
    let mut nodes = cluster.start_all().await;
    for (at, id) in (0..).zip(1..=3) {
        assert_eq!(nodes[at].call("word".to_owned()).await.unwrap(), at + 1);
        nodes[at].shutdown().await;
        nodes[at] = cluster.heal(id).await;
        assert_eq!(nodes[at].raft().id(), NodeId(id));
    }
    nodes[2].shutdown().await;
    std::fs::remove_dir_all(cluster.dir.path().join("3")).unwrap();
    nodes[2] = cluster.heal(3).await;
    assert_eq!(nodes[2].raft().membership().borrow().configuration.voters.len(), 3);
    nodes[0].shutdown().await;
    assert_eq!(nodes[2].call("word".to_owned()).await.unwrap(), 4);
}

#[tokio::test]
async fn a_wrong_list_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    for (members, cause) in [
        ([("b", "x:1"), ("c", "x:2")], "does not name a"),
        ([("a", "x:1"), ("a", "x:2")], "a name and an address of its own"),
        ([("a", "x:1"), ("b", "x:1")], "a name and an address of its own"),
        ([("a", "x:1"), ("b\n", "x:2")], "of one line"),
    ] {
        let refused = Node::<Words>::start_healing(Healing::new("a", dir.path(), members)).await.err();
        assert!(
            matches!(&refused, Some(HealingError::List(why)) if why.to_string().contains(cause)),
            "{refused:?}"
        );
    }
    let unreadable = || Err::<[(&str, &str); 0], _>(std::io::Error::other("no such file"));
    let refused =
        Node::<Words>::start_healing(Healing::new("a", dir.path(), [("a", "x:1")]).with_list(unreadable))
            .await
            .err();
    assert!(matches!(refused, Some(HealingError::List(ListError::Unreadable(_)))), "{refused:?}");
}

#[tokio::test]
#[ignore = "ci tier"]
async fn each_restore_onto_a_new_volume_has_higher_indexes() {
    let cluster = Cluster::of::<1>();
    let (dir, backup) = (cluster.dir.path().join("1"), cluster.dir.path().join("backup"));
    let node = cluster.heal(1).await;
    assert_eq!(node.call("word".to_owned()).await.unwrap(), 1);
    node.shutdown().await;
    // The backup has indexes that have jumped before.
    Node::<Words>::recover(&cluster.options(1)).await.unwrap().apply().await.unwrap();
    let node = cluster.heal(1).await;
    let mut highest = node.backup(&backup).await.unwrap().index;
    node.shutdown().await;
    raft::clock::sleep(&raft::clock::RealClock, Duration::from_millis(1_100)).await;
    for calls in [10, 1] {
        std::fs::remove_dir_all(&dir).unwrap();
        std::fs::create_dir_all(dir.join("lost+found")).unwrap();
        let node = Node::<Words>::start_healing(cluster.healing(1).restoring(&backup)).await.unwrap();
        for place in 2..2 + calls {
            assert_eq!(node.call("word".to_owned()).await.unwrap(), place);
            let index = node.read_local(|last, _| last.index);
            assert!(std::mem::replace(&mut highest, index) < index);
        }
        node.shutdown().await;
    }
}

#[tokio::test]
#[ignore = "ci tier"]
async fn the_member_with_the_newest_backup_restores() {
    let old = Cluster::of::<1>();
    let node = old.start(1).await;
    let [stale, newest] = ["stale", "newest"].map(|name| old.dir.path().join(name));
    for backup in [&stale, &newest] {
        node.call("word".to_owned()).await.unwrap();
        node.backup(backup).await.unwrap();
    }
    let mut cluster = Cluster::new();
    cluster.members = (1..).zip(std::collections::BTreeSet::from(addresses::<3>())).collect();
    let start = |id, backup| Node::<Words>::start_healing(cluster.healing(id).restoring(backup));
    let (one, ..) = tokio::try_join!(start(1, &stale), start(2, &newest), start(3, &newest)).unwrap();
    assert_eq!(one.read(|words| words.0.len()).await.unwrap(), 2);

    // A backup that cannot be read may be the newest.
    std::fs::write(&newest, "damaged").unwrap();
    let mut cluster = Cluster::new();
    cluster.members = (1..).zip(std::collections::BTreeSet::from(addresses::<3>())).collect();
    let start = |id, backup| Node::<Words>::start_healing(cluster.healing(id).restoring(backup));
    tokio::select! {
        biased;
        _ = start(1, &stale) => panic!("the first member did not wait"),
        _ = start(2, &stale) => panic!("the second member did not wait"),
        third = start(3, &newest) => assert!(third.is_err()),
    }
}

#[tokio::test]
#[ignore = "ci tier"]
async fn a_copy_is_not_recovered_while_its_original_runs() {
    let cluster = Cluster::of::<1>();
    let original = cluster.start(1).await;
    original.call("in both".to_owned()).await.unwrap();
    original.shutdown().await;
    let [elsewhere] = addresses();
    let fresh_copy = |name| {
        let options = Options::new(1, cluster.dir.path().join(name), [(1, elsewhere.clone())]);
        testkit::files::copy_folder(&cluster.options(1).raft.data_dir, &options.raft.data_dir);
        options
    };
    let [mut copy, plain, recovered, late, unforced] =
        ["copy", "plain", "recovered", "late", "unforced"].map(fresh_copy);
    // Chance decides how two recoveries of one cluster rank.
    let siblings = ["a", "b", "c", "d"].map(fresh_copy);
    for options in siblings.iter().chain([&recovered]) {
        Node::<Words>::recover(options).await.unwrap().apply().await.unwrap();
    }
    let original = cluster.start(1).await;
    original.call("only here".to_owned()).await.unwrap();
    let refused = Node::<Words>::recover(&copy).await.unwrap().apply().await;
    assert!(matches!(refused, Err(RecoveryError::Refused(_))), "{refused:?}");
    for (other, cause) in [(plain, "from another copy"), (recovered, "has a majority and works")] {
        let refused = Node::<Words>::start(other).await.err().map(|error| error.to_string());
        assert!(refused.as_ref().is_some_and(|text| text.contains(cause)), "{refused:?}");
    }
    assert_eq!(original.call("still here".to_owned()).await.unwrap(), 3);

    // The original's address now leads to the copy itself.
    original.shutdown().await;
    copy.raft.listen = cluster.members[0].1.replace("127.0.0.1", "localhost");
    Node::<Words>::recover(&copy).await.unwrap().apply().await.unwrap();

    let successor = Node::<Words>::start(copy).await.unwrap();
    let refused = Node::<Words>::recover(&late).await.unwrap().apply().await;
    assert!(matches!(refused, Err(RecoveryError::Refused(_))), "{refused:?}");
    let refused = Node::<Words>::start(unforced).await.err().map(|error| error.to_string());
    assert!(refused.as_ref().is_some_and(|text| text.contains("comes from a recovery")), "{refused:?}");
    for sibling in siblings {
        let refused = Node::<Words>::start(sibling).await.err().map(|error| error.to_string());
        assert!(refused.as_ref().is_some_and(|text| text.contains("works")), "{refused:?}");
    }
    successor.shutdown().await;
}

#[tokio::test]
async fn a_recovery_needs_a_lost_majority_and_uses_no_index_again() {
    let cluster = Cluster::new();
    let nodes = cluster.start_all().await;
    assert_eq!(nodes[0].call("word".to_owned()).await.unwrap(), 1);
    let (options, old) = (cluster.options(1), nodes[0].raft().cluster());
    assert!(matches!(Node::<Words>::recover(&options).await, Err(RecoveryError::InUse { .. })));
    nodes[0].shutdown().await;
    let refused = Node::<Words>::recover(&options).await.unwrap().apply().await;
    assert!(matches!(refused, Err(RecoveryError::Refused(_))), "{refused:?}");

    tokio::join!(nodes[1].shutdown(), nodes[2].shutdown());
    let recovery = Node::<Words>::recover(&options).await.unwrap();
    assert!(!recovery.plan().is_complete);
    assert_eq!(recovery.read(|words| words.0.clone()), ["word"]);
    let new = recovery.apply().await.unwrap();
    let node = cluster.start(1).await;
    assert!(node.raft().cluster() == Some(new) && Some(new) != old);
    let mut changes = node.changes();
    changes.next().await;
    assert_eq!(node.call("next".to_owned()).await.unwrap(), 2);
    let change = changes.next().await;
    let last = node.read_local(|last, _| last.index.0);
    assert!(
        last > 1_000_000_000
            && matches!(change, Some(raft::machine::Change::Command { index, .. }) if index == last)
    );
    node.shutdown().await;
    assert_eq!(Node::<Words>::recover(&options).await.unwrap().plan().last.index.0, last);
}

#[tokio::test]
#[ignore = "ci tier"]
async fn a_recovery_is_refused_if_a_member_calls_from_elsewhere_or_the_log_is_behind_a_link() {
    let cluster = Cluster::new();
    let nodes = cluster.start_all().await;
    nodes[0].call("word".to_owned()).await.unwrap();
    tokio::join!(nodes[0].shutdown(), nodes[1].shutdown(), nodes[2].shutdown());
    let recover = async || Node::<Words>::recover(&cluster.options(1)).await.unwrap().apply().await;

    let mut moved = cluster.options(2);
    moved.raft.listen = "127.0.0.1:0".to_owned();
    let moved = Node::<Words>::start(moved).await.unwrap();
    let refused = recover().await;
    assert!(matches!(refused, Err(RecoveryError::Refused(_))), "{refused:?}");
    moved.shutdown().await;

    let logs = cluster.dir.path().join("1/logs");
    std::fs::rename(&logs, logs.with_file_name("elsewhere")).unwrap();
    std::os::unix::fs::symlink("elsewhere", &logs).unwrap();
    let refused = recover().await.unwrap_err().to_string();
    assert!(refused.contains("is a symbolic link"), "{refused}");
}

#[tokio::test]
async fn the_last_resort_hands_over_with_the_work_and_says_why() {
    let cluster = Cluster::new();
    let nodes = cluster.start_all().await;
    let (events, mut seen) = tokio::sync::mpsc::unbounded_channel();
    for node in nodes.clone() {
        let events = events.clone();
        tokio::spawn(async move {
            node.while_leading(|| async {
                // The sender is dropped with the work.
                let (_working, ended) = tokio::sync::oneshot::channel::<()>();
                events.send((node.clone(), ended)).unwrap();
                std::future::pending().await
            })
            .await;
        });
    }
    let (first, ended) = seen.recv().await.unwrap();
    first.set_priority(0);
    ended.await.unwrap_err();
    let (second, _) = seen.recv().await.unwrap();
    assert_ne!(first.raft().id(), second.raft().id());
    assert_eq!(second.call("word".to_owned()).await.unwrap(), 1);
    let report = first.why().await;
    assert!(
        report.explanations.iter().any(|it| matches!(it.cause, raft::why::Cause::Priority { .. })),
        "{report}"
    );
}

#[tokio::test]
async fn of_two_survivors_the_newer_one_is_recovered() {
    let cluster = Cluster::new();
    let nodes = cluster.start_all().await;
    nodes[0].call("all".to_owned()).await.unwrap();
    nodes[0].shutdown().await;
    nodes[1].call("two".to_owned()).await.unwrap();
    tokio::join!(nodes[1].shutdown(), nodes[2].shutdown());
    let others = vec![cluster.dir.path().join("2")];
    let recovery =
        Node::<Words>::recover_with(&cluster.options(1), Environment::real(), others).await.unwrap();
    assert_eq!((recovery.plan().chosen, recovery.plan().is_complete), (NodeId(2), true));
    recovery.apply().await.unwrap();
    assert_eq!(cluster.start(2).await.read(|words| words.0.clone()).await.unwrap(), ["all", "two"]);
}

/// The next leader goes on from the last entry, so a short term must leave some.
#[tokio::test]
async fn a_new_leader_with_a_deadline_writes_the_time_often() {
    #[derive(Default, Clone, Serialize, Deserialize)]
    struct Waiting(());

    impl Machine for Waiting {
        type Command = ();
        type Response = Duration;

        fn apply(&mut self, (): (), context: &Context) -> Duration {
            context.time()
        }

        fn next_deadline(&self) -> Option<Duration> {
            Some(Duration::from_secs(3_600))
        }
    }

    let cluster = Cluster::of::<1>();
    let node = Node::<Waiting>::start(cluster.options(1)).await.unwrap();
    while node.read_local(|last, _| last.index.0) < 8 {
        raft::clock::sleep(&raft::clock::RealClock, Duration::from_millis(20)).await;
    }
    assert!(node.call(()).await.unwrap() < Duration::from_secs(20));
}

#[tokio::test]
async fn a_member_with_commands_that_a_recovery_lacks_stops_with_a_conflict() {
    let cluster = Cluster::new();
    let nodes: [Node<Words>; 3] = tokio::join!(cluster.heal(1), cluster.heal(2), cluster.heal(3)).into();
    nodes[0].call("all".to_owned()).await.unwrap();
    nodes[0].shutdown().await;
    nodes[1].call("two".to_owned()).await.unwrap();
    tokio::join!(nodes[1].shutdown(), nodes[2].shutdown());
    Node::<Words>::recover(&cluster.healing(1).options).await.unwrap().apply().await.unwrap();

    let old = Node::<Words>::start_healing(cluster.healing(2)).await.unwrap();
    let _new = Node::<Words>::start_healing(cluster.healing(1)).await.unwrap();
    old.stopped().await;
    assert!(matches!(old.healing_error(), Some(HealingError::Conflict { .. })), "{:?}", old.healing_error());
    let again = Node::<Words>::start_healing(cluster.healing(2)).await.err();
    assert!(matches!(again, Some(HealingError::Conflict { .. })), "{again:?}");
}

#[tokio::test]
async fn a_command_that_is_damaged_on_every_survivor_is_left_out_only_with_consent() {
    let cluster = Cluster::of::<1>();
    let mut options = cluster.options(1);
    options.raft.snapshot_entries = 1_000;
    let node = Node::<Words>::start(options.clone()).await.unwrap();
    for word in ["before", "damaged", "after"] {
        node.call(word.to_owned()).await.unwrap();
    }
    node.shutdown().await;
    let path = options.raft.data_dir.join("logs/0000000000000001.wal");
    let mut bytes = std::fs::read(&path).unwrap();
    let at = bytes.windows(7).position(|part| part == b"damaged").unwrap();
    bytes[at] ^= 1;
    std::fs::write(path, bytes).unwrap();

    let refused = Node::<Words>::recover(&options).await.unwrap().apply().await;
    assert!(matches!(&refused, Err(RecoveryError::Loss { skipped }) if skipped.len() == 1), "{refused:?}");
    Node::<Words>::recover(&options).await.unwrap().accepting_loss().apply().await.unwrap();
    let node = Node::<Words>::start(options).await.unwrap();
    assert_eq!(node.read(|words| words.0.clone()).await.unwrap(), ["before", "after"]);
}

#[tokio::test]
async fn the_only_member_does_not_start_with_a_log_that_ends_before_its_position() {
    let cluster = Cluster::of::<1>();
    let mut options = cluster.options(1);
    options.raft.snapshot_entries = 1_000;
    let dir = options.raft.data_dir.clone();
    let node = Node::<Words>::start(options.clone()).await.unwrap();
    node.call("kept".to_owned()).await.unwrap();
    node.shutdown().await;
    testkit::files::copy_folder(&dir.join("logs"), &dir.join("older-logs"));
    let node = Node::<Words>::start(options.clone()).await.unwrap();
    node.call("lost".to_owned()).await.unwrap();
    node.shutdown().await;
    std::fs::remove_dir_all(dir.join("logs")).unwrap();
    std::fs::rename(dir.join("older-logs"), dir.join("logs")).unwrap();
    // They may not be written yet.
    ["history", "history.copy"].iter().for_each(|name| _ = std::fs::remove_file(dir.join(name)));

    let refused = Node::<Words>::start(options.clone()).await.err().unwrap().to_string();
    assert!(refused.contains("but the file `applied` shows"), "{refused}");
    let refused = Node::<Words>::recover(&options).await.unwrap().apply().await;
    assert!(matches!(&refused, Err(RecoveryError::Loss { .. })), "{refused:?}");
}

#[tokio::test]
async fn a_member_of_three_does_not_vote_with_a_log_that_ends_before_its_position() {
    let cluster = Cluster::new();
    let dir = cluster.options(1).raft.data_dir;
    for word in ["older", "newer"] {
        let nodes = cluster.start_all().await;
        nodes[0].call(word.to_owned()).await.unwrap();
        for node in &nodes {
            node.shutdown().await;
        }
        testkit::files::copy_folder(&dir.join("logs"), &dir.join(word));
    }
    std::fs::remove_dir_all(dir.join("logs")).unwrap();
    std::fs::rename(dir.join("older"), dir.join("logs")).unwrap();
    ["history", "history.copy"].iter().for_each(|name| _ = std::fs::remove_file(dir.join(name)));

    let refused = Node::<Words>::start(cluster.options(1)).await.err().expect("it starts").to_string();
    assert!(refused.contains("but the file `applied` shows"), "{refused}");

    std::fs::remove_file(dir.join("logs/CLOSED")).unwrap();
    let refused = Node::<Words>::start(cluster.options(1)).await.err().expect("it starts").to_string();
    assert!(refused.contains("but the file `applied` shows"), "{refused}");
}
