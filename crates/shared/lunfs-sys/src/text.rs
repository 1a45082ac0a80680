//! File names as text: a lossless encoding for JSON, and escaping for terminals.
//!
//! A Linux file name is any sequence of non-zero bytes. Each byte that is not valid UTF-8 is
//! encoded as NUL and two hexadecimal digits. So the encoding is unique, and leaves valid UTF-8
//! unchanged.

use std::ffi::{OsStr, OsString};
use std::fmt::Write as _;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};

/// Begins a byte that is not UTF-8.
const ESCAPE: char = '\0';

/// Two hexadecimal digits for each byte.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Encodes a file name.
pub fn encode(name: impl AsRef<OsStr>) -> String {
    let mut text = String::new();
    for chunk in name.as_ref().as_bytes().utf8_chunks() {
        text.push_str(chunk.valid());
        for byte in chunk.invalid() {
            text.push(ESCAPE);
            // Writing to a string does not fail.
            let _ = write!(text, "{byte:02x}");
        }
    }
    text
}

/// Decodes a file name.
pub fn decode(text: &str) -> OsString {
    let mut parts = text.split(ESCAPE);
    let mut name = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        match split_byte(part) {
            Some((byte, rest)) => {
                name.push(byte);
                name.extend_from_slice(rest.as_bytes());
            }
            // Keep the NUL of an invalid escape, so that the name matches no file.
            None => {
                name.push(0);
                name.extend_from_slice(part.as_bytes());
            }
        }
    }
    OsString::from_vec(name)
}

/// A line of a file is not in UTF-8.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {0} is not UTF-8; save the file in that encoding, or convert it with iconv")]
pub struct NotUtf8(pub usize);

/// The text of a file in UTF-8, without its byte order mark. UTF-16 has zero bytes, and is refused.
pub fn utf8(bytes: &[u8]) -> Result<&str, NotUtf8> {
    let valid = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let text = valid.split('\0').next().unwrap_or_default();
    if text.len() < bytes.len() {
        return Err(NotUtf8(text.split('\n').count()));
    }
    Ok(text.trim_start_matches('\u{feff}'))
}

/// Escapes line breaks, terminal control sequences and bidirectional overrides. The escapes are
/// those of JSON, so JSON keeps its meaning; only a byte that is not UTF-8 appears as `\xff`.
pub fn printable(text: &str) -> String {
    let mut line = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(c) = rest.chars().next() {
        rest = &rest[c.len_utf8()..];
        match c {
            ESCAPE if split_byte(rest).is_some() => {
                line.push_str("\\x");
                line.push_str(&rest[..2]);
                rest = &rest[2..];
            }
            '\n' => line.push_str("\\n"),
            '\r' => line.push_str("\\r"),
            '\t' => line.push_str("\\t"),
            c if is_unsafe(c) => {
                for unit in c.encode_utf16(&mut [0; 2]) {
                    let _ = write!(line, "\\u{unit:04x}");
                }
            }
            c => line.push(c),
        }
    }
    line
}

fn split_byte(text: &str) -> Option<(u8, &str)> {
    let (digits, rest) = text.split_at_checked(2)?;
    Some((u8::from_str_radix(digits, 16).ok()?, rest))
}

/// Control characters, and formats that reorder, hide or break text. Joiners stay, since words of
/// several languages need them.
fn is_unsafe(c: char) -> bool {
    c.is_control()
        || matches!(
            c,
            '\u{ad}' | '\u{61c}' | '\u{180e}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2028}'
                ..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}'
                | '\u{e0000}'..='\u{e007f}'
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_survive_a_round_trip() {
        for (name, text) in [
            (&b"vm.raw"[..], "vm.raw"),
            ("\u{dc}n\u{ef} \u{1b}\\x".as_bytes(), "\u{dc}n\u{ef} \u{1b}\\x"),
            (b"caf\xe9\xe9 1", "caf\0e9\0e9 1"),
            (b"\xff", "\0ff"),
            (b"", ""),
        ] {
            let name = OsStr::from_bytes(name);
            assert_eq!(encode(name), text);
            assert_eq!(decode(text), name);
        }
        for none in ["\0", "a\0f", "a\0zz", "\0\u{e9}"] {
            assert!(decode(none).as_bytes().contains(&0), "{none:?}");
        }
    }

    #[test]
    fn a_file_is_utf8_with_or_without_a_mark_or_names_its_first_other_line() {
        assert_eq!(utf8("\u{feff}caf\u{e9}\r\n".as_bytes()), Ok("caf\u{e9}\r\n"));
        assert_eq!(utf8(b""), Ok(""));
        for (bytes, line) in [(&b"a\ncaf\xe9"[..], 2), (b"\xff\xfea\0", 1), (b"a\0\n\0", 1)] {
            assert_eq!(utf8(bytes), Err(NotUtf8(line)));
        }
    }

    #[test]
    fn printable_escapes_control_characters() {
        for (text, shown) in [
            (
                "\u{dc}n\u{ef} \u{65e5} \u{645}\u{200c}\u{647} \\ '\"",
                "\u{dc}n\u{ef} \u{65e5} \u{645}\u{200c}\u{647} \\ '\"",
            ),
            ("a\nb\r\tc", "a\\nb\\r\\tc"),
            ("\u{1b}[2J\u{9b}1m\u{7f}", "\\u001b[2J\\u009b1m\\u007f"),
            ("a\u{202e}war.exe\u{2066}", "a\\u202ewar.exe\\u2066"),
            ("\u{e0041}", "\\udb40\\udc41"),
            ("caf\0e9", "caf\\xe9"),
            ("\0", "\\u0000"),
        ] {
            assert_eq!(printable(text), shown);
        }
    }

    #[test]
    fn printable_preserves_the_meaning_of_json() {
        let value = serde_json::json!({ "a\u{202e}": "\u{9b}\n\u{1b}\u{e0041}\\ \u{e9}" });
        let line = printable(&value.to_string());
        assert!(line.chars().all(|c| !is_unsafe(c)), "{line}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&line).unwrap(), value);
    }
}
