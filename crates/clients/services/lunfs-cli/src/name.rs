//! Parses host names, snapshot names and labels. They appear in the logs, tables and JSON of every
//! host, so each must be a single line.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context, Result};
use clap::builder::{OsStringValueParser, TypedValueParser as _, ValueParser, ValueParserFactory};
use lunfs_client::failure::refuse;
use lunfs_format::{Holder, Incarnation, SlotNo};

/// The size of the name fields in heartbeat and superblock.
const BYTES_MAX: usize = 64;

/// The name of a host.
pub fn host(text: &str) -> Result<String> {
    if text.is_empty() {
        refuse!(Invalid, "the host name must not be empty");
    }
    label(text)
}

/// The label of a volume; it may be empty.
pub fn label(text: &str) -> Result<String> {
    if text.len() > BYTES_MAX {
        refuse!(Invalid, "it has {} bytes, the maximum is {BYTES_MAX}", text.len());
    }
    if text.chars().any(char::is_control) {
        refuse!(Invalid, "it contains a line break or another control character");
    }
    Ok(text.to_owned())
}

/// Parses `SLOT/INCARNATION`, as shown in messages and by `lunfs hosts`.
pub fn holder(text: &str) -> Result<Holder> {
    let number = |text: &str| text.parse().context("slot and incarnation must be numbers");
    let (slot, incarnation) = text.split_once('/').context("expected SLOT/INCARNATION")?;
    let slot = u32::try_from(number(slot)?).context("there is no such slot")?;
    Ok(Holder { slot: SlotNo(slot), incarnation: Incarnation(number(incarnation)?) })
}

/// A disk, or one of its snapshots: `DISK@NAME`, split at the last `@` of the file's name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskAt {
    /// The disk.
    pub disk: PathBuf,
    /// The name after the `@`.
    pub snapshot: Option<String>,
}

impl DiskAt {
    fn of(text: &OsStr) -> Result<DiskAt> {
        let bytes = text.as_bytes();
        let position = |of: u8, bytes: &[u8]| bytes.iter().rposition(|byte| *byte == of);
        let name_at = position(b'/', bytes).map_or(0, |at| at + 1);
        let Some(at) = position(b'@', &bytes[name_at..]) else {
            return Ok(DiskAt { disk: text.into(), snapshot: None });
        };
        let (disk, name) = (&bytes[..name_at + at], &bytes[name_at + at + 1..]);
        if disk.len() == name_at {
            refuse!(Invalid, "no disk is named before the @");
        }
        let name = std::str::from_utf8(name).context("the snapshot's name is not UTF-8")?;
        if name.chars().any(char::is_control) {
            refuse!(
                Invalid,
                "the snapshot's name contains a line break or another control character"
            );
        }
        // A trailing `@` selects a disk whose own name contains one: `disk@1@`.
        let snapshot = (!name.is_empty()).then(|| name.to_owned());
        Ok(DiskAt { disk: OsStr::from_bytes(disk).into(), snapshot })
    }
}

impl FromStr for DiskAt {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<DiskAt> {
        DiskAt::of(text.as_ref())
    }
}

/// Arguments need not be UTF-8.
impl ValueParserFactory for DiskAt {
    type Parser = ValueParser;

    fn value_parser() -> ValueParser {
        OsStringValueParser::new().try_map(|text| DiskAt::of(&text)).into()
    }
}

/// A disk and a mandatory snapshot name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotAt(pub PathBuf, pub String);

impl SnapshotAt {
    fn of(text: &OsStr) -> Result<SnapshotAt> {
        let DiskAt { disk, snapshot } = DiskAt::of(text)?;
        Ok(SnapshotAt(disk, snapshot.context("a snapshot is named as DISK@NAME")?))
    }
}

impl ValueParserFactory for SnapshotAt {
    type Parser = ValueParser;

    fn value_parser() -> ValueParser {
        OsStringValueParser::new().try_map(|text| SnapshotAt::of(&text)).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_name_follows_the_last_at_sign() {
        let split = |text: &str| {
            let DiskAt { disk, snapshot } = text.parse().expect("a disk");
            (disk.to_str().expect("text").to_owned(), snapshot.unwrap_or_default())
        };
        let both = |disk: &str, snapshot: &str| (disk.to_owned(), snapshot.to_owned());
        assert_eq!(split("vm.raw"), both("vm.raw", ""));
        assert_eq!(split("/mnt/a/vm.raw@one"), both("/mnt/a/vm.raw", "one"));
        assert_eq!(split("vm@1@two"), both("vm@1", "two"));
        assert_eq!(split("vm@1@"), both("vm@1", ""));
        // Directory names may contain `@` too.
        assert_eq!(split("a@b/vm.raw"), both("a@b/vm.raw", ""));
        assert_eq!(split("a@b/vm.raw@one"), both("a@b/vm.raw", "one"));
        for bad in ["@one", "/mnt/@one", "vm@a\nb"] {
            assert!(bad.parse::<DiskAt>().is_err(), "{bad:?}");
        }
        let snapshot = |text: &[u8]| SnapshotAt::of(OsStr::from_bytes(text)).ok();
        assert!(snapshot(b"vm.raw").is_none() && snapshot(b"vm.raw@").is_none());
        assert_eq!(snapshot(b"vm@1"), Some(SnapshotAt("vm".into(), "1".into())));
        let disk = PathBuf::from(OsStr::from_bytes(b"caf\xe9"));
        assert_eq!(snapshot(b"caf\xe9@1"), Some(SnapshotAt(disk, "1".into())));
        assert_eq!(snapshot(b"vm@caf\xe9"), None);
    }

    #[test]
    fn holder_is_parsed_as_displayed() {
        let named = Holder { slot: SlotNo(3), incarnation: Incarnation(17) };
        assert_eq!(holder(&named.to_string()).ok(), Some(named));
        for bad in ["3", "3/", "/17", "3/17/1", "4294967296/1", "-1/2"] {
            assert!(holder(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn a_name_is_one_line() {
        assert_eq!(host("node-1 (rack b)").ok().as_deref(), Some("node-1 (rack b)"));
        assert_eq!(label("").ok().as_deref(), Some(""));
        for bad in ["a\nb", "\t", "\u{1b}[31m", "\u{9b}", &"x".repeat(65)] {
            assert!(host(bad).is_err() && label(bad).is_err(), "{bad:?}");
        }
        assert!(host("").is_err());
    }
}
