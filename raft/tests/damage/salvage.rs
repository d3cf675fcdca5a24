//! Mending damaged logs with each other's entries.

use raft::wal::{MendedLog, Salvage, StoredLog};

use super::*;

fn mend(members: &[&Member]) -> Vec<MendedLog> {
    mend_with_state(members, LogId::ZERO)
}

fn mend_with_state(members: &[&Member], state: LogId) -> Vec<MendedLog> {
    let mut salvage = Salvage::default();
    for member in members {
        let log = StoredLog::open(member.disk(), &member.logs(), OWNER, Index::ZERO).ok();
        let reached = log.map(|log| log.lost().unwrap_or_else(|| log.last()));
        salvage.add(&member.disk(), &member.logs(), OWNER, reached, &[state]).unwrap();
    }
    salvage.mend().into_iter().map(Option::unwrap).collect()
}

/// The indexes of the entries that a log lacks. It must have all others.
fn lacks(log: &MendedLog, all: &[Entry]) -> Vec<u64> {
    let found: Vec<Entry> =
        log.batches(Index::ZERO, log.last().index, 500).flat_map(Result::unwrap).collect();
    let holes: Vec<Index> =
        log.holes_after(Index::ZERO).chain(all[found.len()..].iter().map(|it| it.index)).collect();
    for (found, written) in found.iter().zip(all) {
        assert!(
            found == written || (holes.contains(&found.index) && found.payload == Payload::Noop),
            "{found:?}"
        );
    }
    holes.into_iter().map(|index| index.0).collect()
}

fn three_terms() -> Vec<Entry> {
    [entries(1, 1..=9), entries(3, 10..=20), entries(4, 21..=30)].concat()
}

#[test]
#[ignore = "ci tier"]
fn a_flipped_bit_costs_at_most_its_own_entry() {
    let all = three_terms();
    let member = Member::with(&all);
    for path in member.files(".wal") {
        for at in (0..4096).step_by(3) {
            flip(&path, at);
            let lacking = lacks(&mend(&[&member])[0], &all);
            assert!(lacking.len() <= usize::from(at >= 512), "{} at {at}: {lacking:?}", path.display());
            flip(&path, at);
        }
    }
}

#[test]
fn a_bad_sector_costs_its_entries_and_at_most_one_more() {
    let all = three_terms();
    let member = Member::with(&all);
    for place in
        member.files(".wal").iter().flat_map(|path| (0..8).map(|sector| (path.clone(), sector * 512)))
    {
        member.disk.heal();
        member.disk.fail([place.clone()]);
        let lacking = lacks(&mend(&[&member])[0], &all);
        assert!(lacking.len() <= if place.1 == 0 { 1 } else { 5 }, "{place:?}: {lacking:?}");
    }
}

#[test]
fn each_entry_comes_from_a_member_that_has_it_also_after_its_log_was_cut() {
    let all = three_terms();
    for first in 1..30 {
        let members = [Member::with(&all), Member::with(&all)];
        for (member, entry) in members.iter().zip(&all[first - 1..]) {
            member.damage(entry.term.0, entry.index.0);
            drop(member.open().unwrap());
        }
        assert_eq!(lacks(&mend(&[&members[0], &members[1]])[0], &all), [0; 0], "entry {first}");
    }
}

#[test]
fn an_entry_that_a_later_leader_has_replaced_fills_no_hole() {
    let (all, stale) = (three_terms(), [entries(1, 1..=9), entries(2, 10..=25)].concat());
    for (term, index) in [(3, 10), (3, 15), (4, 21)] {
        let (member, other) = (Member::with(&all), Member::with(&stale));
        member.damage(term, index);
        assert_eq!(lacks(&mend(&[&member, &other])[0], &all), [index]);
    }
    // The same if the member's own files still have it.
    let member = Member::with(&stale[..12]);
    let (mut wal, _) = member.open().unwrap();
    wal.append(Some(HardState { term: Term(3), voted_for: None }), &all[9..10]).unwrap();
    wal.mark_synced().unwrap();
    member.damage(3, 10);
    assert_eq!(lacks(&mend(&[&member])[0], &all[..10]), [10]);
}

#[test]
fn truncated_entries_do_not_return_when_the_start_of_the_next_segment_is_destroyed() {
    let (all, stale) = (three_terms(), [entries(1, 1..=9), entries(2, 10..=12)].concat());
    let member = Member::with(&stale);
    let (mut wal, _) = member.open().unwrap();
    wal.append(Some(HardState { term: Term(3), voted_for: None }), &all[9..15]).unwrap();
    wal.sync().unwrap();
    wal.mark_synced().unwrap();
    let (segment, lacking) =
        (member.place(3, 10).0, |state| lacks(&mend_with_state(&[&member], state)[0], &all[..15]));
    flip(&segment, 100);
    assert_eq!(lacking(LogId::ZERO), [0; 0], "its first entry shows where it begins");
    member.damage(3, 10);
    assert_eq!(lacking(LogId::new(1, 9)), [10]);
    member.disk.fail([(segment, 0)]);
    member.damage(3, 11);
    assert_eq!(lacking(LogId::new(1, 9)), [10, 11]);
    assert_eq!(lacking(LogId::new(1, 7)), [8, 9, 10, 11], "these may have been truncated too");
}

#[test]
fn records_inside_a_value_are_no_entries() {
    let other = Member::with(&entries(1, 1..=8));
    let mut all = entries(1, 1..=8);
    all.iter_mut().for_each(|entry| entry.payload = Payload::Command(vec![7; 50].into()));
    // Without the markers, which would be this segment's too.
    let (path, at) = other.place(1, 1);
    let records = std::fs::read(path).unwrap()[at - 25..][..2 * (25 + 155)].to_vec();
    all[3].payload = Payload::Command([vec![7; 1000], records, vec![7; 30]].concat().into());
    let member = Member::with(&all);
    member.disk.fail([(member.files(".wal").remove(0), 600)]);
    assert_eq!(lacks(&mend(&[&member])[0], &all), [1, 2, 3, 4]);
}
