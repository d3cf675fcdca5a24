use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::record::{ENTRIES_MAX, Entry};
use super::*;
use crate::blocking::{Job, Worker};
use crate::clock::{RealClock, SharedClock};
use crate::core::{NodeId, Term};
use crate::disk::RealDisk;

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const NOW_MS: u64 = 1_000_000;

/// A member whose clock is `id` days ahead. Each entry is (milliseconds of the story, term, round, fact).
fn record(id: u64, entries: Vec<(u64, u64, u64, Fact)>) -> Record {
    let offset_ms = id * 86_400_000;
    let entry = |(number, (ms, term, round, fact))| Entry {
        number,
        at_ms: offset_ms + ms,
        term: Term(term),
        round,
        fact,
    };
    let start = [(0, 0, 0, Fact::Started), (0, 1, 0, Fact::Leader { id: N1 })];
    let entries = (0..).zip(start.into_iter().chain(entries)).map(entry).collect();
    Record { member: NodeId(id), now_ms: offset_ms + 20_000, election_timeout_ms: 600, entries }
}

/// n2 has heard n1 up to `round`, and takes over 0.9 s later.
fn successor(round: u64, is_closed: bool) -> Record {
    let loss = Loss { silent_ms: 890, is_closed, is_transfer: false, is_voter: true };
    record(2, vec![(5_890, 1, round, Fact::LostLeader(loss)), (5_900, 2, 0, Fact::Leader { id: N2 })])
}

/// n1 has had answers up to round 50, steps down after round 60, and learns of n2 at `learns_ms`.
fn cut_off(learns_ms: u64) -> Record {
    let voters = vec![Follower { id: N2, silent_ms: 600, round: 50 }];
    let down = StepDown { is_outdated: false, is_transfer: false, is_voter: true, write_ms: 0, voters };
    record(1, vec![(5_600, 1, 60, Fact::SteppedDown(down)), (learns_ms, 2, 0, Fact::Leader { id: N2 })])
}

fn last(records: &[Record]) -> Explanation {
    explain(records, &BTreeSet::new(), NOW_MS).explanations.pop().unwrap()
}

#[test]
fn a_pause_is_explained_although_the_clocks_differ_by_days() {
    let election = last(&[record(1, vec![(8_100, 1, 50, Fact::Paused { ms: 3_100 })]), successor(50, false)]);
    assert_eq!(election.summary, "n2 took over after 0.9 s: n1's process did not run for 3.1 s");
    assert_eq!(election.unix_ms, NOW_MS - 14_100);
}

#[test]
fn the_direction_of_a_failed_link_comes_from_both_ends() {
    for (heard, learns_ms, direction) in
        [(60, 9_000, Direction::ToLeader), (50, 5_910, Direction::FromLeader), (50, 9_000, Direction::Both)]
    {
        let election = last(&[cut_off(learns_ms), successor(heard, false)]);
        assert_eq!(election.cause, Cause::Link { leader: N1, member: N2, direction });
    }
}

#[test]
fn silence_alone_proves_nothing() {
    let report = explain(&[successor(50, false)], &[N1, N2].into(), NOW_MS);
    assert_eq!((&report.explanations[1].cause, &report.silent[..]), (&Cause::Unknown, &[N1][..]));
    assert_eq!(last(&[successor(50, true)]).cause, Cause::Crash { member: N1 });
}

#[test]
fn a_restart_is_a_crash_only_if_no_entry_is_lost() {
    let mut restarted = record(1, vec![(9_000, 0, 0, Fact::Started)]);
    assert_eq!(last(&[restarted.clone(), successor(50, false)]).cause, Cause::Crash { member: N1 });
    restarted.entries[2].number += 1;
    assert_eq!(last(&[restarted, successor(50, false)]).cause, Cause::Unknown);
}

#[test]
fn a_stall_is_blamed_on_the_follower_whose_disk_was_slow() {
    let stalled = |ms, is_over| {
        let behind = vec![Follower { id: N2, silent_ms: 10, round: 55 }];
        Fact::Stalled { ms, since_round: 50, is_over, behind }
    };
    let leader = record(1, vec![(5_300, 1, 55, stalled(300, false)), (6_000, 1, 66, stalled(1_000, true))]);
    let follower =
        record(2, vec![(6_000, 1, 66, Fact::SlowWrite { ms: 990, since_round: 50, is_over: true })]);
    let report = explain(&[leader, follower], &BTreeSet::new(), NOW_MS);
    let summaries: Vec<&str> = report.explanations.iter().map(|it| it.summary.as_str()).collect();
    assert_eq!(summaries[1..], ["n1 stalled for 1.0 s: a write to n2's disk took 1.0 s or more"]);
}

#[test]
fn an_outage_that_lasts_is_reported() {
    let mut alone = cut_off(0);
    alone.entries.pop();
    let summary = "no leader for 14.4 s: not enough evidence: n1 lost its majority, and n2 does not answer";
    assert_eq!(last(&[alone]).summary, summary);
}

#[test]
fn format_1_does_not_change_and_damaged_records_do_no_harm() {
    let bytes = record(0, vec![(7, 1, 2, Fact::Paused { ms: 9 })]).encode();
    assert_eq!(
        bytes,
        [1, 0, 160, 156, 1, 216, 4, 3, 5, 0, 0, 0, 0, 0, 6, 1, 0, 1, 0, 5, 1, 6, 2, 7, 1, 2, 3, 9]
    );
    let bytes = cut_off(9_000).encode();
    assert_eq!(Record::decode(&bytes), Some(cut_off(9_000)));
    for (at, byte) in (0..bytes.len()).flat_map(|at| [0, 1, 2, 0x7f, 0xff].map(|byte| (at, byte))) {
        let mut damaged = bytes.clone();
        damaged[at] = byte;
        let records: Vec<Record> =
            Record::decode(&damaged).into_iter().chain([successor(50, false)]).collect();
        assert!(explain(&records, &BTreeSet::new(), NOW_MS).answered.contains(&N2));
    }
}

/// Runs its jobs only when told, like a worker whose disk hangs.
#[derive(Default)]
struct Held(Mutex<Vec<Job>>);

impl Worker for Held {
    fn submit(&self, job: Job) {
        self.0.lock().unwrap().push(job);
    }
}

/// Runs a member that notes these facts. Returns the facts that it then has.
fn run_member(dir: &Path, cluster: u128, facts: impl IntoIterator<Item = Fact>) -> Vec<Fact> {
    let (clock, worker): (SharedClock, _) = (Arc::new(RealClock), Arc::new(Held::default()));
    let journal = Journal::new(N1, Some(cluster), &clock, Duration::from_millis(600));
    journal.keep_in(Arc::new(RealDisk), dir.to_owned(), worker.clone(), NOW_MS);
    facts.into_iter().for_each(|fact| journal.note(fact));
    let jobs = std::mem::take(&mut *worker.0.lock().unwrap());
    assert_eq!(jobs.len(), 1, "jobs must not pile up");
    jobs.into_iter().for_each(|job| job());
    journal.record().entries.into_iter().map(|entry| entry.fact).collect()
}

#[test]
fn the_file_keeps_the_newest_entries_and_loses_only_damaged_ones() {
    let (dir, pause) = (tempfile::tempdir().unwrap(), |ms| Fact::Paused { ms });
    let (dir, max) = (dir.path(), ENTRIES_MAX as u64);
    run_member(dir, 7, (0..400).map(pause));
    run_member(dir, 7, (400..800).map(pause));
    assert_eq!(run_member(dir, 7, []), Vec::from_iter((800 - max..800).map(pause)));
    let mut bytes = std::fs::read(dir.join("journal")).unwrap();
    assert_eq!(bytes.len(), 256 << 10);
    bytes[5] ^= 1;
    std::fs::write(dir.join("journal"), bytes).unwrap();
    assert_eq!(run_member(dir, 7, []), Vec::from_iter((800 - max..800).filter(|ms| *ms != max).map(pause)));
    assert_eq!(run_member(dir, 8, []), [], "they belong to another cluster");
}

#[test]
fn the_largest_entries_fit_into_their_slots() {
    let dir = tempfile::tempdir().unwrap();
    let behind = vec![Follower { id: NodeId(u64::MAX), silent_ms: u64::MAX, round: u64::MAX }; 12];
    let facts = [Fact::Stalled { ms: u64::MAX, since_round: u64::MAX, is_over: true, behind }];
    run_member(dir.path(), u128::MAX, facts.clone());
    assert_eq!(run_member(dir.path(), u128::MAX, []), facts);
}
