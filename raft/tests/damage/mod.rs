//! Bad sectors, and damaged or missing files, on the real disk.

mod identity;
mod log;
mod salvage;

use std::io::{Read, Write};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft::core::{Configuration, Entry, HardState, Index, LogId, NodeId, Payload, SnapshotMeta, Term};
use raft::disk::{Disk, OpenMode, RealDisk, SharedDisk, read_despite_damage};
use raft::snapshot::{SnapshotDir, open_despite_damaged_links};
use raft::wal::{Recovered, Wal, WalError, WalIdentity, WalOptions};
use testkit::faulty_disk::FaultyDisk;

const EIO: i32 = 5;
const ENOMEM: i32 = 12;
const OWNER: WalIdentity = WalIdentity { cluster: 7, member: NodeId(1), incarnation: 11 };
const OPTIONS: WalOptions = WalOptions { segment_bytes: 4096, recycled_max: 2 };

fn entries(term: u64, indexes: RangeInclusive<u64>) -> Vec<Entry> {
    let payload = |index| Payload::Command(format!("<{index}@{term}>{}", "x".repeat(150)).into());
    indexes.map(|index| Entry { term: Term(term), index: Index(index), payload: payload(index) }).collect()
}

/// A data directory with a log.
struct Member {
    dir: tempfile::TempDir,
    disk: FaultyDisk,
    options: WalOptions,
}

impl Member {
    fn with(entries: &[Entry]) -> Self {
        Self::with_options(entries, OPTIONS)
    }

    /// Writes the entries in groups of two.
    fn with_options(entries: &[Entry], options: WalOptions) -> Self {
        let member = Self { dir: tempfile::tempdir().unwrap(), disk: FaultyDisk::default(), options };
        let mut wal = Wal::create(member.disk(), &member.logs(), OWNER, options).unwrap();
        let mut term = Term(0);
        for group in entries.chunks(2) {
            let next = group[group.len() - 1].term;
            let vote = (next > term).then_some(HardState { term: next, voted_for: Some(NodeId(2)) });
            term = term.max(next);
            wal.append(vote, group).unwrap();
            wal.sync().unwrap();
        }
        wal.mark_synced().unwrap();
        member
    }

    fn disk(&self) -> SharedDisk {
        Arc::new(self.disk.clone())
    }

    fn logs(&self) -> PathBuf {
        self.dir.path().join("logs")
    }

    fn open(&self) -> Result<(Wal, Recovered), WalError> {
        Wal::open(self.disk(), &self.logs(), OWNER, self.options)
    }

    fn files(&self, suffix: &str) -> Vec<PathBuf> {
        let names = RealDisk.list(&self.logs()).unwrap().into_iter();
        names.filter(|name| name.ends_with(suffix)).map(|name| self.logs().join(name)).collect()
    }

    /// The segment with an entry, and the offset of its payload.
    fn place(&self, term: u64, index: u64) -> (PathBuf, usize) {
        let text = format!("<{index}@{term}>");
        let find = |path: PathBuf| {
            let at =
                std::fs::read(&path).unwrap().windows(text.len()).position(|it| it == text.as_bytes())?;
            Some((path, at))
        };
        self.files(".wal").into_iter().find_map(find).unwrap()
    }

    fn damage(&self, term: u64, index: u64) {
        let (path, at) = self.place(term, index);
        flip(&path, at + 20);
    }
}

fn flip(path: &Path, at: usize) {
    let mut bytes = std::fs::read(path).unwrap();
    bytes[at] ^= 1;
    std::fs::write(path, bytes).unwrap();
}

#[test]
fn only_a_sector_that_fails_again_counts_as_damage() {
    let (dir, disk) = (tempfile::tempdir().unwrap(), FaultyDisk::default());
    let path = dir.path().join("file");
    std::fs::write(&path, [1; 2000]).unwrap();
    let (file, mut buf) = (disk.open(&path, OpenMode::Read).unwrap(), [9; 4000]);
    disk.fail_once(EIO);
    let read = read_despite_damage(&*file, &mut buf, 100).unwrap();
    assert!(read.bytes == 1900 && read.unreadable.is_empty() && buf[..1900] == [1; 1900]);
    disk.fail_once(ENOMEM);
    assert_eq!(read_despite_damage(&*file, &mut buf, 0).unwrap_err().raw_os_error(), Some(ENOMEM));
    disk.fail([600, 1999].map(|at| (path.clone(), at)));
    let read = read_despite_damage(&*file, &mut buf, 100).unwrap();
    assert_eq!((read.bytes, read.unreadable), (1900, vec![512..1024, 1536..2000]));
    assert_eq!(buf[..1900], [&[1; 412][..], &[0; 512], &[1; 512], &[0; 464]].concat());
}

#[test]
fn the_links_of_a_snapshot_that_is_gone_stay_until_the_next_one() {
    let dir = tempfile::tempdir().unwrap();
    let (folder, meta) = (
        dir.path().join("snapshots"),
        SnapshotMeta { last: LogId::new(1, 5), configuration: Configuration::default() },
    );
    let open = || SnapshotDir::open_despite_damage(Arc::new(RealDisk), &folder, 7).unwrap();
    let mut writer = open().create(&meta).unwrap();
    writer.write_file(&[2; 3000]).unwrap();
    let own = writer.commit().unwrap().path().to_owned();
    // The node crashes while it writes the next one.
    let mut unfinished = open().create(&meta).unwrap();
    unfinished.write_file(&[3; 3000]).unwrap();
    std::mem::forget(unfinished);
    std::fs::remove_file(own).unwrap();
    let (snapshots, link) = (open(), folder.join("links/1"));
    assert!(link.exists() && !folder.join("links/2").exists());
    snapshots.create(&meta).unwrap().commit().unwrap();
    assert!(!link.exists());
}

#[test]
fn a_snapshot_with_a_bad_sector_is_damaged() {
    let (dir, disk) = (tempfile::tempdir().unwrap(), FaultyDisk::default());
    let (shared, folder): (SharedDisk, _) = (Arc::new(disk.clone()), dir.path().join("snapshots"));
    let open = || SnapshotDir::open_despite_damage(Arc::clone(&shared), &folder, 7).unwrap();
    let meta = SnapshotMeta { last: LogId::new(1, 5), configuration: Configuration::default() };
    let mut writer = open().create(&meta).unwrap();
    writer.write_all(&[1; 3000]).unwrap();
    writer.write_file(&[2; 3000]).unwrap();
    let own = writer.commit().unwrap().path().to_owned();
    let (link, end) = (folder.join("links/1"), own.metadata().unwrap().len() as usize - 1);
    for place in [(own.clone(), 0), (own.clone(), 1500), (own.clone(), end), (link.clone(), 1500)] {
        disk.heal();
        disk.fail([place.clone()]);
        let snapshots = open();
        if let Some(file) = snapshots.newest() {
            let mut chunks = snapshots.chunks(&file).unwrap();
            let error = (0..9).find_map(|_| chunks.next_chunk().err()).unwrap();
            assert!(error.is_damage() && error.is_unreadable(), "{place:?}: {error}");
        }
        assert!(snapshots.newest().is_none() && own.exists() && link.exists(), "{place:?}");
    }
    let mut state = Vec::new();
    open_despite_damaged_links(&shared, &own).unwrap().1.read_to_end(&mut state).unwrap();
    assert_eq!(state[3000..], [&[2; 1024][..], &[0; 512], &[2; 1464]].concat(), "only that sector is lost");

    disk.heal();
    let snapshots = open();
    let mut chunks = snapshots.chunks(&snapshots.newest().unwrap()).unwrap();
    disk.fail_once(ENOMEM);
    assert!(!chunks.next_chunk().unwrap_err().is_damage() && snapshots.newest().is_some());
}
