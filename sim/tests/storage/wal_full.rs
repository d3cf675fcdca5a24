//! The log on a disk that has no space for a new name.

use std::path::Path;
use std::sync::Arc;

use raft::core::{Entry, Index, NodeId, Payload, Term};
use raft::disk::Disk;
use raft::wal::{Wal, WalIdentity, WalOptions};
use raftkv_sim::disk::SimDisk;

#[test]
fn any_rename_of_the_log_can_take_the_space_of_the_ballast() {
    let logs = Path::new("/data/logs");
    let ballast = Path::new("/data/ballast");
    let identity = WalIdentity { cluster: 1, member: NodeId(1), incarnation: 1 };
    let options = WalOptions { segment_bytes: 8 << 10, recycled_max: 2 };
    for renames in 0..12 {
        let disk = Arc::new(SimDisk::new(1));
        let mut wal = Wal::create(disk.clone(), logs, identity, options).unwrap();
        disk.put_file(ballast, &vec![0; 64 << 10]).unwrap();
        disk.fill_after_renames(renames);
        for index in 1..=8 {
            let payload = Payload::Command(vec![1; 3_000].into());
            wal.append(None, &[Entry { term: Term(1), index: Index(index), payload }]).unwrap();
            wal.sync().unwrap();
            wal.compact(Index(index - 1)).unwrap();
        }
        assert!(!disk.exists(ballast).unwrap(), "{renames}");
        drop(wal);
        assert_eq!(
            Wal::open(disk, logs, identity, options).unwrap().1.entries.last().unwrap().index,
            Index(8)
        );
    }
}
