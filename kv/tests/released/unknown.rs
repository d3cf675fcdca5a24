//! Files of a format that this release does not know are refused, before any file changes, and are not damage.

use std::io::Write;
use std::path::Path;

use crc32c::crc32c;
use kv::backup;
use raft::node::{Environment, SpaceOptions};
use raft::snapshot::{SnapshotDir, verify_backup};

use crate::released::harness::{files, released, run, setup, unpack};
use crate::released::{Node, disk, members};

/// Gives a file another format number and correct checksums.
type Renumber = fn(&mut [u8], u32);

fn put(bytes: &mut [u8], at: usize, number: u32) {
    bytes[at..at + 4].copy_from_slice(&number.to_le_bytes());
}

fn identity(bytes: &mut [u8], format: u32) {
    put(bytes, 8, format);
    let end = bytes.len() - 4;
    put(bytes, end, crc32c(&bytes[..end]));
}

fn segment(bytes: &mut [u8], format: u32) {
    identity(&mut bytes[..512], format);
}

fn snapshot(bytes: &mut [u8], format: u32) {
    put(bytes, 25, format);
    let end = 17 + u32::from_le_bytes(bytes[..4].try_into().unwrap()) as usize;
    put(bytes, 4, crc32c(&[&bytes[..4], &bytes[8..end]].concat()));
}

fn renumber(path: &Path, how: Renumber, format: u32) {
    let mut bytes = std::fs::read(path).unwrap();
    how(&mut bytes, format);
    std::fs::write(path, bytes).unwrap();
}

fn assert_names_the_release(error: &str, format: u32) {
    let release = if format == 0 { "no release of raftkv" } else { "a release after raftkv" };
    assert!(error.contains(&format!("format version {format}")) && error.contains(release), "{error}");
    assert!(error.contains("; use ") && !error.contains("damage"), "{error}");
}

#[test]
fn a_node_refuses_them_and_changes_nothing() {
    let kinds: [(&str, Renumber); 3] = [("identity", identity), (".wal", segment), (".snap", snapshot)];
    for ((suffix, how), format) in
        kinds.into_iter().flat_map(|kind| [0, 2, 9999].map(|format| (kind, format)))
    {
        let dir = unpack("38be29ae/cluster");
        let node = dir.path().join("n1");
        // A start removes these.
        for name in ["ballast", "snapshots/1.tmp", "logs/0000000000000001.spare"] {
            std::fs::write(node.join(name), "leftover").unwrap();
        }
        let path = files(&node).into_keys().rfind(|path| path.to_str().unwrap().ends_with(suffix)).unwrap();
        renumber(&path, how, format);
        let before = files(&node);
        let mut setup = setup(dir.path(), 1, &members(&[1, 2, 3]));
        setup.raft.space = SpaceOptions { low_bytes: 1 << 60, ..setup.raft.space };
        let error = run(Box::pin(Node::start(setup, Environment::real()))).err().unwrap().to_string();
        assert!(error.contains(path.to_str().unwrap()), "{error}");
        assert_names_the_release(&error, format);
        assert!(files(&node) == before, "{suffix} of format {format}: files have changed");
    }
}

#[test]
fn such_a_backup_is_not_restored() {
    for format in [0, 2] {
        let dir = tempfile::tempdir().unwrap();
        let (file, data_dir) = (dir.path().join("backup.snap"), dir.path().join("data"));
        std::fs::copy(released("38be29ae/backup.snap"), &file).unwrap();
        renumber(&file, snapshot, format);
        let errors =
            [backup::inspect(&disk(), &file).err(), backup::restore(&disk(), &file, &data_dir, 0).err()];
        for error in errors.map(Option::unwrap) {
            assert!(!error.is_damage() && !data_dir.exists());
            assert_names_the_release(&error.to_string(), format);
        }
    }
}

#[test]
fn a_state_of_a_later_format_is_refused_in_a_node_and_in_a_backup() {
    for folder in ["snapshots", "restore"] {
        let dir = unpack("38be29ae/cluster");
        let node = dir.path().join("n1");
        let mut label = verify_backup(&disk(), &released("38be29ae/backup.snap")).unwrap();
        label.meta.last.index.0 += 1_000;
        let snapshots = SnapshotDir::open(disk(), &node.join(folder), label.cluster).unwrap();
        let mut writer = snapshots.create(&label.meta).unwrap();
        writer.write_all(b"rkvS\x63\0\0\0 what this release cannot know").unwrap();
        let file = writer.commit().unwrap();
        let before = files(&node);
        let in_node = run(super::try_start(dir.path(), 1, &members(&[1, 2, 3]))).err().unwrap().to_string();
        assert!(files(&node) == before);
        let data_dir = dir.path().join("restored");
        let inspected = backup::inspect(&disk(), file.path()).unwrap_err();
        let restored = backup::restore(&disk(), file.path(), &data_dir, 0).unwrap_err();
        assert!(!inspected.is_damage() && !restored.is_damage() && !data_dir.exists());
        for error in [in_node, inspected.to_string(), restored.to_string()] {
            assert!(error.contains("format 99") && error.contains("a release newer than"), "{error}");
        }
    }
}
