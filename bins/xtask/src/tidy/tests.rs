//! Each rule finds violations.

use super::source::*;
use super::*;

#[test]
fn only_test_modules_are_left_out() {
    let text = "#[cfg(test)]\nmod tests;\nuse a;\n#[cfg(test)]\npub(crate) mod b {\n    fn c() {\n    }\n}\nuse d;\n";
    assert_eq!(without_tests(text), "\nmod tests;\nuse a;\n\n\n\n\n\nuse d;\n");
}

#[test]
fn missing_files_and_headings() {
    let text = "[1](CONTRIBUTING.md#contributing) [2](#other) [3](b.md)\n```\n[4](c.md)\n```\n";
    let found = links::broken(&root().join("README.md"), text);
    assert!(matches!(&found[..], [a, b] if a.contains("#other") && b.contains("b.md")), "{found:?}");
}

#[test]
fn pages_that_code_names() {
    let found = |text| links::missing_pages(&root(), "a.rs", text).len();
    assert_eq!(found("See docs/SUMMARY.md#summary. `../sim/README.md`, https://example.com/docs/a.md"), 0);
    assert_eq!(found("(docs/a/b.md), \"$root/docs/SUMMARY.md#other\" and sim/a.md."), 3);
}

#[test]
fn tests_that_nothing_compiles() {
    let manifest = "autotests = false\n[[test]]\nname = \"all\"\npath = \"tests/main.rs\"\n\n[[test]]\nname = \"apart\"\n";
    let files = [
        (
            "a/tests/main.rs",
            "mod one;\n// mod forgotten;\n#[path = \"../tests/two/far.rs\"]\npub(crate) mod near;",
        ),
        ("a/tests/one.rs", "mod child;\nconst TEXT: &str = include_str!(\"text.rs\");"),
        ("a/tests/one/child/mod.rs", ""),
        ("a/tests/one/orphan.rs", ""),
        ("a/tests/two/far.rs", ""),
        ("a/tests/text.rs", ""),
        ("a/tests/apart/main.rs", ""),
        ("a/tests/forgotten.rs", "mod one;"),
    ];
    let files = files.map(|(name, text)| (name.to_owned(), text.to_owned())).into();
    assert_eq!(
        test_files::undeclared("a", manifest, &files),
        ["a/tests/forgotten.rs", "a/tests/one/orphan.rs"]
    );
    assert_eq!(test_files::undeclared("a", "", &files), ["a/tests/one/orphan.rs"]);
}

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
fn removals_outside_their_module() {
    let found = |name, text| removals_name_a_replacement(name, text).len();
    assert_eq!(found("kv/src/store/a.rs", "disk.remove_file(&p)?;\npaths.map(std::fs::remove_dir_all);"), 2);
    assert_eq!(found("kv/src/store/a.rs", "remove::file(disk, &p, by)?; // not remove_file"), 0);
    assert_eq!(found("raft/src/datadir/remove.rs", "disk.remove_file(path)"), 0);
}

#[test]
fn file_names_outside_their_table() {
    let found = |name, text| source::file_names_come_from_the_table(name, text).len();
    assert_eq!(found("kv/src/a.rs", "dir.join(\"NEW\");\nnames.join(\", \");\ndir.join(datadir::LOGS);"), 1);
    assert_eq!(found("bins/src/a.rs", "dir.join(\"man\");\ndir.join(\"logs\");"), 1);
}

#[test]
fn build_output() {
    assert_eq!(tracked_build_output("sim/target/sim-failures/7.html\nsim/src/target.rs\ntarget/a").len(), 2);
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
