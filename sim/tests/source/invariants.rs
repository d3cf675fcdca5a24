//! Every required invariant has its own file in `sim/engine/src/check/invariants`, whose first line cites its source.

use std::collections::BTreeMap;

use super::rust_files;

/// The required invariants and the files that check them. Checks at the end of a run are not in this list.
const REQUIRED: [(&str, &str); 11] = [
    ("election safety", "election_safety"),
    ("log matching, state-machine safety of commands", "log_agreement"),
    ("the match index agrees with the follower's log", "match_index"),
    ("leader completeness", "leader_completeness"),
    ("monotonic indexes", "monotonic_indexes"),
    ("durability on a quorum of disks", "durability"),
    ("membership safety", "membership_safety"),
    ("an empty disk is a new identity", "wiped_disk"),
    ("the cluster version is replicated", "cluster_version"),
    ("exactly once", "exactly_once"),
    ("equal state at equal index", "state_hash"),
];

/// The text of each file in `sim/engine/src/check/invariants`, by module name.
fn modules() -> BTreeMap<String, String> {
    let files = rust_files(&["sim/engine/src/check/invariants"]).into_iter();
    files.map(|(path, text)| (path.file_stem().unwrap().to_string_lossy().into_owned(), text)).collect()
}

#[test]
fn every_required_invariant_is_checked() {
    let modules = modules();
    let source = rust_files(&["sim/src", "sim/engine/src"]);
    for (invariant, name) in REQUIRED {
        assert!(
            modules.contains_key(name),
            "sim/engine/src/check/invariants/{name}.rs is missing: {invariant}"
        );
        assert!(modules["mod"].contains(&format!("mod {name};")), "{name} is not compiled in");
        let is_used = source.iter().any(|(path, text)| {
            !path.ends_with(format!("invariants/{name}.rs")) && text.contains(&format!("{name}::"))
        });
        assert!(is_used, "no file uses {name}");
    }
}

#[test]
fn each_invariant_cites_its_source() {
    for (name, text) in modules() {
        let first = text.lines().next().unwrap_or_default();
        let cites = ["§", "(rule ", "(docs/"].iter().any(|source| first.contains(source));
        assert!(
            cites || name == "mod",
            "{name}: the first line cites no section, rule or document: {first:?}"
        );
    }
}
