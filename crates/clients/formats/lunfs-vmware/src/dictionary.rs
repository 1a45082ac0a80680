//! The syntax of VMX and VMSD files: lines of `key = "value"`. Keys are kept in lower case.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use anyhow::{Context as _, Result, ensure};

use crate::value::{self, shown};
use crate::{KEYS_MAX, settings};

#[derive(Default)]
pub struct Dictionary {
    values: BTreeMap<String, String>,
    /// Keys with different values, of which the last counts.
    conflicts: BTreeSet<String>,
    /// The keys that were asked for, and whether their values were understood.
    read: RefCell<BTreeMap<String, bool>>,
}

impl Dictionary {
    pub fn parse(bytes: &[u8]) -> Result<Self> {
        let unicode = value::unicode(bytes)?;
        let entries = entries(unicode.as_ref().map_or(bytes, String::as_bytes))?;
        let declared = entries.iter().rfind(|(key, _)| key == ".encoding" && unicode.is_none());
        let label = declared.map(|(_, value)| *value).unwrap_or_default();
        ensure!(label.len() <= 64, "the name of the encoding is too long");
        let mut this = Self::default();
        for (key, raw) in entries {
            let new = value::decode(&unescape(raw), label).with_context(|| value::shown(&key))?;
            let meaning = |text: &str| value::boolean(text).ok_or_else(|| text.to_owned());
            if this.values.get(&key).is_some_and(|old| meaning(old) != meaning(&new)) {
                this.conflicts.insert(key.clone());
            }
            this.values.insert(key, new);
        }
        Ok(this)
    }

    /// Empty if the key is missing.
    pub fn text(&self, key: &str) -> &str {
        let Some(value) = self.values.get(key) else { return "" };
        self.read.borrow_mut().entry(key.into()).or_insert(true);
        value
    }

    /// A keyword, which counts as understood only if it is empty or one of these.
    pub fn choice(&self, key: &str, known: &[&str]) -> String {
        let keyword = self.keyword(key);
        if !keyword.is_empty() && !known.contains(&&*keyword) {
            self.read.borrow_mut().insert(key.into(), false);
        }
        keyword
    }

    /// The keys that were neither understood, nor are harmless. Of a drive's key with two values,
    /// VMware may take either.
    pub fn unknown(&self) -> Vec<String> {
        let read = self.read.borrow();
        let is_unknown = |key: &String, value: &String| match read.get(key) {
            Some(true) => self.conflicts.contains(key) && settings::is_of_drive(key),
            Some(false) => true,
            None => !settings::is_harmless(key, value),
        };
        let unknown = self.values.iter().filter(|(key, value)| is_unknown(key, value));
        unknown.map(|(key, _)| key.clone()).collect()
    }

    /// For keys at which a guess could import the wrong data.
    pub fn unambiguous(&self, key: &str) -> Result<&str> {
        ensure!(!self.conflicts.contains(key), "{key} has two different values; remove one");
        Ok(self.text(key))
    }

    pub fn keyword(&self, key: &str) -> String {
        self.text(key).trim().to_ascii_lowercase()
    }

    pub fn flag(&self, key: &str) -> Option<bool> {
        value::boolean(self.text(key))
    }

    pub fn is_true(&self, key: &str) -> bool {
        self.flag(key) == Some(true)
    }

    pub fn number<T: FromStr>(&self, key: &str) -> Result<Option<T>> {
        value::number(key, self.text(key))
    }

    /// The names `<prefix>N` and `<prefix>N:M` that have keys, in numeric order.
    pub fn numbered(&self, prefix: &str) -> Result<Vec<&str>> {
        let mut names = BTreeSet::new();
        for (key, _) in self.values.range(prefix.to_owned()..) {
            let Some(rest) = key.strip_prefix(prefix) else { break };
            let Some((address, _)) = rest.split_once('.') else { continue };
            if address.starts_with(|c: char| c.is_ascii_digit()) {
                let numbers: Result<Vec<u32>, _> = address.splitn(2, ':').map(str::parse).collect();
                let numbers = numbers.ok().filter(|_| address.len() <= 16);
                let numbers = numbers.with_context(|| format!("invalid key {}", shown(key)))?;
                names.insert((numbers, &key[..prefix.len() + address.len()]));
            }
        }
        Ok(names.into_iter().map(|(_, name)| name).collect())
    }
}

fn entries(bytes: &[u8]) -> Result<Vec<(String, &[u8])>> {
    let lines = bytes.split(|byte| *byte == b'\n');
    let lines = lines.flat_map(|line| line.trim_ascii_end().split(|byte| *byte == b'\r'));
    let mut entries = Vec::new();
    for (line, number) in lines.map(<[u8]>::trim_ascii).zip(1..) {
        ensure!(
            !line.contains(&0),
            "line {number} is not text; the file is damaged, or in UTF-16 without a mark"
        );
        if !is_blank(line) {
            ensure!(entries.len() < KEYS_MAX, "the file has more than {KEYS_MAX} keys");
            entries.push(entry(line).with_context(|| {
                format!("line {number} is not key = \"value\"; the file is truncated or damaged")
            })?);
        }
    }
    Ok(entries)
}

fn is_blank(text: &[u8]) -> bool {
    matches!(text.trim_ascii(), [] | [b'#', ..])
}

fn split_once(text: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let mut parts = text.splitn(2, |byte| *byte == separator);
    parts.next().zip(parts.next())
}

fn entry(line: &[u8]) -> Option<(String, &[u8])> {
    let (key, rest) = split_once(line, b'=')?;
    let value = match rest.trim_ascii() {
        [b'"', rest @ ..] => {
            let (quoted, after) = split_once(rest, b'"')?;
            is_blank(after).then_some(quoted)?
        }
        rest => {
            let bare = rest.split(|byte| *byte == b'#').next()?;
            (!bare.contains(&b'"')).then_some(bare.trim_ascii())?
        }
    };
    let key = String::from_utf8_lossy(key.trim_ascii()).to_ascii_lowercase();
    let is_key = key.starts_with(|c: char| c.is_ascii_graphic()) && !key.contains('"');
    is_key.then_some((key, value))
}

/// Replaces each `|XX` with its byte.
fn unescape(mut raw: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let [first, rest @ ..] = raw {
        let escape = match raw {
            [b'|', high, low, rest @ ..] => value::hex_byte(*high, *low).zip(Some(rest)),
            _ => None,
        };
        let (byte, rest) = escape.unwrap_or((*first, rest));
        bytes.push(byte);
        raw = rest;
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spelling_does_not_change_a_value() {
        let wide = "\u{feff}.encoding=GBK\nk=\u{a7}|22".encode_utf16().flat_map(u16::to_be_bytes);
        for bytes in [
            &b"#!/bin/x\r\nK = \"\xc2\xa7|22\" # note\r\n"[..],
            b"\xef\xbb\xbfk=old\rk=|C2|a7|22",
            b"k=\xa7|22\n.encoding=windows-1252",
            b"k=\x81\x98|22\n.Encoding = \"Shift_JIS\"",
            &wide.collect::<Vec<_>>(),
        ] {
            assert_eq!(Dictionary::parse(bytes).unwrap().text("k"), "\u{a7}\"", "{bytes:?}");
        }
    }

    #[test]
    fn damaged_lines_are_refused() {
        for text in
            ["key", "k = \"a", "k = \"a\" l = \"b\"", "k=1\n#\0", ".encoding=x\nk=|ff", "k=|ff"]
        {
            assert!(Dictionary::parse(text.as_bytes()).is_err(), "{text}");
        }
    }
}
