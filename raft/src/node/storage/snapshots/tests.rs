use std::io::Write;

use tokio::sync::oneshot;

use super::*;
use crate::core::{Boot, Config, Configuration, LogId, Payload, Raft, SnapshotMeta, Space, Term};
use crate::disk::RealDisk;
use crate::node::storage::garbage::StateSize;

pub(in super::super) fn dir(at: &tempfile::TempDir) -> Arc<SnapshotDir> {
    Arc::new(SnapshotDir::open(Arc::new(RealDisk), &at.path().join("snapshots"), 1).unwrap())
}

pub(in super::super) fn write(dir: &SnapshotDir, index: u64, bytes: usize) -> SnapshotFile {
    let configuration = Configuration::of_voters([NodeId(1)]);
    let meta = SnapshotMeta { last: LogId::new(1, index), configuration };
    let mut writer = dir.create(&meta).unwrap();
    writer.write_all(&vec![7; bytes]).unwrap();
    writer.commit().unwrap()
}

fn entries(n: u64) -> Vec<Entry> {
    (1..=n).map(|i| Entry { term: Term(1), index: Index(i), payload: Payload::Noop }).collect()
}

#[test]
fn a_snapshot_is_due_after_enough_entries_and_bytes_and_one_at_a_time() {
    let at = tempfile::tempdir().unwrap();
    let dir = dir(&at);
    let mut snapshots = Snapshots::new(Arc::clone(&dir), 10, 100, 0);
    let ample = SpaceWatch::having(None, 0);
    snapshots.applying(&entries(9));
    assert!(!snapshots.is_due(Index(9), &ample), "nine entries are too few");
    snapshots.set_loading(true);
    assert!(!snapshots.is_due(Index(10), &ample), "the state is about to be replaced");
    snapshots.set_loading(false);
    assert!(snapshots.is_due(Index(10), &ample));
    snapshots.applying(&entries(50));
    assert!(!snapshots.is_due(Index(60), &ample), "one is being written");
    let file = write(&dir, 10, 100_000);
    snapshots.taken(&file);
    assert!(!snapshots.is_due(Index(60), &ample), "the log since then is smaller than the file");
}

#[test]
fn a_snapshot_that_was_given_up_is_written_again() {
    let at = tempfile::tempdir().unwrap();
    let mut snapshots = Snapshots::new(dir(&at), 10, 100, 0);
    assert!(snapshots.begin(&SpaceWatch::having(Some(1_000), 0)));
    assert!(!snapshots.is_awaited());
    snapshots.given_up();
    // The space is measured again.
    snapshots.free_space(false);
    assert!(snapshots.is_awaited(), "although there is no new log");
    assert!(snapshots.begin(&SpaceWatch::having(Some(1_000), 0)));
    assert!(!snapshots.is_awaited());
}

#[test]
fn a_snapshot_is_written_if_the_log_does_not_reach_back_to_the_last_one() {
    let at = tempfile::tempdir().unwrap();
    let dir = dir(&at);
    write(&dir, 20, 1);
    let is_awaited = |prev, applied| {
        let log = LogExtent { prev: Index(prev), last: Index(50), bytes: 100 };
        Snapshots::new(Arc::clone(&dir), 100, 1_000, 0).recovered(log, Index(applied)).is_awaited()
    };
    assert!(is_awaited(21, 21) && is_awaited(21, 40));
    assert!(!is_awaited(20, 40));
    assert!(!is_awaited(21, 20), "the state must come from another member");
}

#[test]
fn members_write_snapshots_at_different_times() {
    let at = tempfile::tempdir().unwrap();
    let dir = dir(&at);
    let ample = SpaceWatch::having(None, 0);
    let is_due = |member: u64, count: u64| {
        let snapshots = Snapshots::new(Arc::clone(&dir), 1, 3_000, 0);
        let mut snapshots = snapshots.staggered(NodeId(member));
        snapshots.applying(&entries(count));
        snapshots.is_due(Index(count), &ample)
    };
    let first = [1, 2, 3].map(|member| (1..).find(|count| is_due(member, *count)).unwrap());
    assert!(first[1] < first[0] && first[0] < first[2], "{first:?}");
}

#[test]
fn a_snapshot_waits_until_it_is_no_larger_than_the_log_but_not_forever() {
    let at = tempfile::tempdir().unwrap();
    let dir = dir(&at);
    let mut snapshots = Snapshots::new(Arc::clone(&dir), 1, 100, 0);
    let ample = SpaceWatch::having(None, 0);
    let bytes = entries(1).iter().map(Entry::size_bytes).sum::<u64>();
    let mut applied = 0;
    let mut apply_until_due = |snapshots: &mut Snapshots, next_bytes: u64| {
        snapshots.set_next_bytes(Some(next_bytes));
        for count in 1.. {
            applied += 1;
            snapshots.applying(&entries(1));
            if snapshots.is_due(Index(applied), &ample) {
                return count * bytes;
            }
        }
        unreachable!()
    };
    let within =
        |found: u64, expected: u64| assert!((expected..expected + bytes).contains(&found), "{found}");
    within(apply_until_due(&mut snapshots, 0), 100);
    snapshots.taken(&write(&dir, 1, 1_000));
    within(apply_until_due(&mut snapshots, 300), 300);
    snapshots.taken(&write(&dir, 2, 1_000));
    let file_bytes = dir.newest().unwrap().bytes;
    within(apply_until_due(&mut snapshots, 1 << 20), GROWTH_MAX * file_bytes);
    snapshots.taken(&write(&dir, 3, 1));
    within(apply_until_due(&mut snapshots, 1 << 20), SMALL_GROWTH_MAX * 100);
}

#[test]
fn the_last_bytes_of_the_log_are_kept() {
    let mut log = RecentLog::new(1_000);
    for index in 1..=99 {
        log.add(Index(index), 10);
        assert_eq!(log.start(), Index::ZERO, "after {index} entries");
    }
    for index in 100..1_000 {
        log.add(Index(index), 10);
        let kept = index - log.start().0;
        assert!((100..=107).contains(&kept), "{kept} entries are kept");
    }
}

#[test]
fn a_snapshot_that_does_not_fit_is_not_started() {
    let at = tempfile::tempdir().unwrap();
    let dir = dir(&at);
    let file = write(&dir, 10, 1_000);
    let mut snapshots = Snapshots::new(Arc::clone(&dir), 10, 100, 0);
    snapshots.unsaved_bytes = 300;
    snapshots.applying(&entries(50));
    let needed = file.bytes + 300 + entries(50).iter().map(Entry::size_bytes).sum::<u64>();
    let short = SpaceWatch::having(Some(needed + 49), 50);
    assert!(!snapshots.is_due(Index(60), &short), "it would end below the critical limit");
    assert!(!snapshots.begin(&short));
    let refused = |mut answer: oneshot::Receiver<_>| matches!(answer.try_recv(), Ok(Err(Reason::NoSpaceForSnapshot { bytes })) if bytes == needed);
    let (waiter, answer) = oneshot::channel();
    assert!(!snapshots.wanted(Index(60), waiter, &short));
    assert!(refused(answer), "the client must not wait for space");
    assert!(snapshots.is_due(Index(60), &SpaceWatch::having(Some(needed + 50), 50)));
    let (waiter, answer) = oneshot::channel();
    assert!(!snapshots.wanted(Index(60), waiter, &short));
    snapshots.given_up();
    assert!(refused(answer), "the disk is full");
}

#[test]
fn an_interrupted_transfer_continues_with_the_same_file() {
    let at = tempfile::tempdir().unwrap();
    let dir = dir(&at);
    write(&dir, 10, 1);
    let mut snapshots = Snapshots::new(Arc::clone(&dir), 10, 100, 0);
    let offered = |snapshots: &mut Snapshots, peer, compacted| {
        snapshots.for_peer(NodeId(peer), Index(compacted)).map(|file| file.meta.last.index.0)
    };
    assert_eq!(offered(&mut snapshots, 2, 5), Some(10));
    write(&dir, 20, 1);
    assert_eq!(offered(&mut snapshots, 2, 10), Some(10), "the part that it has is not wasted");
    assert_eq!(offered(&mut snapshots, 3, 10), Some(20), "another follower gets the newest");
    assert_eq!(offered(&mut snapshots, 2, 11), Some(20), "the log no longer reaches back to it");
    write(&dir, 30, 1);
    snapshots.transfer_ended(NodeId(2), Some(Index(20)), true);
    assert_eq!(offered(&mut snapshots, 2, 11), Some(30), "the whole file had arrived");
    assert_eq!(offered(&mut snapshots, 3, 11), Some(20));
    snapshots.lost_leadership();
    assert_eq!(offered(&mut snapshots, 3, 11), Some(20), "an election does not end the transfer");
    snapshots.transfer_ended(NodeId(3), None, true);
    snapshots.lost_leadership();
    assert_eq!(offered(&mut snapshots, 3, 11), Some(30), "another leader may have continued it");
}

/// The status of a leader whose log begins after 5 and ends with 100. The members are given with what they have, and
/// for how long they have been silent.
fn leader(members: &[(u64, u64, u32)]) -> Status {
    let configuration = Configuration::of_voters([NodeId(1), NodeId(2), NodeId(3)]);
    let mut status = Raft::new(Config::new(NodeId(1)), Boot::new(configuration)).unwrap().status();
    (status.role, status.prev, status.last) = (RoleName::Leader, LogId::new(1, 5), LogId::new(1, 100));
    status.peers = members
        .iter()
        .map(|&(id, matched, silent_ticks)| PeerStatus {
            id: NodeId(id),
            state: if matched == 0 { ProgressState::Probe } else { ProgressState::Replicate },
            matched: Index(matched),
            next: Index(matched + 1),
            inflight_messages: 0,
            inflight_bytes: 0,
            silent_ticks,
            space: Space::Ample,
            is_leaving: false,
        })
        .collect();
    status
}

#[test]
fn the_log_is_kept_for_members_that_answer() {
    let at = tempfile::tempdir().unwrap();
    let dir = dir(&at);
    write(&dir, 50, 1);
    let mut snapshots = Snapshots::new(Arc::clone(&dir), 10, 100, 0);
    let needed = |snapshots: &mut Snapshots, members: &[(u64, u64, u32)]| {
        snapshots.needed_by_members(&leader(members), 9).0
    };
    assert_eq!(needed(&mut snapshots, &[(2, 99, 0), (3, 99, 0)]), 50, "the next snapshot to be sent");
    assert_eq!(needed(&mut snapshots, &[(2, 99, 0), (3, 20, 8)]), 20);
    assert_eq!(needed(&mut snapshots, &[(2, 99, 0), (3, 20, 9)]), 50, "it has been silent for too long");
    assert_eq!(needed(&mut snapshots, &[(2, 99, 0), (3, 4, 0)]), 50, "the log does not reach back to it");
    snapshots.keep_log(Index(30));
    assert_eq!(needed(&mut snapshots, &[(2, 99, 0), (3, 0, 0)]), 30, "the last leader may have supplied it");
    let mut without_state = leader(&[(2, 99, 0), (3, 0, 0)]);
    without_state.peers[1].state = ProgressState::Snapshot;
    let kept = snapshots.needed_by_members(&without_state, 9);
    assert_eq!(kept, Index(50), "it needs a snapshot, however long it takes to get one");

    assert!(snapshots.for_peer(NodeId(3), Index(5)).is_some());
    write(&dir, 90, 1);
    assert_eq!(needed(&mut snapshots, &[(2, 99, 0), (3, 4, 0)]), 50, "the file being sent");
    snapshots.transfer_ended(NodeId(3), Some(Index(50)), true);
    assert_eq!(needed(&mut snapshots, &[(2, 99, 0), (3, 4, 0)]), 50, "it has not acknowledged the file");
    assert_eq!(needed(&mut snapshots, &[(2, 99, 0), (3, 50, 0)]), 50);
    assert_eq!(needed(&mut snapshots, &[(2, 99, 0), (3, 95, 0)]), 90);

    assert!(snapshots.for_peer(NodeId(3), Index(5)).is_some());
    write(&dir, 99, 1);
    assert_eq!(needed(&mut snapshots, &[(2, 99, 0), (3, 4, 9)]), 99, "it died during the transfer");
}

#[test]
fn a_transfer_that_failed_does_not_keep_the_log_forever() {
    let at = tempfile::tempdir().unwrap();
    let dir = dir(&at);
    write(&dir, 50, 1);
    let mut snapshots = Snapshots::new(Arc::clone(&dir), 10, 100, 0);
    let needed = |snapshots: &mut Snapshots, members: &[(u64, u64, u32)]| {
        snapshots.needed_by_members(&leader(members), 9).0
    };
    assert!(snapshots.for_peer(NodeId(3), Index(5)).is_some());
    snapshots.transfer_ended(NodeId(3), None, true);
    write(&dir, 90, 1);
    assert_eq!(needed(&mut snapshots, &[(2, 99, 0), (3, 4, 0)]), 50, "the transfer may continue");
    assert_eq!(needed(&mut snapshots, &[(2, 99, 0), (3, 95, 0)]), 90, "it got the state from another member");
    snapshots.applying(&entries(1_000));
    assert_eq!(needed(&mut snapshots, &[(2, 99, 0), (3, 4, 0)]), 90, "it may never take the file");
    assert_eq!(snapshots.for_peer(NodeId(3), Index(5)).unwrap().meta.last.index, Index(90));
}

#[test]
fn the_log_from_before_a_restart_counts() {
    let at = tempfile::tempdir().unwrap();
    let dir = dir(&at);
    write(&dir, 20, 1_000);
    let entry_bytes = entries(1).iter().map(Entry::size_bytes).sum::<u64>();
    let log = LogExtent { prev: Index(10), last: Index(110), bytes: 100 * entry_bytes };
    let snapshots = || Snapshots::new(Arc::clone(&dir), 1, 85 * entry_bytes, 50 * entry_bytes);
    let ample = SpaceWatch::having(None, 0);
    let mut snapshots = snapshots().recovered(log, Index(100));
    assert_eq!(snapshots.unsaved_bytes, 80 * entry_bytes);
    let kept = snapshots.recent_log.start();
    assert!(Index(45) <= kept && kept <= Index(50), "{kept}");
    for index in 101..105 {
        snapshots.applying(&entries(1));
        assert!(!snapshots.is_due(Index(index), &ample));
    }
    snapshots.applying(&entries(1));
    assert!(snapshots.is_due(Index(105), &ample));
}

#[test]
fn the_log_that_a_loaded_snapshot_has_skipped_is_not_kept() {
    let at = tempfile::tempdir().unwrap();
    let log = LogExtent { prev: Index(10), last: Index(110), bytes: 10_000 };
    let mut snapshots = Snapshots::new(dir(&at), 1, 0, 1_000).recovered(log, Index::ZERO);
    snapshots.loaded(Index(100), log);
    let kept = snapshots.recent_log.start();
    assert!(Index(85) <= kept && kept <= Index(90), "{kept}");
}

#[test]
fn a_long_log_does_not_prevent_a_small_snapshot() {
    let at = tempfile::tempdir().unwrap();
    let dir = dir(&at);
    write(&dir, 10, 1_000);
    let log = LogExtent { prev: Index(0), last: Index(100), bytes: 1 << 30 };
    let mut snapshots = Snapshots::new(Arc::clone(&dir), 10, 100, 0).recovered(log, Index(100));
    assert!(!snapshots.begin(&SpaceWatch::having(Some(5_000), 50)), "the size of the state is not known");
    snapshots.set_next_bytes(Some(1_500));
    assert!(snapshots.begin(&SpaceWatch::having(Some(5_000), 50)));
    assert_eq!(snapshots.taking_bytes(), 1_500);
}

#[test]
fn a_client_gets_a_snapshot_that_reaches_as_far_as_requested() {
    let at = tempfile::tempdir().unwrap();
    let dir = dir(&at);
    let mut snapshots = Snapshots::new(Arc::clone(&dir), 10, 100, 0);
    let ample = SpaceWatch::having(None, 0);
    let ask = |snapshots: &mut Snapshots, at_least| {
        let (waiter, answer) = oneshot::channel();
        (snapshots.wanted(Index(at_least), waiter, &ample), answer)
    };
    let last = |mut answer: oneshot::Receiver<Result<SnapshotFile, Reason>>| {
        answer.try_recv().map(|file| file.unwrap().meta.last.index.0)
    };
    let (begin, first) = ask(&mut snapshots, 10);
    assert!(begin, "there is none");
    let (begin, second) = ask(&mut snapshots, 11);
    assert!(!begin, "one is being written");
    let file = write(&dir, 10, 1);
    snapshots.taken(&file);
    assert!(snapshots.hand_out(&file, &ample), "the second client needs a newer one");
    assert_eq!(last(first), Ok(10));
    let file = write(&dir, 12, 1);
    snapshots.taken(&file);
    assert!(!snapshots.hand_out(&file, &ample));
    assert_eq!(last(second), Ok(12));
    let (begin, third) = ask(&mut snapshots, 12);
    assert_eq!((begin, last(third)), (false, Ok(12)), "the newest is new enough");
}

#[test]
fn a_follower_that_needs_a_newer_file_waits_for_the_next() {
    let at = tempfile::tempdir().unwrap();
    let dir = dir(&at);
    write(&dir, 10, 1);
    let mut snapshots = Snapshots::new(Arc::clone(&dir), 10, 100, 0);
    let held = snapshots.for_peer(NodeId(2), Index(10)).unwrap();
    assert!(snapshots.for_peer(NodeId(3), Index(11)).is_none());
    let newer = write(&dir, 20, 1);
    assert_eq!(snapshots.taken(&newer), BTreeSet::from([NodeId(3)]));
    for peer in [2, 3] {
        snapshots.transfer_ended(NodeId(peer), None, true);
    }
    snapshots.lost_leadership();
    drop(newer);
    assert!(dir.reader(&held).is_ok(), "a file in use is not removed");
    drop(held);
    write(&dir, 30, 1);
    let left: Vec<_> = std::fs::read_dir(at.path().join("snapshots")).unwrap().collect();
    assert_eq!(left.len(), 1, "old files are removed when they are not in use: {left:?}");
}

#[test]
fn a_snapshot_that_would_be_damaged_is_repeated_after_a_pause() {
    let at = tempfile::tempdir().unwrap();
    let (mut snapshots, space) = (Snapshots::new(dir(&at), 10, 100, 0), SpaceWatch::having(Some(1 << 30), 0));
    let (waiter, mut answer) = oneshot::channel();
    assert!(snapshots.wanted(Index(1), waiter, &space));
    snapshots.would_be_damaged("a bit");
    let pause = (1..=1_000).find(|_| snapshots.tick() && snapshots.begin(&space));
    assert_eq!(pause, Some(REPAIR_TICKS));
    assert!(answer.try_recv().is_err(), "the client waits for the second attempt");
    snapshots.would_be_damaged("a bit");
    assert!(answer.try_recv().unwrap().unwrap_err().to_string().contains("a bit"));
}

#[test]
fn a_snapshot_that_frees_space_may_use_the_reserve_and_needs_no_new_entry() {
    let at = tempfile::tempdir().unwrap();
    let dir = dir(&at);
    let mut snapshots = Snapshots::new(Arc::clone(&dir), 10, 100, 0);
    let mut is_due = |free| {
        let state = StateSize { own_bytes: 100, linked_bytes: 0 };
        let survey = Survey { state, may_have_stale_link: false };
        snapshots.is_due_for_space(Index(10), survey, &SpaceWatch::having(Some(free), 1_000))
    };
    let file = write(&dir, 10, 5_000);
    assert!(!is_due(2_000), "the file cannot be replaced while it is in use");
    drop(file);
    assert!(!is_due(199));
    assert!(is_due(200));
}

#[test]
fn a_link_that_stays_stale_starts_one_snapshot_until_the_cleanup_works_again() {
    let at = tempfile::tempdir().unwrap();
    let dir = dir(&at);
    let mut snapshots = Snapshots::new(Arc::clone(&dir), 10, 100, 0);
    let survey = Survey { state: StateSize { own_bytes: 500, linked_bytes: 0 }, may_have_stale_link: true };
    let space = SpaceWatch::having(Some(2_000), 1_000);
    assert!(snapshots.is_due_for_space(Index(10), survey, &space));
    snapshots.taken(&write(&dir, 10, 100));
    assert!(!snapshots.is_due_for_space(Index(11), survey, &space));
    snapshots.store_cleaned();
    assert!(snapshots.is_due_for_space(Index(11), survey, &space));
}
