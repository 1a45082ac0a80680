//! The lines and words of a list of exports.
//!
//! Bytes that are not UTF-8 are kept, as in file names: they do no harm in a comment, and name the
//! same bytes in a path.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use anyhow::Result;
use lunfs_client::failure::{refusal, require};

/// The lines of a file from Linux or Windows. Concatenated files have byte order marks within.
pub fn lines(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let lines = bytes.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    lines.map(|line| line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line))
}

/// Splits a line as a shell would, but expands nothing, and takes a backslash literally.
pub fn split(line: &[u8]) -> Result<Vec<OsString>> {
    // Also in a comment, which would hide the lines after it.
    let is_other_text = String::from_utf8_lossy(line).contains(['\0', '\r', '\u{85}', '\u{2028}']);
    require!(!is_other_text, Invalid, "save the file as UTF-8, with the line ends of Linux");
    let words = shlex::bytes::split(&replace(line, b'\\', 0));
    let words = words.ok_or_else(|| refusal!(Invalid, "a quote is not closed"))?;
    let is_quoted =
        |word: &Vec<u8>| String::from_utf8_lossy(word).starts_with(['\u{2018}', '\u{201c}']);
    require!(!words.iter().any(is_quoted), Invalid, "it has typographic quotes; use straight ones");
    Ok(words.iter().map(|word| OsString::from_vec(replace(word, 0, b'\\'))).collect())
}

fn replace(bytes: &[u8], from: u8, to: u8) -> Vec<u8> {
    bytes.iter().map(|byte| if *byte == from { to } else { *byte }).collect()
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt as _;

    use super::*;

    fn words_of(bytes: &[u8]) -> Result<Vec<OsString>> {
        Ok(lines(bytes).map(split).collect::<Result<Vec<_>>>()?.concat())
    }

    #[test]
    fn quotes_comments_marks_and_the_line_ends_of_windows_are_understood() {
        let line = r#" nbd "/my vms/a#1.raw"  --socket='/run/a b' x#y # it's off"#;
        let words = words_of(format!("\u{feff}{line}\r\n\u{feff}/b\r\n").as_bytes()).unwrap();
        assert_eq!(words, ["nbd", "/my vms/a#1.raw", "--socket=/run/a b", "x#y", "/b"]);
    }

    /// `/mnt/a\x20b` named another file after the backslash was taken for an escape.
    #[test]
    fn a_backslash_is_part_of_its_word() {
        let words = words_of(br#"/mnt/a\x20b "c\\d\" e\"#).unwrap();
        assert_eq!(words, [r"/mnt/a\x20b", r"c\\d\", r"e\"]);
    }

    #[test]
    fn any_other_way_to_save_it_is_named() {
        let wide = Vec::from_iter("# a\nnbd".encode_utf16().flat_map(u16::to_le_bytes));
        for (bytes, cause) in [
            (&wide[..], "UTF-8"),
            (b"# a\rnbd /a", "line ends"),
            ("nbd \u{201c}/a b\u{201d}".as_bytes(), "typographic"),
            (b"nbd '/a", "not closed"),
        ] {
            assert!(words_of(bytes).unwrap_err().to_string().contains(cause), "{cause}");
        }
    }

    #[test]
    fn other_bytes_are_ignored_in_a_comment_and_kept_in_a_path() {
        let words = words_of(b"# f\xfcr \x85\nnbd /caf\xe9 # \xff").unwrap();
        assert_eq!(words, [OsStr::new("nbd"), OsStr::from_bytes(b"/caf\xe9")]);
    }
}
