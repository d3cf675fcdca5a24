//! The rules about a single Rust file. Each takes its path and text, and returns the violations.

use std::collections::BTreeSet;

use crate::tier::Tier;

pub(super) const FILE_LINES_MAX: usize = 800;
pub(super) const FUNCTION_LINES_MAX: usize = 75;

pub(super) fn is_test_code(name: &str) -> bool {
    name.contains("/tests/")
        || name.ends_with("/tests.rs")
        || name.contains("/examples/")
        || name.contains("/benches/")
}

/// The text with empty lines in place of its test modules, so that line numbers stay the same.
pub(super) fn without_tests(text: &str) -> String {
    let is_for_tests = |line| ["#[cfg(test)]", "#[cfg(all(test, not(madsim)))]"].contains(&line);
    let (mut kept, mut previous, mut is_inside) = (String::new(), "", false);
    for line in text.lines() {
        // `mod tests;` only names a file, and what follows it is not a test.
        is_inside |=
            is_for_tests(previous) && line.ends_with('{') && line.split(' ').any(|word| word == "mod");
        kept += if is_inside || is_for_tests(line) { "" } else { line };
        kept.push('\n');
        is_inside &= line != "}";
        previous = line;
    }
    kept
}

pub(super) fn files_are_short(name: &str, text: &str) -> Vec<String> {
    let lines = text.lines().count();
    if lines > FILE_LINES_MAX {
        vec![format!("{name}: {lines} lines; at most {FILE_LINES_MAX}: split it")]
    } else {
        Vec::new()
    }
}

pub(super) fn functions_are_short(name: &str, text: &str) -> Vec<String> {
    let text = if is_test_code(name) { String::new() } else { without_tests(text) };
    let mut violations = Vec::new();
    let mut open: Option<(usize, usize, String)> = None;
    for (number, line) in text.lines().enumerate() {
        let indent = line.len() - line.trim_start().len();
        if let Some((start, depth, signature)) = &open {
            if indent == *depth && line.trim_start().starts_with('}') {
                let length = number - start + 1;
                if length > FUNCTION_LINES_MAX {
                    violations.push(format!("{name}:{}: {length} lines in `{signature}`", start + 1));
                }
                open = None;
            }
            continue;
        }
        let code = line.trim_start();
        let is_qualifier =
            |word: &&str| word.starts_with("pub") || ["const", "async", "unsafe"].contains(word);
        let is_function = code.split(' ').find(|word| !is_qualifier(word)) == Some("fn");
        if is_function && !code.ends_with(';') && !code.ends_with('}') {
            open = Some((number, indent, code.to_owned()));
        }
    }
    violations
}

/// `tokio::select!` without `biased;` chooses a branch with a random number that the simulator does not control.
pub(super) fn selects_are_biased(name: &str, text: &str) -> Vec<String> {
    let mut violations = Vec::new();
    let lines: Vec<&str> = text.lines().collect();
    for (number, line) in lines.iter().enumerate() {
        let code = line.trim_start();
        let is_select = !code.starts_with("//") && code.contains(concat!("select!", " {"));
        if is_select && lines.get(number + 1).is_none_or(|next| next.trim() != "biased;") {
            violations.push(format!("{name}:{}: a select! without `biased;`", number + 1));
        }
    }
    violations
}

/// Checks that modules use only what their layer allows.
pub(super) fn dependencies_follow_layers(name: &str, text: &str) -> Vec<String> {
    let text = without_tests(text);
    let banned: &[&str] = if is_test_code(name) {
        &[]
    } else if name.starts_with("raft/src/core/") {
        &[
            "tokio",
            "crate::wal",
            "crate::node",
            "crate::transport",
            "crate::disk",
            "crate::net",
            "crate::clock",
            "crate::snapshot",
            "crate::codec",
            "std::thread",
            "std::time",
            "std::fs",
            "std::net",
            "tracing::",
            "postcard",
        ]
    } else if name.starts_with("raft/src/wal/") {
        &["crate::transport", "crate::node", "tokio", "kv::", "raftkv_sim"]
    } else if name.starts_with("raft/src/transport/") {
        &["crate::wal", "crate::node", "kv::", "raftkv_sim"]
    } else if [
        "raft/src/coverage.rs",
        "raft/src/drawn.rs",
        "raft/src/mutants.rs",
        "raft/src/preemption.rs",
        "raft/src/steps.rs",
        "raft/src/lib.rs",
    ]
    .contains(&name)
    {
        // Only the simulator's build contains what these mark.
        &["kv::", "raftkv_sim", "tokio", "sled"]
    } else if name.starts_with("raft/src/") {
        &["kv::", "raftkv_sim", "madsim", "sled"]
    } else if name.starts_with("kv/src/state_machine/") {
        &["tokio", "raft::node", "raftkv_sim", "madsim", "sled::", "tonic"]
    } else if name.starts_with("kv/src/store/") {
        // `sled` is not forbidden here: only the store may use it.
        &["raftkv_sim", "madsim", "tokio"]
    } else if name.starts_with("kv/src/") || name.starts_with("kv/client/src/") {
        &["raftkv_sim", "madsim", "sled::"]
    } else if name == "kv/etcd/src/lib.rs" {
        // It leaves HTTP out of the simulator's build.
        &["raftkv_sim"]
    } else if name.starts_with("kv/etcd/src/") {
        // It only translates, so it needs no access to consensus and storage.
        &["raftkv_sim", "madsim", "sled", "raft::node", "kv::state_machine", "kv::store"]
    } else {
        &[]
    };
    let mut violations = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let code = line.split("//").next().unwrap_or_default();
        for word in banned {
            if code.split(|c: char| !(c.is_alphanumeric() || c == '_' || c == ':')).any(|token| {
                token == word.trim_end_matches(':')
                    || token.starts_with(&format!("{}::", word.trim_end_matches(':')))
            }) {
                violations.push(format!("{name}:{}: this module may not use `{word}`", number + 1));
            }
        }
    }
    violations
}

/// Only `raft::datadir::remove` removes files of a data directory, so that each caller says what replaces them.
pub(super) fn removals_name_a_replacement(name: &str, text: &str) -> Vec<String> {
    const CALLS: [&str; 5] =
        ["remove_file", "remove_large_file", "remove_dir", "remove_dir_all", "remove_tree"];
    const PRODUCT: [&str; 4] = ["raft/src/", "kv/src/", "kv/etcd/src/", "bins/src/"];
    // The disks themselves, and code that never sees a data directory.
    const EXEMPT: [&str; 5] = [
        "raft/src/disk/",
        "bins/src/serve/follow/guest_disk.rs",
        "raft/src/datadir/remove.rs",
        "bins/src/net/unix.rs",
        "bins/src/commands/snapshot/part.rs",
    ];
    let is_below = |places: &[&str]| places.iter().any(|place| name.starts_with(place));
    if !is_below(&PRODUCT) || is_below(&EXEMPT) || is_test_code(name) {
        return Vec::new();
    }
    let mut violations = Vec::new();
    for (number, line) in without_tests(text).lines().enumerate() {
        let code = line.split("//").next().unwrap_or_default();
        let mut words = code.split(|c: char| !(c.is_alphanumeric() || c == '_'));
        if let Some(call) = words.find(|word| CALLS.contains(word) && !code.contains(&format!("fn {word}(")))
        {
            violations.push(format!("{name}:{}: `{call}`; use raft::datadir::remove", number + 1));
        }
    }
    violations
}

/// `raft::datadir` has the names of a data directory, so that no list of its files misses one.
pub(super) fn file_names_come_from_the_table(name: &str, text: &str) -> Vec<String> {
    const FOLDERS: [&str; 4] = ["logs", "snapshots", "store", "restore"];
    // sled chooses the names inside its own folder.
    const EXEMPT: [&str; 2] = ["raft/src/disk/", "kv/src/store/sled.rs"];
    let is_below = |places: &[&str]| places.iter().any(|place| name.starts_with(place));
    let has_no_other_paths = is_below(&["raft/src/", "kv/src/"]);
    let is_product = has_no_other_paths || is_below(&["kv/etcd/src/", "bins/src/"]);
    if !is_product || is_below(&EXEMPT) || is_test_code(name) {
        return Vec::new();
    }
    // `join` also puts separators between strings.
    let is_file = |literal: &&str| {
        FOLDERS.contains(literal) || (has_no_other_paths && literal.starts_with(char::is_alphabetic))
    };
    let mut violations = Vec::new();
    for (number, line) in without_tests(text).lines().enumerate() {
        let code = line.split("//").next().unwrap_or_default();
        let mut literals = code.split(".join(\"").skip(1).filter_map(|rest| rest.split('"').next());
        if let Some(file) = literals.find(is_file) {
            violations.push(format!("{name}:{}: take the name `{file}` from raft::datadir", number + 1));
        }
    }
    violations
}

pub(super) fn leftovers(name: &str, text: &str) -> Vec<String> {
    let words = [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X")];
    let mut violations = Vec::new();
    for (number, line) in text.lines().enumerate() {
        for word in words {
            if line.contains(word) {
                violations.push(format!("{name}:{}: `{word}`", number + 1));
            }
        }
        if line.trim_start().starts_with("#[ignore") && Tier::of_ignore_attribute(line).is_none() {
            violations.push(format!(
                "{name}:{}: an ignored test must name \"ci tier\" or \"full tier\"",
                number + 1
            ));
        }
    }
    violations
}

/// A test that calls cargo can cost minutes. The budget counts the calls of these files, and would miss others.
pub(super) fn only_listed_files_call_cargo(name: &str, text: &str) -> Vec<String> {
    const LISTED: [&str; 5] = [
        "bins/xtask/",
        "sim/engine/src/cli/",
        "sim/tests/simulate/main.rs",
        "sim/tests/service/",
        "sim/tests/tutorial/",
    ];
    let calls_cargo = ["\"CARGO\"", "\"cargo\"", "\"cargo build", "\"cargo run", "\"cargo test"]
        .iter()
        .any(|it| text.contains(it));
    if calls_cargo && !LISTED.iter().any(|place| name.starts_with(place)) {
        vec![format!("{name}: calls cargo, which only {} may do", LISTED.join(", "))]
    } else {
        Vec::new()
    }
}

/// The sections that a text cites, such as `3.6.2` for `§3.6.2`.
pub(super) fn sections(text: &str) -> BTreeSet<String> {
    text.split('§')
        .skip(1)
        .map(|rest| {
            let end = rest.find(|c: char| !(c.is_ascii_digit() || c == '.')).unwrap_or(rest.len());
            rest[..end].trim_end_matches('.').to_owned()
        })
        .filter(|section| !section.is_empty())
        .collect()
}
