//! A replicated type on three real nodes in this process.

mod calendar;
mod formats;
mod healing;
mod operations;
mod values;
mod versions;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raft::core::NodeId;
use raft::machine::{Context, Machine, Node, Observer, Options, Reason, RequestError};
use raft::node::{Environment, StartError, StopReason};
use serde::{Deserialize, Serialize};

/// `apply` panics after it has added this word.
const POISON: &str = "poison";

/// A list of words. Each command adds one and returns its place.
#[derive(Default, Clone, Serialize, Deserialize)]
struct Words(Vec<String>);

impl Machine for Words {
    type Command = String;
    type Response = usize;

    fn apply(&mut self, word: String, _: &Context) -> usize {
        self.0.push(word);
        assert!(!self.0.ends_with(&[POISON.to_owned()]), "a bug");
        self.0.len()
    }
}

struct Cluster {
    dir: tempfile::TempDir,
    members: Vec<(u64, String)>,
}

/// Free addresses on this machine.
fn addresses<const COUNT: usize>() -> [String; COUNT] {
    [(); COUNT].map(|()| format!("127.0.0.1:{}", testkit::ports::free_port()))
}

impl Cluster {
    fn new() -> Self {
        Self::of::<3>()
    }

    fn of<const COUNT: usize>() -> Self {
        let members = (1..).zip(addresses::<COUNT>()).collect();
        Self { dir: tempfile::tempdir().unwrap(), members }
    }

    async fn start(&self, id: u64) -> Node<Words> {
        Node::start(self.options(id)).await.unwrap()
    }

    fn options(&self, id: u64) -> Options {
        let dir: &Path = self.dir.path();
        let mut options = Options::new(id, dir.join(id.to_string()), self.members.clone());
        (options.raft.snapshot_entries, options.raft.snapshot_log_bytes) = (5, 0);
        options.timeout = Duration::from_secs(60);
        // Long enough to keep the leader on a busy machine.
        options.raft.core.election_timeout_ticks = 200;
        // A program may set the same seed at every start.
        options.raft.core.seed = id;
        options
    }

    async fn start_all(&self) -> [Node<Words>; 3] {
        tokio::join!(self.start(1), self.start(2), self.start(3)).into()
    }
}

async fn leader<M: Machine>(node: &Node<M>) -> NodeId {
    let mut leadership = node.raft().leadership();
    let now = *leadership.wait_for(|now| now.leader.is_some()).await.unwrap();
    now.leader.unwrap()
}

#[tokio::test]
async fn every_member_answers_and_two_of_three_suffice() {
    let cluster = Cluster::new();
    let nodes = cluster.start_all().await;
    for (node, place) in nodes.iter().zip(1..) {
        assert_eq!(node.call(format!("word {place}")).await.unwrap(), place);
    }
    let leader = leader(&nodes[0]).await;
    let (stopped, others): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| node.raft().id() == leader);
    stopped[0].shutdown().await;
    assert!(matches!(stopped[0].call("late".to_owned()).await, Err(RequestError::NotDone(_))));
    assert_eq!(others[0].call("word 4".to_owned()).await.unwrap(), 4);
    assert_eq!(others[1].read(|words| words.0.len()).await.unwrap(), 4);
}

#[tokio::test]
async fn a_start_waits_for_the_previous_node_in_its_directory() {
    let cluster = Cluster::of::<1>();
    let previous = cluster.start(1).await;
    let error = Node::<Words>::start(cluster.options(1)).await.err().unwrap();
    assert!(matches!(error, StartError::Locked { .. }), "{error}");

    previous.shutdown().await;
    assert_eq!(cluster.start(1).await.call("word".to_owned()).await.unwrap(), 1);
}

#[tokio::test]
async fn the_state_returns_after_all_members_were_stopped() {
    let cluster = Cluster::new();
    let nodes = cluster.start_all().await;
    for place in 1..=20 {
        assert_eq!(nodes[place % 3].call(place.to_string()).await.unwrap(), place);
    }
    for node in &nodes {
        node.shutdown().await;
    }
    let nodes = cluster.start_all().await;
    let words = nodes[0].read(|words| words.0.clone()).await.unwrap();
    assert_eq!(words, Vec::from_iter((1..=20).map(|place| place.to_string())));
    for place in 21..=40 {
        assert_eq!(nodes[place % 3].call(place.to_string()).await.unwrap(), place);
    }
}

#[tokio::test]
async fn a_member_whose_disk_was_replaced_is_refused() {
    let cluster = Cluster::new();
    let nodes = cluster.start_all().await;
    assert_eq!(nodes[0].call("word".to_owned()).await.unwrap(), 1);
    nodes[2].shutdown().await;
    std::fs::remove_dir_all(cluster.dir.path().join("3")).unwrap();
    let started = Node::<Words>::start(cluster.options(3)).await;
    assert!(started.is_err(), "its votes and the entries that it had acknowledged are gone");
}

#[tokio::test]
async fn many_callers_share_a_member() {
    let cluster = Cluster::new();
    let nodes = cluster.start_all().await;
    let calls = (0..300).map(|number| {
        let node = nodes[number % 3].clone();
        tokio::spawn(async move { node.call(number.to_string()).await.unwrap() })
    });
    let mut places = Vec::new();
    for call in calls.collect::<Vec<_>>() {
        places.push(call.await.unwrap());
    }
    places.sort_unstable();
    assert_eq!(places, Vec::from_iter(1..=300), "each command is applied once");
}

/// Panics at the next command, once.
#[derive(Default)]
struct Faulty(AtomicBool);

impl Observer<Words> for Faulty {
    fn applied(&self, _: &Context, _: &[u8], _: &[u8], _: &Words) {
        assert!(!self.0.swap(false, Ordering::Relaxed), "the program has a bug");
    }
}

// Otherwise, a leader that cannot apply anything any more would lead forever.
#[tokio::test]
async fn a_member_stops_if_one_of_its_threads_panics() {
    let cluster = Cluster::new();
    let faults: [Arc<Faulty>; 3] = Default::default();
    let start = |id: u64| {
        let observer = faults[id as usize - 1].clone();
        Node::start_with(cluster.options(id), Environment::real(), Some(observer))
    };
    let (one, two, three) = tokio::join!(start(1), start(2), start(3));
    let nodes = [one.unwrap(), two.unwrap(), three.unwrap()];
    assert_eq!(nodes[0].call("word 1".to_owned()).await.unwrap(), 1);
    let leader = leader(&nodes[0]).await;
    faults[leader.0 as usize - 1].0.store(true, Ordering::Relaxed);
    let (faulty, others): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| node.raft().id() == leader);
    assert_eq!(others[0].call("word 2".to_owned()).await.unwrap(), 2);
    let StopReason::Failed(reason) = &*faulty[0].stopped().await else { panic!("it did not fail") };
    assert!(reason.contains("`apply`"), "{reason}");
}

#[tokio::test]
async fn the_leader_can_be_replaced_through_another_member() {
    let mut cluster = Cluster::new();
    let nodes = cluster.start_all().await;
    assert_eq!(nodes[0].call("word 1".to_owned()).await.unwrap(), 1);
    let leader = leader(&nodes[0]).await;
    let (old, others): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| node.raft().id() == leader);

    let [address] = addresses();
    cluster.members.push((4, address.clone()));
    let new = tokio::spawn(Node::<Words>::start(cluster.options(4).joining()));
    while let Err(error) = others[0].add_member(4, &address).await {
        assert!(matches!(error.reason(), Reason::NotReady { .. }), "it does not listen yet, but: {error}");
    }
    assert!(others[0].raft().membership().borrow().configuration.is_voter(NodeId(4)));
    let new = new.await.unwrap().unwrap();
    assert_eq!(new.call("word 2".to_owned()).await.unwrap(), 2);

    others[1].remove_member(leader.0).await.unwrap();
    assert_eq!(*old[0].stopped().await, StopReason::Removed);
    assert_eq!(new.call("word 3".to_owned()).await.unwrap(), 3);
}

#[tokio::test]
#[ignore = "ci tier"]
async fn adding_a_member_without_disk_space_ends_with_that_reason() {
    let mut cluster = Cluster::of::<1>();
    let node = cluster.start(1).await;
    let [address] = addresses();
    cluster.members.push((2, address.clone()));
    let mut options = cluster.options(2).joining();
    options.raft.space.low_bytes = 1 << 60;
    let _new = tokio::spawn(Node::<Words>::start(options));
    let error = loop {
        let error = node.add_member(2, &address).await.unwrap_err();
        // At first it does not listen.
        if node.raft().membership().borrow().configuration.contains(NodeId(2)) {
            break error;
        }
    };
    assert!(error.to_string().contains("too little disk space"), "{error}");
    assert_eq!(node.call("word".to_owned()).await.unwrap(), 1);
}
