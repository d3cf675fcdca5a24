//! Finds files in a crate's `tests/` that nothing compiles. Cargo does not warn of them, and their tests never run.

use std::collections::BTreeSet;

use super::Files;

/// The Rust files below `dir/tests` that no test target reaches through its modules.
pub(super) fn undeclared(dir: &str, manifest: &str, sources: &Files) -> Vec<String> {
    let tests = format!("{dir}/tests/");
    let own = || sources.keys().filter(|name| name.starts_with(&tests));
    let mut roots = Vec::new();
    for section in manifest.split("\n[").filter(|section| section.starts_with("[test]]")) {
        match (quoted(section, "\npath = "), quoted(section, "\nname = ").unwrap_or_default()) {
            (Some(path), _) => roots.push(format!("{dir}/{path}")),
            (None, name) => roots.extend([format!("{tests}{name}.rs"), format!("{tests}{name}/main.rs")]),
        }
    }
    if !manifest.contains("autotests = false") {
        let is_found_by_cargo =
            |name: &&String| !name[tests.len()..].trim_end_matches("/main.rs").contains('/');
        roots.extend(own().filter(is_found_by_cargo).cloned());
    }
    let mut reached = BTreeSet::new();
    roots.iter().for_each(|file| reach(file, parent(file), sources, &mut reached));
    own().filter(|name| !reached.contains(*name)).cloned().collect()
}

/// Adds a file and what it declares. The files of its modules are in `modules`.
fn reach(file: &str, modules: &str, sources: &Files, reached: &mut BTreeSet<String>) {
    let Some(text) = sources.get(file) else { return };
    reached.insert(file.to_owned());
    let mut path = None;
    for line in text.lines().map(str::trim).filter(|line| !line.starts_with("//")) {
        reached.extend(quoted(line, "include_str!(").map(|included| join(parent(file), included)));
        path = quoted(line, "#[path = ").or(path);
        let declaration = line.strip_suffix(';').and_then(|line| line.split_once("mod "));
        let Some((_, name)) =
            declaration.filter(|(before, _)| before.is_empty() || before.starts_with("pub"))
        else {
            continue;
        };
        if let Some(child) = path.take().map(|path| join(parent(file), path)) {
            reach(&child, parent(&child), sources, reached);
        } else {
            let dir = format!("{modules}/{name}");
            reach(&format!("{dir}.rs"), &dir, sources, reached);
            reach(&format!("{dir}/mod.rs"), &dir, sources, reached);
        }
    }
}

/// The string literal that follows `start`.
fn quoted<'a>(text: &'a str, start: &str) -> Option<&'a str> {
    text.split_once(start)?.1.strip_prefix('"')?.split('"').next()
}

fn parent(file: &str) -> &str {
    file.rsplit_once('/').map_or("", |(dir, _)| dir)
}

fn join(dir: &str, relative: &str) -> String {
    match relative.strip_prefix("../") {
        Some(rest) => join(parent(dir), rest),
        None => format!("{dir}/{relative}").trim_start_matches('/').to_owned(),
    }
}
