//! `sim/engine/coverage.txt` lists all coverage points in the source, so that the simulator can report those that no run has
//! hit.
//!
//! `RAFTKV_UPDATE=1 cargo test -p raftkv-sim --test parts source::` updates the list.

use std::collections::BTreeMap;
use std::fs;

use super::{root, rust_files};

/// All coverage points in the source, with the files that contain them.
fn coverage_points() -> BTreeMap<String, Vec<String>> {
    let mut points: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (path, text) in rust_files(&["raft/src", "kv/src", "kv/client/src", "kv/etcd/src"]) {
        if path.ends_with("raft/src/coverage.rs") {
            continue;
        }
        for rest in text.split("sometimes!(\"").skip(1) {
            let (id, _) = rest.split_once('"').unwrap();
            points.entry(id.to_owned()).or_default().push(path.display().to_string());
        }
    }
    points
}

#[test]
fn the_list_of_coverage_points_matches_the_source() {
    let points = coverage_points();
    for (id, files) in &points {
        assert_eq!(files.len(), 1, "the coverage point {id} is used more than once: {files:?}");
        let (module, situation) = id.split_once('/').unwrap_or_default();
        assert!(!module.is_empty() && !situation.is_empty(), "{id:?} is not of the form module/situation");
    }
    let list: String = points.keys().map(|id| format!("{id}\n")).collect();
    let path = root().join("sim/engine/coverage.txt");
    if std::env::var_os("RAFTKV_UPDATE").is_some() {
        fs::write(&path, &list).unwrap();
    }
    assert_eq!(fs::read_to_string(&path).unwrap(), list, "RAFTKV_UPDATE=1 updates the list");
}
