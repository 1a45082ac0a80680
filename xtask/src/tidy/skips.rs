//! A test that cannot run must not pass: it states its needs with `#[test_needs(..)]`.

use super::{File, Finding};

/// Finds tests that are ignored, or return before their end.
pub fn check(files: &[File]) -> Vec<Finding> {
    let files = files.iter().filter(|file| file.is_rust());
    let what = "this test can pass without running: use #[test_needs(..)] of lunfs-needs";
    let findings = |file: &File| -> Vec<Finding> {
        skips(file).into_iter().map(|line| file.finding(line, what)).collect()
    };
    files.flat_map(findings).collect()
}

/// Relies on the layout of rustfmt. A `return` nested deeper belongs to a loop or a closure.
fn skips(file: &File) -> Vec<usize> {
    let (mut test_indent, mut found) = (None, Vec::new());
    for (number, line) in file.lines() {
        let code = line.trim_start();
        let indent = line.len() - code.len();
        match test_indent {
            _ if code == "#[test]" || code.starts_with("#[test_needs(") => {
                test_indent = Some(indent);
            }
            _ if code.starts_with("#[ignore") => found.push(number),
            Some(own) if indent == own && code == "}" => test_indent = None,
            Some(own) if indent == own + 8 && code == "return;" => found.push(number),
            Some(_) if code.ends_with("else { return };") => found.push(number),
            _ => {}
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ignored_tests_and_returns_from_a_test_are_found() {
        for (attribute, body, count) in [
            ("#[test]", "let Some(a) = b() else { return };", 1),
            ("#[test_needs(fuse)]", "if b() {\n        return;\n    }", 1),
            ("#[test]", "run(|| {\n        if b() {\n            return;\n        }\n    });", 0),
            ("#[test]\n#[ignore = \"slow\"]", "b();", 1),
            ("#[test]\nfn b() {\n}", "let Some(a) = b() else { return };", 0),
        ] {
            let text = format!("{attribute}\nfn a() {{\n    {body}\n}}\n");
            assert_eq!(check(&[File { path: "a.rs".into(), text }]).len(), count, "{body}");
        }
    }
}
