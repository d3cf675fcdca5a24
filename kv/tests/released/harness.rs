//! Runs nodes on the data in `kv/testdata/released`, which its README describes.
#![allow(dead_code, reason = "each test binary uses its own part of it")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use kv::command::{KeyRange, KeyValue, Range, Refusal};
use kv::server::{Node, NodeSetup, ServerOptions};
use kv::state_machine::{KvOptions, ReadError};
use kv::store::{SledOptions, StoreKind};
use raft::clock::{Clock, RealClock, sleep};
use raft::core::{Config, Member, NodeId};
use raft::node::{NodeOptions, SpaceOptions};
use raft::wal::WalOptions;
use tempfile::TempDir;

/// How long a test waits for something that must happen.
pub(crate) const PATIENCE: Duration = Duration::from_secs(120);

pub(crate) fn released(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../kv/testdata/released").join(name)
}

pub(crate) fn unpack(name: &str) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let archive = released(&format!("{name}.tar.gz"));
    let mut tar = Command::new("tar");
    assert!(tar.arg("-xzof").arg(archive).arg("-C").arg(dir.path()).status().unwrap().success());
    dir
}

/// The content of all files below `dir`, except locks.
pub(crate) fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.append(&mut files(&path));
        } else if !path.ends_with("LOCK") {
            found.insert(path.clone(), std::fs::read(path).unwrap());
        }
    }
    found
}

/// The addresses of a cluster of member 1 alone.
pub(crate) fn alone() -> BTreeMap<NodeId, Member> {
    [(NodeId(1), Member::at("127.0.0.1:0"))].into()
}

/// The options of member `id`, whose data is in `dir/n{id}`.
pub(crate) fn setup(dir: &Path, id: u64, members: &BTreeMap<NodeId, Member>) -> NodeSetup {
    let (id, data_dir) = (NodeId(id), dir.join(format!("n{id}")));
    let core = Config { election_timeout_ticks: 100, heartbeat_ticks: 5, ..Config::new(id) };
    let mut raft = NodeOptions::new(core, data_dir.clone(), members[&id].address.clone(), members.clone());
    if members.len() == 1 {
        (raft.tick, raft.core.election_timeout_ticks) = (Duration::from_millis(1), 15);
    }
    raft.wal = WalOptions { segment_bytes: 4096, recycled_max: 0 };
    raft.space = SpaceOptions { low_bytes: 0, critical_bytes: 0, ballast_bytes: 0, ..raft.space };
    let store = data_dir.join("store");
    let kv = KvOptions::new(&store, StoreKind::Sled(SledOptions::new(&store)));
    NodeSetup { raft, kv, server: ServerOptions::new(id, "127.0.0.1:0".to_owned(), BTreeMap::new()) }
}

pub(crate) fn run<F: Future>(test: F) -> F::Output {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { raft::clock::timeout(&RealClock, 5 * PATIENCE, test).await.unwrap() })
}

pub(crate) async fn eventually<F: Future<Output = bool>>(what: &str, mut condition: impl FnMut() -> F) {
    let deadline = RealClock.now() + PATIENCE;
    while !condition().await {
        assert!(RealClock.now() < deadline, "within {PATIENCE:?}: {what}");
        sleep(&RealClock, Duration::from_millis(2)).await;
    }
}

/// Waits until the node has applied everything that was committed.
pub(crate) async fn catch_up(node: &Node) {
    eventually("the node catches up", || async {
        node.raft().read_index().await.is_ok_and(|index| node.reader().applied().index >= index)
    })
    .await;
}

/// All keys at each readable revision, in the form of the `history` files.
pub(crate) fn history(node: &Node) -> String {
    let hex = |bytes: &[u8]| bytes.iter().take(8).map(|byte| format!("{byte:02x}")).collect::<String>();
    let pair = |KeyValue { key, value, create_revision, mod_revision, version, .. }: &KeyValue| {
        let key: String = key.chunks(8).map(hex).collect();
        format!(" {key}={}/{}/{create_revision}/{mod_revision}/{version}", value.len(), hex(value))
    };
    let mut lines = Vec::new();
    for revision in (1..=node.reader().revision()).rev() {
        match node
            .reader()
            .range(&Range { revision: Some(revision), ..Range::of(KeyRange::From(Bytes::new())) })
        {
            Ok(found) => {
                lines.push(format!("{revision}:{}\n", found.kvs.iter().map(pair).collect::<String>()))
            }
            Err(ReadError::Refused(Refusal::RevisionCompacted { .. })) => {
                lines.push(format!("{revision}: compacted\n"));
                break;
            }
            Err(error) => panic!("{error}"),
        }
    }
    lines.into_iter().rev().collect()
}

/// Checks that the node has what the old binary served, according to the file `expected`.
pub(crate) async fn assert_history(node: &Node, expected: &Path) {
    catch_up(node).await;
    assert_eq!(history(node), std::fs::read_to_string(expected).unwrap(), "on {}", node.raft().id());
}
