//! Output to terminals and pipes, which may be closed early (`lunfs inspect ... | head`).
//!
//! Invariant: all command output passes through this module and is escaped line by line. Names come
//! from users and other servers, and must not send control sequences to root's terminal.

use std::ffi::{OsStr, OsString};
use std::fmt::{Arguments, Display};
use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use lunfs_host::sys::text::{decode, printable};
use serde::Serialize;
use serde_json::{Map, Value};

/// Prints a line to stdout.
macro_rules! outln {
    ($($args:tt)*) => { $crate::output::out::line(format_args!($($args)*)) };
}
pub(crate) use outln;

/// Prints a line to stderr, prefixed with `lunfs: `.
macro_rules! errln {
    ($($args:tt)*) => { $crate::output::out::warning(format_args!($($args)*)) };
}
pub(crate) use errln;

/// Cleanup to run before exiting because stdout is closed.
pub static ON_BROKEN_PIPE: OnceLock<Box<dyn Fn() + Send + Sync>> = OnceLock::new();

static IS_ONLY_RESULT: AtomicBool = AtomicBool::new(false);
static HAS_FAILED: AtomicBool = AtomicBool::new(false);

/// Declares that the output is all that this command is for, so that it ends if that fails. Any
/// other finishes its work, and its exit code is that of the work.
pub fn is_only_result() {
    IS_ONLY_RESULT.store(true, Ordering::Relaxed);
}

/// Prints a line. The first failure is named on stderr, and no line follows the gap.
pub fn line(args: Arguments<'_>) {
    if HAS_FAILED.load(Ordering::Relaxed) {
        return;
    }
    let Err(error) = writeln!(std::io::stdout().lock(), "{}", printable(&args.to_string())) else {
        return;
    };
    HAS_FAILED.store(true, Ordering::Relaxed);
    if !IS_ONLY_RESULT.load(Ordering::Relaxed) {
        return errln!("cannot write the output: {error}; the command goes on without it");
    }
    errln!("cannot write the output: {error}");
    ON_BROKEN_PIPE.get().inspect(|last| last());
    std::process::exit(2);
}

/// Prints a line to stderr in one write: parent and daemon share the terminal.
pub fn warning(args: Arguments<'_>) {
    let line = format!("lunfs: {}\n", printable(&args.to_string()));
    // There is nowhere to report a failure.
    drop(std::io::stderr().write_all(line.as_bytes()));
}

/// Prints text of several lines to stderr.
pub fn lines_to_stderr(text: &str) {
    let lines: String = text.lines().map(|line| printable(line) + "\n").collect();
    drop(std::io::stderr().write_all(lines.as_bytes()));
}

/// A cell of a table: the value, or "-" if it is unknown.
pub fn or_dash(value: Option<impl Display>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Prints a JSON value.
pub fn json(value: impl Serialize) {
    line(format_args!("{}", json_line(value)));
}

/// The text that `json` prints, before escaping.
pub fn json_line(value: impl Serialize) -> String {
    with_bytes(to_value(value)).to_string()
}

/// Converts output to JSON.
pub fn to_value(value: impl Serialize) -> Value {
    serde_json::to_value(value).expect("output is plain data")
}

/// JSON has no byte strings. A non-UTF-8 name is converted lossily, and its exact bytes are added
/// in base64 under the same key with the suffix `_b64`.
fn with_bytes(value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            let mut all = Map::new();
            for (key, value) in fields {
                if let Some(name) = value.as_str().and_then(not_utf8) {
                    all.insert(format!("{key}_b64"), base64(name.as_bytes()).into());
                }
                all.insert(key, with_bytes(value));
            }
            all.into()
        }
        Value::Array(all) => all.into_iter().map(with_bytes).collect(),
        Value::String(text) => match not_utf8(&text) {
            Some(name) => name.to_string_lossy().into(),
            None => text.into(),
        },
        other => other,
    }
}

fn not_utf8(text: &str) -> Option<OsString> {
    let is_plain = !text.contains('\0');
    let name = (!is_plain).then(|| decode(text))?;
    (OsStr::to_str(&name).is_none()).then_some(name)
}

fn base64(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = String::new();
    for three in bytes.chunks(3) {
        let byte = |at: usize| u32::from(three.get(at).copied().unwrap_or(0));
        let bits = byte(0) << 16 | byte(1) << 8 | byte(2);
        for at in 0..4 {
            let digit = DIGITS[(bits >> (18 - 6 * at) & 63) as usize];
            text.push(if at <= three.len() { char::from(digit) } else { '=' });
        }
    }
    text
}

/// Reformats `Debug` output with one line per top-level field.
pub fn fields(debug: &str) -> String {
    let mut text = String::new();
    let mut depth = 0;
    let mut in_quotes = false;
    let mut chars = debug.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '\\' if in_quotes => {
                text.push(c);
                text.extend(chars.next());
                continue;
            }
            '"' => in_quotes = !in_quotes,
            _ if in_quotes => {}
            '{' | '[' | '(' => depth += 1,
            '}' | ']' | ')' => depth -= 1,
            _ => {}
        }
        let opens = c == '{' && depth == 1;
        let separates = c == ',' && depth == 1;
        if c == '}' && depth == 0 {
            text.truncate(text.trim_end().len());
            text.push_str(",\n}");
            continue;
        }
        text.push(c);
        if !in_quotes && (opens || separates) {
            text.push_str("\n    ");
            chars.next_if_eq(&' ');
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_are_not_utf8_keep_their_bytes_for_scripts() {
        let reply = serde_json::json!({ "disks": [
            { "path": "/a/caf\0e9", "size": 1 },
            { "path": "/a/caf\u{e9}", "size": 2 },
        ]});
        let shown = serde_json::json!({ "disks": [
            { "path": "/a/caf\u{fffd}", "path_b64": "L2EvY2Fm6Q==", "size": 1 },
            { "path": "/a/caf\u{e9}", "size": 2 },
        ]});
        assert_eq!(with_bytes(reply), shown);
        for (bytes, text) in [(&b""[..], ""), (b"a", "YQ=="), (b"ab", "YWI="), (b"abc", "YWJj")] {
            assert_eq!(base64(bytes), text);
        }
    }

    #[test]
    fn each_field_has_one_line() {
        #[derive(Debug)]
        #[expect(dead_code, reason = "shown by Debug only")]
        struct Thing {
            name: &'static str,
            bytes: [u8; 3],
            inner: Option<(u8, u8)>,
        }
        let thing = Thing { name: "a, {b\"", bytes: [1, 2, 3], inner: Some((4, 5)) };
        let shown = fields(&format!("{thing:?}"));
        let lines: Vec<&str> = shown.lines().collect();
        assert_eq!(
            lines,
            [
                "Thing {",
                r#"    name: "a, {b\"","#,
                "    bytes: [1, 2, 3],",
                "    inner: Some((4, 5)),",
                "}",
            ]
        );
        assert_eq!(fields("Unit"), "Unit");
    }
}
