//! Every link between the pages of the manual leads to a file, and to a heading in it.

use std::fs;
use std::path::Path;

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

pub(super) fn broken(page: &Path, text: &str) -> Vec<String> {
    let links =
        prose(text).flat_map(|line| line.split("](").skip(1)).filter_map(|rest| rest.split(')').next());
    let is_broken = |link: &&str| {
        let (file, heading) = link.split_once('#').unwrap_or((link, ""));
        let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
        let has_heading =
            |text: String| prose(&text).any(|line| line.starts_with('#') && anchor(line) == heading);
        !target.exists() || !(heading.is_empty() || fs::read_to_string(target).is_ok_and(has_heading))
    };
    let local = links.filter(|link| !link.contains("://"));
    local.filter(is_broken).map(|link| format!("{}: the link to {link} is broken", page.display())).collect()
}
