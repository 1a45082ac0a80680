//! Encodings, numbers, UUIDs and MAC addresses, as all formats spell them.

use std::str::FromStr;

use anyhow::{Context as _, Result, ensure};
use encoding_rs::Encoding;
use lunfs_sys::text::{hex, printable};

use crate::TEXT_MAX;

/// Quotes the start of untrusted text for a message.
pub fn shown(text: &str) -> String {
    let (start, rest) = text.split_at(text.floor_char_boundary(200));
    format!("\"{}{}\"", printable(start), if rest.is_empty() { "" } else { "..." })
}

/// Checks the length of a file, and decodes it if it has a byte order mark.
pub(crate) fn unicode(bytes: &[u8]) -> Result<Option<String>> {
    ensure!(bytes.len() <= TEXT_MAX, "the file is longer than {} MiB", TEXT_MAX >> 20);
    let Some((encoding, mark)) = Encoding::for_bom(bytes) else { return Ok(None) };
    strictly(encoding, &bytes[mark..]).map(Some)
}

fn strictly(encoding: &'static Encoding, bytes: &[u8]) -> Result<String> {
    let text = encoding.decode_without_bom_handling_and_without_replacement(bytes);
    text.map(Into::into).with_context(|| {
        format!("it is not valid {}; declare its encoding, or convert it to UTF-8", encoding.name())
    })
}

/// Decodes text in the encoding that its file declares, or else in UTF-8.
pub(crate) fn decode(bytes: &[u8], label: &[u8]) -> Result<String> {
    let label = String::from_utf8_lossy(label).to_ascii_lowercase();
    let standard = match label.trim_end_matches("-2000") {
        _ if label.is_empty() || bytes.is_ascii() => "utf-8",
        "windows-932" | "cp932" => "shift_jis",
        "windows-936" | "cp936" => "gbk",
        "windows-950" | "cp950" => "big5",
        other => other,
    };
    let encoding = Encoding::for_label_no_replacement(standard.as_bytes())
        .with_context(|| format!("unknown encoding {}; convert the file to UTF-8", shown(&label)))?
        .output_encoding();
    strictly(encoding, bytes)
}

/// Parses the setting `name`, unless it is empty.
pub(crate) fn number<T: FromStr>(name: &str, text: &str) -> Result<Option<T>> {
    let invalid = || format!("{} has the invalid number {}", printable(name), shown(text));
    let parse = |text: &str| text.parse().ok().with_context(invalid);
    Some(text.trim()).filter(|text| !text.is_empty()).map(parse).transpose()
}

pub(crate) fn boolean(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "t" | "yes" | "y" | "on" | "1" => Some(true),
        "false" | "f" | "no" | "n" | "off" | "0" => Some(false),
        _ => None,
    }
}

pub(crate) fn is_positive(text: &str) -> bool {
    text.parse::<u64>().is_ok_and(|number| number > 0)
}

/// The first text that is not empty.
pub fn first_of<const N: usize>(texts: [&str; N]) -> &str {
    texts.into_iter().find(|text| !text.is_empty()).unwrap_or_default()
}

pub(crate) fn hex_byte(high: u8, low: u8) -> Option<u8> {
    u8::try_from(char::from(high).to_digit(16)? << 4 | char::from(low).to_digit(16)?).ok()
}

/// Parses exactly `N` bytes, with any separators.
pub fn hex_bytes<const N: usize>(text: &str) -> Option<[u8; N]> {
    let digits: Vec<u8> = text.bytes().filter(|byte| !b" -:{}".contains(byte)).collect();
    let (pairs, []) = digits.as_chunks::<2>() else { return None };
    pairs.iter().map(|pair| hex_byte(pair[0], pair[1])).collect::<Option<Vec<_>>>()?.try_into().ok()
}

/// Normalises a unicast address.
pub fn mac(text: &str) -> Option<String> {
    let bytes = hex_bytes::<6>(text).filter(|bytes| bytes[0] & 1 == 0 && *bytes != [0; 6])?;
    Some(bytes.map(|byte| hex(&[byte])).join(":"))
}

/// Formats a UUID.
pub fn uuid(bytes: [u8; 16]) -> String {
    [0..4, 4..6, 6..8, 8..10, 10..16].map(|field| hex(&bytes[field])).join("-")
}

/// Formats a UUID whose first three fields are little-endian.
pub(crate) fn guid(mut bytes: [u8; 16]) -> String {
    for field in [0..4, 4..6, 6..8] {
        bytes[field].reverse();
    }
    uuid(bytes)
}

/// Text of several lines, without characters that a terminal obeys or XML forbids.
pub fn plain(text: &str) -> String {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let is_control = |c: char| c.is_control() && c != '\n' && c != '\t';
    text.replace(|c| is_control(c) || c == '\u{fffe}' || c == '\u{ffff}', "\u{fffd}")
}

/// Decodes a name of vSphere's inventory, which escapes three characters.
pub fn unescaped(name: &str) -> String {
    let escapes = [("%2f", "/"), ("%2F", "/"), ("%5c", "\\"), ("%5C", "\\"), ("%25", "%")];
    escapes.iter().fold(name.into(), |name, (escape, plain)| name.replace(escape, plain))
}
