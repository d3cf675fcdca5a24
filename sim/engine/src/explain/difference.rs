//! Says how two values differ, without printing what they have in common.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

/// Further fields that differ are only counted.
const FIELDS_MAX: usize = 5;
/// So many characters of a long text are shown on each side of its first difference.
const CONTEXT_CHARS: usize = 24;

/// The fields in which `found` differs from `expected`, as `path: found instead of expected`.
pub fn difference(found: &impl Debug, expected: &impl Debug) -> String {
    let mut found_leaves = leaves(found);
    let mut expected_leaves = leaves(expected);
    if found_leaves == expected_leaves {
        // Only the name of a variant can differ.
        found_leaves = [(String::new(), format!("{found:?}"))].into();
        expected_leaves = [(String::new(), format!("{expected:?}"))].into();
    }
    describe(&found_leaves, &expected_leaves)
}

fn describe(found: &BTreeMap<String, String>, expected: &BTreeMap<String, String>) -> String {
    let paths: BTreeSet<&String> = found.keys().chain(expected.keys()).collect();
    let differs = |path: &&String| match (found.get(*path), expected.get(*path)) {
        // The other side has a struct there, whose fields are listed.
        (Some(only), None) | (None, Some(only)) => only != "None",
        (found, expected) => found != expected,
    };
    let differing: Vec<_> = paths.into_iter().filter(differs).collect();
    let of_field = |path: &&String| {
        let [found, expected] =
            [found, expected].map(|side| side.get(*path).map_or("nothing", String::as_str));
        let same = found.chars().zip(expected.chars()).take_while(|(a, b)| a == b).count();
        let name = match path.as_str() {
            "" if differing.len() == 1 => String::new(),
            "" => "the outermost value: ".to_owned(),
            path => format!("{path}: "),
        };
        format!("{name}{} instead of {}", around(found, same), around(expected, same))
    };
    let mut parts: Vec<String> = differing.iter().take(FIELDS_MAX).map(of_field).collect();
    if differing.len() > FIELDS_MAX {
        parts.push(format!("{} more fields", differing.len() - FIELDS_MAX));
    }
    parts.join("; ")
}

/// The plain values in the `Debug` output, by the names that lead to them. The items of a list or a set are joined.
fn leaves(value: &impl Debug) -> BTreeMap<String, String> {
    let mut leaves: BTreeMap<String, String> = BTreeMap::new();
    let mut path: Vec<Option<String>> = Vec::new();
    for line in format!("{value:#?}").lines().map(|line| line.trim().trim_end_matches(',')) {
        let (name, rest) = split_name(line);
        if line.starts_with(['}', ']', ')']) {
            path.pop();
        } else if line.ends_with(['{', '[', '(']) {
            path.push(name.map(str::to_owned));
        } else {
            let names: Vec<&str> = path.iter().flatten().map(String::as_str).chain(name).collect();
            let leaf = leaves.entry(names.join(".")).or_default();
            *leaf += if leaf.is_empty() { "" } else { ", " };
            *leaf += rest;
        }
    }
    leaves
}

/// Divides `name: value`. A text may contain the same characters.
fn split_name(line: &str) -> (Option<&str>, &str) {
    match line.split_once(": ") {
        Some((name, rest)) if !name.contains('"') => (Some(name), rest),
        _ => (None, line),
    }
}

/// The part of a text around the character `at`.
fn around(text: &str, at: usize) -> String {
    let begin = at.saturating_sub(CONTEXT_CHARS);
    let end = at + CONTEXT_CHARS;
    let part: String = text.chars().take(end).skip(begin).collect();
    let dots = |is_cut| if is_cut { "…" } else { "" };
    format!("{}{part}{}", dots(begin > 0), dots(text.chars().count() > end))
}

#[cfg(test)]
mod tests {
    use raft::core::{Configuration, NodeId};

    use super::*;

    #[test]
    fn only_the_fields_that_differ_are_named() {
        let before = Configuration::of_voters([1, 2, 3].map(NodeId));
        let after = Configuration { removed: [NodeId(7)].into(), ..before.clone() };
        let text = difference(&after, &before);
        assert!(text.starts_with("removed: ") && text.contains('7') && !text.contains("voters"), "{text}");
    }

    #[test]
    fn another_variant_with_the_same_content_is_named() {
        assert_eq!(difference(&Ok::<u8, u8>(1), &Err::<u8, u8>(1)), "Ok(1) instead of Err(1)");
    }

    #[test]
    fn a_long_text_is_shown_where_it_differs() {
        let with = |middle: &str| format!("{}{middle}{}", "a".repeat(10_000), "z".repeat(10_000));
        let text = difference(&with("X"), &with("Y"));
        assert!(text.len() < 150 && text.contains("aXz") && text.contains("aYz"), "{text}");
    }
}
