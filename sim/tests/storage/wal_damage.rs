//! The log with damage: durable data is never truncated silently, and damage to other data never stops a node.
//! `wal_repair` tests what happens to a log that lost entries.

use std::path::Path;

use raft::core::{Entry, LogId};
use raft::wal::{Fault, Recovered, WalError, WalOptions};
use raftkv_sim::disk::SimDisk;

use crate::storage::model::{
    Model, Op, TINY, append, closed_log, create, cut, dir, new_disk, newest, open, segments, shared, vote,
};

const HEADER_BYTES: u64 = 512;
/// The size of a marker, including its record.
const MARKER_BYTES: u64 = 87;

/// Everything that these tests write at once fits into one segment.
const ONE_SEGMENT: WalOptions = WalOptions { segment_bytes: 4096, ..TINY };

fn flip(disk: &SimDisk, path: &Path, at: u64, mask: u8) {
    let byte = disk.content(path).unwrap()[at as usize];
    disk.damage(path, at, &[byte ^ mask]).unwrap();
}

fn try_open(disk: &SimDisk) -> Result<Recovered, WalError> {
    open(shared(disk), &dir(), TINY).map(|(_, recovered)| recovered)
}

/// Opens a log and expects it to report damage.
fn find_damage(disk: &SimDisk) -> (Recovered, Fault) {
    let recovered = try_open(disk).unwrap();
    let fault = recovered.fault.clone().unwrap_or_else(|| panic!("nothing was found: {recovered:?}"));
    (recovered, fault)
}

fn last(recovered: &Recovered) -> LogId {
    recovered.entries.last().map_or(recovered.prev, Entry::log_id)
}

/// Checks that the remaining entries are a prefix of the log, or of the log before a truncation. The vote is never
/// lost, and the former end of the log is known exactly.
fn check_left(recovered: &Recovered, model: &Model, context: &str) {
    let now = model.now();
    assert_eq!(recovered.hard_state, now.hard_state, "{context}: the vote");
    let whole = now.entries.iter().map(Entry::log_id);
    let differs = recovered.entries.iter().map(Entry::log_id).zip(whole).find(|(left, whole)| left != whole);
    assert!(differs.is_none_or(|(left, whole)| left.term < whole.term), "{context}: {differs:?}");
    let lost = (last(recovered) < now.last()).then(|| now.last());
    assert_eq!(recovered.damage.map(|damage| damage.last), lost, "{context}: {recovered:?}");
    // If the beginning of the log is damaged, nothing is left of it.
    let start = now.configuration.clone().filter(|_| recovered.start == now.prev);
    assert_eq!(
        recovered.newest_configuration(),
        newest(&start, recovered.entries.iter()).as_ref(),
        "{context}"
    );
    assert_eq!(recovered.start_configuration(), start.as_ref(), "{context}");
}

/// The end of a segment's last record. In these tests, only zeros follow it.
fn end_of(disk: &SimDisk, path: &Path) -> u64 {
    end_of_content(&disk.content(path).unwrap())
}

fn end_of_content(content: &[u8]) -> u64 {
    content.iter().rposition(|byte| *byte != 0).map_or(0, |at| at as u64 + 1)
}

/// Flips every byte of a small log. Either the log reports the damaged file, the position and the log's former end, or
/// its content is unchanged.
#[test]
#[ignore = "ci tier"]
fn a_flipped_byte_before_the_synced_offset_is_damage() {
    flip_each(&[vote(), append(4, 60), Op::Sync, cut(1, 3, 70), vote(), append(1, 1)]);
}

/// The same for segments that begin with a configuration.
#[test]
#[ignore = "ci tier"]
fn a_flipped_byte_of_a_configuration_is_damage() {
    let reset = Op::Reset { vote: true, ahead: 9 };
    flip_each(&[append(3, 60), reset, append(3, 60), Op::Sync, cut(1, 3, 1), vote(), append(3, 60)]);
}

fn flip_each(script: &[Op]) {
    let (disk, model) = closed_log(script);
    let paths = segments(&disk);
    assert!(paths.len() >= 2, "{paths:?}");
    let newest = paths.last().unwrap();
    for path in &paths {
        let end = end_of(&disk, path);
        // The last marker confirms everything before it, but nothing confirms that marker.
        let synced = if path == newest { end - MARKER_BYTES } else { HEADER_BYTES };
        for at in 0..disk.content(path).unwrap().len() as u64 {
            for mask in [0x01, 0xff] {
                let image = disk.durable_image();
                flip(&image, path, at, mask);
                let context = format!("{} at {at}", path.display());
                let recovered = try_open(&image).unwrap_or_else(|error| panic!("{context}: {error}"));
                let Some(Fault { path: named, offset, .. }) = &recovered.fault else {
                    assert!(at >= synced, "{context} was durable");
                    model.check(&recovered, "a flipped byte without effect");
                    continue;
                };
                assert!(
                    named == path && *offset <= at,
                    "{context}, but named {} at {offset}",
                    named.display()
                );
                check_left(&recovered, &model, &context);
            }
        }
    }
}

/// A segment that has a successor was completely durable, so its entries are never truncated.
#[test]
fn damage_in_an_older_segment_is_not_a_torn_tail() {
    let (disk, model) = closed_log(&[append(12, 100)]);
    let paths = segments(&disk);
    assert!(paths.len() >= 3, "{paths:?}");
    for path in &paths[..paths.len() - 1] {
        let image = disk.durable_image();
        flip(&image, path, end_of(&disk, path) - 1, 1);
        let (recovered, fault) = find_damage(&image);
        assert_eq!(fault.path, *path);
        check_left(&recovered, &model, "an older segment");
    }
}

/// Any part of an unsynced group can be missing. Everything that was synced before remains, and the node starts.
#[test]
fn a_torn_tail_is_truncated() {
    let disk = new_disk(1);
    let mut wal = create(shared(&disk), &dir(), ONE_SEGMENT).unwrap();
    let mut model = Model::new();
    for op in [vote(), append(2, 60), Op::Sync] {
        model.apply(&mut wal, &op).unwrap();
    }
    let path = segments(&disk).pop().unwrap();
    let synced = end_of(&disk, &path);
    let mut noticed = 0;
    model.apply(&mut wal, &append(2, 40)).unwrap();
    let states = model.clone();
    wal.sync().unwrap();
    let end = end_of(&disk, &path);
    for at in synced..end {
        for (from, to) in [(at, end), (synced, at), (at, (at + 16).min(end))] {
            let image = disk.durable_image();
            image.damage(&path, from, &vec![0; (to - from) as usize]).unwrap();
            let context = format!("{from}..{to} is torn");
            let recovered = try_open(&image).unwrap_or_else(|error| panic!("{context}: {error}"));
            states.check(&recovered, &context);
            noticed += u64::from(recovered.torn_bytes > 0);
            let again = try_open(&image).unwrap();
            assert_eq!(again.entries, recovered.entries, "{context}");
        }
    }
    assert!(noticed > 0, "no torn tail was noticed");
}

/// A recycled file contains old records with the next term and index, but they belong to another segment.
#[test]
fn records_of_a_recycled_segment_never_reappear() {
    let disk = new_disk(1);
    let mut wal = create(shared(&disk), &dir(), TINY).unwrap();
    let mut model = Model::new();
    model.apply(&mut wal, &append(5, 30)).unwrap();
    model.apply(&mut wal, &Op::Sync).unwrap();
    let old = model.now().entries.clone();
    // Truncate twice, so that the first segment's file is used again after the same entry.
    for _ in 0..2 {
        wal.append(None, &old[..1]).unwrap();
        wal.sync().unwrap();
    }
    let path = segments(&disk).pop().unwrap();
    let record_bytes = 25 + 30;
    let stale = HEADER_BYTES + record_bytes;
    let content = disk.content(&path).unwrap();
    let second = &old[1];
    assert_eq!(
        content[stale as usize + 17..][..8],
        second.index.0.to_le_bytes(),
        "the stale record must be the next in order"
    );
    assert_eq!(try_open(&disk.durable_image()).unwrap().entries, old[..1]);
    // Later appends do not change this.
    wal.append(None, &old[1..2]).unwrap();
    wal.sync().unwrap();
    assert_eq!(try_open(&disk.durable_image()).unwrap().entries, old[..2]);
}

/// The beginning of a torn group is lost, and its first record is then written again with the same bytes at the same
/// place. The rest of the torn group is still there, and must not be treated as newer than the crash.
#[test]
fn truncated_records_never_reappear() {
    let disk = new_disk(1);
    let mut wal = create(shared(&disk), &dir(), TINY).unwrap();
    let mut model = Model::new();
    model.apply(&mut wal, &append(1, 60)).unwrap();
    wal.sync().unwrap();
    let path = segments(&disk).pop().unwrap();
    let synced = end_of(&disk, &path);
    model.apply(&mut wal, &append(3, 60)).unwrap();
    let entries = model.now().entries.clone();
    wal.sync().unwrap();

    // The marker and the first record of the second group are lost, and the rest remains.
    let torn = disk.durable_image();
    let lost = (MARKER_BYTES + 25 + 60) as usize;
    torn.damage(&path, synced, &vec![0; lost]).unwrap();
    let (mut wal, recovered) = open(shared(&torn), &dir(), TINY).unwrap();
    assert_eq!(recovered.entries, entries[..1]);
    wal.append(None, &entries[1..2]).unwrap();
    wal.sync().unwrap();
    let (old, new) = (disk.content(&path).unwrap(), torn.content(&path).unwrap());
    let rest = synced as usize + lost;
    assert_eq!(
        old[rest..],
        new[rest..],
        "the rest of the torn group must be at the offset where it would continue the log"
    );
    assert_eq!(try_open(&torn.durable_image()).unwrap().entries, entries[..2]);
    wal.append(None, &entries[2..3]).unwrap();
    wal.sync().unwrap();
    assert_eq!(try_open(&torn.durable_image()).unwrap().entries, entries[..3]);
}

/// A valid record at the wrong place, caused by a misdirected or lost write, is rejected even if its term and index
/// fit. So is a whole segment.
#[test]
fn a_record_at_the_wrong_offset_is_damage() {
    let (disk, model) = closed_log(&[append(6, 20)]);
    let path = segments(&disk).pop().unwrap();
    let content = disk.content(&path).unwrap();
    let record = |i: u64| HEADER_BYTES + i * 45;
    for from in 0..6 {
        for to in (0..6).filter(|to| *to != from) {
            let bytes = &content[record(from) as usize..record(from + 1) as usize];
            let image = disk.durable_image();
            image.damage(&path, record(to), bytes).unwrap();
            let (recovered, fault) = find_damage(&image);
            assert_eq!(fault.offset, record(to), "{}", fault.reason);
            assert_eq!(recovered.entries[..], model.now().entries[..to as usize]);
        }
    }

    let (disk, _) = closed_log(&[append(12, 100)]);
    let paths = segments(&disk);
    let image = disk.durable_image();
    image.damage(&paths[0], 0, &disk.content(&paths[1]).unwrap()).unwrap();
    let (recovered, fault) = find_damage(&image);
    assert!(recovered.entries.is_empty(), "{recovered:?}");
    let text = WalError::from(fault).to_string();
    assert!(text.contains("segment 2") && text.contains(&paths[0].display().to_string()), "{text}");
}

/// An older version of a synced sector, caused by a lost write, is damage, although each record in it is valid.
#[test]
fn a_lost_write_before_the_synced_offset_is_damage() {
    let disk = new_disk(1);
    let mut wal = create(shared(&disk), &dir(), TINY).unwrap();
    let mut model = Model::new();
    model.apply(&mut wal, &append(1, 20)).unwrap();
    wal.sync().unwrap();
    let path = segments(&disk).pop().unwrap();
    let before = disk.content(&path).unwrap();
    model.apply(&mut wal, &append(1, 20)).unwrap();
    wal.sync().unwrap();
    let middle = end_of(&disk, &path);
    model.apply(&mut wal, &append(1, 20)).unwrap();
    wal.sync().unwrap();
    wal.mark_synced().unwrap();
    let start = end_of_content(&before);
    let image = disk.durable_image();
    image.damage(&path, start, &before[start as usize..middle as usize]).unwrap();
    let (recovered, fault) = find_damage(&image);
    assert_eq!((fault.offset, recovered.entries.len()), (start, 1), "{}", fault.reason);
}

/// Each synced group is confirmed by the next one. So damage to it is noticed even if the log was not closed normally.
#[test]
fn each_group_marks_the_previous_one_as_synced() {
    let disk = new_disk(1);
    let mut wal = create(shared(&disk), &dir(), ONE_SEGMENT).unwrap();
    let mut model = Model::new();
    let mut ends = vec![HEADER_BYTES];
    for _ in 0..4 {
        model.apply(&mut wal, &append(1, 30)).unwrap();
        wal.sync().unwrap();
        ends.push(end_of(&disk, &segments(&disk)[0]));
    }
    let path = segments(&disk).pop().unwrap();
    let last_group = ends[ends.len() - 2];
    for at in HEADER_BYTES..*ends.last().unwrap() {
        let image = disk.durable_image();
        flip(&image, &path, at, 0x10);
        let recovered = try_open(&image).unwrap();
        // A group's marker confirms the groups before it.
        if at < last_group {
            assert!(recovered.fault.is_some(), "at {at}: {recovered:?}");
            check_left(&recovered, &model, &format!("at {at}"));
        } else {
            assert_eq!(recovered.entries, model.now().entries[..3], "at {at}");
        }
    }
}
