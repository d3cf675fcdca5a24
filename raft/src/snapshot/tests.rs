//! Snapshot files on the real disk. `sim/tests/` has tests with crashes, on the simulated one.

use std::io::{Read, Write};

use super::*;
use crate::core::{Configuration, NodeId};
use crate::disk::RealDisk;

const CLUSTER: u128 = 0xc1;

fn meta(index: u64) -> SnapshotMeta {
    let configuration = Configuration::of_voters([NodeId(1), NodeId(2), NodeId(3)]);
    SnapshotMeta { last: LogId::new(7, index), configuration }
}

fn state(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|i| (i * 31 + i / 251) as u8).collect()
}

fn open(dir: &Path) -> Result<SnapshotDir, SnapshotError> {
    SnapshotDir::open(Arc::new(RealDisk), dir, CLUSTER)
}

fn write(snapshots: &SnapshotDir, index: u64, state: &[u8]) -> SnapshotFile {
    let mut writer = snapshots.create(&meta(index)).unwrap();
    writer.write_all(state).unwrap();
    writer.commit().unwrap()
}

fn read(snapshots: &SnapshotDir) -> Result<Vec<u8>, std::io::Error> {
    let mut state = Vec::new();
    snapshots.reader(&snapshots.newest().unwrap())?.read_to_end(&mut state)?;
    Ok(state)
}

fn frames(snapshots: &SnapshotDir, file: &SnapshotFile) -> Vec<bytes::Bytes> {
    let mut chunks = snapshots.chunks(file).unwrap();
    std::iter::from_fn(|| chunks.next_chunk().unwrap()).collect()
}

fn names(dir: &Path) -> Vec<String> {
    crate::disk::Disk::list(&RealDisk, dir).unwrap()
}

#[test]
fn snapshots_of_any_length_can_be_read() {
    for bytes in [0, 1, CHUNK_BYTES_MAX - 1, CHUNK_BYTES_MAX, CHUNK_BYTES_MAX + 1, 3 * CHUNK_BYTES_MAX + 77] {
        let root = tempfile::tempdir().unwrap();
        let snapshots = open(root.path()).unwrap();
        assert_eq!(snapshots.newest(), None);
        let file = write(&snapshots, 10, &state(bytes));
        assert_eq!(file.meta, meta(10));
        assert_eq!(file.bytes, std::fs::metadata(file.path()).unwrap().len());
        drop(snapshots);
        let snapshots = open(root.path()).unwrap();
        assert_eq!(snapshots.newest(), Some(file));
        assert_eq!(read(&snapshots).unwrap(), state(bytes), "{bytes} bytes");
    }
}

#[test]
fn a_newer_snapshot_replaces_an_older_one() {
    let root = tempfile::tempdir().unwrap();
    let snapshots = open(root.path()).unwrap();
    let ten = write(&snapshots, 10, b"ten");
    let twenty = write(&snapshots, 20, b"twenty");
    assert_eq!(write(&snapshots, 15, b"fifteen"), twenty);
    assert_eq!(write(&snapshots, 20, b"again"), twenty);
    assert_eq!(read(&snapshots).unwrap(), b"twenty");
    assert_eq!(names(root.path()).len(), 2, "the older one is in use");
    let mut old = Vec::new();
    snapshots.reader(&ten).unwrap().read_to_end(&mut old).unwrap();
    assert_eq!(old, b"ten");
    drop((ten, twenty));
    write(&snapshots, 30, b"thirty");
    assert_eq!(names(root.path()).len(), 1, "both older ones are removed");
}

#[test]
fn the_next_snapshot_is_written_although_the_folder_was_deleted() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("snapshots");
    let snapshots = open(&dir).unwrap();
    write(&snapshots, 1, &state(10));
    std::fs::remove_dir_all(&dir).unwrap();
    write(&snapshots, 2, &state(20));
    assert_eq!(read(&snapshots).unwrap(), state(20));

    std::fs::remove_dir_all(parent.path()).unwrap();
    assert!(snapshots.create(&meta(3)).is_err(), "the data directory is not created again");
}

#[test]
fn a_large_snapshot_stays_whole_while_it_is_read() {
    let root = tempfile::tempdir().unwrap();
    let snapshots = open(root.path()).unwrap();
    let large = state(10 << 20);
    let mut reader = snapshots.reader(&write(&snapshots, 10, &large)).unwrap();
    write(&snapshots, 20, b"twenty");
    let mut found = Vec::new();
    reader.read_to_end(&mut found).unwrap();
    assert!(found == large);
}

#[test]
fn a_snapshot_of_a_wrong_state_is_never_used_and_stays_until_the_next() {
    let root = tempfile::tempdir().unwrap();
    let snapshots = open(root.path()).unwrap();
    let right = write(&snapshots, 10, b"ten");
    let in_use = write(&snapshots, 20, b"twenty");
    write(&snapshots, 30, b"thirty");
    let unfinished = snapshots.create(&meta(40)).unwrap();
    snapshots.condemn(Index(20)).unwrap();
    assert!(matches!(unfinished.commit(), Err(SnapshotError::WrongState { .. })));
    drop((in_use, snapshots));
    let snapshots = open(root.path()).unwrap();
    assert_eq!((snapshots.newest(), names(root.path()).len()), (Some(right), 3));
    write(&snapshots, 20, b"right");
    assert_eq!(names(root.path()), [name_of(meta(20).last)]);
}

#[test]
fn behind_a_damaged_snapshot_the_next_one_is_used() {
    let root = tempfile::tempdir().unwrap();
    let snapshots = open(root.path()).unwrap();
    let ten = write(&snapshots, 10, b"ten");
    let twenty = write(&snapshots, 20, b"twenty");
    std::fs::write(twenty.path(), b"damaged").unwrap();
    drop((snapshots, twenty));
    let reopen = || SnapshotDir::open_despite_damage(Arc::new(RealDisk), root.path(), CLUSTER);
    for _ in 0..2 {
        assert_eq!(reopen().unwrap().newest(), Some(ten.clone()));
    }
    let snapshots = reopen().unwrap();
    let twenty = write(&snapshots, 20, b"twenty");
    assert_eq!(read(&snapshots).unwrap(), b"twenty");
    drop((ten, snapshots));
    assert_eq!(reopen().unwrap().newest(), Some(twenty));
}

#[test]
fn an_unfinished_snapshot_leaves_no_files() {
    let root = tempfile::tempdir().unwrap();
    let snapshots = open(root.path()).unwrap();
    write(&snapshots, 10, b"ten");
    let mut writer = snapshots.create(&meta(20)).unwrap();
    writer.write_all(&state(10)).unwrap();
    assert_eq!(names(root.path()).len(), 2);
    drop(writer);
    assert_eq!(names(root.path()).len(), 1);
    std::fs::write(root.path().join("5.tmp"), b"a crash left this").unwrap();
    std::fs::write(root.path().join(name_of(LogId::new(1, 3))), b"and this older one").unwrap();
    let snapshots = open(root.path()).unwrap();
    assert_eq!(names(root.path()).len(), 1);
    assert_eq!(read(&snapshots).unwrap(), b"ten");
}

#[test]
fn a_transfer_gives_the_same_file() {
    let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (from, to) = (open(here.path()).unwrap(), open(there.path()).unwrap());
    let sent = write(&from, 10, &state(2 * CHUNK_BYTES_MAX + 5));
    let mut receiver = to.receive(&sent.meta).unwrap();
    for frame in frames(&from, &sent) {
        assert!(frame.len() <= FRAME_BYTES_MAX);
        assert!(!receiver.is_complete());
        receiver.chunk(&frame).unwrap();
    }
    assert!(receiver.is_complete());
    let got = receiver.commit().unwrap();
    assert_eq!((got.meta, got.bytes), (sent.meta.clone(), sent.bytes));
    assert_eq!(std::fs::read(to.newest().unwrap().path()).unwrap(), std::fs::read(sent.path()).unwrap());
}

#[test]
fn a_snapshot_can_be_read_from_any_frame_on() {
    let sizes =
        |chunk: usize| [0, 1, chunk - 1, chunk, chunk + 1, 3 * chunk + 77].map(|bytes| (bytes, chunk));
    for (bytes, chunk) in [sizes(CHUNK_BYTES_MAX), sizes(100)].concat() {
        let root = tempfile::tempdir().unwrap();
        let snapshots = open(root.path()).unwrap().with_chunk_bytes(chunk);
        let file = write(&snapshots, 10, &state(bytes));
        let all = frames(&snapshots, &file);
        assert_eq!(snapshots.chunks(&file).unwrap().count().unwrap(), all.len() as u64);
        for from in 0..=all.len() {
            let mut chunks = snapshots.chunks(&file).unwrap();
            chunks.skip(from as u64).unwrap();
            let rest: Vec<_> = std::iter::from_fn(|| chunks.next_chunk().unwrap()).collect();
            assert!(rest == all[from..], "{bytes} bytes from frame {from}");
        }
        for from in [all.len() as u64 + 1, u64::MAX] {
            assert!(
                snapshots.chunks(&file).unwrap().skip(from).is_err(),
                "{bytes} bytes have no frame {from}"
            );
        }
    }
}

#[test]
fn damage_after_skipped_frames_is_detected() {
    let root = tempfile::tempdir().unwrap();
    let snapshots = open(root.path()).unwrap();
    let file = write(&snapshots, 10, &state(3 * CHUNK_BYTES_MAX));
    let mut bad = std::fs::read(file.path()).unwrap();
    let at = bad.len() - format::FOOTER_BYTES - 5;
    bad[at] ^= 1;
    std::fs::write(file.path(), bad).unwrap();
    let mut chunks = snapshots.chunks(&file).unwrap();
    chunks.skip(2).unwrap();
    assert!(chunks.next_chunk().is_ok());
    assert!(chunks.next_chunk().is_err());
}

#[test]
fn snapshots_of_the_same_entry_are_distinguished_by_checksum() {
    let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let one = write(&open(here.path()).unwrap(), 10, b"one");
    let two = write(&open(there.path()).unwrap(), 10, b"two");
    assert_eq!((&one.meta, one.bytes), (&two.meta, two.bytes));
    assert_ne!(one.checksum, two.checksum);
    assert_eq!(open(here.path()).unwrap().newest().unwrap().checksum, one.checksum, "also after a restart");
}

#[test]
fn a_transfer_takes_only_the_next_frame_of_the_announced_snapshot() {
    let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (from, to) = (open(here.path()).unwrap(), open(there.path()).unwrap());
    let long = 2 * CHUNK_BYTES_MAX + 5;
    let a = frames(&from, &write(&from, 10, &state(long)));
    let b = frames(&from, &write(&from, 11, &state(long)));
    // The same entry with other bytes: only the checksum of the whole state differs.
    let here2 = tempfile::tempdir().unwrap();
    let from2 = open(here2.path()).unwrap();
    let c = frames(&from2, &write(&from2, 10, &vec![9; long]));
    let cut = a[1].slice(..a[1].len() - 1);

    let attempts: [(&str, Vec<&[u8]>); 8] = [
        ("another snapshot", vec![&b[0]]),
        ("no header", vec![&a[1]]),
        ("a frame left out", vec![&a[0], &a[2]]),
        ("a frame twice", vec![&a[0], &a[1], &a[1]]),
        ("a frame of another snapshot", vec![&a[0], &b[1]]),
        ("a frame of another file of the same entry", vec![&a[0], &c[1], &a[2], &a[3], &a[4]]),
        ("a frame cut off", vec![&a[0], &cut]),
        ("data after the footer", vec![&a[0], &a[1], &a[2], &a[3], &a[4], &a[4]]),
    ];
    for (name, frames) in attempts {
        let mut receiver = to.receive(&meta(10)).unwrap();
        let (last, before) = frames.split_last().unwrap();
        for frame in before {
            receiver.chunk(frame).unwrap_or_else(|e| panic!("{name}: {e}"));
        }
        let error = receiver.chunk(last).expect_err(name);
        assert!(matches!(error, SnapshotError::BadTransfer { .. }), "{name}: {error}");
        assert!(receiver.chunk(&a[0]).is_err(), "{name}: it went on after an error");
        assert!(receiver.commit().is_err(), "{name}: it could be committed");
    }
    let mut receiver = to.receive(&meta(10)).unwrap();
    receiver.chunk(&a[0]).unwrap();
    assert!(receiver.commit().is_err(), "an incomplete transfer could be committed");
    assert_eq!(to.newest(), None);
    assert_eq!(names(there.path()), [""; 0]);
}

/// Opens and reads the snapshot after replacing its file with `bytes`.
fn read_damaged(root: &Path, name: &str, bytes: &[u8]) -> Result<Vec<u8>, String> {
    std::fs::write(root.join(name), bytes).unwrap();
    let snapshots = open(root).map_err(|e| e.to_string())?;
    read(&snapshots).map_err(|e| e.to_string())
}

#[test]
fn every_flipped_byte_and_truncation_is_detected() {
    let root = tempfile::tempdir().unwrap();
    let file = write(&open(root.path()).unwrap(), 10, &state(100));
    let good = std::fs::read(file.path()).unwrap();
    let name = name_of(file.meta.last);
    for at in 0..good.len() {
        let mut bad = good.clone();
        bad[at] ^= 0x41;
        let error = read_damaged(root.path(), &name, &bad).expect_err("a flipped byte");
        assert!(error.contains(&name), "{error}");
        let error = read_damaged(root.path(), &name, &good[..at]).expect_err("a cut");
        assert!(error.contains(&name), "{error}");
    }
    let longer = [good.as_slice(), &[0]].concat();
    read_damaged(root.path(), &name, &longer).expect_err("data after the footer");
    assert_eq!(read_damaged(root.path(), &name, &good).unwrap(), state(100));
}

/// Other members have the state, so the node must start without anybody's help.
#[test]
fn a_node_ignores_a_damaged_snapshot_and_writes_the_next() {
    let root = tempfile::tempdir().unwrap();
    let damaged = write(&open(root.path()).unwrap(), 10, &state(100));
    let mut bytes = std::fs::read(damaged.path()).unwrap();
    bytes[20] ^= 1;
    std::fs::write(damaged.path(), bytes).unwrap();
    let open_node = || SnapshotDir::open_despite_damage(Arc::new(RealDisk), root.path(), CLUSTER).unwrap();
    let snapshots = open_node();
    assert_eq!(snapshots.newest(), None);
    write(&snapshots, 11, b"eleven");
    assert_eq!(open_node().newest().map(|file| file.meta.last.index.0), Some(11));
    assert!(!damaged.path().exists(), "the next start removes it");
}

#[test]
fn a_snapshot_of_another_cluster_is_refused() {
    let root = tempfile::tempdir().unwrap();
    write(&open(root.path()).unwrap(), 10, b"ten");
    let error = SnapshotDir::open(Arc::new(RealDisk), root.path(), 0xc2).unwrap_err();
    assert!(matches!(error, SnapshotError::WrongCluster { .. }), "{error}");
    let moved = root.path().join(name_of(LogId::new(7, 11)));
    std::fs::rename(root.path().join(name_of(LogId::new(7, 10))), moved).unwrap();
    let error = open(root.path()).unwrap_err();
    assert!(error.to_string().contains("does not match its name"), "{error}");
}

/// `testdata` contains what the current build writes. If the bytes must change, the version must change too.
#[test]
fn format_version_1_is_written_and_read() {
    let fixture: &[u8] = include_bytes!("../../testdata/snapshot/v1.snap");
    let root = tempfile::tempdir().unwrap();
    let file = write(&open(root.path()).unwrap(), 10, &state(40));
    assert!(std::fs::read(file.path()).unwrap() == fixture, "the format changed without a new version");
    assert_eq!(read_damaged(root.path(), &name_of(file.meta.last), fixture).unwrap(), state(40));
}

#[test]
fn the_header_of_format_version_1_does_not_change() {
    testkit::golden_bytes::check_with("snapshot-1-header", |meta| format::Sequence::new(0xc1).header(&meta));
}

#[test]
fn a_file_that_cannot_be_read_is_replaced_by_one_of_the_same_entry() {
    let flip = |path: &Path| {
        let mut bytes = std::fs::read(path).unwrap();
        bytes[2_000] ^= 1;
        std::fs::write(path, bytes).unwrap();
    };
    let remove = |path: &Path| std::fs::remove_file(path).unwrap();
    for (damage, next) in [(&flip as &dyn Fn(&Path), 10), (&flip, 9), (&remove, 10), (&remove, 11)] {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = open(dir.path()).unwrap();
        let file = write(&snapshots, 10, &state(5_000));
        assert!(snapshots.chunks(&file).unwrap().skip(99).is_err());
        assert!(!snapshots.is_damaged(), "a wrong request is no damage");
        damage(file.path());
        assert!(read(&snapshots).is_err());
        assert!(file.is_damaged() && snapshots.is_damaged() && snapshots.newest().is_none());
        let held = (next == 10).then_some(file);

        let new = write(&snapshots, next, &state(5_000));
        // The reader that found the damage may come late.
        held.inspect(|file| snapshots.discard(file).unwrap());
        assert_eq!((snapshots.is_damaged(), snapshots.newest()), (false, Some(new)));
        assert_eq!(read(&snapshots).unwrap(), state(5_000));
        assert_eq!(names(dir.path()), [name_of(meta(next).last)]);
    }
}

/// Writes a snapshot of `before`, then the files, then `after`.
fn write_linked(
    snapshots: &SnapshotDir,
    index: u64,
    [before, after]: [&[u8]; 2],
    files: &[&Path],
) -> SnapshotFile {
    let mut writer = snapshots.create(&meta(index)).unwrap();
    writer.write_all(before).unwrap();
    for path in files {
        let content = std::fs::read(path).unwrap();
        writer.link(path, content.len() as u64, crc32c::crc32c(&content)).unwrap();
    }
    writer.write_all(after).unwrap();
    writer.commit().unwrap()
}

#[test]
fn a_snapshot_with_links_has_the_frames_of_one_with_copies() {
    for (own, linked) in [(0, 1), (100, 100), (7, 350), (250, 93)] {
        let root = tempfile::tempdir().unwrap();
        let open = |name| open(&root.path().join(name)).unwrap().with_chunk_bytes(100);
        let (own, linked, path) = (state(own), state(linked), root.path().join("file"));
        std::fs::write(&path, &linked).unwrap();
        let (copies, written) =
            (open("copies"), write_linked(&open("links"), 10, [&own, &own], &[&path, &path]));
        let copied = write(&copies, 10, &[&own[..], &linked, &linked, &own].concat());
        std::fs::remove_file(&path).unwrap();
        let links = open("links");
        let (file, expected) = (links.newest().unwrap(), frames(&copies, &copied));
        assert_eq!(
            (&file, file.origin(), frames(&links, &file)),
            (&written, copied.origin(), expected.clone())
        );
        for (skipped, frame) in (0..).zip(expected) {
            let mut chunks = links.chunks(&file).unwrap();
            chunks.skip(skipped).unwrap();
            assert_eq!(chunks.next_chunk().unwrap(), Some(frame));
        }
    }
}

#[test]
fn the_format_of_a_manifest_does_not_change() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("file");
    std::fs::write(&path, "abc").unwrap();
    let snapshots = open(&root.path().join("snapshots")).unwrap().with_chunk_bytes(100);
    let bytes = std::fs::read(write_linked(&snapshots, 1, [b"", b"d"], &[&path]).path()).unwrap();
    assert_eq!(bytes, include_bytes!("../../testdata/snapshot/links-1.snap"));
}

#[test]
fn a_link_is_shared_between_snapshots_and_stays_while_one_is_read() {
    let root = tempfile::tempdir().unwrap();
    let (dir, [a, b]) = (root.path().join("snapshots"), ["a", "b"].map(|name| root.path().join(name)));
    [&a, &b].iter().for_each(|path| std::fs::write(path, "content").unwrap());
    let snapshots = open(&dir).unwrap();
    let mut reader = snapshots.reader(&write_linked(&snapshots, 1, [b"", b""], &[&a, &b])).unwrap();
    write_linked(&snapshots, 2, [b"", b""], &[&b]);
    assert_eq!(names(&links_dir(&dir)), ["1", "2"]);
    assert_eq!(std::io::read_to_string(&mut reader).unwrap(), "contentcontent");
    drop(reader);
    write_linked(&snapshots, 3, [b"", b""], &[&b]);
    assert_eq!(names(&links_dir(&dir)), ["2"]);
    snapshots.create(&meta(4)).unwrap().link(&a, 7, crc32c::crc32c(b"content")).unwrap();
    assert_eq!(read(&open(&dir).unwrap()).unwrap(), b"content");
    assert_eq!(names(&links_dir(&dir)), ["2"], "a start removes the link of an unfinished snapshot");
}

#[test]
fn a_link_is_stale_once_the_store_has_removed_its_file() {
    let root = tempfile::tempdir().unwrap();
    let [dir, a, b] = ["snapshots", "a", "b"].map(|name| root.path().join(name));
    [&a, &b].iter().for_each(|path| std::fs::write(path, "content").unwrap());
    let snapshots = open(&dir).unwrap();
    write_linked(&snapshots, 1, [b"", b""], &[&a, &b]);
    assert!(!snapshots.may_have_stale_link());
    std::fs::remove_file(&a).unwrap();
    assert!(snapshots.may_have_stale_link());
    let restarted = open(&dir).unwrap();
    assert!(restarted.may_have_stale_link());
    write_linked(&restarted, 2, [b"", b""], &[&b]);
    assert!(!restarted.may_have_stale_link());
}

#[test]
fn no_damaged_byte_of_a_snapshot_with_links_is_returned() {
    let root = tempfile::tempdir().unwrap();
    let (dir, linked) = (root.path().join("snapshots"), root.path().join("file"));
    std::fs::write(&linked, "linked").unwrap();
    let own = write_linked(&open(&dir).unwrap(), 1, [b"before ", b" after"], &[&linked]).path().to_owned();
    let read = || {
        let (snapshots, mut state) = (open(&dir)?, Vec::new());
        let read = snapshots.reader(&snapshots.newest().unwrap())?.read_to_end(&mut state);
        assert!(b"before linked after".starts_with(&state) && read.is_ok() == snapshots.newest().is_some());
        read.map(drop)
    };
    for path in [&own, &linked] {
        let whole = std::fs::read(path).unwrap();
        for at in 0..whole.len() {
            let mut damaged = whole.clone();
            damaged[at] ^= 1 << (at % 8);
            std::fs::write(path, damaged).unwrap();
            // The heads of the frames in its own file are not used.
            assert!(
                read()
                    .map_or_else(|error| error.kind() == std::io::ErrorKind::InvalidData, |()| *path == own)
            );
        }
        std::fs::write(path, whole).unwrap();
    }
    read().unwrap();
    std::fs::remove_file(links_dir(&dir).join("1")).unwrap();
    assert!(read().unwrap_err().to_string().contains("a linked file is missing"));
}

/// A directory whose snapshot 1 links the returned file.
fn with_link(root: &Path) -> (SnapshotDir, PathBuf) {
    let (snapshots, path) = (open(&root.join("snapshots")).unwrap(), root.join("file"));
    std::fs::write(&path, "content").unwrap();
    write_linked(&snapshots, 1, [b"", b""], &[&path]);
    (snapshots, path)
}

#[test]
fn a_snapshot_that_has_lost_its_manifest_is_not_read_as_one_without_links() {
    let root = tempfile::tempdir().unwrap();
    let (snapshots, _) = with_link(root.path());
    let file = snapshots.newest().unwrap();
    let whole = std::fs::read(file.path()).unwrap();
    std::fs::write(file.path(), &whole[..whole.len() - 2]).unwrap();
    assert!(snapshots.chunks(&file).is_err_and(|error| error.is_damage()), "its own frames are intact");
    assert!(snapshots.is_damaged());
}

#[test]
fn a_snapshot_with_a_missing_or_damaged_file_does_not_replace_a_good_one() {
    for content in [None, Some("conten"), Some("contenT")] {
        let root = tempfile::tempdir().unwrap();
        let ((snapshots, _), other) = (with_link(root.path()), root.path().join("other"));
        content.inspect(|content| std::fs::write(&other, content).unwrap());
        let mut writer = snapshots.create(&meta(2)).unwrap();
        assert!(writer.link(&other, 7, crc32c::crc32c(b"content")).unwrap_err().is_damage());
        writer.commit().unwrap_err();
        assert_eq!(read(&snapshots).unwrap(), b"content");
    }
}

#[test]
fn a_snapshot_that_loses_a_link_while_it_is_written_is_not_committed() {
    let root = tempfile::tempdir().unwrap();
    let ((snapshots, _), other) = (with_link(root.path()), root.path().join("other"));
    std::fs::write(&other, "other").unwrap();
    let mut writer = snapshots.create(&meta(2)).unwrap();
    writer.link(&other, 5, crc32c::crc32c(b"other")).unwrap();
    std::fs::remove_file(root.path().join("snapshots/links/2")).unwrap();
    assert!(writer.commit().unwrap_err().is_damage());
    assert_eq!(read(&snapshots).unwrap(), b"content");
}

#[test]
fn a_link_that_is_lost_or_is_a_damaged_copy_is_made_again() {
    for is_copy in [false, true] {
        let root = tempfile::tempdir().unwrap();
        let ((snapshots, path), link) = (with_link(root.path()), root.path().join("snapshots/links/1"));
        std::fs::remove_file(&link).unwrap();
        if is_copy {
            std::fs::write(&link, "contenT").unwrap();
            read(&snapshots).unwrap_err();
        }
        write_linked(&snapshots, 2, [b"", b""], &[&path]);
        assert_eq!(read(&snapshots).unwrap(), b"content");
    }
}

#[test]
fn the_links_of_a_damaged_snapshot_stay_until_the_next_one_is_committed() {
    let root = tempfile::tempdir().unwrap();
    let (dir, (snapshots, _)) = (root.path().join("snapshots"), with_link(root.path()));
    std::fs::write(snapshots.newest().unwrap().path(), "damaged").unwrap();
    let snapshots = SnapshotDir::open_despite_damage(Arc::new(RealDisk), &dir, CLUSTER).unwrap();
    // As before each transfer.
    snapshots.free_bytes().unwrap();
    assert_eq!(names(&links_dir(&dir)), ["1"]);
    write(&snapshots, 2, b"two");
    assert!(names(&links_dir(&dir)).is_empty());
}

#[test]
fn a_start_removes_the_links_that_a_discard_has_left_but_no_snapshot() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("snapshots");
    let file = with_link(root.path()).0.newest().unwrap().path().to_owned();
    let links_after_start = || {
        SnapshotDir::open_despite_damage(Arc::new(RealDisk), &dir, CLUSTER)
            .unwrap()
            .finish_discard()
            .unwrap();
        names(&links_dir(&dir)).len()
    };
    assert_eq!(links_after_start(), 1);
    std::fs::remove_file(file).unwrap();
    assert_eq!(links_after_start(), 0);
}

#[test]
fn only_an_unused_snapshot_is_replaced_by_one_of_the_same_entry() {
    let dir = tempfile::tempdir().unwrap();
    let snapshots = open(dir.path()).unwrap();
    let rewrite = || {
        let mut writer = snapshots.create(&meta(10)).unwrap();
        writer.write_all(b"small").unwrap();
        writer.set_estimate(Some(5));
        writer.commit().unwrap()
    };
    let large = write(&snapshots, 10, &state(1_000));
    assert_eq!(rewrite(), large);
    assert_eq!(read(&snapshots).unwrap(), state(1_000));
    drop(large);
    rewrite();
    assert_eq!(read(&snapshots).unwrap(), b"small");
    assert_eq!(snapshots.newest_sizes().state_bytes, 5);
    assert_eq!(read(&open(dir.path()).unwrap()).unwrap(), b"small");
}

#[test]
fn an_older_snapshot_is_removed_after_its_last_use_but_a_damaged_one_stays() {
    let dir = tempfile::tempdir().unwrap();
    let snapshots = open(dir.path()).unwrap();
    let old = write(&snapshots, 10, b"old");
    let newest = write(&snapshots, 20, b"new").path().to_owned();
    snapshots.remove_unused().unwrap();
    assert_eq!(names(dir.path()).len(), 2);
    drop(old);
    snapshots.remove_unused().unwrap();
    assert_eq!(names(dir.path()), [name_of(meta(20).last)]);
    std::fs::write(&newest, b"damaged").unwrap();
    SnapshotDir::open_despite_damage(Arc::new(RealDisk), dir.path(), CLUSTER)
        .unwrap()
        .remove_unused()
        .unwrap();
    assert!(newest.exists());
}
