//! Members of several releases in one cluster. Older ones are this release, limited to their cluster version.

use futures_util::future::try_join_all;
use raft::clock::RealClock;

use super::*;
use crate::command::AuthError;
use crate::recovery::{DataDir, Recovery};
use crate::store::SledOptions;

const V2: ClusterVersion = ClusterVersion::V2;
const V3: ClusterVersion = ClusterVersion::V3;
const V4: ClusterVersion = ClusterVersion::V4;

struct Cluster {
    net: Arc<TestNet>,
    dir: tempfile::TempDir,
    nodes: Vec<Node>,
}

impl Cluster {
    async fn of(releases: [ClusterVersion; 3]) -> Self {
        let mut cluster = Self { net: net(), dir: tempfile::tempdir().unwrap(), nodes: Vec::new() };
        let starting = (1..).zip(releases).map(|(id, release)| cluster.start(id, release));
        cluster.nodes = try_join_all(starting).await.unwrap();
        cluster
    }

    fn setup(&self, id: u64) -> NodeSetup {
        let mut setup = setup(self.dir.path(), id, 3);
        setup.kv.store = StoreKind::Sled(SledOptions::new(&setup.kv.dir));
        // Without one, a leader takes no requests from the other members.
        setup.server.front_end = Some(Arc::new(|_: Api| Arc::new(Page) as Arc<dyn FrontEnd>));
        setup
    }

    async fn start(&self, id: u64, release: ClusterVersion) -> Result<Node, NodeError> {
        Box::pin(Node::start_up_to(release, self.setup(id), environment(&self.net))).await
    }

    async fn stop(&mut self, id: u64) {
        let at = self.nodes.iter().position(|node| node.raft().id() == NodeId(id)).unwrap();
        self.nodes.remove(at).shutdown().await;
    }

    async fn restart(&mut self, id: u64, release: ClusterVersion) {
        self.stop(id).await;
        self.nodes.push(self.start(id, release).await.unwrap());
        self.node(id).ready().await;
    }

    fn node(&self, id: u64) -> &Node {
        self.nodes.iter().find(|node| node.raft().id() == NodeId(id)).unwrap()
    }

    async fn reaches(&self, version: ClusterVersion) {
        let reached = async {
            while self.nodes.iter().any(|node| node.reader().cluster_version() != version) {
                clock::sleep(&RealClock, Duration::from_millis(5)).await;
            }
        };
        clock::timeout(&RealClock, PATIENCE, reached).await.unwrap();
    }

    /// The members that keep member `id` from finishing the upgrade.
    async fn too_old(&self, id: u64) -> Vec<u64> {
        match self.node(id).finish_upgrade().await {
            Err(UpgradeError::Refused { too_old, silent, .. }) if silent.is_empty() => {
                too_old.into_iter().map(|id| id.0).collect()
            }
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn members_of_0_2_come_back_until_the_upgrade_is_finished_and_then_refuse_their_data() {
    run(async {
        let mut cluster = Cluster::of([V4, V3, V4]).await;
        cluster.reaches(V3).await;
        assert_eq!(cluster.too_old(1).await, [2]);
        assert_eq!(cluster.node(2).finish_upgrade().await, Ok(V3));
        for (id, release) in [(1, V3), (2, V4), (1, V4)] {
            cluster.restart(id, release).await;
        }
        assert_eq!(cluster.node(1).finish_upgrade().await, Ok(V4));
        cluster.reaches(V4).await;

        cluster.node(3).raft().snapshot().await.unwrap();
        cluster.stop(3).await;
        for place in ["CURRENT", ".snap"] {
            let error = cluster.start(3, V3).await.err().unwrap().to_string();
            assert!(error.contains(place) && error.contains("a release newer than"), "{error}");
            let _ = std::fs::remove_dir_all(cluster.dir.path().join("n3/store"));
        }
    });
}

#[test]
fn a_cluster_with_both_older_releases_goes_from_version_2_to_4() {
    run(async {
        let mut cluster = Cluster::of([V4, V3, V2]).await;
        cluster.node(1).ready().await;
        assert_eq!((cluster.too_old(1).await, cluster.too_old(2).await), (vec![2, 3], vec![3]));
        for id in [1, 2, 3] {
            cluster.restart(id, V4).await;
        }
        assert_eq!(cluster.node(3).reader().cluster_version(), V2);
        assert_eq!(cluster.node(3).finish_upgrade().await, Ok(V4));
        cluster.reaches(V4).await;
    });
}

/// A member without a majority may have admitted the caller by its old users.
#[test]
fn only_a_caller_who_is_root_by_the_newest_users_finishes_an_upgrade() {
    run(async {
        let mut cluster = Cluster::of([V4, V3, V4]).await;
        cluster.reaches(V3).await;
        // A new cluster raises its version by itself. That must be over before member 2 supports a newer one.
        for id in [1, 2, 3] {
            drop(cluster.node(id).server.service.founding.lock().await);
        }
        cluster.restart(2, V4).await;
        let anonymous = Api::new(&cluster.node(1).server.service);
        super::tokens::enable_users(&anonymous).await;
        assert_eq!(cluster.node(1).reader().cluster_version(), V3);
        let refused = crate::internal::finish_upgrade_for_caller(&anonymous).await;
        assert_eq!(refused, Err(UpgradeError::NotNow(AuthError::UserEmpty.to_string())));
        assert_eq!(cluster.node(1).finish_upgrade().await, Ok(V4));
    });
}

#[test]
fn a_marked_member_refuses_a_peer_of_0_2_and_names_it() {
    run(async {
        let cluster = Cluster::of([V4, V3, V4]).await;
        cluster.reaches(V3).await;
        // As after an interrupted upgrade.
        cluster.node(1).reader().mark().set(V4).unwrap();
        let refused = cluster.node(2).raft().connect(NodeId(1)).await.err().unwrap();
        assert_eq!(refused.to_string(), "refused: version");
        assert_eq!(cluster.too_old(1).await, [2]);
    });
}

#[test]
fn a_recovery_keeps_the_cluster_version_and_the_way_back() {
    run(async {
        let mut cluster = Cluster::of([V3; 3]).await;
        cluster.reaches(V3).await;
        for id in [1, 2, 3] {
            cluster.stop(id).await;
        }
        let NodeSetup { raft, kv, .. } = cluster.setup(1);
        let dir = DataDir::new(Arc::new(RealDisk), raft.data_dir, kv);
        Recovery::prepare(&[dir], &mut |_| {}).unwrap().apply(1, &mut |_| {}).unwrap();
        for release in [V4, V3] {
            let node = cluster.start(1, release).await.unwrap();
            node.ready().await;
            drop(node.server.service.founding.lock().await);
            assert_eq!(node.reader().cluster_version(), V3);
            node.shutdown().await;
        }
    });
}
