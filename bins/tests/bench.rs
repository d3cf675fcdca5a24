//! The benchmarks, with little data. Those in this file start nodes of their own.

mod existing;

use std::path::Path;
use std::process::{Command, Output};

use serde_json::Value;

/// Runs `raftkv bench` on the disk of `dir`.
fn bench(dir: &Path, args: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_raftkv"));
    // The variable alone selects no cluster. If it did, nothing would listen there.
    command.env("RAFTKV_ENDPOINTS", format!("unix://{}/absent", dir.display()));
    command.arg("bench").args(args.split(' ')).arg("--fdatasync-dir").arg(dir).output().unwrap()
}

#[test]
fn the_start_up_benchmark_restarts_its_nodes_and_cleans_up() {
    let dir = tempfile::tempdir().unwrap();
    let output = bench(dir.path(), "start-up --keys 300 --value-size 100 --json");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}{}", String::from_utf8_lossy(&output.stdout));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!((report["nodes"].as_u64(), report["keys"].as_u64()), (Some(3), Some(300)));
    let starts = report["starts"].as_array().unwrap();
    let after: Vec<_> = starts.iter().filter_map(|start| start["after"].as_str()).collect();
    assert_eq!(after, ["stopped", "killed", "stopped, files not cached"]);
    for start in starts {
        assert!(start["first_read_seconds"].as_f64().is_some_and(|seconds| seconds > 0.0), "{start}");
        let nodes = start["node_bytes"].as_array().unwrap();
        assert_eq!(nodes.len(), 3);
        // Only on Linux can the benchmark measure the memory of a process.
        let known = nodes.iter().filter(|node| node["rss"].as_u64().is_some_and(|rss| rss > 1 << 20)).count();
        assert!(known == 3 || cfg!(not(target_os = "linux")), "{start}");
    }
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "the directory is left as it was");
}

#[test]
fn the_steady_benchmark_measures_every_second() {
    let dir = tempfile::tempdir().unwrap();
    let output = bench(dir.path(), "steady --seconds 2 --keys 500 --clients 8 --compact-every 0.5 --json");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && !errors.contains("cannot compact"), "{errors}");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(report["etcd"].is_null() && report["ratios"].is_null(), "{report}");
    let whole_run = &report["raftkv"];
    let seconds = whole_run["each_second"].as_array().unwrap();
    assert_eq!(seconds.len(), 2);
    // If the disk stalls, there may be a second without a put.
    let has_puts = |figures: &&Value| figures["puts_per_second"].as_f64() > Some(0.0);
    for figures in seconds.iter().filter(has_puts).chain([whole_run]) {
        let of = |name: &str| figures[name].as_f64().unwrap_or_else(|| panic!("{name} in {figures}"));
        assert!(of("puts_per_second") > 0.0 && of("disk_mib") > 0.0, "{figures}");
        assert!(0.0 < of("put_ms_p50") && of("put_ms_p50") <= of("put_ms_p99"), "{figures}");
        assert!(of("put_ms_p99") <= of("put_ms_max"), "{figures}");
        // Only on Linux can the benchmark measure these.
        assert!(cfg!(not(target_os = "linux")) || of("rss_mib") > 1.0, "{figures}");
        assert!(cfg!(not(target_os = "linux")) || of("cpu_seconds_per_1000") > 0.0, "{figures}");
    }
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "the directory is left as it was");
}

#[test]
fn the_steady_benchmark_reads_and_writes_over_grpc() {
    let dir = tempfile::tempdir().unwrap();
    let output = bench(dir.path(), "steady --grpc --reads 50 --seconds 1 --keys 50 --clients 4 --json");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    for name in ["puts_per_second", "gets_per_second", "get_ms_p50"] {
        assert!(report["raftkv"][name].as_f64() > Some(0.0), "{name} in {report}");
    }
}

#[test]
fn a_wrong_path_to_a_binary_is_reported_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let output = bench(dir.path(), "steady --etcd /no/such/etcd");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{errors}");
    assert!(errors.contains("cannot start /no/such/etcd"), "{errors}");
    let output = bench(dir.path(), "steady --etcd false");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(errors.contains("of etcd has stopped: exit status: 1"), "{errors}");
    let output = bench(dir.path(), "steady --raftkv /no/such/raftkv");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(errors.contains("cannot start /no/such/raftkv"), "{errors}");
}

/// Runs `bench kubernetes`, and checks that these figures are above 0. Returns all figures.
fn kubernetes(args: &str, positive: &[&str]) -> Value {
    let dir = tempfile::tempdir().unwrap();
    let output = bench(dir.path(), &format!("kubernetes --json --clients 8 {args}"));
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}{}", String::from_utf8_lossy(&output.stdout));
    assert!(errors.contains("raftkv: filling"), "there is no progress: {errors}");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    for name in
        positive.iter().chain(&["writes_per_second", "write_ms_max", "disk_mib", "first_read_seconds"])
    {
        assert!(report["raftkv"][name].as_f64() > Some(0.0), "{name} in {report}");
    }
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "the directory is left as it was");
    report["raftkv"].clone()
}

#[test]
fn the_kubernetes_benchmark_lists_watches_restarts_and_adds_a_member() {
    let figures =
        kubernetes("--nodes 10 --seconds 2 --puts-per-second 100", &["list_seconds", "new_member_seconds"]);
    assert!(figures["writes_per_second"].as_f64() <= Some(100.0), "{figures}");
    assert_eq!(figures["events_missing"].as_f64(), Some(0.0), "{figures}");
    check_threads(&figures, 3);
}

/// The threads of each member account for its CPU time, and their cores are scaled to 16,000 writes per second.
fn check_threads(figures: &Value, count: usize) {
    let (usage, number) = (&figures["under_load"], |value: &Value| value.as_f64().unwrap());
    let members = usage["members"].as_array().unwrap();
    assert_eq!(members.len(), count);
    assert_eq!(members.iter().filter(|member| member["is_leader"] == true).count(), 1, "{usage}");
    for member in members {
        let threads = member["threads"].as_object().unwrap();
        let (main, total) = (&threads["main"], number(&member["process"]["cpu_seconds"]));
        assert!(number(&main["cpu_seconds"]) > 0.0 && threads["wal"]["count"] == 1, "{member}");
        // Each thread's time is rounded to a hundredth of a second.
        let sum: f64 = threads.values().map(|thread| number(&thread["cpu_seconds"])).sum();
        assert!((sum - total).abs() < 0.05 + 0.02 * threads.len() as f64, "{member}");
        let unnamed = threads.get("(ended threads)").map_or(0.0, |rest| number(&rest["cpu_seconds"]));
        assert!(unnamed < 0.1 + total / 3.0, "{member}");
        let cores = number(&main["cpu_seconds"]) / number(&usage["writes"]) * 16_000.0;
        assert!(
            (number(&main["calculated_cores_at_16000_writes_per_second"]) - cores).abs() < 1e-6,
            "{member}"
        );
    }
}

#[test]
fn the_kubernetes_benchmark_fills_and_compacts_a_single_member() {
    let figures =
        kubernetes("--objects 2MiB --history 3MiB --seconds 1 --random-values", &["disk_mib_compacted"]);
    let mib = |name: &str| figures[name].as_f64().unwrap() as u64;
    assert_eq!((mib("objects_mib"), mib("history_mib")), (2, 3));
    for (args, expected) in [
        ("--objects 0", "--objects must be between"),
        ("--value-size 2MiB", "at most 1MiB"),
        ("--only-etcd", "--etcd <PATH>"),
        ("--history 1GB", "--objects <SIZE>"),
    ] {
        let output = bench(Path::new("."), &format!("kubernetes {args}"));
        assert!(String::from_utf8_lossy(&output.stderr).contains(expected), "{args}: {output:?}");
    }
}
