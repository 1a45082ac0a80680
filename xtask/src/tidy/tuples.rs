//! Rejects new tuple assignments, `let (a, b) = (x, y);`: one binding a line is quicker to read.
//!
//! Each top-level directory has a ceiling for its old ones, so code may move within it.

use std::collections::BTreeMap;

use super::{File, Finding};

/// The tuple assignments that each directory may have; any other may have none. Never raise one.
const CEILINGS: &[(&str, usize)] = &[("crates", 1960), ("testing", 562), ("xtask", 8)];
/// How far a count may fall below its ceiling before the ceiling must follow.
const SLACK: usize = 50;

/// Finds directories whose count does not fit their ceiling. `files` must be the whole workspace.
pub fn check(files: &[File]) -> Vec<Finding> {
    check_against(CEILINGS, files)
}

fn check_against(ceilings: &[(&str, usize)], files: &[File]) -> Vec<Finding> {
    let mut counts = BTreeMap::new();
    for file in files.iter().filter(|file| file.is_rust()) {
        let directory = file.path.split('/').next().unwrap_or_default();
        *counts.entry(directory).or_default() += count_in(&file.text);
    }
    let judge = |(directory, count): (&str, usize)| {
        let listed = ceilings.iter().find(|(name, _)| *name == directory);
        let ceiling = listed.map_or(0, |(_, ceiling)| *ceiling);
        let advice = if count > ceiling {
            "give each binding of the new ones its own line (`git diff | grep '^+ *let ('`)"
        } else if count + SLACK < ceiling {
            "lower the ceiling"
        } else {
            return None;
        };
        let what = format!("{directory}/ has {count} tuple assignments, of {ceiling}: {advice}");
        Some(Finding { path: file!().into(), line: 1, what })
    };
    counts.into_iter().filter_map(judge).collect()
}

/// Searches formatted text instead of a syntax tree, which is slow and omits the bodies of macros.
fn count_in(text: &str) -> usize {
    let starts_line = |at: usize| {
        let before = text[..at].trim_end_matches(' ');
        before.is_empty() || before.ends_with('\n')
    };
    let statements = text.match_indices("let (").filter(|(at, _)| starts_line(*at));
    statements.filter(|(at, _)| assigns_tuple(&text[*at..])).count()
}

/// Whether the `let` at the start of `text` has a value in parentheses, and nothing after them.
fn assigns_tuple(text: &str) -> bool {
    let Some(end_of_pattern) = text.find(['=', ';']) else { return false };
    let value = text[end_of_pattern..].strip_prefix('=').map(str::trim_start);
    let rest = value.filter(|value| value.starts_with('(')).and_then(after_parentheses);
    rest.is_some_and(|rest| rest.starts_with(';'))
}

/// The text after the parenthesis that closes the one at its start.
fn after_parentheses(text: &str) -> Option<&str> {
    let mut depth = 0;
    for (at, parenthesis) in text.match_indices(['(', ')']) {
        depth += if parenthesis == "(" { 1 } else { -1 };
        if depth == 0 {
            return Some(&text[at + 1..]);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_tuple_that_is_built_to_be_taken_apart_counts() {
        for (text, count) in [
            ("let (a, b) = (x, y);", 1),
            ("{\n    let (mut a, (b, c)) =\n        (f(x), g());\n}", 1),
            ("let (a, b): (u8, u8) = (1, 2);", 1),
            ("let (a, b) = pair();", 0),
            ("let (a, b) = (0..9).partition(is_even);", 0),
            ("let (Some(a), Some(b)) = (x, y) else { return };", 0),
            ("if let (1, 2) = (x, y) {}", 0),
            ("let (a, b);\nc = (x, y);", 0),
            ("// let (a, b) = (x, y);", 0),
        ] {
            assert_eq!(count_in(text), count, "{text}");
        }
    }

    #[test]
    fn a_directory_must_stay_at_its_ceiling_or_a_little_below() {
        let file = |path: &str| File { path: path.into(), text: "let (a, b) = (x, y);".into() };
        let files = [file("crates/a/lib.rs"), file("crates/b/lib.rs")];
        for (ceiling, findings) in [(1, 1), (2, 0), (2 + SLACK, 0), (3 + SLACK, 1)] {
            assert_eq!(check_against(&[("crates", ceiling)], &files).len(), findings, "{ceiling}");
        }
        assert_eq!(check_against(&[], &files).len(), 1);
    }
}
