//! The contents of a repository's files, once they are decrypted. No I/O.

use std::io::Read as _;

use anyhow::{Context, Result, bail, ensure};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::id::Id;

/// The most that a file other than a pack may expand to.
const DOCUMENT_MAX: u64 = 1 << 30;
/// Precedes a compressed document.
const COMPRESSED: u8 = 2;
/// Marks a directory among the bits of a mode, as in Go.
pub const DIRECTORY: u32 = 1 << 31;

/// The file `config`.
#[derive(Serialize, Deserialize)]
pub struct Config {
    /// Version 1 has no compression.
    pub version: u32,
    /// Identifies the repository.
    pub id: Id,
    /// With which restic cuts files. lunfs does not use it.
    pub chunker_polynomial: String,
}

/// What a blob holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BlobKind {
    /// A part of a file.
    Data,
    /// A directory.
    Tree,
}

/// A file in `index`.
#[derive(Default, Serialize, Deserialize)]
pub struct IndexFile {
    /// The packs that it lists.
    pub packs: Option<Vec<Pack>>,
}

/// A pack in an index.
#[derive(Clone, Serialize, Deserialize)]
pub struct Pack {
    /// Its name.
    pub id: Id,
    /// Its contents.
    pub blobs: Vec<Blob>,
}

/// A blob in a pack.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Blob {
    /// The hash of its contents.
    pub id: Id,
    /// Its kind.
    #[serde(rename = "type")]
    pub kind: BlobKind,
    /// Where it begins.
    pub offset: u32,
    /// Its length there.
    pub length: u32,
    /// The length of its contents, if they are compressed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uncompressed_length: Option<u32>,
}

/// A file in `snapshots`.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Snapshot {
    /// RFC 3339.
    pub time: String,
    /// The snapshot on which it was built, which it does not need.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<Id>,
    /// Its root directory.
    pub tree: Id,
    /// With `hostname`, the group in which `restic forget` counts it.
    pub paths: Option<Vec<String>>,
    /// With `paths`, the group in which `restic forget` counts it.
    #[serde(default)]
    pub hostname: String,
    /// Its tags.
    #[serde(default)]
    pub tags: Option<Vec<String>>,
    /// The user of restic that has made it. lunfs names none.
    #[serde(default, skip_serializing)]
    pub username: String,
    /// The snapshot from which restic has derived it.
    #[serde(default, skip_serializing)]
    pub original: Option<Id>,
}

/// A file in `locks`.
#[derive(Clone, Serialize, Deserialize)]
pub struct Lock {
    /// When it was written.
    pub time: String,
    /// It excludes all others.
    pub exclusive: bool,
    /// The machine of its holder.
    #[serde(default)]
    pub hostname: String,
    /// Its user.
    #[serde(default)]
    pub username: String,
    /// Its process.
    #[serde(default)]
    pub pid: i64,
    /// The boot and the PID namespace in which that has its number. restic has no such key.
    #[serde(default)]
    pub lunfs_scope: Option<String>,
    /// The identity of that process, which tells it from a later one with its number.
    #[serde(default)]
    pub lunfs_process: Option<String>,
}

/// A directory.
#[derive(Default, Serialize, Deserialize)]
pub struct Tree {
    /// Its entries, by name.
    pub nodes: Option<Vec<Node>>,
}

/// An entry of a directory.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Node {
    /// As [`escaped`].
    pub name: String,
    /// `file` or `dir`.
    #[serde(rename = "type")]
    pub kind: String,
    /// Its permissions, and [`DIRECTORY`].
    #[serde(skip_serializing_if = "is_zero")]
    pub mode: u32,
    /// The modification time, in RFC 3339.
    pub mtime: String,
    /// The access time, in RFC 3339.
    pub atime: String,
    /// The change time, in RFC 3339.
    pub ctime: String,
    /// Its owner.
    pub uid: u32,
    /// Its group.
    pub gid: u32,
    /// The size of a file.
    #[serde(skip_serializing_if = "is_zero")]
    pub size: u64,
    /// The blobs of a file.
    pub content: Option<Vec<Id>>,
    /// The tree of a directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subtree: Option<Id>,
}

fn is_zero<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Tree {
    /// The bytes that restic would write. It refuses to rewrite others, or replaces them.
    pub fn encode(&self) -> Result<Vec<u8>> {
        let json = serde_json::to_string(self)? + "\n";
        Ok(json.replace('<', "\\u003c").replace('>', "\\u003e").replace('&', "\\u0026").into())
    }
}

/// The letters of Go's escapes for the bytes from 7 on.
const ESCAPES: &str = "abtnvfr";

/// A name as the inside of a string of Go, as `strconv.Quote` writes it.
pub fn escaped(name: &[u8]) -> String {
    let escape = |c: char| match (c, u32::from(c)) {
        ('"' | '\\', _) => format!("\\{c}"),
        (_, n @ 7..=13) => format!("\\{}", &ESCAPES[n as usize - 7..][..1]),
        (' '..='~', _) => c.into(),
        (_, n @ ..0x80) => format!("\\x{n:02x}"),
        // Both languages print the same classes, unless a mark begins the string.
        _ if format!("a{c}").escape_debug().count() == 2 => c.into(),
        (_, n @ ..0x10000) => format!("\\u{n:04x}"),
        (_, n) => format!("\\U{n:08x}"),
    };
    let mut text = String::new();
    for chunk in name.utf8_chunks() {
        text.extend(chunk.valid().chars().map(escape));
        text.extend(chunk.invalid().iter().map(|byte| format!("\\x{byte:02x}")));
    }
    text
}

/// The inverse of [`escaped`], also of the escapes that other versions choose.
pub fn unescaped(mut text: &str) -> Option<Vec<u8>> {
    let mut name = Vec::new();
    while let Some((plain, rest)) = text.split_once('\\') {
        let (letter, rest) = rest.split_at_checked(1)?;
        let len = "xuU".find(letter).map_or(0, |at| 2 << at);
        let number = || u32::from_str_radix(rest.get(..len)?, 16).ok();
        name.extend(plain.bytes());
        match len {
            0 => name.push(ESCAPES.find(letter).map_or(letter.as_bytes()[0], |at| at as u8 + 7)),
            2 => name.push(number()? as u8),
            _ => name.extend(char::from_u32(number()?)?.to_string().bytes()),
        }
        text = &rest[len..];
    }
    Some([&name, text.as_bytes()].concat())
}

/// The header of a pack.
pub fn pack_header(blobs: &[Blob]) -> Vec<u8> {
    let mut header = Vec::new();
    for Blob { id: Id(id), kind, length, uncompressed_length, .. } in blobs {
        header
            .push(u8::from(*kind == BlobKind::Tree) + 2 * u8::from(uncompressed_length.is_some()));
        header
            .extend([*length].iter().chain(uncompressed_length).flat_map(|len| len.to_le_bytes()));
        header.extend(id);
    }
    header
}

/// Parses a file other than a pack, which may be compressed.
pub fn document<T: DeserializeOwned>(plain: &[u8]) -> Result<T> {
    Ok(match plain.split_first() {
        Some((&COMPRESSED, packed)) => serde_json::from_slice(&expanded(packed, DOCUMENT_MAX)?)?,
        Some((b'{' | b'[', _)) => serde_json::from_slice(plain)?,
        _ => bail!("its encoding is unknown"),
    })
}

/// The inverse of [`document`].
pub fn compressed_document(json: &[u8]) -> Result<Vec<u8>> {
    Ok([&[COMPRESSED][..], &zstd::bulk::compress(json, 0)?].concat())
}

/// Decompresses at most `limit` bytes.
pub fn expanded(packed: &[u8], limit: u64) -> Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(usize::try_from(limit.min(1 << 20))?);
    let decoder = zstd::stream::Decoder::with_buffer(packed)?;
    decoder.take(limit + 1).read_to_end(&mut bytes).context("it cannot be decompressed")?;
    ensure!(bytes.len() as u64 <= limit, "it expands too far");
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_name_is_escaped_as_go_writes_it() {
        let name = b"a\"b\\c\n\xff \xc3\xa9\xcc\x81\xc2\xa0\x7f";
        let text = super::escaped(name);
        assert_eq!(text, "a\\\"b\\\\c\\n\\xff \u{e9}\u{301}\\u00a0\\x7f");
        assert_eq!(super::unescaped(&text).unwrap(), name);
        assert_eq!(["\\x0a", "\\u12"].map(super::unescaped), [Some(vec![10]), None]);
    }
}
