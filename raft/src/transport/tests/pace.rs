//! How a snapshot transfer shares its time with entries.

use super::snapshots::{MIB, state, take_snapshot};
use super::*;

/// The time that a transfer of 40 chunks takes, if the receiver writes one in 10 ms, while the sender adds entries or not.
async fn transfer_time(bytes_per_second: u64, is_busy: bool) -> Duration {
    let harness = Harness::new();
    let mut one =
        harness.node_with(1, |config| config.options.snapshot_bytes_per_second = bytes_per_second).await;
    let slow_disk = Arc::new(Inline { delay: Some(Duration::from_millis(10)) });
    let _two = harness.node_with(2, |config| config.blocking = slow_disk).await;
    let file = take_snapshot(&one, 40, &state(1, 38 * MIB));
    let before = harness.clock.now();
    one.transport.send_snapshot(NodeId(2), Term(3), file);
    loop {
        if is_busy {
            one.transport.note_append();
        }
        if let Ok((outcome, _)) = timeout(&*harness.clock, Duration::from_millis(5), one.sent()).await {
            assert_eq!(outcome, SnapshotOutcome::Delivered);
            return harness.clock.now().since(before);
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "ci tier"]
async fn a_transfer_takes_half_of_the_time_while_entries_are_sent() {
    let idle = transfer_time(0, false).await;
    assert!(idle < Duration::from_millis(500), "only the disk limits it: {idle:?}");
    let busy = transfer_time(0, true).await;
    assert!((1.8..2.2).contains(&busy.div_duration_f64(idle)), "{busy:?} instead of {idle:?}");
}

#[tokio::test(start_paused = true)]
#[ignore = "ci tier"]
async fn waiting_for_the_rate_limit_counts_as_a_pause() {
    let idle = transfer_time(20 * MIB as u64, false).await;
    let busy = transfer_time(20 * MIB as u64, true).await;
    assert!(idle >= Duration::from_millis(1_800), "the limit holds: {idle:?}");
    assert!((0.95..1.1).contains(&busy.div_duration_f64(idle)), "{busy:?} instead of {idle:?}");
}
