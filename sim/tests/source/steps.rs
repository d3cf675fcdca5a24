//! `sim/engine/steps.txt` lists all steps in the source, so that a new one takes part in races.
//!
//! `RAFTKV_UPDATE=1 cargo test -p raftkv-sim --test parts source::` updates the list.

use std::collections::BTreeSet;
use std::fs;

use super::{root, rust_files};

#[test]
fn the_list_of_steps_matches_the_source() {
    let mut steps = BTreeSet::new();
    for (_, text) in rust_files(&["raft/src", "kv/src", "kv/client/src", "kv/etcd/src"]) {
        for marker in ["job_step(\"", "task_step(\""] {
            steps.extend(text.split(marker).skip(1).map(|rest| rest.split_once('"').unwrap().0.to_owned()));
        }
    }
    let list: String = steps.iter().map(|step| format!("{step}\n")).collect();
    let path = root().join("sim/engine/steps.txt");
    if std::env::var_os("RAFTKV_UPDATE").is_some() {
        fs::write(&path, &list).unwrap();
    }
    assert_eq!(fs::read_to_string(&path).unwrap(), list, "RAFTKV_UPDATE=1 updates the list");
}
