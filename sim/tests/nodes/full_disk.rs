//! A disk that fills up: the node refuses writes when little space is left, waits if a write does not fit, and recovers when
//! there is enough space again.

use std::sync::Arc;
use std::time::Duration;

use raft::core::{Growth, LogId, NodeId, Reason, RequestError, Space};
use raft::internal::SpaceNeeds;
use raft::node::{NodeOptions, RaftHandle, SpaceOptions};
use raft::state_machine::{Cleanup, StateMachineError};
use raftkv_sim::disk::SimDisk;

use crate::nodes::harness::{
    End, assert_holds, options, pause, propose, read_back, run_node, run_node_with, with_node,
    with_node_and_cleanup, without_applying,
};
use crate::nodes::list::item;

const KIB: u64 = 1 << 10;

/// Waits until the node reports this space level and this much free space.
async fn until(node: &RaftHandle<usize>, space: Space, free: u64) {
    loop {
        let status = node.status().await.unwrap();
        if status.core.space == space && status.free_bytes.is_some_and(|bytes| bytes <= free) {
            return;
        }
        pause(Duration::from_millis(2)).await;
    }
}

/// Whether the ballast file exists.
fn has_ballast(disk: &SimDisk) -> bool {
    disk.files().iter().any(|(path, bytes)| path.ends_with("ballast") && *bytes > 0)
}

fn is_refused(answer: &Result<usize, RequestError>) -> bool {
    matches!(answer, Err(RequestError::NotDone(Reason::NoSpace { full, .. })) if full.contains(&NodeId(1)))
}

#[test]
fn only_growing_writes_are_refused_while_disk_space_is_low() {
    let disk = SimDisk::new(1);
    with_node(&disk, options(), async |node| {
        propose(node, 0, Growth::Grows).await.unwrap();
        until(node, Space::Ample, u64::MAX).await;
        assert!(has_ballast(&disk));
        disk.set_free(Some(700 * KIB));
        until(node, Space::Low, 700 * KIB).await;
        let refused = propose(node, 1, Growth::Grows).await;
        assert!(is_refused(&refused), "{refused:?}");
        let text = refused.unwrap_err().to_string();
        assert!(text.contains("free some on member 1 to make writes possible again"), "{text}");
        propose(node, 2, Growth::Frees).await.unwrap();
        node.read_index().await.unwrap();

        disk.set_free(Some(400 * KIB));
        until(node, Space::Critical, 400 * KIB).await;
        assert!(is_refused(&propose(node, 3, Growth::Frees).await), "the disk is almost full");
        node.read_index().await.unwrap();

        disk.set_free(None);
        until(node, Space::Ample, u64::MAX).await;
        propose(node, 4, Growth::Grows).await.unwrap();
    });
    assert_eq!(read_back(&disk, "refused and taken"), [0, 2, 4]);
}

#[test]
fn entries_that_wait_to_be_applied_count_as_used_space() {
    let disk = SimDisk::new(1);
    with_node(&disk, options(), async |node| {
        propose(node, 0, Growth::Grows).await.unwrap();
        let reported_bytes = without_applying(async {
            let commit = async || node.status().await.unwrap().core.commit;
            for number in 1..=100 {
                let before = commit().await;
                let _answer = node.propose_start(item(number), Growth::Frees).unwrap();
                while commit().await == before {
                    pause(Duration::from_millis(1)).await;
                }
            }
            disk.set_free(Some(2_000 * KIB));
            until(node, Space::Ample, 2_000 * KIB).await;
            node.status().await.unwrap().free_bytes.unwrap()
        })
        .await;
        assert!(reported_bytes < 1_992 * KIB, "{reported_bytes}");
    });
}

/// A cleanup that only reports what it needs.
struct Needing(SpaceNeeds);

impl Cleanup for Needing {
    fn step(&self, _: u64) -> Result<Option<u64>, StateMachineError> {
        Ok(None)
    }

    fn space_needs(&self) -> Option<SpaceNeeds> {
        Some(self.0)
    }
}

#[test]
fn low_space_starts_a_snapshot_unless_the_store_is_being_copied() {
    for is_copying in [false, true] {
        let disk = SimDisk::new(1);
        let cleanup = Needing(SpaceNeeds { is_copying, ..SpaceNeeds::default() });
        with_node_and_cleanup(&disk, options(), Some(Arc::new(cleanup)), async |node| {
            propose(node, 0, Growth::Grows).await.unwrap();
            disk.set_free(Some(700 * KIB));
            until(node, Space::Low, 700 * KIB).await;
        });
        let has_snapshot = disk.files().iter().any(|(path, _)| path.extension() == Some("snap".as_ref()));
        assert_eq!(has_snapshot, !is_copying);
    }
}

/// Options of a node with these limits and a ballast of this size.
fn with_space(low_bytes: u64, ballast_bytes: u64) -> NodeOptions {
    let space = SpaceOptions { low_bytes, critical_bytes: 0, ballast_bytes, check_ticks: 1 };
    NodeOptions { space, ..options() }
}

#[test]
fn a_burst_that_is_larger_than_the_disk_is_refused_in_time() {
    let disk = SimDisk::new(1);
    let mut options = with_space(256 * KIB, 0);
    options.core.log_bytes_max = 1_000 * KIB;
    with_node(&disk, options, async |node| {
        propose(node, 0, Growth::Grows).await.unwrap();
        disk.set_free(Some(280 * KIB));
        until(node, Space::Ample, 280 * KIB).await;
        let start = |_| node.propose_start(vec![7; 1_000].into(), Growth::Grows).unwrap();
        let mut refused = 0;
        for answer in Vec::from_iter((0..400).map(start)) {
            let answer = answer.await.unwrap();
            assert!(answer.is_ok() || is_refused(&answer), "{answer:?}");
            refused += usize::from(answer.is_err());
        }
        assert!((1..400).contains(&refused));
    });
}

#[test]
fn a_write_that_may_not_fit_is_refused_while_smaller_ones_go_on() {
    let disk = SimDisk::new(1);
    with_node(&disk, with_space(16 * KIB, 0), async |node| {
        propose(node, 0, Growth::Grows).await.unwrap();
        disk.set_free(Some(24 * KIB));
        until(node, Space::Ample, 24 * KIB).await;
        let answer = node.propose_start(vec![7; 4_000].into(), Growth::Grows).unwrap().await.unwrap();
        assert!(is_refused(&answer), "{answer:?}");
        propose(node, 1, Growth::Grows).await.unwrap();
    });
}

#[test]
fn retained_entries_never_fill_the_log_in_memory() {
    let mut options = options();
    options.retain_log_bytes = u64::MAX;
    options.core.log_bytes_max = 4 * KIB;
    with_node(&SimDisk::new(1), options, async |node| {
        for number in 0..200 {
            propose(node, number, Growth::Grows).await.unwrap();
        }
    });
}

#[test]
fn the_log_waits_if_another_program_takes_the_last_bytes() {
    let disk = SimDisk::new(1);
    let mut options = with_space(16 * KIB, 0);
    // The node does not notice the full disk in time.
    options.space.check_ticks = u32::MAX;
    options.checkpoint_bytes = u64::MAX;
    options.snapshot_entries = 1_000;
    let cleanup = Needing(SpaceNeeds { checkpoint_bytes: 1, ..SpaceNeeds::default() });
    with_node_and_cleanup(&disk, options, Some(Arc::new(cleanup)), async |node| {
        propose(node, 0, Growth::Grows).await.unwrap();
        disk.set_free(Some(0));
        let start = |number| node.propose_start(item(number), Growth::Grows).unwrap();
        let answers = Vec::from_iter((1..60).map(start));
        until(node, Space::Low, 0).await;
        assert!(node.status().await.unwrap().proposals_waiting > 0);
        disk.set_free(None);
        for answer in answers {
            answer.await.unwrap().unwrap();
        }
    });
    assert_eq!(read_back(&disk, "waited for space"), Vec::from_iter(0..60));
}

#[test]
fn a_checkpoint_pauses_while_its_rest_does_not_fit() {
    let disk = SimDisk::new(1);
    disk.set_free(Some(2_000 * KIB));
    let cleanup = Needing(SpaceNeeds { running_bytes: 3_000 * KIB, ..SpaceNeeds::default() });
    with_node_and_cleanup(&disk, options(), Some(Arc::new(cleanup)), async |node| {
        for number in 0..8 {
            match propose(node, number, Growth::Grows).await {
                // The node has already noticed that its checkpoint waits.
                Err(RequestError::NotDone(Reason::NoSpace { .. })) => break,
                answer => _ = answer.unwrap(),
            }
        }
        assert_eq!(node.status().await.unwrap().checkpoint, LogId::ZERO);
        disk.set_free(None);
        while node.status().await.unwrap().checkpoint == LogId::ZERO {
            pause(Duration::from_millis(2)).await;
        }
    });
}

#[test]
fn a_node_with_a_full_disk_can_restart_because_of_its_ballast() {
    let watchful = with_space(4 * KIB, 16 * KIB);
    // A node that never measures its disk space fills the disk completely.
    let careless = with_space(0, 0);
    for free in (0..12 * KIB).step_by(500) {
        let disk = SimDisk::new(free);
        let before = run_node_with(&disk, watchful.clone(), 0, 5);
        assert!(has_ballast(&disk), "{free}");
        disk.set_free(Some(free));
        let run = run_node_with(&disk, careless.clone(), 5, 60);
        let (mut acknowledged, context) = (before.acknowledged, format!("{free} bytes left"));
        acknowledged.extend(&run.acknowledged);
        let end = match run.end {
            End::Stopped(reason) => reason.to_string(),
            End::DidNotStart(error) => error.to_string(),
            End::WasStopped(_) => panic!("{context}: the disk did not fill up"),
        };
        assert!(end.contains("space"), "{context}: {end}");
        assert!(has_ballast(&disk), "{context}");
        // The node is restarted without other changes. It runs, and refuses writes because the disk is full.
        let full = run_node_with(&disk, watchful.clone(), 100, 3);
        assert!(matches!(full.end, End::WasStopped(_)), "{context}: {:?}", full.end);
        assert_eq!((full.refused, full.acknowledged.len()), (3, 0), "{context}");
        assert!(!has_ballast(&disk), "{context}: it is used up by starting, or gone");
        // Free the disk space.
        disk.set_free(None);
        let after = run_node_with(&disk, watchful.clone(), 200, 3);
        acknowledged.extend(&after.acknowledged);
        assert_eq!(after.refused, 0, "{context}");
        assert!(has_ballast(&disk), "{context}");
        assert_holds(&read_back(&disk, &context), &acknowledged, 203, &context);
    }
}

#[test]
#[ignore = "ci tier"]
fn any_write_to_a_full_disk_stops_the_node() {
    // Without space limits and ballast, only a failing disk call shows that the disk is full.
    let bare = with_space(0, 0);
    let mut stops = 0;
    for free in (0..40 * KIB).step_by(700) {
        let disk = SimDisk::new(free);
        disk.set_free(Some(free));
        let run = run_node_with(&disk, bare.clone(), 0, 24);
        stops += usize::from(!matches!(run.end, End::WasStopped(_)));
        disk.set_free(None);
        let context = format!("{free} bytes");
        let again = run_node(&disk, 100, 1);
        assert!(matches!(again.end, End::WasStopped(_)), "{context}: {:?}", again.end);
        let acknowledged: Vec<u64> = run.acknowledged.iter().chain(&again.acknowledged).copied().collect();
        for loss_seed in 0..3 {
            let image = disk.power_loss_image(loss_seed);
            assert_holds(&read_back(&image, &context), &acknowledged, 101, &context);
        }
    }
    assert!(stops > 10, "{stops}");
}
