//! The simulator measures every planted bug in the source, and no others.

use std::collections::BTreeSet;

use raftkv_sim::planted;

use super::rust_files;

/// Planted bugs that are not in the list, because they have their own test. This one is found by
/// `raftkv-sim determinism`.
const NOT_LISTED: [&str; 1] = ["sim-address"];

#[test]
fn the_list_of_planted_bugs_matches_the_source() {
    let mut source = BTreeSet::new();
    for (path, text) in rust_files(&["raft/src", "kv/src", "kv/client/src", "kv/etcd/src", "sim/src"]) {
        if path.ends_with("raft/src/mutants.rs") {
            continue;
        }
        for rest in text.split("mutant!(\"").skip(1) {
            source.insert(rest.split_once('"').unwrap().0.to_owned());
        }
    }
    let all = planted::all();
    let list: BTreeSet<String> = all.iter().map(|planted| planted.id.to_owned()).collect();
    assert_eq!(list.len(), all.len(), "a planted bug is listed twice");
    let missing: Vec<_> = source.difference(&list).filter(|id| !NOT_LISTED.contains(&id.as_str())).collect();
    assert!(missing.is_empty(), "planted, but without a row in docs/planted-bugs.md: {missing:?}");
    let stale: Vec<_> = list.difference(&source).collect();
    assert!(
        stale.is_empty(),
        "in docs/planted-bugs.md or sim/src/cli/planted.rs, but not planted: {stale:?}"
    );
}
