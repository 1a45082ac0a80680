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

/// Splits a line as a shell would, without expanding anything.
pub fn split(line: &[u8]) -> Result<Vec<OsString>> {
    // Also in a comment, which would hide the lines after it.
    let is_other_text = String::from_utf8_lossy(line).contains(['\0', '\r', '\u{85}', '\u{2028}']);
    require!(!is_other_text, Invalid, "save the file as UTF-8, with the line ends of Linux");
    let words =
        shlex::bytes::split(line).ok_or_else(|| refusal!(Invalid, "a quote is not closed"))?;
    let is_quoted =
        |word: &Vec<u8>| String::from_utf8_lossy(word).starts_with(['\u{2018}', '\u{201c}']);
    require!(!words.iter().any(is_quoted), Invalid, "it has typographic quotes; use straight ones");
    Ok(words.into_iter().map(OsString::from_vec).collect())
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
