//! Rejects retired terms and references to old finding numbers in identifiers, comments and
//! documents. String literals, code spans and code blocks are exempt: they hold released names.

use std::collections::BTreeSet;
use std::ops::Range;

use super::{File, Finding};

/// Retired terms that have no other meaning here, with their replacements.
const RETIRED: &[(&str, &str)] = &[
    ("pulse", "heartbeat"),
    ("pulsing", "heartbeat"),
    ("life mark", "liveness lock"),
    ("last word", "exit record"),
    ("grain", "block"),
    ("locker", "lock owner"),
    ("frontier", "initialised limit"),
    ("compound", "running transaction"),
    ("wish", "request"),
    ("deed", "operation"),
];
const SUFFIXES: &[&str] = &["", "s", "es", "d", "ed"];

/// Identifiers that are released as counter names, JSON keys or log fields, and a product's name.
const RELEASED: &[&str] = &["pulses", "pulse_ms", "last_word", "BitLocker"];

/// A finding number starts with one of these.
const FINDING_LETTERS: [char; 2] = ['N', 'H'];

/// Finds retired terms and finding numbers.
pub fn check(files: &[File]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for file in files.iter().filter(|file| file.is_rust() || file.is_document()) {
        let text = if file.is_rust() {
            without_strings(&file.text)
        } else {
            without_code_blocks(&file.text)
        };
        let (mut number, mut counted) = (1, 0);
        for start in candidate_lines(&text) {
            number += text[counted..start].matches('\n').count();
            counted = start;
            let line = text[start..].lines().next().unwrap_or_default();
            findings.extend(violation(&file.path, line).map(|what| file.finding(number, what)));
        }
    }
    findings
}

/// The offsets of the lines that have the first word of a retired term or the start of a finding
/// number, even within another word.
fn candidate_lines(text: &str) -> BTreeSet<usize> {
    let lower = text.to_ascii_lowercase();
    let words = RETIRED.iter().filter_map(|(old, _)| old.split(' ').next());
    let terms = words.flat_map(|word| lower.match_indices(word));
    let letters = FINDING_LETTERS.into_iter().flat_map(|letter| text.match_indices(letter));
    let numbers =
        letters.filter(|(at, _)| text[at + 1..].starts_with(|c: char| c.is_ascii_digit()));
    terms.chain(numbers).map(|(at, _)| text[..at].rfind('\n').map_or(0, |end| end + 1)).collect()
}

fn violation(path: &str, line: &str) -> Option<String> {
    let mut tokens = line
        .split('`')
        .step_by(2)
        .flat_map(|text| text.split(|c: char| !c.is_alphanumeric() && c != '_'))
        .filter(|token| !RELEASED.contains(token));
    let words = tokens.clone().map(split_identifier).collect::<String>() + " ";
    if let Some(number) = tokens.find(|token| is_finding_number(token)) {
        return Some(format!("{number} refers to an old finding: state the fact instead"));
    }
    let is_vmdk = path.contains("vmdk") || words.contains("vmdk");
    let (old, new) = RETIRED
        .iter()
        .filter(|(old, _)| words.contains(old) && !(is_vmdk && *old == "grain"))
        .find(|(old, _)| SUFFIXES.iter().any(|end| words.contains(&format!(" {old}{end} "))))?;
    Some(format!("{old:?} is a retired term: use {new:?}"))
}

/// The words of an identifier in lower case, each preceded by a space.
fn split_identifier(token: &str) -> String {
    let mut words = String::from(" ");
    let mut previous = ' ';
    for c in token.chars() {
        if c.is_uppercase() && previous.is_lowercase() {
            words.push(' ');
        }
        words.push(if c == '_' { ' ' } else { c.to_ascii_lowercase() });
        previous = c;
    }
    words
}

/// Matches `N153` and `H11`, but not the protocol's rules, such as `R14`.
fn is_finding_number(token: &str) -> bool {
    token.strip_prefix(FINDING_LETTERS).is_some_and(|number| number.parse::<u16>().is_ok())
}

/// Blanks fenced and indented code blocks; line numbers stay.
fn without_code_blocks(document: &str) -> String {
    let mut in_fence = false;
    let lines = document.lines().map(|line| {
        in_fence ^= line.trim_start().starts_with("```");
        if in_fence || line.starts_with("    ") { "" } else { line }
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// The places of the string literals in Rust source, with their quotes.
pub(super) fn string_literals(source: &str) -> Vec<Range<usize>> {
    let mut literals = Vec::new();
    let mut at = 0;
    while let Some(first) = source[at..].chars().next() {
        let (before, rest) = source.split_at(at);
        let len = match first {
            '"' => string_len(before, rest).unwrap_or(rest.len()),
            '/' if rest.starts_with("//") => rest.find('\n').unwrap_or(rest.len()),
            '\'' if rest.starts_with("'\"'") || rest.starts_with("'\\\"") => 3,
            '/' | '\'' => 1,
            _ => rest
                .bytes()
                .position(|byte| matches!(byte, b'"' | b'/' | b'\''))
                .unwrap_or(rest.len()),
        };
        literals.extend((first == '"').then_some(at..at + len));
        at += len;
    }
    literals
}

/// Removes the string literals from Rust source; line numbers stay.
fn without_strings(source: &str) -> String {
    let mut code = String::new();
    let mut at = 0;
    for literal in string_literals(source) {
        code.push_str(&source[at..literal.start]);
        at = literal.end;
        code.extend(source[literal].matches(['\n', '"']));
    }
    code + &source[at..]
}

/// The length of the string literal whose opening quote starts `text` and follows `before`.
fn string_len(before: &str, text: &str) -> Option<usize> {
    let prefix = before.trim_end_matches('#');
    if prefix.ends_with('r') {
        let end = format!("\"{}", &before[prefix.len()..]);
        return Some(1 + text[1..].find(&end)? + end.len());
    }
    let mut is_escaped = false;
    let end = text[1..].find(|c| {
        let is_end = c == '"' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        is_end
    })?;
    Some(end + 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(path: &str, text: &str) -> Vec<usize> {
        let file = File { path: path.into(), text: text.into() };
        check(&[file]).iter().map(|finding| finding.line).collect()
    }

    #[test]
    fn retired_terms_and_finding_numbers_are_found() {
        let source = "has_pulsed\nLifeMark\nGRAINS_MAX\n// its \"last word\"\n// see N153\n";
        assert_eq!(lines("a.rs", source), [1, 2, 3, 4, 5]);
        assert_eq!(lines("a.md", "```\nwish\n```\n    wish\nWishes\n"), [5]);
    }

    #[test]
    fn released_names_and_other_words_are_allowed() {
        assert!(lines("a.rs", "counters.pulses TryLockError // indeed `frontier` R14").is_empty());
        assert!(lines("a.md", "VMDK grains").is_empty());
        assert_eq!(lines("vmdk.rs", "grain\nwish"), [2]);
    }

    #[test]
    fn string_literals_are_skipped() {
        let source = "\"\\\" wish\nwish\\\\\"\nr#\"a \" wish\\\"#\n'\"' wish\n";
        assert_eq!(lines("a.rs", source), [4]);
    }
}
