//! A log with bad sectors or without some of its files, and what a damaged log keeps.

use super::*;

const PAGE_BYTES: usize = 4096;
const FOUR_PAGES: WalOptions = WalOptions { segment_bytes: 4 * PAGE_BYTES as u64, ..OPTIONS };

fn lost(recovered: &Recovered) -> Option<LogId> {
    recovered.damage.map(|damage| damage.last)
}

fn end_of(path: &Path) -> usize {
    std::fs::read(path).unwrap().iter().rposition(|byte| *byte != 0).unwrap()
}

fn assert_refused(member: &Member, why: &str) {
    let before = member.files("");
    let error = member.open().err().unwrap_or_else(|| panic!("it opens although {why}"));
    let text = error.to_string();
    assert!(matches!(error, WalError::Corrupt { .. }) && text.contains(why), "{text}");
    assert!(text.contains("raftkv recover") && member.files("") == before, "{text}");
}

#[test]
fn a_bad_sector_is_never_a_torn_write() {
    let all = entries(1, 1..=40);
    let mut outcomes = [0; 3];
    for (segment, at) in (0..3).flat_map(|segment| (0..4096).step_by(512).map(move |at| (segment, at))) {
        let member = Member::with(&all);
        let path = member.files(".wal").remove(segment);
        member.disk.fail([(path.clone(), at)]);
        let (mut wal, recovered) = match member.open() {
            Ok(opened) => opened,
            Err(error) => {
                assert!(segment == 2 && (at == 0 || at + 512 > end_of(&path) - 87), "{at}: {error}");
                assert_refused(&member, "term and vote are lost");
                outcomes[0] += 1;
                continue;
            }
        };
        let kept = recovered.entries.len();
        assert_eq!((&recovered.entries[..], recovered.hard_state.voted_for), (&all[..kept], Some(NodeId(2))));
        assert_eq!(lost(&recovered), (kept < 40).then_some(LogId::new(1, 40)), "{segment} at {at}");
        outcomes[1 + usize::from(kept < 40)] += 1;
        // It is repaired, and nothing new is written to that sector.
        wal.append(None, &entries(1, kept as u64 + 1..=70)).unwrap();
        wal.mark_synced().unwrap();
        (0..50).for_each(|_| wal.scrub(4096).unwrap());
        assert_eq!(member.open().unwrap().1.entries, entries(1, 1..=70), "{segment} at {at}");
    }
    assert!(outcomes.iter().all(|count| *count > 1), "{outcomes:?}");
}

#[test]
fn a_running_log_reports_a_bad_sector_as_damage() {
    let member = Member::with(&entries(1, 1..=40));
    let (mut wal, _) = member.open().unwrap();
    member.disk.fail_once(EIO);
    assert_eq!(wal.reader().read(Index(0), Index(9), u64::MAX).unwrap(), Some(entries(1, 1..=9)));
    member.disk.fail([member.place(1, 5)]);
    assert!(matches!(wal.reader().read(Index(0), Index(9), u64::MAX), Err(WalError::Decayed(_))));
    assert!(matches!(wal.scrub(4096), Err(WalError::Decayed(_))));
}

#[test]
fn a_missing_or_truncated_segment_is_noticed() {
    for (segment, is_missing) in (0..3).flat_map(|segment| [(segment, true), (segment, false)]) {
        let member = Member::with(&entries(1, 1..=40));
        let path = member.files(".wal").remove(segment);
        match is_missing {
            true => std::fs::remove_file(path).unwrap(),
            false => RealDisk.open(&path, OpenMode::Write).unwrap().set_len(1000).unwrap(),
        }
        if segment == 2 {
            assert_refused(&member, if is_missing { "is missing" } else { "is truncated" });
            continue;
        }
        let (_, recovered) = member.open().unwrap();
        assert_eq!((recovered.start, lost(&recovered)), (LogId::ZERO, Some(LogId::new(1, 40))), "{segment}");
    }
}

#[test]
fn a_copy_that_ends_among_the_records_is_refused_without_its_extent() {
    let member = Member::with_options(&[entries(1, 1..=40), entries(2, 41..=46)].concat(), FOUR_PAGES);
    std::fs::remove_file(&member.files(".extent")[0]).unwrap();
    let (path, last_at) = member.place(2, 46);
    let file = RealDisk.open(&path, OpenMode::Write).unwrap();
    for length in (512..last_at as u64).rev().step_by(5) {
        file.set_len(length).unwrap();
        assert_refused(&member, "is truncated");
    }
}

#[test]
fn one_destroyed_page_loses_no_entry_and_no_vote_in_silence() {
    // The records end on the third page, which also has the second vote.
    let all = [entries(1, 1..=40), entries(2, 41..=46)].concat();
    for page in 1..4 {
        for filler in [0, 0xA5] {
            let member = Member::with_options(&all, FOUR_PAGES);
            let file = RealDisk.open(&member.files(".wal")[0], OpenMode::Write).unwrap();
            file.write_at(&[filler; PAGE_BYTES], (page * PAGE_BYTES) as u64).unwrap();
            let (_, recovered) = member.open().unwrap();
            assert_eq!(recovered.hard_state, HardState { term: Term(2), voted_for: Some(NodeId(2)) });
            assert_eq!(lost(&recovered), (page < 3).then_some(LogId::new(2, 46)), "page {page}");
            assert_eq!(recovered.entries == all, page == 3);
        }
    }
}

#[test]
fn no_damaged_byte_before_the_last_write_hides_that_write() {
    const RECORD_BYTES: usize = 25;
    const MARKER_BYTES: usize = 87;
    for bytes_before in (1..=MARKER_BYTES).step_by(2) {
        let member = Member::with_options(&entries(1, 1..=2), FOUR_PAGES);
        let (mut wal, _) = member.open().unwrap();
        wal.append(None, &entries(1, 3..=3)).unwrap();
        // An idle log ends with a marker, so the next write needs none of its own.
        wal.mark_synced().unwrap();
        wal.append(None, &entries(1, 4..=4)).unwrap();
        wal.sync().unwrap();
        drop(wal);
        let (path, payload_at) = member.place(1, 4);
        flip(&path, payload_at - RECORD_BYTES - bytes_before);
        assert_eq!(lost(&member.open().unwrap().1), Some(LogId::new(1, 4)), "{bytes_before}");
    }
}

/// Overwrites the only segment from this offset to the end of its file.
fn destroy_from(member: &Member, offset: usize, filler: u8) {
    let file = RealDisk.open(&member.files(".wal")[0], OpenMode::Write).unwrap();
    file.write_at(&vec![filler; 4 * PAGE_BYTES - offset], offset as u64).unwrap();
}

/// A start of release 0.3.0 records the whole length of the newest segment in the extent.
fn record_extent_as_previous_release(member: &Member) {
    let name = format!("{:016x}-{:x}-0.extent", 1, FOUR_PAGES.segment_bytes);
    std::fs::rename(&member.files(".extent")[0], member.logs().join(name)).unwrap();
}

#[test]
fn a_log_that_is_destroyed_through_its_trailer_is_refused() {
    const RECORD_BYTES: usize = 25;
    for (index, filler) in [(1, 0), (20, 0), (33, 0), (33, 0xA5), (46, 0)] {
        let member = Member::with_options(&entries(1, 1..=46), FOUR_PAGES);
        // The records before this one are intact, and nothing is left of it.
        let (path, payload_at) = member.place(1, index);
        destroy_from(&member, payload_at - RECORD_BYTES, filler);
        assert_refused(&member, "the end of the log is unknown");
        assert!(raft::wal::inspect(&member.disk(), &member.logs()).is_err());

        RealDisk.open(&path, OpenMode::Write).unwrap().set_len(3 * PAGE_BYTES as u64).unwrap();
        assert_refused(&member, "the end of the log is unknown");
        flip(&path, 100);
        assert_refused(&member, "term and vote are lost");
    }
}

#[test]
fn a_damaged_trailer_alone_stops_no_log() {
    for is_unreadable in [false, true] {
        let member = Member::with_options(&entries(1, 1..=20), FOUR_PAGES);
        destroy_from(&member, 3 * PAGE_BYTES, 0xA5);
        if is_unreadable {
            member.disk.fail([(member.files(".wal").remove(0), 3 * PAGE_BYTES)]);
        }
        drop(member.open().unwrap());
        let (mut wal, recovered) = member.open().unwrap();
        assert_eq!((lost(&recovered), recovered.entries), (None, entries(1, 1..=20)));

        // Later entries have a trailer again.
        wal.append(None, &entries(1, 21..=22)).unwrap();
        wal.mark_synced().unwrap();
        let (path, at) = member.place(1, 21);
        RealDisk.open(&path, OpenMode::Write).unwrap().write_at(&[0; PAGE_BYTES], at as u64).unwrap();
        assert_eq!(lost(&member.open().unwrap().1), Some(LogId::new(1, 22)));
    }
}

#[test]
fn a_segment_of_the_previous_release_needs_a_trailer_only_after_its_first_start() {
    let member = Member::with_options(&entries(1, 1..=46), FOUR_PAGES);
    record_extent_as_previous_release(&member);
    destroy_from(&member, member.place(1, 46).1, 0);
    assert_eq!(member.open().unwrap().1.entries, entries(1, 1..=45));
    destroy_from(&member, member.place(1, 40).1, 0);
    assert_refused(&member, "the end of the log is unknown");
}

#[test]
fn an_outdated_trailer_takes_no_later_vote_or_entry() {
    let member = Member::with_options(&entries(1, 1..=46), FOUR_PAGES);
    let path = member.files(".wal").remove(0);
    let trailer = std::fs::read(&path).unwrap().split_off(3 * PAGE_BYTES);
    let file = RealDisk.open(&path, OpenMode::Write).unwrap();
    // Release 0.3.0 sees no trailer. It cuts off the destroyed page, and goes on.
    record_extent_as_previous_release(&member);
    file.write_at(&[0; 2 * PAGE_BYTES], 2 * PAGE_BYTES as u64).unwrap();
    let (mut wal, recovered) = member.open().unwrap();
    let next = recovered.entries.len() as u64 + 1;
    let vote = HardState { term: Term(2), voted_for: Some(NodeId(3)) };
    wal.append(Some(vote), &entries(2, next..=next)).unwrap();
    wal.sync().unwrap();
    file.write_at(&trailer, 3 * PAGE_BYTES as u64).unwrap();

    let (_, recovered) = member.open().unwrap();
    assert_eq!(recovered.hard_state, vote);
    assert!(recovered.entries.ends_with(&entries(2, next..=next)));
}

#[test]
fn a_copy_that_lacks_the_extent_and_the_last_segments_is_refused() {
    let member = Member::with_options(&entries(1, 1..=120), FOUR_PAGES);
    std::fs::remove_file(&member.files(".extent")[0]).unwrap();
    let segments = member.files(".wal");
    assert_eq!(segments.len(), 3);
    for segment in segments[1..].iter().rev() {
        std::fs::remove_file(segment).unwrap();
        assert_refused(&member, "is missing");
    }
}

#[test]
fn a_seal_does_not_count_after_an_earlier_release_has_appended() {
    let member = Member::with_options(&entries(1, 1..=5), FOUR_PAGES);
    let (mut wal, _) = member.open().unwrap();
    // A truncation begins a new segment, and leaves room in the sealed one.
    let vote = HardState { term: Term(2), voted_for: None };
    wal.append(Some(vote), &entries(2, 5..=5)).unwrap();
    wal.sync().unwrap();
    let [sealed, newest] = member.files(".wal").try_into().unwrap();
    std::fs::remove_file(newest).unwrap();
    std::fs::remove_file(&member.files(".extent")[0]).unwrap();
    assert_refused(&member, "is missing");

    // Release 0.3.0 sees no trailer.
    let seal = std::fs::read(&sealed).unwrap().split_off(3 * PAGE_BYTES);
    let file = RealDisk.open(&sealed, OpenMode::Write).unwrap();
    file.write_at(&[0; PAGE_BYTES], 3 * PAGE_BYTES as u64).unwrap();
    let (mut wal, _) = member.open().unwrap();
    wal.append(None, &entries(1, 6..=7)).unwrap();
    wal.sync().unwrap();
    file.write_at(&seal, 3 * PAGE_BYTES as u64).unwrap();
    assert_eq!(member.open().unwrap().1.entries, entries(1, 1..=7));
}

#[test]
fn an_entry_of_about_the_size_of_a_segment_leaves_the_trailer_its_page() {
    for bytes in (11_000..21_000).step_by(700) {
        let large =
            [Entry { payload: Payload::Command(vec![7; bytes].into()), ..entries(1, 1..=1).remove(0) }];
        assert!(Member::with_options(&large, FOUR_PAGES).open().unwrap().1.entries == large, "{bytes}");
    }
}

#[test]
fn the_files_for_later_segments_may_be_deleted_while_the_log_runs() {
    let member = Member::with(&entries(1, 1..=40));
    let (mut wal, _) = member.open().unwrap();
    wal.compact(Index(40)).unwrap();
    let prepared = [member.files(".spare"), member.files(".tmp")].concat();
    assert_eq!(prepared.len(), 3);
    prepared.iter().for_each(|path| std::fs::remove_file(path).unwrap());
    wal.append(None, &entries(1, 41..=90)).unwrap();
    wal.sync().unwrap();
    assert!(member.open().unwrap().1.entries.ends_with(&entries(1, 41..=90)));
}

#[test]
fn what_the_previous_release_has_written_and_compacted_is_not_missing() {
    let member = Member::with(&entries(1, 1..=40));
    let extent = member.files(".extent").remove(0);
    let (mut wal, _) = member.open().unwrap();
    wal.append(None, &entries(1, 41..=80)).unwrap();
    wal.sync().unwrap();
    wal.compact(Index(50)).unwrap();
    std::fs::rename(member.files(".extent").remove(0), extent).unwrap();
    let (_, recovered) = member.open().unwrap();
    assert!(recovered.start.index > Index(30) && recovered.fault.is_none(), "{recovered:?}");
}

#[test]
fn cut_segments_stay_until_the_log_has_regained_their_entries() {
    let member = Member::with(&entries(1, 1..=40));
    member.damage(1, 5);
    let content =
        |suffix| -> Vec<_> { member.files(suffix).iter().map(|it| std::fs::read(it).unwrap()).collect() };
    let before = content(".wal");
    drop(member.open().unwrap());
    let (mut wal, _) = member.open().unwrap();
    // The damaged segment leaves the log, and more files are needed.
    wal.append(None, &entries(1, 5..=6)).unwrap();
    wal.sync().unwrap();
    wal.compact(Index(6)).unwrap();
    wal.append(None, &entries(1, 7..=39)).unwrap();
    wal.sync().unwrap();
    assert!(content(".cut") == before);
    wal.compact(Index(20)).unwrap();
    assert!(content(".cut") == before[1..], "a snapshot has the entries of the first");
    wal.append(None, &entries(1, 40..=40)).unwrap();
    assert_eq!(content(".cut").len(), 2, "the last entry is not durable");
    wal.sync().unwrap();
    assert_eq!(content(".cut").len(), 0);
}
