//! Every shape of serde's data model arrives as it was sent, or is refused with its path. Members that differ are found.
#![expect(clippy::disallowed_types, reason = "a user's type may have hash maps")]

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use raft::clock::{RealClock, sleep};
use raft::core::SplitMix64;
use raft::machine::Previous;

use super::*;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Unit;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Newtype(Option<()>);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Pair(Unit, Option<Newtype>);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Tagged {
    Inner { inner: Option<Option<Box<Shape>>> },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Small(u8),
    /// Below 256, it is read as `Small`.
    Large(u64),
    Patch {
        name: Option<Option<String>>,
    },
    Names(Vec<String>),
    /// If it is empty, it is read as `Names`.
    Ids(Vec<u64>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Flat {
    #[serde(flatten)]
    rest: BTreeMap<String, Option<Option<bool>>>,
    /// If it is empty, it cannot be read.
    #[serde(skip_serializing_if = "String::is_empty")]
    tag: String,
}

/// All 29 types of the data model, and the attributes for which serde buffers a value.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Shape {
    UnitVariant,
    Signed(i8, i16, i32, i64),
    Unsigned(u8, u16, u32, u64),
    /// serde cannot buffer these.
    Wide(i128, u128),
    Scalars {
        floats: (f32, f64),
        flag: bool,
        letter: char,
        text: String,
        bytes: Bytes,
    },
    Structs(Pair),
    Options(Option<Option<Option<Box<Shape>>>>),
    List(Vec<Shape>),
    Set(HashSet<Option<Option<u8>>>),
    Map(HashMap<Option<Option<u8>>, Shape>),
    Tagged(Tagged),
    Untagged(Untagged),
    Flat(Flat),
}

/// Draws values from a seed.
struct Draw(SplitMix64);

impl Draw {
    fn below(&mut self, bound: u64) -> u64 {
        self.0.below(bound)
    }

    /// A number of any length, so that each width of the encoding occurs.
    fn bits(&mut self) -> i64 {
        self.0.next_u64() as i64 >> self.below(64)
    }

    /// `None`, `Some(None)` or the value.
    fn nested<T>(&mut self, value: T) -> Option<Option<T>> {
        match self.below(3) {
            0 => None,
            1 => Some(None),
            _ => Some(Some(value)),
        }
    }

    fn leaf(&mut self) -> Shape {
        let (bits, text) = (self.bits(), "é".repeat(self.below(3) as usize * 20));
        match self.below(11) {
            0 => Shape::UnitVariant,
            1 => Shape::Signed(bits as i8, bits as i16, bits as i32, bits),
            2 => Shape::Unsigned(bits as u8, bits as u16, bits as u32, bits as u64),
            3 => Shape::Wide(i128::from(bits) << self.below(65), bits as u128),
            4 => Shape::Scalars {
                floats: (bits as f32 / 3.0, bits as f64 / 3.0),
                flag: bits > 0,
                letter: char::from_u32(self.below(0x11_0000) as u32).unwrap_or_default(),
                bytes: text.clone().into(),
                text,
            },
            5 => Shape::Structs(Pair(Unit, self.nested(()).map(Newtype))),
            6 => Shape::Set((0..4).map(|number| self.nested(number)).collect()),
            7 => Shape::Untagged(Untagged::Large(self.below(512))),
            8 => Shape::Untagged(Untagged::Patch { name: self.nested(text) }),
            9 => Shape::Untagged(Untagged::Ids(vec![7; self.below(2) as usize * 2])),
            _ => Shape::Flat(Flat { rest: [("a".to_owned(), self.nested(true))].into(), tag: text }),
        }
    }

    fn shape(&mut self, depth: u8) -> Shape {
        if depth == 0 || self.below(3) == 0 {
            return self.leaf();
        }
        let (one, other) = (self.shape(depth - 1), self.shape(depth - 1));
        match self.below(5) {
            0 => Shape::Options(Some(self.nested(Box::new(one)))),
            1 => Shape::Options(None),
            2 => Shape::Tagged(Tagged::Inner { inner: self.nested(Box::new(one)) }),
            3 => Shape::List(vec![one, other]),
            _ => Shape::Map([(self.nested(1), one), (self.nested(2), other)].into()),
        }
    }
}

impl Shape {
    /// Whether no self-describing encoding can carry it.
    fn is_lossy(&self, is_buffered: bool) -> bool {
        match self {
            Self::Wide(..) => is_buffered,
            Self::Untagged(Untagged::Large(number)) => *number < 256,
            Self::Untagged(Untagged::Ids(ids)) => ids.is_empty(),
            Self::Flat(flat) => flat.tag.is_empty(),
            Self::Options(Some(Some(Some(inner)))) => inner.is_lossy(is_buffered),
            Self::Tagged(Tagged::Inner { inner: Some(Some(inner)) }) => inner.is_lossy(true),
            Self::List(items) => items.iter().any(|item| item.is_lossy(is_buffered)),
            Self::Map(entries) => entries.values().any(|value| value.is_lossy(is_buffered)),
            _ => false,
        }
    }
}

#[derive(Serialize, Deserialize)]
enum Command {
    Keep(Shape),
    /// Keeps a value that no command can carry.
    KeepLossy,
    /// Keeps a number that differs on one member.
    KeepLocal,
    /// Keeps a [`chain`] of this length.
    KeepChain(u32),
    /// Keeps a text of this length.
    KeepText(usize),
}

/// A value with this many levels around its innermost one.
fn chain(levels: u32) -> Shape {
    (0..levels).fold(Shape::UnitVariant, |inner, _| Shape::Options(Some(Some(Some(Box::new(inner))))))
}

fn length_of_chain(mut shape: &Shape) -> u32 {
    let mut levels = 0;
    while let Shape::Options(Some(Some(Some(inner)))) = shape {
        shape = inner;
        levels += 1;
    }
    levels
}

/// Keeps each value, and answers with it.
#[derive(Default, Clone, Serialize, Deserialize)]
struct Shelf<const VERSION: u32> {
    shapes: Vec<Shape>,
}

/// Takes a long [`chain`] apart in a loop. The derived code would recurse, on the thread that stops the member.
impl<const VERSION: u32> Drop for Shelf<VERSION> {
    fn drop(&mut self) {
        while let Some(shape) = self.shapes.pop() {
            if let Shape::Options(Some(Some(Some(inner)))) = shape {
                self.shapes.push(*inner);
            }
        }
    }
}

/// How often [`Command::KeepLocal`] was applied in this process.
static LOCAL_CALLS: AtomicU64 = AtomicU64::new(0);

impl<const VERSION: u32> Shelf<VERSION> {
    fn keep(&mut self, command: Command) -> Shape {
        let shape = match command {
            Command::Keep(shape) => shape,
            Command::KeepLossy => Shape::List(vec![Shape::Untagged(Untagged::Large(1))]),
            Command::KeepChain(levels) => chain(levels),
            Command::KeepText(bytes) => Shape::Flat(Flat { rest: BTreeMap::new(), tag: "x".repeat(bytes) }),
            Command::KeepLocal => {
                let is_third = LOCAL_CALLS.fetch_add(1, Ordering::Relaxed) == 2;
                self.shapes.push(Shape::Unsigned(is_third.into(), 0, 0, 0));
                return Shape::UnitVariant;
            }
        };
        self.shapes.push(shape.clone());
        shape
    }
}

impl Machine for Shelf<1> {
    type Command = Command;
    type Response = Shape;

    fn apply(&mut self, command: Command, _: &Context) -> Shape {
        self.keep(command)
    }
}

impl Machine for Shelf<2> {
    type Command = Command;
    type Response = Shape;
    const VERSION: u32 = 2;

    fn previous() -> Option<Previous<Self>> {
        Some(Previous::new(|old: Shelf<1>| Self { shapes: old.shapes.clone() }, |response| response))
    }

    fn apply(&mut self, command: Command, _: &Context) -> Shape {
        self.keep(command)
    }
}

/// Sends drawn values, and adds those that arrive to `kept`.
async fn send<M: Machine<Command = Command, Response = Shape>>(
    node: &Node<M>,
    draw: &mut Draw,
    kept: &mut Vec<Shape>,
) {
    for _ in 0..100 {
        let shape = draw.shape(3);
        match node.call(Command::Keep(shape.clone())).await {
            Ok(response) => {
                assert_eq!(response, shape);
                kept.push(shape);
            }
            Err(RequestError::NotDone(Reason::Encoding(why))) => {
                assert!(shape.is_lossy(false) && why.contains(" at `Keep"), "{shape:?}: {why}");
            }
            Err(error) => panic!("{shape:?}: {error}"),
        }
    }
}

#[tokio::test]
async fn every_shape_survives_a_call_a_snapshot_an_upgrade_and_a_backup_or_is_refused() {
    let cluster = Cluster::of::<2>();
    let mut draw = Draw(SplitMix64::new(1));
    let mut kept = Vec::new();
    let options = |id| {
        let mut options = cluster.options(id);
        options.raft.snapshot_entries = 60;
        options
    };
    let (one, two) =
        tokio::try_join!(Node::<Shelf<1>>::start(options(1)), Node::<Shelf<1>>::start(options(2))).unwrap();
    send(&one, &mut draw, &mut kept).await;
    two.read(|_| ()).await.unwrap();
    two.raft().snapshot().await.unwrap();
    two.shutdown().await;

    // Its commands and responses are translated.
    let two = Node::<Shelf<2>>::start(options(2)).await.unwrap();
    send(&two, &mut draw, &mut kept).await;
    one.shutdown().await;
    let one = Node::<Shelf<2>>::start(options(1)).await.unwrap();
    while one.version().await.unwrap() < 2 {
        sleep(&RealClock, Duration::from_millis(20)).await;
    }
    send(&one, &mut draw, &mut kept).await;
    assert_eq!(two.read(|shelf| shelf.shapes.clone()).await.unwrap(), kept);
    assert!((200..300).contains(&kept.len()), "most values arrive, and some are refused");

    let (restored, backup) = (Cluster::of::<1>(), cluster.dir.path().join("backup"));
    two.backup(&backup).await.unwrap();
    Node::<Shelf<2>>::restore(&backup, restored.dir.path().join("1")).unwrap();
    let node = Node::<Shelf<2>>::start(restored.options(1)).await.unwrap();
    assert_eq!(node.read(|shelf| shelf.shapes.clone()).await.unwrap(), kept);

    let error = node.call(Command::KeepLossy).await.unwrap_err().to_string();
    assert!(error.contains("another value after decoding at `List.0.Untagged`"), "{error}");
    let error = node.backup(&backup).await.unwrap_err().to_string();
    assert!(error.contains(&format!("at `shapes.{}.List.0.Untagged`", kept.len())), "{error}");
}

/// Starts two members, and returns the follower first.
async fn follower_and_leader(cluster: &Cluster) -> [Node<Shelf<1>>; 2] {
    let start = |id| Node::<Shelf<1>>::start(cluster.options(id));
    let (one, two) = tokio::try_join!(start(1), start(2)).unwrap();
    if leader(&one).await == NodeId(1) { [two, one] } else { [one, two] }
}

// The thread of a test has as much stack as a worker of tokio.
#[tokio::test]
async fn a_deeply_nested_value_overflows_no_stack() {
    let cluster = Cluster::of::<2>();
    let [node, _leader] = follower_and_leader(&cluster).await;
    let mut changes = node.changes();
    changes.next().await;
    for levels in [63, 64, 4_000] {
        let response = node.call_with_key(&levels.to_string(), Command::Keep(chain(levels))).await.unwrap();
        assert_eq!(length_of_chain(&response), levels);
        assert!(matches!(changes.next().await, Some(raft::machine::Change::Command { .. })));
    }
    let refusal = node.call(Command::Keep(chain(5_000))).await.map(drop).unwrap_err().to_string();
    assert!(refusal.starts_with("not done") && refusal.contains("more than 4096 levels"), "{refusal}");

    let backup = cluster.dir.path().join("backup");
    node.backup(&backup).await.unwrap();
    Node::<Shelf<1>>::restore(&backup, cluster.dir.path().join("restored")).unwrap();
    let error = node.call(Command::KeepChain(20_000)).await.map(drop).unwrap_err().to_string();
    assert!(error.contains("was applied"), "{error}");
    let refusal = node.backup(&backup).await.unwrap_err().to_string();
    assert!(refusal.contains("more than 4096 levels") && refusal.len() < 1_000, "{refusal}");
    assert_eq!(node.call(Command::Keep(Shape::UnitVariant)).await, Ok(Shape::UnitVariant));
}

#[tokio::test]
async fn a_response_that_is_too_large_to_be_sent_says_so() {
    let cluster = Cluster::of::<2>();
    let [follower, _leader] = follower_and_leader(&cluster).await;
    let error = follower.call(Command::KeepText(17 << 20)).await.map(drop).unwrap_err().to_string();
    assert!(error.contains("was applied") && error.contains("frame_bytes_max"), "{error}");
}

#[tokio::test]
#[ignore = "ci tier"]
async fn a_member_stops_for_another_state_but_not_for_another_order_in_a_map() {
    let cluster = Cluster::new();
    let start = |id| Node::<Shelf<1>>::start(cluster.options(id));
    let nodes: [_; 3] = tokio::try_join!(start(1), start(2), start(3)).unwrap().into();
    let map = (0..50).map(|key| (Some(Some(key)), Shape::Set((0..key).map(|it| Some(Some(it))).collect())));
    nodes[0].call(Command::Keep(Shape::Map(map.collect()))).await.unwrap();
    nodes[0].call(Command::KeepLocal).await.unwrap();

    let first_to_stop = async {
        tokio::select! {
            biased;
            reason = nodes[0].stopped() => (0, reason),
            reason = nodes[1].stopped() => (1, reason),
            reason = nodes[2].stopped() => (2, reason),
        }
    };
    let stopped = raft::clock::timeout(&RealClock, Duration::from_secs(60), first_to_stop).await;
    let (at, reason) = stopped.expect("the difference is not noticed");
    assert!(reason.to_string().contains("this member's state at"), "{reason}");
    assert_eq!(nodes[at].read_local(|_, shelf| shelf.shapes[1].clone()), Shape::Unsigned(1, 0, 0, 0));
    let healthy = &nodes[(at + 1) % 3];
    healthy.call(Command::Keep(Shape::UnitVariant)).await.unwrap();

    let refusal = start(at as u64 + 1).await.err().expect("it runs again with its wrong state").to_string();
    assert!(refusal.contains("differs from that of a quorum"), "{refusal}");
}

/// Takes long to encode. The third member that applies a command gets another state.
#[derive(Default, Clone, Deserialize)]
struct SlowFlag(bool);

impl Serialize for SlowFlag {
    #[expect(clippy::disallowed_methods, reason = "a large state blocks its thread")]
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        std::thread::sleep(Duration::from_millis(600));
        serializer.serialize_newtype_struct("SlowFlag", &self.0)
    }
}

impl Machine for SlowFlag {
    type Command = ();
    type Response = ();

    fn apply(&mut self, (): (), _: &Context) {
        static CALLS: AtomicU64 = AtomicU64::new(0);
        self.0 = CALLS.fetch_add(1, Ordering::Relaxed) == 2;
    }
}

#[tokio::test]
#[ignore = "ci tier"]
async fn a_digest_that_outlasts_its_stream_is_compared() {
    let cluster = Cluster::new();
    let start = |id| {
        let mut options = cluster.options(id);
        options.raft.peer.connect_timeout = Duration::from_millis(500);
        options.raft.snapshot_entries = 100;
        Node::<SlowFlag>::start(options)
    };
    let nodes: [_; 3] = tokio::try_join!(start(1), start(2), start(3)).unwrap().into();
    nodes[0].call(()).await.unwrap();
    let stops = nodes.iter().map(|node| Box::pin(node.stopped()));
    let first_to_stop = futures_util::future::select_all(stops);
    let stopped = raft::clock::timeout(&RealClock, Duration::from_secs(30), first_to_stop).await;
    let (reason, ..) = stopped.expect("the difference is not noticed");
    assert!(reason.to_string().contains("this member's state at"), "{reason}");
}

#[tokio::test]
#[ignore = "ci tier"]
async fn an_idle_cluster_compares_once_while_a_member_is_down() {
    let cluster = Cluster::new();
    let nodes = cluster.start_all().await;
    nodes[2].shutdown().await;
    nodes[0].call("word".to_owned()).await.unwrap();
    let last_entry = || nodes[0].read_local(|last, _| last);
    let next_entry = async || {
        let before = last_entry();
        while last_entry() == before {
            sleep(&RealClock, Duration::from_millis(50)).await;
        }
    };
    nodes[0].read(|_| ()).await.unwrap();
    next_entry().await;
    let waited = raft::clock::timeout(&RealClock, Duration::from_secs(12), next_entry()).await;
    assert!(waited.is_err(), "the states are compared again, although nothing has changed");

    let _returned = cluster.start(3).await;
    let waited = raft::clock::timeout(&RealClock, Duration::from_secs(60), next_entry()).await;
    waited.expect("the member that has returned is not compared");
}
