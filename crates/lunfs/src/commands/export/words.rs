//! The lines and words of a list of exports, however an editor has saved it.
//!
//! Bytes that are not UTF-8 are kept, as in file names: they do no harm in a comment, and name the
//! same bytes in a path.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

use anyhow::Result;
use lunfs_client::failure::require;
use lunfs_sys::text::{decode, encode, from_wide_units};

const BYTE_ORDER_MARK: char = '\u{feff}';
/// Ends a text file of DOS.
const END_OF_FILE: char = '\u{1a}';

/// The lines of a file, encoded like file names.
pub fn lines(bytes: &[u8]) -> Vec<String> {
    let text = from_wide_units(bytes).map_or_else(|| bytes.to_vec(), String::into_bytes);
    // No path has a zero byte, and `encode` uses it as its escape.
    let text: Vec<u8> = text.into_iter().filter(|byte| *byte != 0).collect();
    let text = encode(OsStr::from_bytes(&text)).replace("\r\n", "\n");
    let lines = text.split(['\n', '\r', '\u{85}', '\u{2028}', '\u{2029}']);
    // Concatenated files have marks in the middle.
    lines.map(|line| line.trim_matches([BYTE_ORDER_MARK, END_OF_FILE]).to_owned()).collect()
}

/// Splits at white space outside of quotes. A word that starts with `#` starts a comment.
/// Typographic quotes count only at the start of a word, since names may contain them.
pub fn split(line: &str) -> Result<Vec<OsString>> {
    let (mut words, mut word, mut closing) = (Vec::new(), None::<String>, None);
    for c in line.chars() {
        match (closing, c) {
            (None, '#') if word.is_none() => break,
            (None, '"' | '\'') => (closing, word) = (Some(c), Some(word.unwrap_or_default())),
            (None, '\u{201c}') if word.is_none() => closing = Some('\u{201d}'),
            (None, '\u{2018}') if word.is_none() => closing = Some('\u{2019}'),
            (None, _) if c.is_whitespace() => words.extend(word.take()),
            (Some(end), _) if c == end => closing = None,
            _ => word.get_or_insert_default().push(c),
        }
    }
    require!(closing.is_none(), Invalid, "a quote is not closed");
    Ok(words.into_iter().chain(word).map(|word| decode(&word)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words_of(bytes: &[u8]) -> Vec<Vec<OsString>> {
        let lines = lines(bytes).into_iter().map(|line| split(&line).unwrap());
        lines.filter(|words| !words.is_empty()).collect()
    }

    #[test]
    fn quotes_and_comments_are_understood() {
        let words = split(r#" nbd "/my vms/a#1.raw"  --socket='/run/a b' x#y # it's off"#).unwrap();
        assert_eq!(words, ["nbd", "/my vms/a#1.raw", "--socket=/run/a b", "x#y"]);
        let words = split("\u{201c}/a b\u{201d}\u{a0}/it\u{2019}s").unwrap();
        assert_eq!(words, ["/a b", "/it\u{2019}s"]);
    }

    #[test]
    fn encodings_and_line_ends_do_not_matter() {
        let expected = [["nbd", "/caf\u{e9}"], ["nbd", "/b"]];
        for (mark, end) in [("", "\n"), ("\u{feff}", "\r\n"), ("", "\r"), ("\u{feff}", "\u{2028}")]
        {
            let text = format!("{mark}# \u{fc}{end}nbd /caf\u{e9}{end}{mark}nbd\t/b{end}\u{1a}");
            let saved: [Vec<u8>; 5] = [
                text.bytes().chain([0, 0]).collect(),
                text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
                text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
                text.chars().flat_map(|c| u32::from(c).to_le_bytes()).collect(),
                text.chars().flat_map(|c| u32::from(c).to_be_bytes()).collect(),
            ];
            for bytes in saved {
                assert_eq!(words_of(&bytes), expected, "{bytes:x?}");
                assert!(lines(&bytes)[2].ends_with("/b"), "it is line 3");
            }
        }
    }

    #[test]
    fn other_bytes_are_ignored_in_a_comment_and_kept_in_a_path() {
        let words = words_of(b"# f\xfcr \x85\nnbd /caf\xe9 # \xff");
        assert_eq!(words, [[OsStr::new("nbd"), OsStr::from_bytes(b"/caf\xe9")]]);
    }
}
