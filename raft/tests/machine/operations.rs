//! What a deployment needs: a bounded log, local reads, changes, backups, new members and metrics.

use std::sync::{Mutex, OnceLock};

use raft::machine::{Change, Changes};

use super::*;

/// The same type, in a program that goes on after a panic.
#[derive(Default, Clone, Serialize, Deserialize)]
struct Tolerant(Words);

impl Machine for Tolerant {
    type Command = String;
    type Response = usize;
    const SKIPS_PANICS: bool = true;

    fn apply(&mut self, word: String, context: &Context) -> usize {
        self.0.apply(word, context)
    }
}

async fn add(node: &Node<Words>, words: impl IntoIterator<Item = impl ToString>) {
    for word in words {
        node.call(word.to_string()).await.unwrap();
    }
}

/// Counts the commands that a member applies, and reads the state from there.
#[derive(Default)]
struct Counter {
    node: OnceLock<Node<Words>>,
    lengths: Mutex<Vec<usize>>,
}

impl Observer<Words> for Counter {
    fn applied(&self, _: &Context, _: &[u8], _: &[u8], after: &Words) {
        let length = self.node.get().map_or(after.0.len(), |node| node.read_local(|_, words| words.0.len()));
        self.lengths.lock().unwrap().push(length);
    }
}

#[tokio::test]
async fn the_log_is_compacted_and_a_start_applies_only_its_end() {
    let cluster = Cluster::of::<1>();
    let mut options = cluster.options(1);
    (options.raft.wal.segment_bytes, options.raft.keep_log_bytes) = (16 << 10, 0);
    let node = Node::start(options.clone()).await.unwrap();
    add(&node, (0..100).map(|_| "x".repeat(2_000))).await;
    while node.metrics().await.unwrap().log_bytes > 100 << 10 {
        assert!(node.call(String::new()).await.unwrap() < 500, "the log is not compacted");
    }
    let length = node.read(|words| words.0.len()).await.unwrap();
    let snapshot = node.metrics().await.unwrap().snapshot_index;
    node.shutdown().await;

    let counter = Arc::new(Counter::default());
    let node = Node::start_with(options, Environment::real(), Some(counter.clone())).await.unwrap();
    assert_eq!(node.read_local(|_, words: &Words| words.0.len()), length);
    // The first two entries are no commands.
    assert!(
        snapshot > 2 && counter.lengths.lock().unwrap().iter().all(|length| *length as u64 + 2 > snapshot)
    );
}

#[tokio::test]
async fn backups_to_one_path_take_turns() {
    let cluster = Cluster::of::<1>();
    let node = cluster.start(1).await;
    node.call("word".repeat(200_000)).await.unwrap();
    // It stands for another process, whose member has the same id.
    let other = Cluster::of::<1>();
    let mut options = other.options(1);
    options.raft.core.seed = 2;
    let twin = Node::<Words>::start(options).await.unwrap();
    twin.call("word".repeat(200_000)).await.unwrap();
    let path = cluster.dir.path().join("backup");
    let leftover = cluster.dir.path().join("backup.7-1000-9.partial");
    std::fs::write(&leftover, "from a process that was killed in 1970").unwrap();
    for _ in 0..5 {
        tokio::try_join!(node.backup(&path), node.backup(&path), twin.backup(&path)).unwrap();
    }
    assert!(!leftover.exists());
    Node::<Words>::restore(&path, cluster.dir.path().join("restored")).unwrap();
}

/// Each command makes it one level deeper.
#[derive(Default, Clone, Serialize, Deserialize)]
struct Chain {
    cleared: Option<Option<u8>>,
    earlier: Option<Box<Self>>,
}

impl Machine for Chain {
    type Command = u32;
    type Response = ();

    fn apply(&mut self, levels: u32, _: &Context) {
        for _ in 0..levels {
            *self = Self { cleared: Some(None), earlier: Some(Box::new(std::mem::take(self))) };
        }
    }
}

#[tokio::test]
async fn a_deep_state_is_saved_or_refused_and_overflows_no_stack() {
    let cluster = Cluster::of::<1>();
    let node = Node::<Chain>::start(cluster.options(1)).await.unwrap();
    node.call(500).await.unwrap();
    node.raft().snapshot().await.unwrap();
    node.shutdown().await;

    let node = Node::<Chain>::start(cluster.options(1)).await.unwrap();
    node.call(1_000).await.unwrap();
    assert!(node.backup(cluster.dir.path().join("backup")).await.is_err());
    node.call(3_000).await.unwrap();
    let refusal = node.backup(cluster.dir.path().join("backup")).await.unwrap_err().to_string();
    assert!(refusal.contains("nested more than 4096 levels deep"));
}

/// Without tags, it leaves out a field that it then requires.
#[derive(Default, Clone, Serialize, Deserialize)]
struct Tags {
    calls: usize,
    #[serde(skip_serializing_if = "String::is_empty")]
    tags: String,
}

impl Machine for Tags {
    type Command = String;
    type Response = usize;

    fn apply(&mut self, tags: String, _: &Context) -> usize {
        self.calls += 1;
        self.tags = tags;
        self.calls
    }
}

#[tokio::test]
async fn a_state_that_cannot_be_decoded_replaces_no_log_and_makes_no_backup() {
    let cluster = Cluster::of::<1>();
    let backup = cluster.dir.path().join("backup");
    let node = Node::<Tags>::start(cluster.options(1)).await.unwrap();
    for _ in 0..20 {
        node.call(String::new()).await.unwrap();
    }
    let refusal = node.backup(&backup).await.unwrap_err().to_string();
    assert!(refusal.contains("missing field `tags`") && !backup.exists(), "{refusal}");
    node.shutdown().await;

    let node = Node::<Tags>::start(cluster.options(1)).await.unwrap();
    assert_eq!(node.call("readable".to_owned()).await.unwrap(), 21);
    // An attempt with the state from before that call may still be under way.
    if node.backup(&backup).await.is_err() {
        node.backup(&backup).await.unwrap();
    }
    Node::<Tags>::restore(&backup, cluster.dir.path().join("restored")).unwrap();
}

#[tokio::test]
async fn a_member_that_starts_alone_has_its_state_at_once() {
    let cluster = Cluster::new();
    let nodes = cluster.start_all().await;
    add(&nodes[0], 1..=2).await;
    nodes[0].read(|_| ()).await.unwrap();
    for node in &nodes {
        node.shutdown().await;
    }
    assert_eq!(cluster.start(1).await.read_local(|_, words| words.0.clone()), ["1", "2"]);
}

#[tokio::test]
async fn an_observer_can_read_the_state() {
    let (cluster, counter) = (Cluster::of::<1>(), Arc::new(Counter::default()));
    let node =
        Node::start_with(cluster.options(1), Environment::real(), Some(counter.clone())).await.unwrap();
    counter.node.get_or_init(|| node.clone());
    add(&node, 1..=3).await;
    assert_eq!(*counter.lengths.lock().unwrap(), [1, 2, 3]);
}

#[tokio::test]
async fn after_a_panic_the_state_is_whole_and_the_cluster_can_go_on() {
    let cluster = Cluster::of::<1>();
    let node = cluster.start(1).await;
    add(&node, 1..=7).await;
    assert!(matches!(node.call(POISON.to_owned()).await, Err(RequestError::Unknown(_))));
    let reason = node.stopped().await.to_string();
    assert!(reason.contains("SKIPS_PANICS") && !reason.contains("disk"), "{reason}");
    assert_eq!(node.read_local(|_, words| words.0.len()), 7);
    let again = Node::<Words>::start(cluster.options(1)).await.err().unwrap();
    assert!(again.to_string().contains("`apply` panicked"), "{again}");

    let node = Node::<Tolerant>::start(cluster.options(1)).await.unwrap();
    assert!(node.call(POISON.to_owned()).await.unwrap_err().to_string().contains("skipped"));
    assert_eq!(node.call("8".to_owned()).await.unwrap(), 8);
    assert_eq!(node.metrics().await.unwrap().skipped_commands, 2);
}

async fn next(changes: &mut Changes<Words>) -> String {
    match changes.next().await {
        Some(Change::State { state, .. }) => format!("{} words", state.0.len()),
        Some(Change::Command { command, response, is_replay, .. }) => {
            format!("{command} is word {response}{}", if is_replay { ", again" } else { "" })
        }
        _ => "the end".to_owned(),
    }
}

#[tokio::test]
async fn changes_tell_a_replay_from_news() {
    let cluster = Cluster::new();
    let start = |id| {
        let mut options = cluster.options(id);
        options.raft.snapshot_entries = 1_000;
        async { Node::<Words>::start(options).await.unwrap() }
    };
    let (one, two, three) = tokio::join!(start(1), start(2), start(3));
    let mut changes = one.changes();
    assert_eq!(next(&mut changes).await, "0 words");
    add(&two, ["a"]).await;
    assert_eq!(next(&mut changes).await, "a is word 1");
    two.read(|_| ()).await.unwrap();
    for node in [one, two, three] {
        node.shutdown().await;
    }
    assert_eq!(next(&mut changes).await, "the end");

    // As after a power loss.
    std::fs::remove_file(cluster.dir.path().join("1/applied")).unwrap();
    let mut changes = start(1).await.changes();
    assert_eq!(next(&mut changes).await, "0 words");
    add(&start(2).await, ["b"]).await;
    assert_eq!([next(&mut changes).await, next(&mut changes).await], ["a is word 1, again", "b is word 2"]);
}

#[tokio::test]
#[ignore = "ci tier"]
async fn a_slow_receiver_gets_the_state_instead() {
    let cluster = Cluster::of::<1>();
    let node = Node::start(Options::new(1, cluster.dir.path(), cluster.members.clone())).await.unwrap();
    let mut changes = node.changes();
    assert_eq!(next(&mut changes).await, "0 words");
    add(&node, (0..17).map(|_| "x".repeat(1 << 20))).await;
    assert_eq!(next(&mut changes).await, "17 words");
    add(&node, ["a"]).await;
    assert_eq!(next(&mut changes).await, "a is word 18");
}

#[tokio::test]
async fn a_backup_becomes_a_new_cluster() {
    let (old, new) = (Cluster::of::<1>(), Cluster::new());
    let (node, file) = (old.start(1).await, new.dir.path().join("backup"));
    add(&node, 1..=3).await;
    let error = node.backup(new.dir.path().join("missing/backup")).await.unwrap_err();
    assert!(error.to_string().contains("missing/backup"), "{error}");
    let last = node.backup(&file).await.unwrap();
    for id in ["1", "2", "3"] {
        assert_eq!(Node::<Words>::restore(&file, new.dir.path().join(id)).unwrap(), last);
    }
    let nodes = new.start_all().await;
    assert_eq!(nodes[2].call("4".to_owned()).await.unwrap(), 4);

    let refused =
        |file: &Path, dir| Node::<Words>::restore(file, new.dir.path().join(dir)).unwrap_err().to_string();
    assert!(refused(&file, "1").contains("not empty"));
    let other_type = Node::<versions::v1::Sum>::restore(&file, new.dir.path().join("4")).unwrap_err();
    assert!(other_type.to_string().contains("cannot read a"), "{other_type}");
    let bytes = std::fs::read(&file).unwrap();
    std::fs::write(&file, &bytes[..bytes.len() - 1]).unwrap();
    assert!(refused(&file, "4").contains("backup") && !new.dir.path().join("4").exists());
}

#[tokio::test]
async fn a_dead_member_is_replaced_by_a_voter() {
    let mut cluster = Cluster::new();
    let nodes = cluster.start_all().await;
    add(&nodes[0], 1..=20).await;
    nodes[2].shutdown().await;
    let [address] = addresses();
    cluster.members.push((4, address.clone()));
    let new = tokio::spawn(Node::<Words>::start(cluster.options(4).joining()));
    assert_eq!(nodes[0].replace_member(9, 4, &address).await, Err(Reason::NotMember(NodeId(9)).into()));
    assert_eq!(nodes[0].replace_member(3, 2, &address).await, Err(Reason::AlreadyMember(NodeId(2)).into()));
    while let Err(error) = nodes[0].replace_member(3, 4, &address).await {
        assert!(
            matches!(error, RequestError::NotDone(Reason::NotReady { .. })),
            "it does not listen yet, but: {error}"
        );
    }
    nodes[1].replace_member(3, 4, &address).await.unwrap();
    nodes[1].shutdown().await;
    let new = new.await.unwrap().unwrap();
    assert_eq!(new.call("21".to_owned()).await.unwrap(), 21);

    let page = new.metrics().await.unwrap().to_string();
    for line in
        ["raft_voters 3", "raft_learners 0", "raft_has_leader 1", "raft_calls_total{outcome=\"done\"} 1"]
    {
        assert!(page.lines().any(|it| it == line), "{line} is missing in {page}");
    }
    assert!(nodes[1].metrics().await.is_none());
}
