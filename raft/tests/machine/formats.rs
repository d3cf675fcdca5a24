//! Format 4 begins only when every member is known to read it.

use raft::clock::{RealClock, sleep};
use raft::core::Member;
use raft::disk::RealDisk;
use raft::identity::{self, ClusterRecord, Identity};

use super::*;

/// The incarnation of a disk that release 0.3.0 has initialised.
const OLD_DISK: u64 = 0x1234_5678_9abc_def0;

impl Cluster {
    /// Initialises the disk of a member as this release does, or as 0.3.0 does.
    fn initialise(&self, id: u64, is_old: bool) -> Identity {
        let dir = self.options(id).raft.data_dir;
        let mut identity = identity::open(&RealDisk, &dir, NodeId(id), id).unwrap();
        if is_old {
            identity.incarnation = OLD_DISK;
            identity::store(&RealDisk, &dir, &identity).unwrap();
        }
        identity
    }

    /// Starts members 1 and 2 of a cluster whose third member has taken part in forming it, and is silent since.
    async fn start_without_third(&self, is_third_old: bool) -> [Node<Words>; 2] {
        let disks = [self.initialise(1, false), self.initialise(2, false), self.initialise(3, is_third_old)];
        let mut record = ClusterRecord { cluster: 7, members: [].into(), origin: None };
        for (disk, (_, address)) in disks.iter().zip(&self.members) {
            record
                .members
                .insert(disk.member, Member { incarnation: disk.incarnation, ..Member::at(address) });
        }
        for disk in disks {
            let dir = self.options(disk.member.0).raft.data_dir;
            identity::store(&RealDisk, &dir, &Identity { cluster: Some(record.clone()), ..disk }).unwrap();
        }
        tokio::join!(self.start(1), self.start(2)).into()
    }
}

#[tokio::test]
async fn a_silent_member_that_may_be_old_keeps_the_cluster_in_the_old_format() {
    let cluster = Cluster::new();
    let nodes = cluster.start_without_third(true).await;
    assert_eq!(nodes[0].call("plain".to_owned()).await, Ok(1));
    let refusal = nodes[0].call_with_key("key", "keyed".to_owned()).await.unwrap_err().to_string();
    assert!(refusal.starts_with("not done") && refusal.contains("member 3 does not answer"), "{refusal}");

    let _updated = cluster.start(3).await;
    while nodes[0].call_with_key("key", "keyed".to_owned()).await != Ok(2) {
        sleep(&RealClock, Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn a_cluster_that_new_members_have_formed_has_format_4_and_adds_no_old_member() {
    let mut cluster = Cluster::new();
    let nodes = cluster.start_without_third(false).await;
    assert_eq!(nodes[0].call_with_key("key", "keyed".to_owned()).await, Ok(1));

    let [address] = addresses();
    cluster.members.push((4, address.clone()));
    cluster.initialise(4, true);
    tokio::spawn(Node::<Words>::start(cluster.options(4).joining()));
    // At first it does not listen.
    while !nodes[0].add_member(4, &address).await.unwrap_err().to_string().contains("before 0.4.0") {
        sleep(&RealClock, Duration::from_millis(20)).await;
    }
    assert!(!nodes[0].raft().membership().borrow().configuration.contains(NodeId(4)));
}

#[tokio::test]
#[ignore = "ci tier"]
async fn no_old_member_is_added_while_the_leader_has_not_applied_the_raise() {
    let mut cluster = Cluster::new();
    let [one, two] = cluster.start_without_third(true).await;
    let [leader, follower] = if leader(&one).await == NodeId(1) { [one, two] } else { [two, one] };
    let third = cluster.options(3);
    let [address] = addresses();
    cluster.members.push((4, address.clone()));
    cluster.initialise(4, true);
    tokio::spawn(Node::<Words>::start(cluster.options(4).joining()));
    let before = follower.read(|_| ()).await.map(|()| follower.read_local(|last, _| last)).unwrap();
    leader.read(|_| ()).await.unwrap();

    // A member applies nothing while its state is being read.
    let (release, released) = std::sync::mpsc::channel::<()>();
    let reader = leader.clone();
    tokio::task::spawn_blocking(move || {
        reader.read_local(|_, _| released.recv_timeout(Duration::from_secs(30)))
    });
    let _updated = Node::<Words>::start(third).await.unwrap();
    while follower.read_local(|last, _| last) == before {
        sleep(&RealClock, Duration::from_millis(20)).await;
    }
    let release_later = async {
        sleep(&RealClock, Duration::from_millis(500)).await;
        drop(release);
    };
    let (added, ()) = tokio::join!(leader.add_member(4, &address), release_later);
    assert!(added.unwrap_err().to_string().contains("before 0.4.0"));
}
