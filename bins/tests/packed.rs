//! Backups that other tools have packed.

use std::io::{Cursor, Write};

use crate::common::single::Single;
use crate::common::{code, raftkv, stderr, stdout};
use flate2::Compression;
use flate2::write::{GzEncoder, ZlibEncoder};

const BACKUP_OF_ETCD: &[u8] = include_bytes!("../../kv/etcd/tests/etcd-3.5.db");

fn gzip(content: &[u8]) -> Vec<u8> {
    let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
    packed.write_all(content).and_then(|()| packed.finish()).unwrap()
}

fn zlib(content: &[u8]) -> Vec<u8> {
    let mut packed = ZlibEncoder::new(Vec::new(), Compression::fast());
    packed.write_all(content).and_then(|()| packed.finish()).unwrap()
}

fn zip(files: &[&[u8]]) -> Vec<u8> {
    let mut archive = zip::ZipWriter::new(Cursor::new(Vec::new()));
    for (number, content) in files.iter().enumerate() {
        archive.start_file(format!("file{number}"), zip::write::SimpleFileOptions::default()).unwrap();
        archive.write_all(content).unwrap();
    }
    archive.finish().unwrap().into_inner()
}

#[test]
fn every_command_reads_a_packed_backup_like_the_plain_one() {
    let node = Single::started(&[]);
    let succeed = |args: &[&str]| {
        let output = raftkv(args, "");
        assert_eq!(code(&output), 0, "{args:?}: {}", stderr(&output));
        stdout(&output)
    };
    let online = |args: &[&str]| succeed(&[args, &["--endpoints", &node.client, "--timeout", "60"]].concat());
    let file = node.path("backup");
    online(&["put", "a/1", "saved"]);
    online(&["snapshot", "save", &file]);
    let own = std::fs::read(&file).unwrap();
    for plain in [BACKUP_OF_ETCD, &own] {
        std::fs::write(&file, plain).unwrap();
        let expected = succeed(&["snapshot", "status", &file, "--json"]);
        let in_two_parts = [gzip(&plain[..100]), gzip(&plain[100..])].concat();
        let with_zstd = zstd::encode_all(plain, 1).unwrap();
        for packed in [gzip(plain), in_two_parts, zlib(plain), with_zstd, zip(&[b"notes", plain])] {
            std::fs::write(&file, packed).unwrap();
            assert_eq!(succeed(&["snapshot", "status", &file, "--json"]), expected);
            let dir = tempfile::tempdir().unwrap();
            succeed(&["snapshot", "restore", &file, "--data-dir", dir.path().to_str().unwrap()]);
        }
    }
    online(&["put", "a/1", "overwritten"]);
    online(&["undo", "--prefix", "a/", "--from", &file, "--yes"]);
    assert_eq!(online(&["get", "a/1"]).trim(), "saved");

    let mut restored = Single::new();
    let (members, backups) =
        (format!("--initial-cluster=m=http://{}", restored.peer), restored.path("data/backups"));
    restored.start(&[
        "--self-healing",
        "--name=m",
        &members,
        &format!("--restore=m:{file}"),
        "--backup-dir",
        &backups,
    ]);
    assert!(restored.post("kv/range", "", r#"{"key":"YS8x"}"#).body.contains("c2F2ZWQ="));
}

#[test]
fn what_is_wrong_with_a_packed_file_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let [file, data_dir] = ["backup", "data"].map(|name| dir.path().join(name).display().to_string());
    let cut = |packed: Vec<u8>| packed[..packed.len() - 5].to_vec();
    // The method stands before the file, and in the directory. 12 is bzip2.
    let mut with_bzip2 = zip(&[BACKUP_OF_ETCD]);
    let listed = with_bzip2.windows(4).rposition(|bytes| bytes == b"PK\x01\x02").unwrap();
    (with_bzip2[8], with_bzip2[listed + 10]) = (12, 12);
    for (content, status, expected) in [
        (with_bzip2, 2, "packed with zip, in a way that is not supported"),
        (cut(gzip(BACKUP_OF_ETCD)), 1, "packed with gzip, and is damaged or incomplete"),
        (cut(zip(&[BACKUP_OF_ETCD])), 1, "packed with zip, and is damaged or incomplete"),
        (gzip(&BACKUP_OF_ETCD[..BACKUP_OF_ETCD.len() - 7]), 1, "backup is damaged"),
        (gzip(b"notes"), 2, "holds no backup"),
        (zip(&[BACKUP_OF_ETCD, BACKUP_OF_ETCD]), 2, "holds 2 backups"),
        (gzip(&gzip(BACKUP_OF_ETCD)), 2, "and its content with gzip"),
        (b"\xfd7zXZ\0".to_vec(), 2, "packed with xz, which is not supported"),
    ] {
        std::fs::write(&file, content).unwrap();
        assert_eq!(code(&raftkv(&["snapshot", "status", &file], "")), status, "{expected}");
        let refused = raftkv(&["snapshot", "restore", &file, "--data-dir", &data_dir], "");
        assert!(code(&refused) == 2 && stderr(&refused).contains(expected), "{}", stderr(&refused));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "nothing is left behind");
    }
    let piped = raftkv(&["snapshot", "restore", "/dev/stdin", "--data-dir", &data_dir], "");
    assert!(stderr(&piped).contains("save it to a file first"), "{}", stderr(&piped));
}
