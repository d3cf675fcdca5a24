//! Finds import cycles between the files of a crate.
//!
//! A child may use its parent (`super::Raft`) and the parent its children: they are one module. If a file re-exports a
//! name with `pub use`, its importers depend only on the file that defines the name.

use std::collections::{BTreeMap, BTreeSet};

/// The path of a module or item, without `crate`.
type Path = Vec<String>;

/// The paths that one file imports, and the names that it re-exports.
#[derive(Default)]
struct Imports {
    uses: Vec<Path>,
    exports: BTreeMap<String, Path>,
}

/// The imports that are part of a cycle, given the source files of one crate by their path below `src/`.
pub(crate) fn find(files: &BTreeMap<String, String>) -> Vec<String> {
    let modules: BTreeSet<Path> = files.keys().map(|name| module(name)).collect();
    let crate_imports: BTreeMap<Path, Imports> =
        files.iter().map(|(name, text)| (module(name), imports(&module(name), text, &modules))).collect();
    let mut edges: BTreeSet<(&Path, &Path)> = BTreeSet::new();
    for (from, imports) in &crate_imports {
        let targets = imports.uses.iter().filter_map(|path| defining_file(path, &crate_imports));
        edges
            .extend(targets.filter(|to| !from.starts_with(to) && !to.starts_with(from)).map(|to| (from, to)));
    }
    // An import is in no cycle if the imported file imports nothing, or if nothing imports the importing file.
    loop {
        let (importers, imported): (BTreeSet<_>, BTreeSet<_>) = edges.iter().copied().unzip();
        let before = edges.len();
        edges.retain(|(from, to)| importers.contains(to) && imported.contains(from));
        if edges.len() == before {
            return edges.iter().map(|(a, b)| format!("{} imports {}", a.join("::"), b.join("::"))).collect();
        }
    }
}

fn module(file: &str) -> Path {
    let name = file.trim_end_matches(".rs").trim_end_matches("/mod");
    name.split('/').filter(|part| *part != "lib").map(str::to_owned).collect()
}

/// The file that defines the item at `path`.
fn defining_file<'a>(path: &[String], files: &'a BTreeMap<Path, Imports>) -> Option<&'a Path> {
    let (length, (module, imports)) =
        (0..=path.len()).rev().find_map(|length| Some((length, files.get_key_value(&path[..length])?)))?;
    match path.get(length).and_then(|name| imports.exports.get(name)) {
        Some(origin) if origin != path => defining_file(&[origin, &path[length + 1..]].concat(), files),
        _ => Some(module),
    }
}

fn imports(module: &Path, text: &str, modules: &BTreeSet<Path>) -> Imports {
    let mut imports = Imports::default();
    let mut lines = text.lines().map(|line| line.split("//").next().unwrap_or_default().trim());
    while let Some(line) = lines.next() {
        let Some((visibility, tree)) = line.split_once("use ").filter(|(before, _)| is_visibility(before))
        else {
            let paths = line.split(|c: char| !(c.is_alphanumeric() || "_:".contains(c)));
            let paths = paths
                .filter(|path| ["crate::", "self::", "super::"].iter().any(|start| path.starts_with(start)));
            imports.uses.extend(paths.filter_map(|path| absolute(module, path, modules)));
            continue;
        };
        let mut tree = tree.to_owned();
        while !tree.ends_with(';') {
            tree += lines.next().unwrap_or(";");
        }
        let mut paths = Vec::new();
        flatten("", tree.trim_end_matches(';'), &mut paths);
        for path in paths.iter().filter_map(|path| absolute(module, path, modules)) {
            match path.last() {
                Some(name) if !visibility.is_empty() => {
                    imports.exports.insert(name.clone(), path);
                }
                _ => imports.uses.push(path),
            }
        }
    }
    imports
}

fn is_visibility(text: &str) -> bool {
    text.is_empty() || text == "pub " || (text.starts_with("pub(") && text.ends_with(") "))
}

/// The paths of a `use` tree: `a::{b, c::d}` has `a::b` and `a::c::d`.
fn flatten(prefix: &str, tree: &str, paths: &mut Vec<String>) {
    let Some((start, group)) = tree.split_once('{') else {
        let path = tree.split(" as ").next().unwrap_or_default().trim();
        return paths.push(format!("{prefix}{path}"));
    };
    let (prefix, mut depth) = (format!("{prefix}{}", start.trim()), 0);
    let group = group.trim_end().trim_end_matches('}');
    let parts = group.split(|c| {
        depth += i32::from(c == '{') - i32::from(c == '}');
        c == ',' && depth == 0
    });
    parts.filter(|part| !part.trim().is_empty()).for_each(|part| flatten(&prefix, part, paths));
}

/// `None` if the path leads to another crate.
fn absolute(module: &Path, path: &str, modules: &BTreeSet<Path>) -> Option<Path> {
    let mut parts: Vec<String> = path.split("::").map(str::to_owned).collect();
    let mut base = module.clone();
    match parts[0].as_str() {
        "crate" => base.clear(),
        "self" => {}
        "super" => drop(base.pop()),
        child => {
            base.push(child.to_owned());
            return modules.contains(&base).then(|| [base, parts.split_off(1)].concat());
        }
    }
    while parts.get(1).is_some_and(|part| part == "super") {
        parts.remove(1);
        base.pop();
    }
    Some([base, parts.split_off(1)].concat())
}

#[test]
fn finds_cycles_but_ignores_parents_and_reexports() {
    let cycles = |files: &[(&str, &str)]| {
        find(&files.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect())
    };
    let parent = ("a/mod.rs", "pub use b::{B, C as D};\nuse c::E;");
    assert_eq!(
        cycles(&[parent, ("a/b.rs", "use super::{A, c::E};"), ("a/c.rs", "use crate::a::A;")]),
        [""; 0]
    );
    let found = cycles(&[parent, ("a/b.rs", "use super::{A, c::E};"), ("a/c.rs", "let x = crate::a::B;")]);
    assert_eq!(found, ["a::b imports a::c", "a::c imports a::b"]);
}
