//! Finds the test functions in the source, whether any build contains them or not.

use std::path::PathBuf;

use crate::shell::{Result, Run, between, command, root};
use crate::tier::Tier;

/// Tests copy these files into crates of their own, and run them there.
const INPUTS: [&str; 2] = ["sim/tests/tutorial/outbox.rs", "sim/tests/tutorial/planted.rs"];
/// The tests in this file are the bodies of macros.
const MACROS: &str = "sim/engine/src/cli/test.rs";

pub(crate) struct Declared {
    pub(crate) package: PathBuf,
    pub(crate) file: String,
    pub(crate) function: String,
    pub(crate) ignored_until: Option<Tier>,
    /// Whether its file has a loop whose size depends on the tier.
    pub(crate) scales_with_tier: bool,
}

pub(crate) fn all() -> Result<Vec<Declared>> {
    let mut tests = Vec::new();
    for file in command("git ls-files --cached --others --exclude-standard *.rs").read()?.lines() {
        let path = root().join(file);
        if file == MACROS || INPUTS.contains(&file) || !path.exists() {
            continue;
        }
        let package = path.ancestors().find(|dir| dir.join("Cargo.toml").exists()).ok_or("no package")?;
        let text = std::fs::read_to_string(&path)?;
        // In two parts, so that this file does not match.
        let scales_with_tier = text.contains(concat!("testkit::", "cases("));
        for (function, ignored_until) in functions(&text) {
            tests.push(Declared {
                package: package.to_owned(),
                file: file.to_owned(),
                function: function.to_owned(),
                ignored_until,
                scales_with_tier,
            });
        }
    }
    Ok(tests)
}

/// The name and the tier of each test function in a file.
fn functions(text: &str) -> Vec<(&str, Option<Tier>)> {
    let mut found = Vec::new();
    let mut is_test = false;
    let mut ignored_until = None;
    for line in text.lines().map(str::trim).filter(|line| !line.starts_with("//")) {
        if let Some(attribute) = line.strip_prefix("#[") {
            let name = attribute.split([']', '(']).next().unwrap_or_default();
            is_test |= name == "test" || name.ends_with("::test");
            ignored_until = ignored_until.or(Tier::of_ignore_attribute(line));
        }
        if line.starts_with("raftkv_sim::test!") || line.starts_with("raftkv_sim::upgrade_test!") {
            found.push(("simulation", None));
        } else if is_test && let Some(function) = between(line, "fn ", '(') {
            found.push((function, ignored_until.take()));
            is_test = false;
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_each_kind_of_test_with_its_tier() {
        let lines = [
            "#[test]\n#[ignore = \"full tier\"]\nfn long() {}",
            "#[cfg(test)]\nfn helper() {}",
            "#[tokio::test(start_paused = true)]\n// fn old() {}\nasync fn waits() {}",
            "raftkv_sim::test!(Counter, |_| 1);",
        ];
        assert_eq!(
            functions(&lines.join("\n")),
            [("long", Some(Tier::Full)), ("waits", None), ("simulation", None)]
        );
    }
}
