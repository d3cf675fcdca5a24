//! Checks style rules that the compiler and clippy do not know.
//!
//! Each rule is a function that returns the violations in a source text. The tests at the end of the file show that
//! each rule finds violations.
#[path = "tidy/import_cycles.rs"]
mod import_cycles;
#[path = "tidy/links.rs"]
mod links;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const FILE_LINES_MAX: usize = 800;
const FUNCTION_LINES_MAX: usize = 75;
const CRATES: [&str; 9] =
    ["raft", "raft/testkit", "raft/tls", "kv", "kv/client", "kv/etcd", "kv/etcd/proto", "sim", "bins"];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("bins has a parent").to_owned()
}

/// All Rust files, as (path from the root, text).
fn sources() -> Vec<(String, String)> {
    fn walk(dir: &Path, found: &mut Vec<PathBuf>) {
        let Ok(entries) = fs::read_dir(dir) else { return };
        for entry in entries.flatten() {
            let path = entry.path();
            if path.is_dir() && path.file_name().is_some_and(|n| n != "target" && n != "corpus") {
                walk(&path, found);
            } else if path.extension().is_some_and(|e| e == "rs") {
                found.push(path);
            }
        }
    }
    let root = root();
    let mut found = Vec::new();
    for name in CRATES.iter().chain(&["fuzz"]) {
        walk(&root.join(name), &mut found);
    }
    found.sort();
    found.dedup();
    assert!(found.len() > 30, "only {} source files found below {}", found.len(), root.display());
    found
        .into_iter()
        .map(|path| {
            let text = fs::read_to_string(&path).expect("a readable source file");
            let name = path.strip_prefix(&root).expect("below the root").display().to_string();
            (name, text)
        })
        .collect()
}

fn check_all(rule: impl Fn(&str, &str) -> Vec<String>) {
    // This file contains the words that it searches for.
    let others = sources().into_iter().filter(|(name, _)| name != "bins/tests/tidy.rs");
    let violations: Vec<String> = others.flat_map(|(name, text)| rule(&name, &text)).collect();
    assert!(violations.is_empty(), "\n{}\n", violations.join("\n"));
}

fn is_test_code(name: &str) -> bool {
    name.contains("/tests/")
        || name.ends_with("/tests.rs")
        || name.contains("/examples/")
        || name.contains("/benches/")
}

/// The text before the unit tests, which come last in a file.
fn without_tests(text: &str) -> &str {
    ["\n#[cfg(test)]\nmod ", "\n#[cfg(all(test, not(madsim)))]\nmod "]
        .iter()
        .filter_map(|start| text.find(start))
        .min()
        .map_or(text, |at| &text[..at])
}

fn files_are_short(name: &str, text: &str) -> Vec<String> {
    let lines = text.lines().count();
    if lines > FILE_LINES_MAX {
        vec![format!("{name}: {lines} lines; at most {FILE_LINES_MAX}: split it")]
    } else {
        Vec::new()
    }
}

fn functions_are_short(name: &str, text: &str) -> Vec<String> {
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
        let is_function =
            ["fn ", "pub fn ", "pub(super) fn ", "pub(crate) fn ", "async fn ", "pub async fn "]
                .iter()
                .chain(&["pub(super) async fn ", "pub(crate) async fn ", "const fn ", "pub const fn "])
                .any(|start| code.starts_with(start));
        if is_function && !code.ends_with(';') && !code.ends_with('}') {
            open = Some((number, indent, code.to_owned()));
        }
    }
    violations
}

/// `tokio::select!` without `biased;` chooses a branch with a random number that the simulator does not control.
fn selects_are_biased(name: &str, text: &str) -> Vec<String> {
    let mut violations = Vec::new();
    let lines: Vec<&str> = text.lines().collect();
    for (number, line) in lines.iter().enumerate() {
        let code = line.trim_start();
        let is_select = !code.starts_with("//") && code.contains("select! {");
        if is_select && lines.get(number + 1).is_none_or(|next| next.trim() != "biased;") {
            violations.push(format!("{name}:{}: a select! without `biased;`", number + 1));
        }
    }
    violations
}

/// Checks that modules use only what their layer allows.
fn dependencies_follow_layers(name: &str, text: &str) -> Vec<String> {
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
    } else if ["raft/src/coverage.rs", "raft/src/mutants.rs", "raft/src/preemption.rs", "raft/src/lib.rs"]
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

fn leftovers(name: &str, text: &str) -> Vec<String> {
    let words = [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X"), concat!("#[ig", "nore")];
    let mut violations = Vec::new();
    for (number, line) in text.lines().enumerate() {
        for word in words {
            if line.contains(word) {
                violations.push(format!("{name}:{}: `{word}`", number + 1));
            }
        }
    }
    violations
}

/// The sections that a text cites, such as `3.6.2` for `§3.6.2`.
fn sections(text: &str) -> BTreeSet<String> {
    text.split('§')
        .skip(1)
        .map(|rest| {
            let end = rest.find(|c: char| !(c.is_ascii_digit() || c == '.')).unwrap_or(rest.len());
            rest[..end].trim_end_matches('.').to_owned()
        })
        .filter(|section| !section.is_empty())
        .collect()
}

#[test]
fn no_file_is_too_long() {
    check_all(files_are_short);
}

#[test]
fn no_function_is_too_long() {
    check_all(
        |name, text| {
            if is_test_code(name) { Vec::new() } else { functions_are_short(name, without_tests(text)) }
        },
    );
}

#[test]
fn every_select_is_biased() {
    check_all(selects_are_biased);
}

#[test]
fn no_module_uses_a_higher_layer() {
    check_all(dependencies_follow_layers);
}

#[test]
fn no_imports_form_a_cycle() {
    for folder in CRATES {
        let mut files = BTreeMap::new();
        for (name, text) in sources() {
            if let Some(file) = name.strip_prefix(&format!("{folder}/src/")).filter(|_| !is_test_code(&name))
            {
                files.insert(file.to_owned(), without_tests(&text).to_owned());
            }
        }
        let cycles = import_cycles::find(&files);
        assert!(cycles.is_empty(), "{folder} has an import cycle:\n{}\n", cycles.join("\n"));
    }
}

#[test]
fn no_work_is_left_undone() {
    check_all(leftovers);
}

#[test]
fn the_map_lists_every_cited_section() {
    let map = fs::read_to_string(root().join("docs/raft-map.md")).expect("docs/raft-map.md");
    let mapped = sections(&map);
    check_all(|name, text| {
        sections(text)
            .difference(&mapped)
            .map(|section| format!("{name}: cites §{section}, which docs/raft-map.md does not list"))
            .collect()
    });
}

#[test]
fn the_map_names_only_existing_files() {
    let map = fs::read_to_string(root().join("docs/raft-map.md")).expect("docs/raft-map.md");
    let missing: Vec<&str> = map
        .split('`')
        .skip(1)
        .step_by(2)
        .filter(|word| CRATES.iter().any(|name| word.starts_with(&format!("{name}/"))))
        .map(|word| word.split("::").next().unwrap_or(word))
        .filter(|path| !root().join(path).exists())
        .collect();
    assert!(missing.is_empty(), "docs/raft-map.md names files that do not exist: {missing:?}");
}

#[test]
fn the_book_lists_exactly_the_existing_pages() {
    let docs = root().join("docs");
    let summary = fs::read_to_string(docs.join("SUMMARY.md")).expect("docs/SUMMARY.md");
    let listed: BTreeSet<String> = summary
        .split("](")
        .skip(1)
        .filter_map(|rest| rest.split(')').next())
        .map(|link| link.trim_start_matches("./").to_owned())
        .filter(|link| !link.is_empty())
        .collect();
    let mut pages = BTreeSet::new();
    for dir in ["", "adr"] {
        for entry in fs::read_dir(docs.join(dir)).expect("a folder of docs").flatten() {
            let name = entry.file_name().into_string().expect("a plain name");
            if name.ends_with(".md") && name != "SUMMARY.md" {
                pages.insert(if dir.is_empty() { name } else { format!("{dir}/{name}") });
            }
        }
    }
    assert_eq!(listed, pages, "left: in SUMMARY.md; right: in docs/");
}

/// The README contains copies of example programs, so that they are known to compile.
#[test]
fn the_readme_shows_the_current_examples() {
    let readme = fs::read_to_string(root().join("README.md")).expect("README.md");
    for path in ["kv/examples/hello.rs", "raft/examples/counter.rs"] {
        let example = fs::read_to_string(root().join(path)).expect("the example");
        let (_, program) = example.split_once("\n\n").expect("documentation first");
        assert!(readme.contains(&format!("```rust\n{program}```")), "copy {path} into README.md");
    }
}

/// Finds tracked files below `target` directories. Builds and test runs write there.
fn tracked_build_output(tracked: &str) -> Vec<String> {
    let below_target = |path: &&str| path.split('/').rev().skip(1).any(|directory| directory == "target");
    tracked.lines().filter(below_target).map(|path| format!("{path}: tracked, below a target/")).collect()
}

#[test]
fn nothing_below_a_target_directory_is_tracked() {
    let output = Command::new("git").args(["ls-files"]).current_dir(root()).output();
    // Skip this check in an unpacked source archive, which is not a git repository.
    let Some(output) = output.ok().filter(|output| output.status.success()) else { return };
    let violations = tracked_build_output(&String::from_utf8_lossy(&output.stdout));
    assert!(violations.is_empty(), "\n{}\n", violations.join("\n"));
}

/// Every dependency comes from crates.io, and has a licence that `deny.toml` allows.
#[test]
fn dependencies_are_allowed() {
    let deny = fs::read_to_string(root().join("deny.toml")).expect("deny.toml");
    let deny: toml::Table = deny.parse().expect("deny.toml is TOML");
    let allowed: BTreeSet<String> = deny["licenses"]["allow"]
        .as_array()
        .expect("a list")
        .iter()
        .map(|l| l.as_str().expect("a string").to_owned())
        .collect();
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version", "1", "--locked"])
        .current_dir(root())
        .output()
        .expect("cargo metadata runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let mut violations = Vec::new();
    for package in metadata["packages"].as_array().expect("a list") {
        let name = package["name"].as_str().unwrap_or_default();
        match package["source"].as_str() {
            None => continue,
            Some(source) if source.starts_with("registry+https://github.com/rust-lang/crates.io-index") => {}
            Some(source) => violations.push(format!("{name} comes from {source}")),
        }
        let license = package["license"].as_str().unwrap_or_default();
        if !license_is_allowed(license, &allowed) {
            violations.push(format!("{name}: licence `{license}` is not allowed by deny.toml"));
        }
    }
    assert!(violations.is_empty(), "\n{}\n", violations.join("\n"));
}

/// Whether the allowed licences satisfy an SPDX expression.
fn license_is_allowed(expression: &str, allowed: &BTreeSet<String>) -> bool {
    let flat = expression.replace(['(', ')'], " ").replace('/', " OR ");
    flat.split(" OR ").any(|choice| {
        let mut parts = choice.split(" AND ").map(str::trim).filter(|part| !part.is_empty()).peekable();
        parts.peek().is_some() && parts.all(|part| allowed.contains(part))
    })
}

/// Shows that each rule finds violations.
mod rules_find {
    use super::*;

    #[test]
    fn long_files_and_long_functions() {
        assert!(!files_are_short("a.rs", &"x\n".repeat(FILE_LINES_MAX + 1)).is_empty());
        assert!(files_are_short("a.rs", &"x\n".repeat(FILE_LINES_MAX)).is_empty());
        let long = format!("    pub fn f() {{\n{}    }}\n", "        x;\n".repeat(FUNCTION_LINES_MAX));
        assert!(!functions_are_short("a.rs", &long).is_empty());
        let short = format!("    pub fn f() {{\n{}    }}\n", "        x;\n".repeat(FUNCTION_LINES_MAX - 2));
        assert!(functions_are_short("a.rs", &short).is_empty());
    }

    #[test]
    fn unbiased_selects() {
        let unbiased = format!("tokio::{}\n    a = b => {{}}\n}}", "select! {");
        assert!(!selects_are_biased("a.rs", &unbiased).is_empty());
        let biased = format!("tokio::{}\n    biased;\n    a = b => {{}}\n}}", "select! {");
        assert!(selects_are_biased("a.rs", &biased).is_empty());
    }

    #[test]
    fn forbidden_dependencies() {
        assert!(!dependencies_follow_layers("raft/src/core/a.rs", "use tokio::sync;").is_empty());
        assert!(!dependencies_follow_layers("raft/src/wal/a.rs", "use crate::transport::X;").is_empty());
        assert!(!dependencies_follow_layers("kv/src/server/a.rs", "let db = sled::open(p);").is_empty());
        assert!(dependencies_follow_layers("kv/src/store/sled.rs", "let db = sled::open(p);").is_empty());
        assert!(dependencies_follow_layers("raft/src/core/a.rs", "// as tokio does").is_empty());
    }

    #[test]
    fn build_output() {
        assert_eq!(
            tracked_build_output("sim/target/sim-failures/7.html\nsim/src/target.rs\ntarget/a").len(),
            2
        );
    }

    #[test]
    fn leftovers_sections_and_licences() {
        assert!(!leftovers("a.rs", concat!("// TO", "DO later")).is_empty());
        assert_eq!(sections("see §3.6.2. and §4, §"), BTreeSet::from(["3.6.2".to_owned(), "4".to_owned()]));
        let allowed = BTreeSet::from(["MIT".to_owned()]);
        assert!(license_is_allowed("GPL-3.0 OR MIT", &allowed));
        assert!(!license_is_allowed("GPL-3.0 AND MIT", &allowed));
        assert!(!license_is_allowed("", &allowed));
    }
}
