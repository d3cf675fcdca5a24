//! Every link in a page leads to a file, and to a heading in it. So does every path of a page in code, messages and scripts.

use std::fs;
use std::path::{Path, PathBuf};

/// The lines outside code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    text.split("\n```").step_by(2).flat_map(str::lines)
}

/// The name by which a link refers to a heading.
fn anchor(heading: &str) -> String {
    let is_kept = |c: &char| c.is_alphanumeric() || " -_".contains(*c);
    heading
        .trim_start_matches('#')
        .trim()
        .to_lowercase()
        .chars()
        .filter(is_kept)
        .collect::<String>()
        .replace(' ', "-")
}

/// The links of a page, except those to other sites.
pub(crate) fn local(text: &str) -> impl Iterator<Item = &str> {
    let links =
        prose(text).flat_map(|line| line.split("](").skip(1)).filter_map(|rest| rest.split(')').next());
    links.filter(|link| !link.contains("://"))
}

/// The file and the heading that a link in this page names. The heading may be empty.
pub(crate) fn target<'a>(page: &Path, link: &'a str) -> (PathBuf, &'a str) {
    let (file, heading) = link.split_once('#').unwrap_or((link, ""));
    (if file.is_empty() { page.to_owned() } else { page.with_file_name(file) }, heading)
}

fn exists(file: &Path, heading: &str) -> bool {
    let has_heading =
        |text: String| prose(&text).any(|line| line.starts_with('#') && anchor(line) == heading);
    file.exists() && (heading.is_empty() || fs::read_to_string(file).is_ok_and(has_heading))
}

pub(super) fn broken(page: &Path, text: &str) -> Vec<String> {
    let is_broken = |link: &&str| {
        let (file, heading) = target(page, link);
        !exists(&file, heading)
    };
    local(text)
        .filter(is_broken)
        .map(|link| format!("{}: the link to {link} is broken", page.display()))
        .collect()
}

/// Finds paths of pages that do not exist, in any kind of text. A path counts from its `docs/` or `sim/` on.
pub(super) fn missing_pages(root: &Path, name: &str, text: &str) -> Vec<String> {
    let lines = text.lines().filter(|line| line.contains(".md"));
    let words = lines.flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && !"/._-#".contains(c)));
    let mut found = Vec::new();
    // The rest of a URL begins with two slashes.
    for word in words.filter(|word| word.contains(".md") && !word.starts_with("//")) {
        let Some(start) = word.find("docs/").or(word.find("sim/")) else { continue };
        let path = word[start..].trim_end_matches('.');
        let (file, heading) = path.split_once('#').unwrap_or((path, ""));
        if !exists(&root.join(file), heading) {
            found.push(format!("{name}: names {path}, which does not exist"));
        }
    }
    found
}
