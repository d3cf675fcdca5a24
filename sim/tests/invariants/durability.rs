//! Committed entries must be on a quorum of disks.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use raft::core::{Configuration, Entry, HardState, Index, LogId, NodeId, Payload, Term};
use raft::disk::{Disk as _, SharedDisk};
use raft::identity;
use raft::wal::{Wal, WalIdentity, WalOptions};
use raftkv_sim::disk::SimDisk;
use raftkv_sim::invariants::durability::{check, holds};

fn ids<const N: usize>(ids: [u64; N]) -> BTreeSet<NodeId> {
    ids.map(NodeId).into()
}

#[test]
fn one_configuration_needs_a_quorum_in_both_halves() {
    let simple = Configuration { voters: ids([1, 2, 3]), ..Configuration::default() };
    let joint =
        Configuration { voters: ids([3, 4, 5]), voters_outgoing: ids([1, 2, 3]), ..Configuration::default() };
    let check = |holders: &[u64], configurations: &[&Configuration]| {
        let configurations: Vec<_> = configurations.iter().copied().cloned().collect();
        check(LogId::new(1, 1), &configurations, |id| holders.contains(&id.0)).is_ok()
    };
    assert!(check(&[1, 3], &[&simple]));
    assert!(!check(&[1, 4, 5], &[&simple]));
    assert!(!check(&[1, 2], &[&joint]), "the new half has none");
    assert!(check(&[2, 3, 5], &[&joint]));
    assert!(check(&[1, 2], &[&joint, &simple]), "it may be counted by either");
}

#[test]
fn unsynced_entries_are_not_durable() {
    let dir = Path::new("/n1");
    let disk = SimDisk::new(1);
    let shared: SharedDisk = Arc::new(disk.clone());
    disk.create_dir_all(dir).unwrap();
    let mut record = identity::open(&*shared, dir, NodeId(1), 7).unwrap();
    record.cluster = Some(identity::ClusterRecord { cluster: 3, members: Default::default(), origin: None });
    record.log_created = true;
    identity::store(&*shared, dir, &record).unwrap();
    disk.sync_dir(Path::new("/")).unwrap();
    let options = WalOptions { segment_bytes: 4096, recycled_max: 2 };
    let identity = WalIdentity { cluster: 3, member: NodeId(1), incarnation: record.incarnation };
    let mut wal = Wal::create(Arc::clone(&shared), &dir.join("logs"), identity, options).unwrap();
    let held = |index| holds(&disk, dir, NodeId(1), Index::ZERO, LogId::new(1, index));
    let entry = |index| Entry { term: Term(1), index: Index(index), payload: Payload::Noop };
    let hard_state = HardState { term: Term(1), voted_for: None };
    wal.append(Some(hard_state), &[entry(1)]).unwrap();
    assert!(!held(1), "only in the page cache");
    wal.sync().unwrap();
    wal.append(None, &[entry(2)]).unwrap();
    assert!(held(1) && !held(2));
    assert!(!holds(&disk, dir, NodeId(1), Index::ZERO, LogId::new(2, 1)), "of another term");
    wal.reset(LogId::new(1, 9), None, None).unwrap();
    assert!(held(5), "after a snapshot");
}
