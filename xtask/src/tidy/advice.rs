//! Rejects a value between the backticks of a message. A space in a path would break the command
//! when it is pasted, and `$(..)` would run.

use super::terms::string_literals;
use super::{File, Finding};

/// Finds commands that are built without `advice!`.
pub fn check(files: &[File]) -> Vec<Finding> {
    let what = "this command has an unquoted value: build it with advice! of lunfs_rules";
    let is_shipped = |file: &&File| {
        file.path.starts_with("crates/") && file.is_rust() && !file.path.contains("tests")
    };
    let mut findings = Vec::new();
    for file in files.iter().filter(is_shipped) {
        let code = file.text.split("\nmod tests {").next().unwrap_or_default();
        for literal in string_literals(code) {
            if code[literal.clone()].split('`').skip(1).step_by(2).any(has_value) {
                findings.push(file.finding(code[..literal.start].lines().count(), what));
            }
        }
    }
    findings
}

/// Constants are no users' text, and a span without words of its own is no command.
fn has_value(span: &str) -> bool {
    let is_value = |rest: &str| !rest.starts_with(|first: char| first.is_ascii_uppercase());
    span.contains(' ') && span.split('{').skip(1).any(is_value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_value_within_a_command_is_refused() {
        for (text, count) in [
            ("format!(\"run `lunfs rm \\\n {path}`\")", 1),
            ("format!(\"run `rm {}`\", path)", 1),
            ("format!(\"{path}: `{job}` has failed; run `cat {FILE}` for {path}\")", 0),
            ("// \"`rm {path}`\"", 0),
        ] {
            let file = File { path: "crates/a.rs".into(), text: text.into() };
            assert_eq!(check(&[file]).len(), count, "{text}");
        }
    }
}
