//! Every link between the pages of the manual leads to a file, and to a heading in it.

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

fn broken_links(page: &Path) -> Vec<String> {
    let text = fs::read_to_string(page).unwrap();
    let links =
        prose(&text).flat_map(|line| line.split("](").skip(1)).filter_map(|rest| rest.split(')').next());
    let is_broken = |link: &&str| {
        let (file, heading) = link.split_once('#').unwrap_or((link, ""));
        let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
        let has_heading =
            |text: String| prose(&text).any(|line| line.starts_with('#') && anchor(line) == heading);
        !target.exists() || !(heading.is_empty() || fs::read_to_string(target).is_ok_and(has_heading))
    };
    let local = links.filter(|link| !link.contains("://"));
    local.filter(is_broken).map(|link| format!("{}: {link}", page.display())).collect()
}

#[test]
fn no_link_is_broken() {
    let files =
        ["", "docs", "docs/adr"].into_iter().flat_map(|dir| fs::read_dir(super::root().join(dir)).unwrap());
    let pages =
        files.map(|entry| entry.unwrap().path()).filter(|path| path.extension() == Some("md".as_ref()));
    let broken: Vec<String> = pages.flat_map(|page: PathBuf| broken_links(&page)).collect();
    assert!(broken.is_empty(), "\n{}\n", broken.join("\n"));
}

#[test]
fn missing_files_and_headings_are_found() {
    let dir = tempfile::tempdir().unwrap();
    let page = dir.path().join("a.md");
    fs::write(&page, "# From `x`\n[1](a.md#from-x) [2](#other) [3](b.md)\n```\n[4](c.md)\n```\n").unwrap();
    assert_eq!(broken_links(&page), ["#other", "b.md"].map(|link| format!("{}: {link}", page.display())));
}
