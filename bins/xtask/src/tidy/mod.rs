//! Checks the rules that the compiler and clippy do not know.

mod import_cycles;
pub(crate) mod links;
mod source;
mod test_files;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use crate::shell::{Result, Run, command, root};

/// Texts by their path from the root.
type Files = BTreeMap<String, String>;

/// The tests of the rules contain what the rules search for.
const OWN_TESTS: &str = "bins/xtask/src/tidy/tests.rs";

pub(crate) fn run() -> Result {
    let root = root();
    let violations = [violations(&root)?, violations_in_tracked(&root, &tracked(&root)?)].concat();
    if violations.is_empty() { Ok(()) } else { Err(format!("\n{}", violations.join("\n")).into()) }
}

fn violations(root: &Path) -> Result<Vec<String>> {
    let read = |name: &str| fs::read_to_string(root.join(name)).map_err(|error| format!("{name}: {error}"));
    let crates = list(&read("Cargo.toml")?, "members");
    let mut sources = Files::new();
    for dir in crates.iter().map(String::as_str).chain(["fuzz"]) {
        collect(root, dir, "rs", &mut sources)?;
    }
    if sources.len() < 100 {
        return Err(format!("only {} source files are below {}", sources.len(), root.display()).into());
    }
    let rules = [
        source::files_are_short,
        source::functions_are_short,
        source::selects_are_biased,
        source::dependencies_follow_layers,
        source::removals_name_a_replacement,
        source::file_names_come_from_the_table,
        source::leftovers,
        source::only_listed_files_call_cargo,
    ];
    let mut found = Vec::new();
    sources.remove(OWN_TESTS);
    for (name, text) in &sources {
        found.extend(rules.iter().flat_map(|rule| rule(name, text)));
    }
    for dir in &crates {
        found.extend(cycles(dir, &sources));
        let undeclared = test_files::undeclared(dir, &read(&format!("{dir}/Cargo.toml"))?, &sources);
        // The files of a package that a test assembles are not this crate's.
        let is_own = |name: &&String| !root.join(name).with_file_name("Cargo.toml.in").exists();
        let advice = "never compiled; declare it as a module, or as a [[test]] in Cargo.toml";
        found.extend(undeclared.iter().filter(is_own).map(|name| format!("{name}: {advice}")));
    }
    found.extend(the_map_is_current(root, &read("docs/reference/raft-map.md")?, &crates, &sources));
    found.extend(the_manual_is_whole(root)?);
    found.extend(the_readme_shows_the_examples(&read("README.md")?, &sources));
    found.extend(dependencies_are_allowed(root, &read("deny.toml")?, &read("Cargo.lock")?)?);
    Ok(found)
}

/// Adds the files below `dir` that have this extension.
fn collect(root: &Path, dir: &str, extension: &str, files: &mut Files) -> Result {
    for entry in fs::read_dir(root.join(dir))? {
        let entry = entry?;
        let (path, name) = (entry.path(), format!("{dir}/{}", entry.file_name().display()));
        if path.is_dir() && !["target", "corpus", "generated"].iter().any(|name| path.ends_with(name)) {
            collect(root, &name, extension, files)?;
        } else if path.extension() == Some(extension.as_ref()) {
            files.insert(name, fs::read_to_string(path)?);
        }
    }
    Ok(())
}

/// The strings of a list in a TOML file.
fn list(toml: &str, key: &str) -> Vec<String> {
    let items = toml.split_once(&format!("\n{key} = [")).and_then(|(_, rest)| rest.split(']').next());
    items.unwrap_or_default().split('"').skip(1).step_by(2).map(str::to_owned).collect()
}

fn cycles(dir: &str, sources: &Files) -> Vec<String> {
    let (src, code) = (format!("{dir}/src/"), sources.iter().filter(|(name, _)| !source::is_test_code(name)));
    let own = code
        .filter_map(|(name, text)| Some((name.strip_prefix(&src)?.to_owned(), source::without_tests(text))));
    import_cycles::find(&own.collect())
        .iter()
        .map(|edge| format!("{dir}: in an import cycle, {edge}"))
        .collect()
}

/// The map lists every cited section of the dissertation, and names only files that exist.
fn the_map_is_current(root: &Path, map: &str, crates: &[String], sources: &Files) -> Vec<String> {
    let (mapped, mut found) = (source::sections(map), Vec::new());
    for (name, text) in sources {
        for section in source::sections(text).difference(&mapped) {
            found.push(format!("{name}: cites §{section}, which docs/reference/raft-map.md does not list"));
        }
    }
    let words = map.split('`').skip(1).step_by(2);
    let paths = words.filter(|word| crates.iter().any(|dir| word.starts_with(&format!("{dir}/"))));
    let missing = paths.filter_map(|word| word.split("::").next()).filter(|path| !root.join(path).exists());
    found.extend(
        missing.map(|path| format!("docs/reference/raft-map.md: names {path}, which does not exist")),
    );
    found
}

/// The summary lists every page, and no link is broken.
fn the_manual_is_whole(root: &Path) -> Result<Vec<String>> {
    let mut pages = Files::new();
    collect(root, "docs", "md", &mut pages)?;
    let summary = pages.get("docs/SUMMARY.md").ok_or("docs/SUMMARY.md is missing")?;
    let is_listed = |page: &str| page == "SUMMARY.md" || summary.contains(&format!("]({page})"));
    let unlisted = pages.keys().filter(|name| !is_listed(name.trim_start_matches("docs/")));
    let mut found: Vec<_> = unlisted.map(|name| format!("{name}: not in docs/SUMMARY.md")).collect();
    for entry in fs::read_dir(root)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.ends_with(".md") {
            pages.insert(name.clone(), fs::read_to_string(root.join(name))?);
        }
    }
    found.extend(pages.iter().flat_map(|(name, text)| links::broken(&root.join(name), text)));
    Ok(found)
}

/// The README contains copies of example programs, so that they are known to compile.
fn the_readme_shows_the_examples(readme: &str, sources: &Files) -> Vec<String> {
    let is_shown = |name: &str| {
        let example = sources.get(name).and_then(|text| text.split_once("\n\n"));
        example.is_some_and(|(_documentation, program)| readme.contains(&format!("```rust\n{program}```")))
    };
    let stale =
        ["kv/examples/hello.rs", "raft/examples/counter.rs"].into_iter().filter(|name| !is_shown(name));
    stale.map(|name| format!("README.md: copy {name} into it")).collect()
}

fn tracked(root: &Path) -> Result<String> {
    command("git ls-files").current_dir(root).read()
}

fn violations_in_tracked(root: &Path, tracked: &str) -> Vec<String> {
    let mut found = tracked_build_output(tracked);
    for name in tracked.lines().filter(|name| *name != OWN_TESTS && !root.join(name).is_symlink()) {
        // The others are images and data.
        let Ok(text) = fs::read_to_string(root.join(name)) else { continue };
        found.extend(links::missing_pages(root, name, &text));
        // `the_manual_is_whole` checks the pages in `docs/` and in the root.
        if name.ends_with(".md") && name.contains('/') && !name.starts_with("docs/") {
            found.extend(links::broken(&root.join(name), &text));
        }
    }
    found
}

/// Finds tracked files below `target` directories. Builds and test runs write there.
fn tracked_build_output(tracked: &str) -> Vec<String> {
    let below_target = |path: &&str| path.split('/').rev().skip(1).any(|directory| directory == "target");
    tracked.lines().filter(below_target).map(|path| format!("{path}: tracked, below a target/")).collect()
}

/// Every dependency comes from crates.io, and has a licence that `deny.toml` allows.
fn dependencies_are_allowed(root: &Path, deny: &str, lock: &str) -> Result<Vec<String>> {
    let sources = lock.lines().filter_map(|line| line.strip_prefix("source = "));
    let foreign =
        sources.filter(|source| *source != "\"registry+https://github.com/rust-lang/crates.io-index\"");
    let mut found: Vec<_> =
        foreign.map(|source| format!("Cargo.lock: a package comes from {source}")).collect();
    let mut tree = command("cargo tree --locked --workspace --all-features --target all --prefix none");
    let tree = tree.args(["--format", "{p}|{l}|"]).current_dir(root).read()?;
    let packages: BTreeMap<_, _> =
        tree.lines().filter_map(|line| line.rsplit_once('|')?.0.rsplit_once('|')).collect();
    if packages.len() < 100 {
        return Err(format!("`cargo tree` lists only {} packages", packages.len()).into());
    }
    let allowed = list(deny, "allow").into_iter().collect();
    for (package, license) in packages.iter().filter(|(_, license)| !license_is_allowed(license, &allowed)) {
        found.push(format!("{package}: licence `{license}` is not allowed by deny.toml"));
    }
    Ok(found)
}

/// Whether the allowed licences satisfy an SPDX expression.
fn license_is_allowed(expression: &str, allowed: &BTreeSet<String>) -> bool {
    let flat = expression.replace(['(', ')'], " ").replace('/', " OR ");
    flat.split(" OR ").any(|choice| {
        let mut parts = choice.split(" AND ").map(str::trim).filter(|part| !part.is_empty()).peekable();
        parts.peek().is_some() && parts.all(|part| allowed.contains(part))
    })
}
