//! Releases and the cluster version, with this release alone. `rolling_upgrade.rs` adds the previous one.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use crate::common::{Cluster, code, eventually, raftkv, run, stderr, stdout};

/// The first megabyte of each file below `dir`.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            let mut start = Vec::new();
            std::fs::File::open(&path).unwrap().take(1 << 20).read_to_end(&mut start).unwrap();
            found.insert(path, start);
        }
    }
    found
}

#[test]
fn the_release_and_the_cluster_version_are_shown() {
    let cluster = Cluster::started();
    let status = cluster.node_status(1).unwrap();
    let (release, commit) = (env!("CARGO_PKG_VERSION"), status["commit_id"].as_str().unwrap());
    let version = stdout(&raftkv(&["--version"], ""));
    assert_eq!(version, format!("raftkv {release} (commit {commit}, cluster versions 2 to 4)\n"));
    let table = stdout(&cluster.raftkv(&["status"]));
    assert_eq!(table.matches(&format!("{release}+{commit}")).count(), 3, "{table}");

    let mut metrics = String::new();
    let mut stream = std::net::TcpStream::connect(&cluster.endpoints[0]).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    stream.read_to_string(&mut metrics).unwrap();
    for line in [&format!("raftkv_commit{{commit=\"{commit}\"}} 1\n"), "raftkv_cluster_version 4\n"] {
        assert!(metrics.contains(line), "{line}{metrics}");
    }
    assert_eq!(cluster.json(&["upgrade", "finish"])["cluster_version"], 4, "it can be repeated");
}

#[test]
fn a_shutdown_writes_a_checkpoint() {
    let mut cluster = Cluster::started();
    cluster.json(&["put", "--exactly-once", "a", "1"]);
    let applied = |cluster: &Cluster| cluster.node_status(1).map(|status| status["revision"] == 2);
    run(eventually("the put is applied", || async { applied(&cluster) == Some(true) }));
    (1..=3).for_each(|id| cluster.stop(id));
    // Alone, it learns of no commit, so it has only what is in its store.
    cluster.start(1);
    let has_started = || cluster.node_status(1).is_some_and(|status| status["log_bytes"].as_u64() > Some(0));
    run(eventually("the node runs", || async { has_started() }));
    assert_eq!(applied(&cluster), Some(true));
}

#[test]
fn a_directory_of_a_later_release_is_refused_before_any_file_changes() {
    let mut cluster = Cluster::started();
    cluster.stop(1);
    let dir = cluster.data_dir(1);
    // A start removes such files.
    std::fs::write(dir.join("snapshots/left.tmp"), "unfinished").unwrap();
    let mut current = std::fs::read(dir.join("store/CURRENT")).unwrap();
    // A later format may be longer.
    current[4] = 5;
    current.extend(crc32c::crc32c(&current).to_le_bytes());
    std::fs::write(dir.join("store/CURRENT"), current).unwrap();
    let before = files(&dir);
    let output = raftkv(&["serve", "--config", cluster.config(1).to_str().unwrap()], "");
    assert_eq!(code(&output), 2);
    assert!(stderr(&output).contains("format 5, so a release newer than"), "{}", stderr(&output));
    assert!(files(&dir) == before, "a file has changed");
}
