//! Fail-stop (rule 2 of the design): if any mutating disk call fails, the node stops with the error and acknowledges
//! nothing more. The test makes each call of a script fail in turn. All acknowledged data must then survive a power
//! loss, although a failed fsync leaves pages that look clean but are not on disk.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use raft::node::StopReason;
use raftkv_sim::disk::{Call, SimDisk};

use crate::nodes::harness::{End, assert_holds, read_back, run_node};

/// Enough items to fill, recycle and remove segments, and to write several checkpoints and snapshots.
const ITEMS: u64 = 24;

/// The part of the node that a file or directory belongs to.
fn part(path: &Path) -> &'static str {
    let path = path.display().to_string();
    let parts = [
        ("/node/logs", "log"),
        ("/node/snapshots", "snapshots"),
        ("/node/list", "state machine"),
        ("/node/identity", "identity"),
        ("/node/ballast", "ballast"),
    ];
    let found = parts.iter().find(|(prefix, _)| path.starts_with(prefix));
    found.map_or("directory", |(_, part)| part)
}

/// The combinations of part and call that must fail at least once.
fn expected() -> BTreeSet<(&'static str, &'static str)> {
    BTreeSet::from([
        ("log", "Write"),
        ("log", "SyncData"),
        ("log", "Resize"),
        ("log", "Name"),
        ("log", "SyncDir"),
        ("snapshots", "Write"),
        ("snapshots", "SyncData"),
        ("snapshots", "Name"),
        ("snapshots", "SyncDir"),
        ("state machine", "Write"),
        ("state machine", "SyncData"),
        ("state machine", "Name"),
        ("identity", "Write"),
        ("identity", "SyncData"),
        ("identity", "Name"),
        ("directory", "Name"),
        ("directory", "SyncDir"),
    ])
}

const fn name(call: Call) -> &'static str {
    match call {
        Call::Write => "Write",
        Call::SyncData => "SyncData",
        Call::Resize => "Resize",
        Call::Read => "Read",
        Call::Name => "Name",
        Call::SyncDir => "SyncDir",
    }
}

/// Makes the `k`-th call of a run on `disk` fail, and checks the data that is left. `held` contains the items that
/// were acknowledged before. Returns false if there was no such call.
fn fail(disk: &SimDisk, k: u64, from: u64, held: &[u64], seen: &mut BTreeMap<(&str, &str), u64>) -> bool {
    disk.set_failure_after(k);
    let run = run_node(disk, from, ITEMS);
    let failed = disk.failed();
    let Some((call, path)) = failed.first() else {
        assert!(matches!(run.end, End::WasStopped(_)), "nothing failed, but {:?}", run.end);
        return false;
    };
    let context = format!("call {k} from {from}, {call:?} of {}", path.display());
    let stopped = match &run.end {
        End::DidNotStart(_) => true,
        End::Stopped(reason) | End::WasStopped(reason) => matches!(**reason, StopReason::Failed(_)),
    };
    // The ballast file contains no data. If writing it fails, the node tries again later.
    assert!(stopped || part(path) == "ballast", "{context}: the node went on: {:?}", run.end);
    *seen.entry((part(path), name(*call))).or_default() += 1;
    let acknowledged: Vec<u64> = held.iter().chain(&run.acknowledged).copied().collect();
    for seed in 0..4 {
        let image = disk.power_loss_image(seed);
        let context = format!("{context}, power loss {seed}");
        assert_holds(&read_back(&image, &context), &acknowledged, from + ITEMS, &context);
    }
    true
}

#[test]
#[ignore = "ci tier"]
fn a_failed_disk_call_stops_the_node() {
    let mut seen = BTreeMap::new();
    // In its first run, the node forms the cluster.
    let mut k = 0;
    while fail(&SimDisk::new(k), k, 0, &[], &mut seen) {
        k += 1;
    }
    let first = k;
    // In its second run, it recovers.
    let before = SimDisk::new(99);
    let run = run_node(&before, 0, ITEMS);
    assert_eq!(run.acknowledged.len() as u64, ITEMS);
    let missed = |seen: &BTreeMap<_, _>| -> Vec<_> {
        expected().into_iter().filter(|kind| !seen.contains_key(kind)).collect()
    };
    // The order of calls varies slightly between runs, so a rare kind of call may be missed once.
    for _ in 0..5 {
        let mut k = 0;
        while fail(&before.power_loss_image(k), k, ITEMS, &run.acknowledged, &mut seen) {
            k += 1;
        }
        println!("{first} + {k} calls failed: {seen:?}");
        if missed(&seen).is_empty() {
            return;
        }
    }
    panic!("the script never does {:?}; it does {seen:?}", missed(&seen));
}

#[test]
fn a_single_failed_read_costs_nothing() {
    let before = SimDisk::new(99);
    let run = run_node(&before, 0, ITEMS);
    let mut reads = 0;
    loop {
        let disk = before.process_crash_image();
        disk.fail_after(Call::Read, reads);
        let again = run_node(&disk, ITEMS, 1);
        if disk.failed().is_empty() {
            break;
        }
        // The state machine of this test does not read its file again.
        let is_own = disk.failed().iter().any(|(_, path)| part(path) == "state machine");
        assert!(is_own || again.acknowledged == [ITEMS], "read {reads}: {:?}", again.end);
        reads += 1;
        let context = format!("read {reads}");
        assert_holds(&read_back(&disk, &context), &run.acknowledged, ITEMS + 1, &context);
    }
    assert!(reads > 5, "only {reads} reads");
}
