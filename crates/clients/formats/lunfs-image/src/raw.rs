//! Completeness checks for raw disks. They have no header, so name and layout are the only
//! evidence.

use anyhow::{Result, bail};

use crate::layout::{Layout, layout};
use crate::parts::Start;
use crate::refusal::{Reason, Refusal};

/// Extensions of compressed files and archives.
const PACKED: &[&str] = &[".gz", ".xz", ".zst", ".bz2", ".zip", ".7z", ".ova", ".tar", ".tgz"];
/// Extensions of formats with a footer. If it is missing, the file is truncated.
const WITH_FOOTER: &[&str] = &[".vhd", ".dmg"];
/// Extensions of formats with a header.
const WITH_HEADER: &[&str] = &[".qcow2", ".qcow", ".qed", ".vmdk", ".vhdx", ".vdi", ".hds"];
/// Extensions of unfinished downloads. Some downloaders preallocate the full length.
const UNFINISHED: &[&str] = &[".part", ".partial", ".crdownload", ".filepart", ".!ut", ".!qb"];
const SECTOR: u64 = 512;

/// Error for a file whose extension promises compression that its contents lack.
pub(crate) const NOT_PACKED: Refusal = Reason::NotPacked
    .fixed_error("it is damaged or its name is wrong: the extension implies that it is packed");

/// Whether the extension is that of a compressed file or archive.
pub fn has_packed_extension(name: &str) -> bool {
    has_extension(name, PACKED)
}

fn has_extension(name: &str, ends: &[&str]) -> bool {
    let name = name.split(['?', '#']).next().unwrap_or(name).to_ascii_lowercase();
    ends.iter().any(|end| name.ends_with(end))
}

/// Advice in case a refused raw disk is in fact complete.
pub const ADD_FORMAT: &str = "If it really is a raw disk, add --from-format raw";
/// Advice in case a refused disk from a compressed file or an archive is in fact complete.
pub const UNPACK: &str =
    "If it really is a raw disk, unpack it manually, and add --from-format raw";
/// Advice in case a refused backing file is in fact complete.
pub const JOIN: &str =
    "If it is complete, flatten the backing chain with `qemu-img convert`, and import that";

/// Refuses an unfinished or abandoned download. `exists` tests for aria2's control file.
pub fn ensure_finished(name: &str, exists: impl Fn(&str) -> bool) -> Result<()> {
    if has_extension(name, UNFINISHED) || exists(&format!("{name}.aria2")) {
        bail!(
            "{name} appears to be an unfinished download, by its name or a control file. If it is \
             complete, specify --from-format"
        );
    }
    Ok(())
}

/// Refuses unrecognised content with the extension of an image format: it has lost its header or is
/// a metadata file. Only flat VMDK extents legitimately have such names.
pub fn ensure_not_headless(name: &str, start: Start) -> Result<()> {
    let lower = name.split(['?', '#']).next().unwrap_or(name).to_ascii_lowercase();
    let extent =
        lower.strip_suffix(".vmdk").map(|stem| stem.trim_end_matches(|c: char| c.is_ascii_digit()));
    let is_extent = extent
        .is_some_and(|stem| ["-flat", "-f", "-rdm", "-rdmp"].iter().any(|end| stem.ends_with(end)));
    if start == Start::Unknown && has_extension(name, WITH_HEADER) && !is_extent {
        bail!("{name} is damaged or not an image: its header is missing. {ADD_FORMAT}");
    }
    Ok(())
}

/// Refuses a presumed raw disk that is truncated or not a disk. `head` is its first bytes.
pub fn check(name: &str, head: &[u8], len: u64, advice: &str) -> Result<()> {
    if has_packed_extension(name) {
        bail!(NOT_PACKED);
    }
    let truncated =
        |how: &str| Reason::Truncated.error(format!("{name} is truncated: {how}. {advice}"));
    if has_extension(name, WITH_FOOTER) {
        bail!(truncated("its footer is missing"));
    }
    if !len.is_multiple_of(SECTOR) {
        bail!(truncated(&format!(
            "a disk has whole sectors of {SECTOR} bytes, but the file has {len} bytes"
        )));
    }
    match layout(head) {
        Some(Layout { name: what, end, .. }) if end > len => {
            bail!(truncated(&format!("its {what} ends at byte {end}, but the file has {len}")))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_beyond_the_end_means_truncation() {
        let check = |head: &[u8], len| check("a.img", head, len, ADD_FORMAT);
        let mut head = vec![0; 512];
        head[510..].copy_from_slice(b"\x55\xaa");
        head[446 + 4] = 0x83;
        head[446 + 8..446 + 16].copy_from_slice(&[0, 8, 0, 0, 0, 8, 0, 0]);
        assert!(check(&head, 2 << 20).is_ok());
        assert!(check(&head, (2 << 20) - 512).is_err());
        assert!(check(&head, (2 << 20) + 1).is_err(), "it has no whole sectors");
        head[11..13].copy_from_slice(&[0, 2]);
        assert!(check(&head, 512).is_ok(), "it is the sector of a file system");
    }

    /// Regression: each was imported as an incomplete or meaningless disk.
    #[test]
    fn extensions_reveal_incomplete_images() {
        let exists = |name: &str| name == "b.img.aria2";
        for name in ["a.img.part", "a.raw.PARTIAL", "http://h/a.crdownload?b=c", "b.img"] {
            assert!(ensure_finished(name, exists).is_err(), "{name}");
        }
        assert!(ensure_finished("a.part1", exists).is_ok());
        for name in ["a.qcow2", "a-ctk.vmdk", "a.vdi?b"] {
            assert!(ensure_not_headless(name, Start::Unknown).is_err(), "{name}");
            assert!(ensure_not_headless(name, Start::Disk).is_ok(), "{name}");
        }
        for name in ["a-flat.vmdk", "a-f001.vmdk", "a_1-flat.vmdk", "a.raw", "a"] {
            assert!(ensure_not_headless(name, Start::Unknown).is_ok(), "{name}");
        }
    }
}
