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

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use lunfs_api::Failure;
use lunfs_sys::text::{decode, printable};
use serde::Serialize;
use serde_json::{Map, Value, json};

/// Prints a line to stdout.
#[macro_export]
macro_rules! outln {
    ($($args:tt)*) => { $crate::terminal::out::line(format_args!($($args)*)) };
}
pub use outln;

/// Prints a line to stderr, prefixed with `lunfs: `.
#[macro_export]
macro_rules! errln {
    ($($args:tt)*) => { $crate::terminal::out::warning(format_args!($($args)*)) };
}
pub use errln;

/// Cleanup to run before exiting because stdout is closed.
pub static ON_BROKEN_PIPE: OnceLock<Box<dyn Fn() + Send + Sync>> = OnceLock::new();

static IS_ONLY_RESULT: AtomicBool = AtomicBool::new(false);
static HAS_FAILED: AtomicBool = AtomicBool::new(false);

/// Declares that the output is all that this command is for, so that it ends if that fails. Any
/// other finishes its work, and its exit code is that of the work.
pub fn is_only_result() {
    IS_ONLY_RESULT.store(true, Ordering::Relaxed);
}

/// Whether a line could not be written.
pub fn has_failed() -> bool {
    HAS_FAILED.load(Ordering::Relaxed)
}

/// Prints a line. The first failure is named on stderr, and no line follows the gap.
pub fn line(args: Arguments<'_>) {
    if has_failed() {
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
    let line = format!("lunfs: {}\n", printable(&without_errno(&args.to_string())));
    // There is nowhere to report a failure.
    drop(std::io::stderr().write_all(line.as_bytes()));
}

/// Drops the number that Rust appends to the description of a system error. It works on text,
/// because many such errors arrive in the message of a daemon or of another site.
fn without_errno(message: &str) -> String {
    let mut plain = message.to_owned();
    for rest in message.split(" (os error ").skip(1) {
        let Some(Ok(number)) = rest.split(')').next().map(str::parse) else { continue };
        let error = std::io::Error::from_raw_os_error(number).to_string();
        plain = plain.replace(&error, error.trim_end_matches(&format!(" (os error {number})")));
    }
    plain
}

/// Prints text of several lines to stderr.
pub fn lines_to_stderr(text: &str) {
    let lines: String = text.lines().map(|line| printable(line) + "\n").collect();
    drop(std::io::stderr().write_all(lines.as_bytes()));
}

/// A flag in a table, or a dash if it is unknown.
pub fn yes_or_no(flag: Option<bool>) -> String {
    or_dash(flag.map(|is_set| if is_set { "yes" } else { "no" }))
}

/// A cell of a table: the value, or "-" if it is unknown.
pub fn or_dash(value: Option<impl Display>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Prints a JSON value.
pub fn json(value: impl Serialize) {
    line(format_args!("{}", json_line(value)));
}

/// With `--json`, prints the last line of stderr. Released scripts expect nothing on stdout.
pub fn json_failure(Failure { kind, condition, message }: &Failure) {
    if std::env::args_os()
        .take_while(|argument| argument != "--")
        .any(|argument| argument == "--json")
    {
        let error = printable(&without_errno(message));
        let line = json!({ "error": error, "kind": kind, "condition": condition });
        drop(writeln!(std::io::stderr(), "{line}"));
    }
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
                all.extend(in_base64(&value).map(|exact| (format!("{key}_b64"), exact)));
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

/// The bytes of a name, or of each name in a list, if any of them is not UTF-8.
fn in_base64(value: &Value) -> Option<Value> {
    let is_lossy = |name: &Value| name.as_str().and_then(not_utf8).is_some();
    let encode = |name: &Value| name.as_str().map(|text| STANDARD.encode(decode(text).as_bytes()));
    match value {
        Value::Array(all) => all.iter().any(is_lossy).then(|| all.iter().map(encode).collect()),
        name => is_lossy(name).then(|| encode(name).into()),
    }
}

fn not_utf8(text: &str) -> Option<OsString> {
    let is_plain = !text.contains('\0');
    let name = (!is_plain).then(|| decode(text))?;
    (OsStr::to_str(&name).is_none()).then_some(name)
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
        let reply = json!({ "disks": [
            { "path": "/a/caf\0e9", "size": 1 },
            { "path": "/a/caf\u{e9}", "size": 2 },
        ]});
        let shown = json!({ "disks": [
            { "path": "/a/caf\u{fffd}", "path_b64": "L2EvY2Fm6Q==", "size": 1 },
            { "path": "/a/caf\u{e9}", "size": 2 },
        ]});
        assert_eq!(with_bytes(reply), shown);
        let list = with_bytes(json!({ "disks": ["a", "/a/caf\0e9"] }));
        assert_eq!(list["disks_b64"], json!(["YQ==", "L2EvY2Fm6Q=="]));
    }

    #[test]
    fn a_system_error_loses_its_number_and_a_name_keeps_it() {
        let error = std::io::Error::from_raw_os_error(2);
        assert_eq!(
            without_errno(&format!("cannot find a (os error 5): {error}; nothing was done")),
            "cannot find a (os error 5): No such file or directory; nothing was done"
        );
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
