//! Finds the keys of etcd's second API (`/v2/keys`), which raftkv does not have. They are not in the database, but in the files
//! `member/snap/*.snap` and in the log after those.

use std::collections::BTreeSet;
use std::path::Path;

use kv::backup::BackupError;
use prost::Message;
use raft::disk::SharedDisk;
use serde_json::Value;

use super::reader::unreadable;
use super::wal::{self, Entry};

/// The folder of the clients' keys in etcd's tree. `/0` has its members.
const KEYS: &str = "/1";

/// A file `*.snap`.
#[derive(Message)]
struct SnapshotFile {
    #[prost(message, optional, tag = "2")]
    snapshot: Option<Snapshot>,
}

#[derive(Message)]
struct Snapshot {
    /// The tree, as JSON.
    #[prost(bytes = "vec", tag = "1")]
    tree: Vec<u8>,
    #[prost(message, optional, tag = "2")]
    metadata: Option<Metadata>,
}

#[derive(Message)]
struct Metadata {
    #[prost(uint64, tag = "2")]
    index: u64,
}

/// An entry of the log for the second API.
#[derive(Message)]
struct Request {
    #[prost(string, tag = "2")]
    method: String,
    #[prost(string, tag = "3")]
    path: String,
}

/// The first parts of the paths of such keys. One that has only expired may be among them.
pub(super) fn keys(disk: &SharedDisk, snapshots: &Path, log: &Path) -> Result<BTreeSet<String>, BackupError> {
    let snapshot = newest_snapshot(disk, snapshots)?.unwrap_or_default();
    let tree: Value = serde_json::from_slice(&snapshot.tree).unwrap_or_default();
    let children = tree["Root"]["Children"]["1"]["Children"].as_object().into_iter().flatten();
    let mut keys: BTreeSet<String> = children.map(|(name, _)| format!("/{name}")).collect();
    let index = snapshot.metadata.map_or(0, |metadata| metadata.index);
    wal::visit_after(disk, log, index, &mut |entry| apply(entry, &mut keys))?;
    Ok(keys)
}

fn newest_snapshot(disk: &SharedDisk, dir: &Path) -> Result<Option<Snapshot>, BackupError> {
    let names = disk.list(dir).map_err(|error| unreadable(dir, error))?;
    let Some(name) = names.into_iter().filter(|name| name.ends_with(".snap")).max() else { return Ok(None) };
    let content = wal::read_file(disk, &dir.join(name))?;
    Ok(SnapshotFile::decode(content).ok().and_then(|file| file.snapshot))
}

fn apply(entry: &Entry, keys: &mut BTreeSet<String>) {
    let Ok(Request { method, path }) = Request::decode(&*entry.data) else { return };
    let Some(path) = path.strip_prefix(KEYS).and_then(|path| path.strip_prefix('/')) else { return };
    let first_part = path.split('/').next().unwrap_or_default();
    match method.as_str() {
        "PUT" | "POST" => _ = keys.insert(format!("/{first_part}")),
        "DELETE" if path.trim_end_matches('/') == first_part => _ = keys.remove(&format!("/{first_part}")),
        _ => {}
    }
}
