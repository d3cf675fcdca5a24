//! Stopping a member while clients use it.

use std::time::Duration;

use etcd::proto::etcdserverpb as pb;
use etcd::proto::etcdserverpb::kv_client::KvClient;
use futures_util::future::join_all;
use raft::clock::{Clock, RealClock, sleep};

use super::cluster::{Cluster, run};

const CLIENTS: usize = 40;

/// Sends requests until one fails. Returns the error.
async fn use_it(mut client: KvClient<tonic::transport::Channel>, writes: bool) -> String {
    loop {
        let done = if writes {
            client.put(pb::PutRequest { key: "k".into(), ..Default::default() }).await.map(drop)
        } else {
            client.range(pb::RangeRequest { key: "k".into(), ..Default::default() }).await.map(drop)
        };
        if let Err(error) = done {
            return format!("{error:?}");
        }
    }
}

#[test]
#[ignore = "ci tier"]
fn requests_that_have_arrived_are_done_before_the_leader_stops() {
    run(async {
        for nodes in [3, 3, 3, 1] {
            let mut cluster = Cluster::start(nodes).await;
            let put = pb::PutRequest { key: "k".into(), ..Default::default() };
            KvClient::new(cluster.channel(1)).put(put).await.unwrap();
            let leader = cluster.nodes[0].raft().leadership().borrow().leader.unwrap();
            let id = usize::try_from(leader.0).unwrap();
            let clients =
                (0..CLIENTS).map(|n| tokio::spawn(use_it(KvClient::new(cluster.channel(id)), n % 2 == 0)));
            let clients: Vec<_> = clients.collect();
            sleep(&RealClock, Duration::from_millis(200)).await;
            let begun = RealClock.now();
            cluster.nodes.remove(id - 1).shutdown().await;
            let took = RealClock.now().since(begun);
            let errors: Vec<_> = join_all(clients).await.into_iter().map(Result::unwrap).collect();
            assert!(took < Duration::from_secs(3), "it waits for requests: {took:?}");
            if nodes > 1 {
                let refused = errors.iter().find(|error| error.contains("etcdserver"));
                assert_eq!(refused, None);
            }
        }
    });
}
