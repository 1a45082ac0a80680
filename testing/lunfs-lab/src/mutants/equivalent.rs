//! Annotations that declare a mutation harmless, with the reason:
//!
//! ```text
//! // Equivalent mutation (replace > with >=): an extra flush is harmless.
//! ```
//!
//! An annotation applies to its own line, or to the next line of code. The text in parentheses must
//! occur in the mutation's description. Annotated mutations are still judged: an annotation is
//! stale, and fails the run, if it matches no mutation or if a check catches the mutation.

use anyhow::{Result, ensure};

use super::find::Point;
use super::sources::{MARKER, Sources};

pub struct Annotation {
    file: String,
    /// The annotated line of code, counted from 1.
    line: usize,
    /// Empty if the comment is malformed.
    pattern: String,
    pub reason: String,
}

/// All annotations. Fails if one matches no mutation.
pub fn annotations(sources: &Sources, points: &[Point]) -> Result<Vec<Annotation>> {
    let all: Vec<_> = sources.code().flat_map(|(file, text)| parse(file, text)).collect();
    let stale: Vec<String> = all
        .iter()
        .filter(|annotation| !points.iter().any(|point| annotation.covers(point)))
        .map(|Annotation { file, line, pattern, .. }| format!("{file}:{line}: ({pattern})"))
        .collect();
    ensure!(
        stale.is_empty(),
        "these `{MARKER} (PATTERN): REASON` comments match no mutation of their line:\n{}",
        stale.join("\n")
    );
    Ok(all)
}

fn parse(file: &str, text: &str) -> Vec<Annotation> {
    let lines: Vec<&str> = text.lines().collect();
    let annotation = |(i, line): (usize, &&str)| {
        let (_, rest) = line.split_once(MARKER)?;
        let parts = rest.strip_prefix(" (").and_then(|rest| rest.split_once("):"));
        let (pattern, reason) = parts.unwrap_or_default();
        let comments = lines[i..].iter().take_while(|line| line.trim_start().starts_with("//"));
        Some(Annotation {
            file: file.to_owned(),
            line: i + comments.count() + 1,
            pattern: pattern.to_owned(),
            reason: reason.trim().to_owned(),
        })
    };
    lines.iter().enumerate().filter_map(annotation).collect()
}

impl Annotation {
    pub fn covers(&self, point: &Point) -> bool {
        (self.line, &self.file) == (point.line, &point.file)
            && point.mutates
            && !self.pattern.is_empty()
            && point.description().contains(&self.pattern)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn annotation_applies_to_its_own_line_or_the_next_line_of_code() {
        let text = "fn f() {\n    // Equivalent mutation (> with >=): one.\n    // More.\n    \
                    a > b;\n    c(); // Equivalent mutation (delete): two.\n\
                    } // Equivalent mutation: malformed\n";
        let found: Vec<_> =
            parse("f.rs", text).into_iter().map(|a| (a.line, a.pattern, a.reason)).collect();
        let expected = [(4, "> with >=", "one."), (5, "delete", "two."), (6, "", "")];
        assert_eq!(found, expected.map(|(line, pattern, why)| (line, pattern.into(), why.into())));
    }
}
