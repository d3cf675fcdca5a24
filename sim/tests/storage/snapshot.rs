//! Snapshot files with a crash at every disk call.

use std::io::{Read, Write};
use std::path::PathBuf;

use raft::core::{Configuration, LogId, NodeId, SnapshotMeta};
use raft::snapshot::{SnapshotDir, SnapshotError};
use raftkv_sim::disk::{Call, SimDisk};

use crate::storage::model::{new_disk, shared};

fn dir() -> PathBuf {
    "/n1/snapshots".into()
}

fn open(disk: &SimDisk) -> Result<SnapshotDir, SnapshotError> {
    SnapshotDir::open(shared(disk), &dir(), 0xc1)
}

fn meta(index: u64) -> SnapshotMeta {
    SnapshotMeta { last: LogId::new(1, index), configuration: Configuration::of_voters([NodeId(1)]) }
}

fn state(index: u64) -> Vec<u8> {
    (0..3000).map(|i| (i * index) as u8).collect()
}

fn write(snapshots: &SnapshotDir, index: u64) -> Result<(), SnapshotError> {
    let mut writer = snapshots.create(&meta(index))?;
    let incomplete = || SnapshotError::Incomplete { meta: meta(index).last };
    for part in state(index).chunks(700) {
        writer.write_all(part).map_err(|_| incomplete())?;
    }
    writer.commit().map(|file| assert_eq!(file.meta, meta(index)))
}

fn transfer(from: &SnapshotDir, to: &SnapshotDir) -> Result<(), SnapshotError> {
    let file = from.newest().unwrap();
    let mut chunks = from.chunks(&file).unwrap();
    let mut receiver = to.receive(&file.meta)?;
    while let Some(frame) = chunks.next_chunk().unwrap() {
        receiver.chunk(&frame)?;
    }
    receiver.commit().map(|_| ())
}

/// Reads the newest snapshot completely. Panics if its content is wrong.
fn newest(disk: &SimDisk, context: &str) -> Option<u64> {
    let snapshots = open(disk).unwrap_or_else(|error| panic!("{context}: {error}"));
    let file = snapshots.newest()?;
    let mut content = Vec::new();
    snapshots
        .reader(&file)
        .unwrap()
        .read_to_end(&mut content)
        .unwrap_or_else(|error| panic!("{context}: {error}"));
    let index = file.meta.last.index.0;
    assert!(file.meta == meta(index) && content == state(index), "{context}: {file:?}");
    assert_eq!(disk.files().len(), 1, "{context}: leftovers");
    Some(index)
}

/// A crash while the second snapshot is written or the third one is received leaves a complete snapshot, and never one
/// that is older than the last committed one.
#[test]
#[ignore = "ci tier"]
fn a_crash_at_any_disk_call_leaves_a_complete_snapshot() {
    let leader = new_disk(9);
    let leader_snapshots = open(&leader).unwrap();
    write(&leader_snapshots, 30).unwrap();
    for k in 0.. {
        let disk = new_disk(k);
        let snapshots = open(&disk).unwrap();
        write(&snapshots, 10).unwrap();
        disk.set_crash_after(k);
        let mut committed = 10;
        let mut result = write(&snapshots, 20);
        if result.is_ok() {
            committed = 20;
            result = transfer(&leader_snapshots, &snapshots);
        }
        if result.is_ok() {
            committed = 30;
        }
        drop(snapshots);
        for seed in 0..32 {
            let context = format!("crash after {k} calls, power loss {seed}");
            let image = disk.power_loss_image(seed);
            let found = newest(&image, &context);
            assert!(found >= Some(committed), "{context}: {found:?}, but {committed} was committed");
            assert_eq!(newest(&image.durable_image(), &context), found, "{context}: opened again");
            // Opening the snapshots changes names too, so interrupt it as well.
            for j in 0..4 {
                let image = disk.power_loss_image(seed);
                image.set_crash_after(j);
                let _ = open(&image);
                let again = newest(&image.power_loss_image(seed + 1), &context);
                assert_eq!(again, found, "{context}: opening crashed after {j} calls");
            }
        }
        let image = disk.process_crash_image();
        let found = newest(&image, "process crash");
        assert!(found >= Some(committed));
        for seed in 0..32 {
            // Another process treated this snapshot as the newest and removed others, so it must survive.
            let context = format!("process crash after {k} calls, then a power loss, power loss {seed}");
            assert_eq!(newest(&image.power_loss_image(seed), &context), found, "{context}");
        }
        if result.is_ok() {
            return;
        }
    }
}

/// If a call fails, the snapshot fails and the previous one remains.
#[test]
fn a_failed_disk_call_keeps_the_previous_snapshot() {
    for kind in [Call::Write, Call::SyncData, Call::Name, Call::SyncDir] {
        let disk = new_disk(3);
        let snapshots = open(&disk).unwrap();
        write(&snapshots, 10).unwrap();
        disk.fail_after(kind, 0);
        write(&snapshots, 20).expect_err("a failed call");
        if kind != Call::SyncDir {
            assert_eq!(snapshots.newest().map(|file| file.meta), Some(meta(10)));
        }
        assert!(newest(&disk.durable_image(), "a failed call") >= Some(10));
        write(&snapshots, 30).unwrap();
        assert_eq!(newest(&disk.durable_image(), "the next one"), Some(30));
    }
}

#[test]
fn the_files_that_a_snapshot_creates_are_durable_with_it() {
    for calls in 0.. {
        let disk = new_disk(calls);
        let snapshots = open(&disk).unwrap();
        disk.set_crash_after(calls);
        let committed = snapshots.create(&meta(10)).and_then(|mut writer| {
            state(10).chunks(2_000).try_for_each(|part| writer.write_file(part))?;
            writer.commit()
        });
        for seed in 0..32 {
            let snapshots = open(&disk.power_loss_image(seed)).unwrap();
            let found = snapshots.newest().map(|file| {
                let mut content = Vec::new();
                snapshots.reader(&file).unwrap().read_to_end(&mut content).unwrap();
                content
            });
            assert!(
                found == Some(state(10)) || (found.is_none() && committed.is_err()),
                "{calls} calls, seed {seed}"
            );
        }
        if committed.is_ok() {
            return;
        }
    }
}
