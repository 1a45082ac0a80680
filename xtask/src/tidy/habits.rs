//! Lets the number of two habits only fall: tuple assignments, and combinators that hide an `if`.
//!
//! Each top-level directory has a ceiling for its old ones, so code may move within it.

use std::collections::BTreeMap;

use super::{File, Finding};

/// A way of writing that new code avoids.
struct Habit {
    name: &'static str,
    cure: &'static str,
    count_in: fn(&str) -> usize,
    /// How many each directory may have; any other may have none. Never raise one.
    ceilings: &'static [(&'static str, usize)],
}

const TUPLES: Habit = Habit {
    name: "tuple assignments",
    cure: "give each binding of the new ones its own line (`git diff | grep '^+ *let ('`)",
    count_in: tuples_in,
    ceilings: &[("crates", 1909), ("testing", 562), ("xtask", 8)],
};

const HIDDEN_IFS: Habit = Habit {
    name: "combinators that stand for an `if`",
    cure: "write `if` for the new ones: `then`, `then_some`, and a `filter` that ignores its item",
    count_in: hidden_ifs_in,
    ceilings: &[("crates", 1209), ("testing", 237), ("xtask", 12)],
};

/// How far a count may fall below its ceiling before the ceiling must follow.
const SLACK: usize = 50;

/// Finds directories whose counts do not fit their ceilings. `files` must be the whole workspace.
pub fn check(files: &[File]) -> Vec<Finding> {
    [TUPLES, HIDDEN_IFS].iter().flat_map(|habit| habit.check(files)).collect()
}

impl Habit {
    fn check(&self, files: &[File]) -> Vec<Finding> {
        let mut counts = BTreeMap::new();
        // This file quotes the habits.
        for file in files.iter().filter(|file| file.is_rust() && file.path != file!()) {
            let directory = file.path.split('/').next().unwrap_or_default();
            *counts.entry(directory).or_default() += (self.count_in)(&file.text);
        }
        let mut findings = Vec::new();
        for (directory, count) in counts {
            findings.extend(self.judge(directory, count));
        }
        findings
    }

    fn judge(&self, directory: &str, count: usize) -> Option<Finding> {
        let listed = self.ceilings.iter().find(|(name, _)| *name == directory);
        let ceiling = listed.map_or(0, |(_, ceiling)| *ceiling);
        let advice = if count > ceiling {
            self.cure
        } else if count + SLACK < ceiling {
            "lower the ceiling"
        } else {
            return None;
        };
        let what = format!("{directory}/ has {count} {}, of {ceiling}: {advice}", self.name);
        Some(Finding { path: file!().into(), line: 1, what })
    }
}

fn hidden_ifs_in(text: &str) -> usize {
    let calls = [".then(", ".then_some(", ".filter(|_|", ".filter(move |_|"];
    calls.iter().map(|call| text.matches(call).count()).sum()
}

/// Searches formatted text instead of a syntax tree, which is slow and omits the bodies of macros.
fn tuples_in(text: &str) -> usize {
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
            assert_eq!(tuples_in(text), count, "{text}");
        }
    }

    #[test]
    fn only_a_combinator_whose_condition_is_not_about_its_item_counts() {
        for (text, count) in [
            ("is_new.then(|| a).or(is_old.then_some(b))", 2),
            ("disks.iter().filter(|_| is_wanted)", 1),
            ("disks.iter().filter(|disk| disk.is_wanted)", 0),
            ("found.and_then(open)", 0),
        ] {
            assert_eq!(hidden_ifs_in(text), count, "{text}");
        }
    }

    #[test]
    fn a_directory_must_stay_at_its_ceiling_or_a_little_below() {
        let habit = Habit { ceilings: &[("crates", 2 + SLACK)], ..TUPLES };
        for (count, findings) in [(1, 1), (2, 0), (2 + SLACK, 0), (3 + SLACK, 1)] {
            let text = "let (a, b) = (x, y);\n".repeat(count);
            let files = [File { path: "crates/a/lib.rs".into(), text }];
            assert_eq!(habit.check(&files).len(), findings, "{count}");
        }
        assert!(habit.judge("fuzz", 1).is_some());
    }
}
