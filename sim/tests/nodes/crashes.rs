//! A node crashes between any two disk calls: while it forms a cluster, is elected, appends, fills and
//! recycles segments, writes checkpoints and snapshots, compacts and closes. Recovery after each such crash is
//! interrupted as well. All acknowledged data must survive, whichever unsynced changes are lost.

use raftkv_sim::disk::SimDisk;

use crate::nodes::harness::{assert_holds, read_back, run_node};

const ITEMS: u64 = 20;

#[test]
fn acknowledged_items_survive_a_crash_between_any_two_disk_calls() {
    // How many random selections of surviving unsynced changes are tried for each crash.
    let power_losses = testkit::cases(1, 3, 10);
    let mut crashes = 0;
    for k in 0.. {
        let disk = SimDisk::new(k);
        disk.set_crash_after(k);
        let run = run_node(&disk, 0, ITEMS);
        if !disk.is_off() {
            assert_eq!(run.acknowledged.len() as u64, ITEMS);
            break;
        }
        crashes += 1;
        for loss_seed in 0..power_losses {
            let context = format!("crash after call {k}, power loss {loss_seed}");
            let image = disk.power_loss_image(loss_seed);
            assert_holds(&read_back(&image, &context), &run.acknowledged, ITEMS, &context);
        }
    }
    println!("{crashes} crashes");
    assert!(crashes > 100, "only {crashes} calls");
}

#[test]
#[ignore = "ci tier"]
fn acknowledged_items_survive_a_crash_during_recovery() {
    let mut crashes = 0;
    // The first run ends at many different points: in a checkpoint, in a snapshot or between segments.
    for first in (30..).step_by(17) {
        let disk = SimDisk::new(first);
        disk.set_crash_after(first);
        let run = run_node(&disk, 0, ITEMS);
        if !disk.is_off() {
            break;
        }
        let found = disk.power_loss_image(first);
        for k in 0.. {
            let disk = found.process_crash_image();
            disk.set_crash_after(k);
            let again = run_node(&disk, ITEMS, 1);
            if !disk.is_off() {
                break;
            }
            crashes += 1;
            let context = format!("crash after call {first}, and in the next run after call {k}");
            let image = disk.power_loss_image(k);
            let acknowledged: Vec<u64> =
                run.acknowledged.iter().chain(&again.acknowledged).copied().collect();
            assert_holds(&read_back(&image, &context), &acknowledged, ITEMS + 1, &context);
        }
    }
    println!("{crashes} crashes of recoveries");
    assert!(crashes > 100, "only {crashes} calls");
}
