//! Restores, recoveries and backups on disks that have little space for them.

use std::path::Path;

use kv::client::Writer;
use kv::command::{KeyRange, Put, Txn, TxnOperation};
use raft::disk::{Disk, RealDisk};

use super::{MIB, in_a_namespace, mount};
use crate::common::single::Single;
use crate::common::values::{files, random_value};
use crate::common::{client, code, eventually, raftkv, run, stderr, stdout};

const DISK_BYTES: u64 = 100 * MIB;

fn on_disk_of(bytes: u64, name: &str) -> Single {
    let node = Single::new();
    std::fs::create_dir(node.path(name)).unwrap();
    mount(&format!("size={bytes}"), Path::new(&node.path(name)));
    node
}

/// It shrinks to half.
fn value(n: u64) -> Vec<u8> {
    [random_value(n, 256 << 10), vec![0; 256 << 10]].concat()
}

#[test]
fn a_member_that_fills_60_percent_of_its_disk_is_restored_and_recovered_there() {
    if !in_a_namespace("restore::a_member_that_fills_60_percent_of_its_disk_is_restored_and_recovered_there")
    {
        return;
    }
    let (source, keys) = (Single::started(&[]), DISK_BYTES * 6 / 10 / (256 << 10));
    let (writer, file) = (client(std::slice::from_ref(&source.client), 1), source.path("backup"));
    run(async {
        for n in 0..keys {
            writer.put(format!("k{n}"), value(n)).await.unwrap();
        }
    });
    let saved = raftkv(&["snapshot", "save", &file, "--endpoints", &source.client], "");
    assert_eq!(code(&saved), 0, "{}", stderr(&saved));

    let small = on_disk_of(DISK_BYTES / 2, "data");
    let refused = raftkv(&["snapshot", "restore", &file, "--data-dir", &small.path("data")], "");
    assert!(
        stderr(&refused).contains("needs about 69 MiB, but only 50 MiB are free"),
        "{}",
        stderr(&refused)
    );
    assert_eq!((code(&refused), files(Path::new(&small.path("data"))).len()), (2, 0));

    let mut node = on_disk_of(DISK_BYTES, "data");
    let dir = node.path("data");
    for command in [&["snapshot", "restore", &file, "--data-dir", &dir][..], &["recover", &dir, "--apply"]] {
        let output = raftkv(command, "");
        assert_eq!(code(&output), 0, "{}", stderr(&output));
        node.start(&[]);
        run(async {
            let client = client(std::slice::from_ref(&node.client), 1);
            for n in [0, keys - 1] {
                assert_eq!(client.get(format!("k{n}")).await.unwrap().unwrap().value, value(n));
            }
            client.put("new", "1").await.unwrap();
        });
        node.process = None;
        assert!(RealDisk.free_bytes(Path::new(&dir)).unwrap() <= DISK_BYTES * 4 / 10);
    }
}

#[test]
fn a_member_whose_small_values_fill_60_percent_of_its_disk_recovers_at_a_start() {
    if !in_a_namespace("restore::a_member_whose_small_values_fill_60_percent_of_its_disk_recovers_at_a_start")
    {
        return;
    }
    let mut node = on_disk_of(DISK_BYTES, "data");
    node.start(&[]);
    let mut keys = 0;
    run(async {
        let client = client(std::slice::from_ref(&node.client), 1);
        while keys < 48_000 {
            let put = |n| TxnOperation::Put(Put::new(format!("k{n}"), random_value(n, 400)));
            let txn = Txn {
                compares: Vec::new(),
                success: (keys..keys + 100).map(put).collect(),
                failure: Vec::new(),
            };
            eventually("the keys are written", || async { client.txn(txn.clone()).await.is_ok() }).await;
            keys += 100;
        }
    });
    node.process = None;
    let free_bytes = RealDisk.free_bytes(Path::new(&node.path("data"))).unwrap();
    let other = vec![1; free_bytes.saturating_sub(DISK_BYTES * 4 / 10) as usize];
    std::fs::write(node.path("data/other"), other).unwrap();

    node.start(&["--force-new-cluster"]);
    let found = run(client(std::slice::from_ref(&node.client), 1).get(format!("k{}", keys - 1)));
    assert_eq!(found.unwrap().unwrap().value, random_value(keys - 1, 400));
    assert!(node.log().contains("the only one of a new cluster"), "{}", node.log());
}

#[test]
fn a_recovery_without_space_for_its_temporary_store_says_so_and_changes_nothing() {
    if !in_a_namespace(
        "restore::a_recovery_without_space_for_its_temporary_store_says_so_and_changes_nothing",
    ) {
        return;
    }
    let mut node = on_disk_of(64 << 10, "small");
    let (dir, small) = (node.path("data"), node.path("small"));
    node.start(&[]);
    run(async {
        let client = client(std::slice::from_ref(&node.client), 1);
        for n in 0..400 {
            client.put(format!("k{n}"), random_value(n, 400)).await.unwrap();
        }
    });
    let process = node.process.as_mut().unwrap();
    process.terminate();
    assert!(process.child.wait().unwrap().success());
    node.process = None;
    let contents = || -> Vec<_> {
        files(Path::new(&dir))
            .into_iter()
            .map(|path| (crc32c::crc32c(&std::fs::read(&path).unwrap()), path))
            .collect()
    };
    let before = contents();
    let refused = raftkv(&["recover", &dir, "--apply", "--temp-dir", &small], "");
    let text = stderr(&refused);
    assert!(
        text.contains("a temporary store needs about ") && text.contains("but only 0 MiB are free"),
        "{text}"
    );
    assert!(code(&refused) == 2 && text.contains("--temp-dir") && contents() == before, "{text}");
    assert_eq!(code(&raftkv(&["recover", &dir, "--apply"], "")), 0);
}

#[test]
fn a_full_backup_directory_is_reported_and_keeps_its_backups() {
    if !in_a_namespace("restore::a_full_backup_directory_is_reported_and_keeps_its_backups") {
        return;
    }
    let mut node = on_disk_of(MIB, "backups");
    let dir = node.path("backups");
    node.start(&["--backup-dir", &dir, "--backup-interval", "1s"]);
    run(client(std::slice::from_ref(&node.client), 1).put("k", random_value(1, 600 << 10))).unwrap();
    run(eventually("the log says why", || async { node.log().contains("is full: a backup needs 600") }));
    let status = stdout(&raftkv(&["status", "--endpoints", &node.client], ""));
    assert!(status.contains("cannot save its scheduled backups"), "{status}");
    assert!(files(Path::new(&dir)).iter().any(|path| path.metadata().unwrap().len() > 600 << 10));
    drop(node);

    // On the disk of the data, backups stop while writes still fit.
    let mut node = on_disk_of(64 * MIB, "data");
    node.start(&["--backup-dir", &node.path("data/backups"), "--backup-interval", "1s"]);
    let client = client(std::slice::from_ref(&node.client), 1);
    for n in 0..16 {
        run(client.put(format!("k{n}"), random_value(n, 600 << 10))).unwrap();
    }
    run(eventually("the backups stop", || async { node.log().contains("the space that writes need") }));
    run(client.put("after", "1")).unwrap();
    run(client.delete(KeyRange::Key("k0".into()), false)).unwrap();
}
