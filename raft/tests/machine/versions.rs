//! A cluster goes from one version of a type to the next.

use raft::clock::{RealClock, sleep};
use raft::machine::{Change, KeyError, Previous};

use super::*;

pub(super) mod v1 {
    use super::*;

    #[derive(Default, Clone, Serialize, Deserialize)]
    pub(crate) struct Sum {
        pub(super) value: i64,
    }

    #[derive(Serialize, Deserialize)]
    pub(crate) struct Add {
        pub(super) amount: i64,
    }

    impl Machine for Sum {
        type Command = Add;
        type Response = i64;

        fn apply(&mut self, add: Add, _: &Context) -> i64 {
            self.value += add.amount;
            self.value
        }
    }
}

/// Has a new field in the state, the command and the response. It can be version 2, with or without version 1, or undeclared.
#[derive(Default, Clone, Serialize, Deserialize)]
struct Sum<const VERSION: u32 = 2, const HAS_PREVIOUS: bool = true> {
    value: i64,
    #[serde(default)]
    additions: u64,
}

#[derive(Serialize, Deserialize)]
struct Add {
    amount: i64,
    #[serde(default)]
    bonus: i64,
}

impl Sum {
    fn convert(old: v1::Sum) -> Self {
        assert!(old.value >= 0, "a debt");
        Self { value: old.value, additions: 0 }
    }
}

macro_rules! machine {
    ($type:ty, $($items:tt)*) => {
        impl Machine for $type {
            type Command = Add;
            type Response = (i64, u64);
            $($items)*

            fn apply(&mut self, add: Add, _: &Context) -> (i64, u64) {
                self.value += add.amount + add.bonus;
                self.additions += 1;
                (self.value, self.additions)
            }
        }
    };
}

machine! { Sum<1, false>, }
machine! { Sum<2, false>, const VERSION: u32 = 2; }
machine! {
    Sum,
    const VERSION: u32 = 2;
    fn previous() -> Option<Previous<Self>> {
        Some(Previous::new(Self::convert, |value| (value, 0)))
    }
}

async fn start<M: Machine>(cluster: &Cluster, id: u64) -> Node<M> {
    Node::start(cluster.options(id)).await.unwrap()
}

async fn old_cluster(cluster: &Cluster) -> [Node<v1::Sum>; 3] {
    let nodes: [Node<v1::Sum>; 3] =
        tokio::join!(start(cluster, 1), start(cluster, 2), start(cluster, 3)).into();
    assert_eq!(nodes[0].call(v1::Add { amount: 5 }).await.unwrap(), 5);
    nodes
}

async fn restart<Old: Machine, New: Machine>(cluster: &Cluster, node: &Node<Old>) -> Node<New> {
    node.shutdown().await;
    start(cluster, node.raft().id().0).await
}

async fn switched(node: &Node<Sum>) {
    while node.version().await.unwrap() < 2 {
        sleep(&RealClock, Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn the_cluster_switches_when_all_members_have_the_new_type() {
    let mut cluster = Cluster::new();
    let old = old_cluster(&cluster).await;
    let one: Node<Sum> = restart(&cluster, &old[0]).await;
    let two: Node<Sum> = restart(&cluster, &old[1]).await;
    assert_eq!(one.call(Add { amount: 1, bonus: 0 }).await.unwrap(), (6, 0));
    let Err(RequestError::NotDone(why)) = one.call(Add { amount: 1, bonus: 2 }).await else {
        panic!("not refused")
    };
    assert!(why.to_string().contains("still at version 1") && why.to_string().contains("bonus"), "{why}");
    assert_eq!(old[2].read(|sum| sum.value).await.unwrap(), 6);

    let back: Node<v1::Sum> = restart(&cluster, &two).await;
    let three: Node<Sum> = restart(&cluster, &old[2]).await;
    assert_eq!(back.call(v1::Add { amount: 1 }).await.unwrap(), 7);
    assert_eq!((three.version().await.unwrap(), three.read(|sum| sum.value).await.unwrap()), (1, 7));

    let mut changes = three.changes();
    changes.next().await;
    let two: Node<Sum> = restart(&cluster, &back).await;
    switched(&two).await;
    assert!(matches!(changes.next().await, Some(Change::State { .. })));
    assert_eq!(one.call(Add { amount: 1, bonus: 2 }).await.unwrap(), (10, 1));

    // A snapshot follows the switch, so that the next program can do without version 1.
    two.raft().snapshot().await.unwrap();
    two.shutdown().await;
    let too_old = Node::<v1::Sum>::start(cluster.options(2)).await.err().unwrap().to_string();
    assert!(too_old.contains("needs version 2"), "{too_old}");
    let two: Node<Sum<2, false>> = start(&cluster, 2).await;
    assert_eq!(two.call(Add { amount: 1, bonus: 0 }).await.unwrap(), (11, 2));

    let [address] = addresses();
    cluster.members.push((4, address.clone()));
    tokio::spawn(Node::<v1::Sum>::start(cluster.options(4).joining()));
    one.shutdown().await;
    let options = Options { timeout: Duration::from_secs(3), ..cluster.options(1) };
    let one = Node::<Sum>::start(options).await.unwrap();
    let error = loop {
        match one.replace_member(3, 4, &address).await.unwrap_err() {
            RequestError::Unknown(error @ Reason::NotReady { .. }) => break error,
            _ => sleep(&RealClock, Duration::from_millis(20)).await,
        }
    };
    assert!(one.raft().membership().borrow().configuration.is_voter(NodeId(3)), "{error}");
}

#[tokio::test]
async fn a_key_keeps_its_command_and_response_across_a_restart_and_a_switch() {
    let cluster = Cluster::of::<1>();
    let old: Node<v1::Sum> = start(&cluster, 1).await;
    for key in ["", &"k".repeat(256)] {
        assert_eq!(old.call_with_key(key, v1::Add { amount: 1 }).await, Err(KeyError::Invalid));
    }
    assert_eq!(old.call_with_key("a", v1::Add { amount: 5 }).await, Ok(5));
    assert_eq!(old.call_with_key("a", v1::Add { amount: 6 }).await, Err(KeyError::Reused));

    let new: Node<Sum> = restart(&cluster, &old).await;
    switched(&new).await;
    assert_eq!(new.call_with_key("a", Add { amount: 5, bonus: 0 }).await, Ok((5, 0)));
    // The new program may build this command from the same request.
    let error = new.call_with_key("a", Add { amount: 5, bonus: 1 }).await.unwrap_err();
    assert_eq!(error, KeyError::OtherVersion { version: 1 });
    assert_eq!(new.call_with_key("b", Add { amount: 5, bonus: 1 }).await, Ok((11, 1)));
}

#[tokio::test]
async fn a_new_cluster_begins_at_the_newest_version() {
    let cluster = Cluster::of::<1>();
    let node: Node<Sum> = start(&cluster, 1).await;
    assert_eq!(node.call(Add { amount: 1, bonus: 2 }).await.unwrap(), (3, 1));
}

#[tokio::test]
async fn a_conversion_that_would_panic_is_not_proposed() {
    let cluster = Cluster::of::<1>();
    let old: Node<v1::Sum> = start(&cluster, 1).await;
    old.call(v1::Add { amount: -5 }).await.unwrap();
    let new: Node<Sum> = restart(&cluster, &old).await;
    sleep(&RealClock, Duration::from_millis(600)).await;
    assert_eq!(new.call(Add { amount: 6, bonus: 0 }).await.unwrap(), (1, 0));
    switched(&new).await;
}

#[tokio::test]
async fn without_a_version_no_member_ignores_a_new_field() {
    let cluster = Cluster::new();
    let old = old_cluster(&cluster).await;
    let leader = leader(&old[0]).await;
    let follower = old.iter().find(|node| node.raft().id() != leader).unwrap();
    let new: Node<Sum<1, false>> = restart(&cluster, follower).await;
    let Err(RequestError::NotDone(why)) = new.call(Add { amount: 1, bonus: 2 }).await else {
        panic!("not refused")
    };
    assert!(why.to_string().contains("no field `bonus`"), "{why}");

    let leader = old.iter().find(|node| node.raft().id() == leader).unwrap();
    leader.raft().transfer_leadership(Some(new.raft().id())).await.unwrap();
    tokio::spawn(async move { new.call(Add { amount: 1, bonus: 2 }).await });
    let reason = leader.stopped().await.to_string();
    assert!(reason.contains("no field `bonus`") && reason.contains("VERSION"), "{reason}");
    assert_eq!(leader.read_local(|_, sum| sum.value), 5);
}
