//! Data directories with known values in their value files, and damage to those.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kv::backup::{self, State, Version};
use kv::command::KeyValue;
use raft::core::{LogId, SplitMix64};
use raft::disk::{RealDisk, SharedDisk};

/// Bytes that cannot be compressed, and so are stored as they are.
pub(crate) fn random_value(seed: u64, bytes: usize) -> Vec<u8> {
    let mut random = SplitMix64::new(seed);
    let mut value = vec![0; bytes.next_multiple_of(8)];
    for word in value.as_chunks_mut().0 {
        *word = random.next_u64().to_le_bytes();
    }
    value.truncate(bytes);
    value
}

/// Restores a member whose history is these puts, from revision 2 on. No log has their values.
pub(crate) fn restore(data_dir: &Path, puts: &[(String, Vec<u8>)]) {
    let (revision, (leases, auth)) = (puts.len() as u64 + 1, Default::default());
    let state = State {
        last: LogId::new(1, revision),
        revision,
        compacted: 0,
        cluster_time_ms: 0,
        state_hash: 0,
        leases,
        auth,
    };
    let versions = (2..).zip(puts).map(|(revision, (key, value))| {
        let (key, value) = (key.clone().into(), value.clone().into());
        let kv = KeyValue {
            key,
            value,
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            lease: None,
        };
        Ok(Version { order: 0, kv })
    });
    backup::restore_state(&(Arc::new(RealDisk) as SharedDisk), Path::new(""), state, versions, data_dir, 0)
        .unwrap();
}

/// All files below a directory, sorted.
pub(crate) fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).into_iter().flatten() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// Changes a bit of each value, in the store and in the snapshot's links.
pub(crate) fn flip_values<'a>(data_dir: &Path, values: impl IntoIterator<Item = &'a Vec<u8>>) {
    let paths = ["store/values", "snapshots/links"].map(|folder| files(&data_dir.join(folder))).concat();
    let contents: Vec<_> = paths.iter().map(|path| std::fs::read(path).unwrap()).collect();
    for value in values {
        let find =
            |bytes: &Vec<u8>| bytes.windows(16).position(|part| part[0] == value[0] && part == &value[..16]);
        let places: Vec<_> =
            paths.iter().zip(&contents).filter_map(|(path, bytes)| Some((path, find(bytes)?))).collect();
        assert!(!places.is_empty(), "{} has the value in no file", data_dir.display());
        for (path, at) in places {
            let file = std::fs::File::options().write(true).open(path).unwrap();
            file.write_all_at(&[value[99] ^ 1], at as u64 + 99).unwrap();
        }
    }
}
