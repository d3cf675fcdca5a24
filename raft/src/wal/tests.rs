//! The log on the real disk. `sim/tests/` has tests with crashes and damage, on the simulated one.

use std::sync::Arc;

use bytes::Bytes;

use super::*;
use crate::core::{Configuration, NodeId, Payload, Term, Terms};
use crate::disk::RealDisk;

const SMALL: WalOptions = WalOptions { segment_bytes: 4096, recycled_max: 2 };
const IDENTITY: WalIdentity = WalIdentity { cluster: 0xc1, member: NodeId(1), incarnation: 0x1c };

fn disk() -> SharedDisk {
    Arc::new(RealDisk)
}

fn entry(term: u64, index: u64, bytes: usize) -> Entry {
    let payload = match bytes {
        0 => Payload::Noop,
        1 => Payload::Configuration(Configuration::of_voters([NodeId(1), NodeId(2)])),
        n => Payload::Command(Bytes::from(vec![index as u8; n])),
    };
    Entry { term: Term(term), index: Index(index), payload }
}

fn vote(term: u64, id: u64) -> HardState {
    HardState { term: Term(term), voted_for: Some(NodeId(id)) }
}

fn bytes_of(entries: &[Entry]) -> u64 {
    entries.iter().map(Entry::size_bytes).sum()
}

type InForce = Option<(Index, Configuration)>;

/// The configuration in an entry, with its index.
fn configuration_in(entry: &Entry) -> InForce {
    match &entry.payload {
        Payload::Configuration(configuration) => Some((entry.index, configuration.clone())),
        _ => None,
    }
}

/// The expected content of an undamaged log, all of it retained.
fn whole(hard_state: HardState, prev: LogId, configuration: InForce, entries: Vec<Entry>) -> Recovered {
    Recovered {
        hard_state,
        start: prev,
        terms: Terms::of(prev, &entries),
        configurations: configuration
            .into_iter()
            .chain(entries.iter().filter_map(configuration_in))
            .collect(),
        prev,
        entries_bytes: bytes_of(&entries),
        entries,
        torn_bytes: 0,
        damage: None,
        fault: None,
        old_fault: None,
    }
}

struct Case {
    _root: tempfile::TempDir,
    dir: std::path::PathBuf,
}

impl Case {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("logs");
        Self { _root: root, dir }
    }

    fn create(&self) -> Wal {
        Wal::create(disk(), &self.dir, IDENTITY, SMALL).unwrap()
    }

    fn open(&self) -> (Wal, Recovered) {
        Wal::open(disk(), &self.dir, IDENTITY, SMALL).unwrap()
    }
}

#[test]
fn synced_entries_survive() {
    let case = Case::new();
    let mut wal = case.create();
    let first = vec![entry(1, 1, 0), entry(1, 2, 1), entry(2, 3, 100)];
    wal.append(Some(vote(2, 1)), &first).unwrap();
    wal.append(None, &[entry(2, 4, 7)]).unwrap();
    wal.sync().unwrap();
    drop(wal);
    let (_, recovered) = case.open();
    let entries = [first, vec![entry(2, 4, 7)]].concat();
    let expected = whole(vote(2, 1), LogId::ZERO, None, entries);
    assert_eq!(recovered, expected);
    let (_, again) = case.open();
    assert_eq!(again, expected);
}

#[test]
fn a_deleted_log_makes_nothing_durable() {
    for is_replaced in [false, true] {
        let case = Case::new();
        let mut wal = case.create();
        wal.append(Some(vote(1, 1)), &[entry(1, 1, 10)]).unwrap();
        wal.sync().unwrap();
        std::fs::remove_dir_all(&case.dir).unwrap();
        if is_replaced {
            drop(case.create());
        }
        wal.append(None, &[entry(1, 2, 10)]).unwrap();
        let error = wal.sync().unwrap_err().to_string();
        assert!(error.contains("it has been deleted or moved"), "{error}");
    }
}

#[test]
fn a_new_leader_takes_only_a_short_segment_from_the_kept_space() {
    let case = Case::new();
    let options = WalOptions { segment_bytes: 1 << 20, recycled_max: 0 };
    let mut wal = Wal::create(disk(), &case.dir, IDENTITY, options).unwrap();
    wal.append(Some(vote(1, 1)), &[entry(1, 1, 0), entry(1, 2, 50)]).unwrap();
    // All the free space is kept.
    wal.keep_free(u64::MAX / 2);
    let first_of_new_leader = entry(2, 2, 0);
    wal.make_room(true, Some(&first_of_new_leader)).unwrap();
    wal.append(Some(vote(2, 2)), &[first_of_new_leader]).unwrap();
    let newest = &wal.segments.back().unwrap().path;
    assert!(std::fs::metadata(newest).unwrap().len() < 100 << 10);
}

#[test]
fn a_vote_and_an_entry_that_are_said_to_fit_begin_no_segment() {
    let case = Case::new();
    let options = WalOptions { segment_bytes: 8192, recycled_max: 0 };
    let mut wal = Wal::create(disk(), &case.dir, IDENTITY, options).unwrap();
    wal.append(Some(vote(1, 1)), &[entry(1, 1, 50)]).unwrap();
    wal.sync().unwrap();
    // A command gets no new segment, because all the free space is kept.
    wal.keep_free(u64::MAX / 2);
    let mut entries = (1..8192).rev().map(|bytes| entry(2, 2, bytes));
    let largest = entries.find(|entry| wal.make_room(true, Some(entry)).is_ok()).unwrap();
    wal.append(Some(vote(2, 2)), &[largest]).unwrap();
    assert_eq!(wal.segments.len(), 1);
}

#[test]
fn a_conflicting_suffix_is_truncated() {
    let case = Case::new();
    let mut wal = case.create();
    wal.append(Some(vote(1, 1)), &(1..=9).map(|i| entry(1, i, 50)).collect::<Vec<_>>()).unwrap();
    wal.sync().unwrap();
    wal.append(Some(vote(3, 2)), &[entry(3, 5, 9), entry(3, 6, 9)]).unwrap();
    wal.sync().unwrap();
    drop(wal);
    let (_, recovered) = case.open();
    let mut expected: Vec<_> = (1..=4).map(|i| entry(1, i, 50)).collect();
    expected.extend([entry(3, 5, 9), entry(3, 6, 9)]);
    assert_eq!(recovered.entries, expected);
    assert_eq!(recovered.hard_state, vote(3, 2));
}

#[test]
fn removed_spares_free_their_space_and_the_log_goes_on() {
    let case = Case::new();
    let mut wal = case.create();
    let entries: Vec<Entry> = (1..=100).map(|index| entry(1, index, 300)).collect();
    wal.append(None, &entries[..60]).unwrap();
    wal.sync().unwrap();
    wal.compact(Index(50)).unwrap();
    let before = wal.stats();
    assert_eq!([1, 1].map(|kept| wal.remove_spare(kept).unwrap()), [true, false]);
    assert_eq!((before.spares, wal.stats().spares), (2, 1));
    assert_eq!(wal.stats().bytes, before.bytes - SMALL.segment_bytes);
    wal.append(None, &entries[60..]).unwrap();
    wal.sync().unwrap();
    drop(wal);
    assert_eq!(case.open().0.last().index, Index(100));
}

#[test]
fn segments_are_rolled_compacted_and_recycled() {
    let case = Case::new();
    let mut wal = case.create();
    for i in 1..=200 {
        wal.append(None, &[entry(1, i, 300)]).unwrap();
        wal.sync().unwrap();
        if i > 40 {
            wal.compact(Index(i - 20)).unwrap();
            assert!(wal.stats().segments <= 4, "{:?}", wal.stats());
            assert!(wal.stats().spares <= SMALL.recycled_max);
        }
    }
    let prev = wal.stats().prev;
    assert!(prev.index >= Index(160) && prev.index <= Index(180), "{prev}");
    drop(wal);
    let (wal, recovered) = case.open();
    assert_eq!(recovered.prev, prev);
    let expected: Vec<_> = (prev.index.0 + 1..=200).map(|i| entry(1, i, 300)).collect();
    assert_eq!(recovered.entries, expected);
    assert_eq!(wal.stats().last, LogId::new(1, 200));
    let files = std::fs::read_dir(&case.dir).unwrap().count();
    assert!(files <= 7, "{files} files");
}

#[test]
fn an_entry_larger_than_a_segment_gets_a_larger_one() {
    let case = Case::new();
    let mut wal = case.create();
    let entries = [entry(1, 1, 10), entry(1, 2, 3 << 20), entry(1, 3, 10), entry(1, 4, 9000)];
    wal.append(None, &entries).unwrap();
    wal.sync().unwrap();
    drop(wal);
    assert_eq!(case.open().1.entries, entries);
}

#[test]
fn recovery_verifies_every_piece_of_a_large_old_segment() {
    let (case, options) = (Case::new(), WalOptions { segment_bytes: 4 << 20, ..SMALL });
    let mut wal = Wal::create(disk(), &case.dir, IDENTITY, options).unwrap();
    let entries: Vec<Entry> = (1..=50).map(|index| entry(1, index, 100_000)).collect();
    wal.append(None, &entries).unwrap();
    wal.sync().unwrap();
    let oldest = wal.segments[0].path.clone();
    drop(wal);
    assert!(case.open().1.entries == entries);
    flip(&oldest, 3_050_000);
    let (_, recovered) = case.open();
    assert!(recovered.entries == entries[..30]);
    assert_eq!(recovered.damage.map(|damage| damage.last), Some(LogId::new(1, 50)));
}

#[test]
fn a_reset_log_begins_after_the_snapshot_with_its_configuration_term_and_vote() {
    let case = Case::new();
    let mut wal = case.create();
    wal.append(Some(vote(4, 2)), &(1..=60).map(|i| entry(2, i, 200)).collect::<Vec<_>>()).unwrap();
    wal.sync().unwrap();
    let configuration = Some((Index(990), Configuration::of_voters((1..200).map(NodeId))));
    for _ in 0..2 {
        wal.reset(LogId::new(5, 1000), Some(vote(6, 3)), configuration.clone()).unwrap();
        assert_eq!(wal.stats().segments, 1);
    }
    // The second reset wrote nothing.
    let files = std::fs::read_dir(&case.dir).unwrap().map(|file| file.unwrap().file_name());
    let newest = files.filter(|name| name.to_string_lossy().ends_with(".wal")).max().unwrap();
    wal.reset(LogId::new(5, 1000), None, configuration.clone()).unwrap();
    assert!(case.dir.join(newest).exists());
    wal.append(None, &[entry(6, 1001, 5)]).unwrap();
    wal.sync().unwrap();
    drop(wal);
    let (_, recovered) = case.open();
    let entries = vec![entry(6, 1001, 5)];
    assert_eq!(recovered, whole(vote(6, 3), LogId::new(5, 1000), configuration, entries));
}

#[test]
fn a_missing_log_is_an_error_and_not_an_empty_log() {
    let case = Case::new();
    let missing = |case: &Case| Wal::open(disk(), &case.dir, IDENTITY, SMALL).err();
    assert!(matches!(missing(&case), Some(WalError::Missing { .. })));
    assert!(!Wal::exists(&disk(), &case.dir).unwrap());
    std::fs::create_dir(&case.dir).unwrap();
    assert!(matches!(missing(&case), Some(WalError::Missing { .. })));
    assert!(!Wal::exists(&disk(), &case.dir).unwrap());
    case.create();
    assert!(Wal::exists(&disk(), &case.dir).unwrap());
}

#[test]
fn creating_a_log_replaces_only_an_unused_one() {
    let case = Case::new();
    case.create();
    case.open();
    let other = WalIdentity { cluster: 9, ..IDENTITY };
    let mut wal = Wal::create(disk(), &case.dir, other, SMALL).unwrap();
    let wrong = Wal::open(disk(), &case.dir, IDENTITY, SMALL).err().unwrap();
    assert!(matches!(wrong, WalError::WrongIdentity { .. }), "{wrong}");
    wal.append(Some(vote(1, 1)), &[]).unwrap();
    wal.sync().unwrap();
    let refused = Wal::create(disk(), &case.dir, other, SMALL).err().unwrap();
    assert!(matches!(refused, WalError::AlreadyExists { .. }), "{refused}");
}

/// The configuration at the start of the log is known, whichever segment it starts with.
#[test]
fn every_segment_holds_the_configuration_at_its_start() {
    let case = Case::new();
    let mut wal = case.create();
    let mut entries: Vec<_> = (1..=90).map(|i| entry(1, i, if i % 20 == 0 { 1 } else { 200 })).collect();
    wal.append(Some(vote(1, 1)), &entries).unwrap();
    wal.sync().unwrap();
    let reopen = |wal: Wal, entries: &[Entry]| {
        let stats = wal.stats();
        drop(wal);
        let (wal, recovered) = case.open();
        let (before, after) = entries.split_at(stats.prev.index.0 as usize);
        let expected = whole(
            stats.hard_state,
            stats.prev,
            before.iter().rev().find_map(configuration_in),
            after.to_vec(),
        );
        assert_eq!(recovered, expected);
        wal
    };
    for through in [0, 15, 30, 45, 65] {
        wal.compact(Index(through)).unwrap();
        wal = reopen(wal, &entries);
    }
    // Truncate after a configuration, then before it.
    for (term, from) in [(2, 81), (3, 80)] {
        wal.append(Some(vote(term, 1)), &[entry(term, from, 7)]).unwrap();
        wal.sync().unwrap();
        entries.truncate(from as usize - 1);
        entries.push(entry(term, from, 7));
        wal = reopen(wal, &entries);
    }
}

#[test]
#[should_panic(expected = "entry 3@1 after entry 1@1")]
fn a_gap_between_entries_panics() {
    let case = Case::new();
    let _ = case.create().append(None, &[entry(1, 1, 0), entry(1, 3, 0)]);
}

/// `testdata` contains what the current build writes. If the bytes must change, the version must change too.
#[test]
fn format_version_1_is_written_and_read() {
    const NAME: &str = "0000000000000002.wal";
    let fixture: &[u8] = include_bytes!("../../testdata/wal/v1.wal");
    let (prev, entries) = (LogId::new(1, 9), [entry(1, 10, 0), entry(1, 11, 1), entry(2, 12, 20)]);
    let configuration = Some((Index(7), Configuration::of_voters([NodeId(1)])));
    let case = Case::new();
    let options = WalOptions { segment_bytes: 1000, recycled_max: 0 };
    let mut wal = Wal::create(disk(), &case.dir, IDENTITY, options).unwrap();
    wal.reset(prev, Some(vote(1, 1)), configuration.clone()).unwrap();
    wal.append(Some(vote(2, 3)), &entries).unwrap();
    wal.mark_synced().unwrap();
    assert!(
        std::fs::read(case.dir.join(NAME)).unwrap() == fixture,
        "the format changed without a new version"
    );

    let case = Case::new();
    std::fs::create_dir(&case.dir).unwrap();
    std::fs::write(case.dir.join(NAME), fixture).unwrap();
    let (_, recovered) = case.open();
    assert_eq!(recovered, whole(vote(2, 3), prev, configuration, entries.to_vec()));

    let mut newer = fixture.to_vec();
    newer[8] = 2;
    let crc = crc32c::crc32c(&newer[..508]);
    newer[508..512].copy_from_slice(&crc.to_le_bytes());
    std::fs::write(case.dir.join(NAME), newer).unwrap();
    let error = Wal::open(disk(), &case.dir, IDENTITY, SMALL).unwrap_err();
    assert!(matches!(error, WalError::UnknownFormat { found: 2, .. }), "{error}");
}

// Applied entries beyond what is kept for followers stay on disk. Entries that a later segment truncates must not be
// dropped early: the rest of the log would begin with a gap or a wrong term.
#[test]
fn a_log_is_opened_with_only_what_is_retained() {
    let case = Case::new();
    let mut wal = case.create();
    wal.append(Some(vote(1, 1)), &(1..=40).map(|i| entry(1, i, 200)).collect::<Vec<_>>()).unwrap();
    wal.append(Some(vote(2, 1)), &(31..=60).map(|i| entry(2, i, 200)).collect::<Vec<_>>()).unwrap();
    wal.sync().unwrap();
    assert!(wal.stats().segments > 3);
    drop(wal);
    let all = case.open().1;
    let open = |retain| Wal::open_if(disk(), &case.dir, IDENTITY, SMALL, retain, |_, _| true).unwrap();
    for applied in 0..=60 {
        for bytes in [0, 1000, 4000, u64::MAX] {
            let (wal, kept) = open(Retain { applied: Index(applied), bytes, ..Retain::default() });
            assert_eq!(kept.entries_bytes, all.entries_bytes, "applied {applied}, {bytes} bytes");
            assert_eq!((kept.start, &kept.terms), (all.prev, &all.terms), "applied {applied}, {bytes} bytes");
            let gone = (kept.prev.index.0 - all.prev.index.0) as usize;
            assert_eq!(kept.entries, all.entries[gone..], "applied {applied}, {bytes} bytes");
            assert!(kept.prev.index <= Index(applied).max(all.prev.index));
            let last_gone = gone.checked_sub(1).map_or(all.prev, |at| all.entries[at].log_id());
            assert_eq!(kept.prev, last_gone);
            // It keeps more than requested only if entries were truncated while the log was read.
            let excess = bytes_of(&kept.entries) > bytes && kept.prev.index.0 < applied;
            assert!(!excess || applied > 30, "applied {applied}, {bytes} bytes: {} left", kept.entries.len());
            assert!(bytes > 0 || applied < 41 || kept.prev.index.0 == applied);
            assert_eq!(wal.stats().last, LogId::new(2, 60));
        }
    }
    // The log itself is unchanged and can be appended to.
    let (mut wal, _) = open(Retain { applied: Index(60), ..Retain::default() });
    wal.compact(Index(45)).unwrap();
    wal.append(None, &[entry(2, 61, 9)]).unwrap();
    wal.append(Some(vote(3, 1)), &[entry(3, 61, 9)]).unwrap();
    wal.sync().unwrap();
    drop(wal);
    let now = case.open().1;
    assert_eq!(now.entries.last(), Some(&entry(3, 61, 9)));
    assert_eq!(now.entries[..now.entries.len() - 1], all.entries[now.prev.index.0 as usize..]);
}

#[test]
fn a_closed_log_opens_with_all_terms_and_configurations() {
    let case = Case::new();
    let mut wal = case.create();
    let entries: Vec<_> = (1..=200).map(|i| entry(1 + i / 70, i, if i == 110 { 1 } else { 200 })).collect();
    wal.append(Some(vote(3, 1)), &entries).unwrap();
    let all = whole(vote(3, 1), LogId::ZERO, None, entries);
    for stored in (0..=200).step_by(10).map(Index) {
        wal.close().unwrap();
        let retain = Retain { applied: stored, bytes: 0, stored };
        let found;
        (wal, found) = Wal::open_if(disk(), &case.dir, IDENTITY, SMALL, retain, |_, _| true).unwrap();
        assert_eq!((&found.terms, &found.configurations), (&all.terms, &all.configurations), "{stored}");
        assert_eq!((found.hard_state, found.prev.index), (all.hard_state, stored));
        assert_eq!(found.entries, all.entries[stored.0 as usize..]);
        assert_eq!(wal.reader().read(Index(20), Index(25), u64::MAX).unwrap().unwrap(), all.entries[20..25]);
    }
}

#[test]
fn damage_to_stored_entries_loses_no_later_ones() {
    // In a record, and in the header.
    for offset in [1000, 20] {
        for is_closed in [false, true] {
            let (case, mut wal, sealed) = sixty_entries();
            let after_damage = wal.segments[2].prev;
            if is_closed { wal.close() } else { wal.mark_synced() }.unwrap();
            flip(&sealed[1], offset);
            let retain = Retain { applied: after_damage.index, bytes: 0, stored: after_damage.index };
            let open = || Wal::open_if(disk(), &case.dir, IDENTITY, SMALL, retain, |_, _| false).unwrap();
            let (mut wal, mut found) = open();
            if is_closed && offset == 1000 {
                assert_eq!((found.start, &found.old_fault), (LogId::ZERO, &None), "the segment is not read");
                wal.append(None, &[entry(3, 61, 200)]).unwrap();
                wal.sync().unwrap();
                assert!(matches!((0..9).try_for_each(|_| wal.scrub(4096)), Err(WalError::Decayed(_))));
                assert!(wal.close().is_err());
                found = open().1;
                assert_eq!(found.entries.pop(), Some(entry(3, 61, 200)));
            }
            assert_eq!(found.old_fault.unwrap().path, sealed[1], "offset {offset}");
            assert_eq!((found.start, found.damage, found.fault), (after_damage, None, None));
            assert_eq!(found.entries.len() as u64, 60 - after_damage.index.0);
            assert!(!sealed[0].exists() && !sealed[1].exists());
            assert_eq!(open().1.old_fault, None);
        }
    }
}

#[test]
fn a_marked_log_skips_old_segments_after_a_crash_until_damage_is_found() {
    for is_found_by_reader in [false, true] {
        let (case, mut wal, sealed) = sixty_entries();
        let stored = wal.segments[2].prev.index;
        let retain = Retain { applied: stored, bytes: 0, stored };
        let open = || Wal::open_if(disk(), &case.dir, IDENTITY, SMALL, retain, |_, _| false).unwrap();
        wal.mark_undamaged().unwrap();
        flip(&sealed[1], 1000);
        let (mut wal, found) = open();
        assert_eq!((found.old_fault, found.entries.last()), (None, Some(&entry(3, 60, 200))));
        wal.mark_undamaged().unwrap();
        let error = match is_found_by_reader {
            true => wal.reader().read(Index(0), stored, u64::MAX).err(),
            false => (0..9).find_map(|_| wal.scrub(4096).err()),
        };
        assert!(matches!(error, Some(WalError::Decayed(_))), "{error:?}");
        assert_eq!(open().1.old_fault.map(|fault| fault.path).as_ref(), Some(&sealed[1]));
    }
}

#[test]
fn a_damaged_segment_with_an_entry_that_is_not_stored_ends_the_log() {
    let (case, mut wal, sealed) = sixty_entries();
    let stored = wal.segments[2].prev.index.prev();
    wal.close().unwrap();
    flip(&sealed[1], 1000);
    let retain = Retain { applied: Index(60), bytes: 0, stored };
    let (_, found) = Wal::open_if(disk(), &case.dir, IDENTITY, SMALL, retain, |_, _| true).unwrap();
    assert_eq!((found.start, found.fault.unwrap().path), (LogId::ZERO, sealed[1].clone()));
    assert_eq!(found.damage.unwrap().last.index, Index(60));
}

/// Sixty entries in several segments, and the paths of the segments that are no longer appended to.
fn sixty_entries() -> (Case, Wal, Vec<std::path::PathBuf>) {
    let case = Case::new();
    let mut wal = case.create();
    wal.append(Some(vote(3, 2)), &(1..=60).map(|i| entry(3, i, 200)).collect::<Vec<_>>()).unwrap();
    wal.mark_synced().unwrap();
    let mut paths: Vec<_> = std::fs::read_dir(&case.dir).unwrap().map(|file| file.unwrap().path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
    paths.sort();
    paths.pop();
    (case, wal, paths)
}

fn flip(path: &Path, at: usize) {
    let mut bytes = std::fs::read(path).unwrap();
    bytes[at] ^= 0x20;
    std::fs::write(path, bytes).unwrap();
}

#[test]
fn the_scrub_reads_all_sealed_segments() {
    let (_case, mut wal, paths) = sixty_entries();
    assert!(paths.len() >= 3, "{paths:?}");
    let mut steps = 0;
    while wal.stats().scrubs < 2 {
        wal.scrub(200).unwrap();
        steps += 1;
        // Remove segments while they are being verified.
        if steps == 20 {
            wal.compact(Index(30)).unwrap();
        }
    }
    assert!(steps > 60, "200 bytes at a time, but done in {steps} steps");
}

#[test]
fn the_scrub_finds_every_flipped_bit() {
    // In the header, in the first record's length, in its body, in the last record.
    for at in [100, 517, 600, 512 + 15 * 225 - 1] {
        let (case, mut wal, paths) = sixty_entries();
        flip(&paths[1], at);
        let error = (0..200).find_map(|_| wal.scrub(700).err()).expect("damage is found");
        let WalError::Decayed(fault) = &error else { panic!("{error}") };
        assert_eq!(fault.path, paths[1]);
        assert!(fault.offset as usize <= at, "{fault:?}");
        assert!(error.to_string().contains("start it again"), "{error}");
        let poisoned = wal.append(None, &[entry(3, 61, 1)]).unwrap_err();
        assert!(matches!(poisoned, WalError::Poisoned { .. }), "{poisoned}");
        let (_, recovered) = case.open();
        assert_eq!(recovered.damage.map(|damage| damage.last), Some(LogId::new(3, 60)), "{at}");
        assert_eq!(recovered.hard_state, vote(3, 2));
    }
}

/// The background check ignores entries that a later segment truncates.
#[test]
fn the_scrub_accepts_truncated_entries() {
    let (_case, mut wal, paths) = sixty_entries();
    wal.append(Some(vote(4, 2)), &[entry(4, 20, 10)]).unwrap();
    wal.sync().unwrap();
    // Entry 19 is the last one that counts, and the fourth in the second segment.
    flip(&paths[1], 512 + 225 * 8);
    while wal.stats().scrubs < 2 {
        wal.scrub(700).unwrap();
    }
}

#[test]
fn an_inspection_changes_nothing() {
    let content = |case: &Case| -> Vec<_> {
        let mut files: Vec<_> =
            std::fs::read_dir(&case.dir).unwrap().map(|file| file.unwrap().path()).collect();
        files.sort();
        files.into_iter().map(|path| (std::fs::read(&path).unwrap(), path)).collect()
    };
    let (case, wal, paths) = sixty_entries();
    drop(wal);
    let before = content(&case);
    let clean = inspect(&disk(), &case.dir).unwrap();
    assert!(clean.is_clean() && clean.segments.len() == paths.len() + 1, "{clean:?}");
    assert_eq!((clean.identity, clean.hard_state, clean.entries.len()), (IDENTITY, vote(3, 2), 60));
    let of_first = clean.segments[0].content.as_ref().unwrap();
    assert!(of_first.is_origin && clean.segments.iter().all(|segment| segment.is_live), "{clean:?}");
    let counted: u64 = clean.segments.iter().map(|segment| segment.content.as_ref().unwrap().records.0).sum();
    assert_eq!(counted, 60);

    flip(&paths[1], 600);
    let damaged = content(&case);
    let found = inspect(&disk(), &case.dir).unwrap();
    assert_eq!(found.fault.as_ref().map(|fault| &fault.path), Some(&paths[1]));
    assert_eq!((found.is_clean(), found.lost), (false, Some(LogId::new(3, 60))));
    let live: Vec<_> = found.segments.iter().map(|segment| segment.is_live).collect();
    assert_eq!(live.iter().filter(|live| **live).count(), 1, "{live:?}");
    assert!(content(&case) == damaged && before != damaged, "the log was changed");

    flip(&paths[1], 100);
    assert!(inspect(&disk(), &case.dir).unwrap().segments[1].content.is_err());
    let empty = tempfile::tempdir().unwrap();
    assert!(matches!(inspect(&disk(), empty.path()), Err(WalError::Missing { .. })));
}

/// A leader can replace entries by older ones, from before another leader's term (figure 3.7 of the dissertation).
#[test]
fn damage_does_not_bring_back_entries_that_older_ones_had_replaced() {
    // In the header, and in the configuration after it.
    for at in [100, 515] {
        let case = Case::new();
        let mut wal = case.create();
        let entries = |term, indexes: std::ops::RangeInclusive<u64>| -> Vec<_> {
            indexes.map(|index| entry(term, index, 10)).collect()
        };
        wal.append(Some(vote(6, 2)), &[entries(1, 1..=9), entries(5, 10..=15)].concat()).unwrap();
        wal.append(None, &entries(3, 10..=12)).unwrap();
        wal.mark_synced().unwrap();
        drop(wal);
        let files = std::fs::read_dir(&case.dir).unwrap().map(|file| file.unwrap().path());
        let newest = files.filter(|path| path.extension().is_some_and(|kind| kind == "wal")).max().unwrap();
        flip(&newest, at);
        let (wal, recovered) = case.open();
        assert_eq!(recovered.damage.map(|damage| damage.last), Some(LogId::new(3, 12)), "byte {at}");
        assert_eq!(wal.stats().last, LogId::new(1, 9), "byte {at}");
    }
}

/// The damage looked like a torn write, and the leader noticed it.
#[test]
fn a_loss_that_others_noticed_is_remembered_until_the_entries_are_back() {
    let (case, mut wal, _) = sixty_entries();
    let (has, lost) = (LogId::new(3, 60), LogId::new(3, 62));
    wal.record_loss(has).unwrap();
    wal.record_loss(lost).unwrap();
    drop(wal);
    for _ in 0..2 {
        let (_, recovered) = case.open();
        assert_eq!(recovered.damage.map(|damage| damage.last), Some(lost));
    }
    let (mut wal, _) = case.open();
    wal.append(None, &[entry(3, 61, 10), entry(3, 62, 10)]).unwrap();
    wal.sync().unwrap();
    drop(wal);
    assert_eq!(case.open().1.damage, None);
}

#[test]
fn a_loss_is_remembered_even_if_the_segment_is_full() {
    let lost = LogId::new(1, 9);
    // One of these leaves no space for a marker.
    for bytes in (3000..3500).step_by(40) {
        let case = Case::new();
        let mut wal = case.create();
        wal.append(Some(vote(1, 1)), &[entry(1, 1, 7)]).unwrap();
        wal.sync().unwrap();
        wal.append(None, &[entry(1, 2, bytes)]).unwrap();
        wal.mark_synced().unwrap();
        wal.record_loss(lost).unwrap();
        drop(wal);
        let (_, recovered) = case.open();
        assert_eq!(
            recovered.damage,
            Some(Damage { last: lost, lease_ms: 0 }),
            "after an entry of {bytes} bytes"
        );
        assert_eq!(recovered.entries.len(), 2);
    }
}

#[test]
fn the_records_of_format_version_1_do_not_change() {
    use format::{Attached, Header, LogState, Salt, SyncMarker};
    testkit::golden_bytes::check_with(
        "log-1-records",
        |(entry, hard_state, lost): (Entry, HardState, LogId)| {
            let log_state = LogState { last: entry.log_id(), hard_state, lease_ms: 500, damage: Some(lost) };
            let (_, configuration) = Attached::encode(None);
            let header = Header {
                identity: IDENTITY,
                sequence: 5,
                origin: false,
                log_state,
                discards_from: 3,
                configuration,
            };
            let (mut bytes, crc) = header.encode();
            let chain = format::put_entry(&mut bytes, crc, &entry);
            let chain = format::put_hard_state_record(&mut bytes, chain, hard_state, entry.index);
            let marker = SyncMarker { synced: 512, openings: 2, log_state };
            format::put_marker(&mut bytes, chain, marker, Salt::of(&header, crc), 700);
            bytes
        },
    );
}
