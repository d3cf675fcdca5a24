//! Leases on running nodes. Their times to live are much longer than a test, and end because the clock jumps.

use raft::clock::{BoxFuture, Clock, Monotonic, RealClock};

use super::*;
use crate::command::LeaseId;

const TTL: Duration = Duration::from_secs(600);

/// The real clock, which can jump ahead. This ends waits that are over then.
#[derive(Default)]
struct JumpingClock {
    ahead: watch::Sender<Duration>,
}

impl JumpingClock {
    fn jump(&self, by: Duration) {
        self.ahead.send_modify(|ahead| *ahead += by);
    }
}

impl Clock for JumpingClock {
    fn now(&self) -> Monotonic {
        RealClock.now() + *self.ahead.borrow()
    }

    fn sleep_until(&self, deadline: Monotonic) -> BoxFuture<'static, ()> {
        let mut ahead = self.ahead.subscribe();
        Box::pin(async move {
            loop {
                let over = RealClock.sleep_until(deadline - *ahead.borrow_and_update());
                tokio::select! {
                    biased;
                    () = over => return,
                    Ok(()) = ahead.changed() => {}
                }
            }
        })
    }
}

/// Starts nodes with this clock, and a client.
async fn start(net: &Arc<TestNet>, dir: &Path, clock: &Arc<JumpingClock>, count: u64) -> (Vec<Node>, Client) {
    let starting = (1..=count).map(|id| {
        let mut setup = setup(dir, id, count);
        // Otherwise a jump would break the connections between the nodes.
        setup.raft.peer.read_idle_max = 1_000 * TTL;
        let clock = Arc::<JumpingClock>::clone(clock);
        tokio::spawn(Node::start(setup, Environment { clock, ..environment(net) }))
    });
    let mut nodes = Vec::new();
    for node in starting.collect::<Vec<_>>() {
        nodes.push(node.await.unwrap().unwrap());
    }
    let client = client(net, &["client1", "client2", "client3"][..nodes.len()]);
    formed(&nodes).await;
    client.get("x").await.unwrap();
    (nodes, client)
}

async fn pause() {
    clock::sleep(&RealClock, Duration::from_millis(10)).await;
}

fn leased(key: &str, lease: LeaseId) -> Operation {
    Operation::Put(Put { key: key.to_owned().into(), value: "v".into(), prev_kv: false, lease: Some(lease) })
}

#[test]
fn a_lease_lives_while_it_is_renewed_and_then_takes_its_keys_with_it() {
    run(async {
        let (net, dir, clock) = (net(), tempfile::tempdir().unwrap(), Arc::default());
        let (mut nodes, client) = start(&net, dir.path(), &clock, 1).await;
        let node = nodes.remove(0);
        let lease = client.grant_lease(None, TTL).await.unwrap();
        let long = client.grant_lease(LeaseId::new(9), 100 * TTL).await.unwrap();
        for key in ["b", "a"] {
            client.operate(leased(key, lease)).await.unwrap();
        }
        let last = client.operate(leased("stays", long)).await.unwrap().revision;
        let report = client.lease(lease, true).await.unwrap().unwrap();
        assert_eq!((report.ttl_ms, report.keys), (600_000, vec!["a".into(), "b".into()]));
        assert!((1..=600_000).contains(&report.left_ms), "{} ms", report.left_ms);
        // A first renewal that comes late takes an entry.
        for lease in [lease, long] {
            client.keep_lease_alive(lease).await.unwrap();
        }
        for _ in 0..8 {
            clock.jump(TTL / 4);
            let entries = node.raft().status().await.unwrap().core.last;
            assert!(client.keep_lease_alive(lease).await.unwrap().is_some());
            assert_eq!(node.raft().status().await.unwrap().core.last, entries, "renewing takes no entry");
        }
        assert_eq!(client.leases().await.unwrap().len(), 2);
        clock.jump(TTL);
        while client.lease(lease, false).await.unwrap().is_some() {
            pause().await;
        }
        assert_eq!(client.keep_lease_alive(lease).await.unwrap(), None);
        assert_eq!(client.leases().await.unwrap(), [long]);
        let left = client.range(all(), Consistency::Linearizable).await.unwrap();
        assert_eq!((left.count, left.revision), (1, last + 1));
        assert_eq!(client.revoke_lease(long).await.unwrap(), 1);
        node.shutdown().await;
    });
}

#[test]
fn a_new_leader_keeps_the_remaining_time_and_every_renewal() {
    run(async {
        let (net, dir, clock) = (net(), tempfile::tempdir().unwrap(), Arc::default());
        let (nodes, client) = start(&net, dir.path(), &clock, 3).await;
        let lease = client.grant_lease(None, 4 * TTL).await.unwrap();
        client.operate(leased("k", lease)).await.unwrap();
        clock.jump(2 * TTL);
        let checkpoint_ms = |node: &Node| node.reader().leases().stored().get(&lease)?.checkpoint_ms;
        // The checkpoint can be from before the jump. Only a later entry tells the others that the time has passed.
        let has_jumped = |node: &Node| node.reader().cluster_time_ms() >= 1_200_000;
        while !nodes
            .iter()
            .all(|node| has_jumped(node) && checkpoint_ms(node).is_some_and(|at| at < 3_000_000))
        {
            pause().await;
        }
        client.transfer_leader(None).await.unwrap();
        let left_ms = client.lease(lease, false).await.unwrap().unwrap().left_ms;
        assert!((1_100_000..=1_201_000).contains(&left_ms), "{left_ms} ms");

        client.keep_lease_alive(lease).await.unwrap().unwrap();
        client.transfer_leader(None).await.unwrap();
        let left_ms = client.lease(lease, false).await.unwrap().unwrap().left_ms;
        assert!(left_ms > 1_800_000, "{left_ms} ms");
        clock.jump(2 * TTL);
        assert!(client.get("k").await.unwrap().is_some());
        clock.jump(2 * TTL);
        while client.get("k").await.unwrap().is_some() {
            pause().await;
        }
        for node in nodes {
            node.shutdown().await;
        }
    });
}
