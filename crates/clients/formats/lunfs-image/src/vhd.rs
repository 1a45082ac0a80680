//! VHD, used by Hyper-V, Azure and XenServer and identified by its footer.
//!
//! A fixed VHD is a raw disk followed by the footer. Other types also start with a copy of the
//! footer. On a block device larger than the image, zeroes follow the footer.

use anyhow::{Result, bail, ensure};
use lunfs_sys::image_format::is_vhd_footer;
use serde_json::{Value, json};

use crate::blob::Blob as _;
use crate::file::ImageFile;
use crate::refusal::Reason;
use crate::tables::{Number, Table};

const SECTOR: u64 = 512;
/// Maximum padding after the footer: more than an LVM extent.
const PADDING_MAX: u64 = 8 << 20;
const UNALLOCATED: u64 = 0xffff_ffff;
const FIXED: u64 = 2;
const DYNAMIC: u64 = 3;
const DIFFERENCING: u64 = 4;

struct Footer {
    at: u64,
    kind: u64,
    /// Virtual size in bytes.
    size: u64,
    /// Offset of the dynamic disk header.
    header: u64,
}

/// The file has a footer at its end, or in front of padding.
pub fn has_footer(file: &ImageFile) -> Result<bool> {
    Ok(footer(file)?.is_some())
}

/// Virtual PC before 2004 wrote a 511-byte footer.
fn footer(file: &ImageFile) -> Result<Option<Footer>> {
    for len in [SECTOR, SECTOR - 1] {
        let Some(at) = file.len.checked_sub(len) else { continue };
        let bytes = file.bytes(at, 511, "footer")?;
        if is_vhd_footer(&bytes) {
            let (kind, size) = (Number::Be32.at(&bytes, 60), Number::Be64.at(&bytes, 48));
            return Ok(Some(Footer { at, kind, size, header: Number::Be64.at(&bytes, 16) }));
        }
    }
    padded_footer(file)
}

/// The size in a fixed footer equals its offset, which rules out false matches.
fn padded_footer(file: &ImageFile) -> Result<Option<Footer>> {
    let first = file.len.saturating_sub(PADDING_MAX).next_multiple_of(SECTOR);
    let end = file.bytes_up_to(first, usize::try_from(PADDING_MAX)?)?;
    let sectors = (first..).step_by(SECTOR as usize).zip(end.chunks_exact(SECTOR as usize));
    let footers = sectors.filter(|(at, sector)| {
        is_vhd_footer(sector)
            && Number::Be32.at(sector, 60) == FIXED
            && Number::Be64.at(sector, 48) == *at
    });
    Ok(footers.last().map(|(at, _)| Footer { at, kind: FIXED, size: at, header: 0 }))
}

/// Data after the footer means that the file has since been used as a larger raw disk.
fn ensure_zero_padding(file: &ImageFile, footer: &Footer) -> Result<()> {
    let end = file.len.min(footer.at + SECTOR);
    let rest = file.bytes_up_to(end, usize::try_from(PADDING_MAX)?)?;
    if rest.iter().any(|byte| *byte != 0) {
        bail!(
            "{} is a VHD, and has other data after its end. If it is a raw disk that was enlarged, \
             add --from-format raw",
            file.shown
        );
    }
    Ok(())
}

/// Checks the file and returns its QEMU block node.
pub fn node(file: &ImageFile) -> Result<Value> {
    let shown = &file.shown;
    let Some(footer) = footer(file)? else {
        let message = format!("{shown} is truncated: it is a VHD, and has no footer at its end");
        bail!(Reason::Truncated.error(message));
    };
    match footer.kind {
        FIXED => {
            let Footer { at, size, .. } = footer;
            if at != size {
                bail!(Reason::Truncated.error(format!(
                    "{shown} is truncated or damaged: its footer says {size} bytes, and it has {at}"
                )));
            }
            ensure_zero_padding(file, &footer)?;
            // Without the size, QEMU would include the footer in the disk.
            Ok(json!({ "driver": "raw", "size": size, "file": file.node() }))
        }
        DYNAMIC => {
            check_blocks(file, &footer)?;
            // Without this, QEMU rounds the size down to whole cylinders.
            let size = "current_size";
            Ok(json!({ "driver": "vpc", "force_size_calc": size, "file": file.node() }))
        }
        DIFFERENCING => bail!(
            "{shown} is a differencing disk. Merge it with its parent first (Hyper-V: Merge-VHD, \
             VirtualBox: clonemedium)"
        ),
        other => bail!("{shown} has the unknown VHD type {other}"),
    }
}

fn check_blocks(file: &ImageFile, footer: &Footer) -> Result<()> {
    let head = file.bytes(footer.header, 1024, "header")?;
    let damaged = || format!("{} is damaged: invalid header", file.shown);
    ensure!(head.starts_with(b"cxsparse"), damaged());
    let (block, entries) = (Number::Be32.at(&head, 32), Number::Be32.at(&head, 28));
    ensure!(block.is_power_of_two() && block >= SECTOR, damaged());
    ensure!(entries * block >= footer.size, damaged());
    // Before each block is a bitmap of its sectors.
    let bitmap = (block / SECTOR / 8).next_multiple_of(SECTOR);
    let at = Number::Be64.at(&head, 16);
    let blocks = Table { name: "table", at, entries, number: Number::Be32 };
    blocks.each(file, |index, entry| {
        let used = footer.size.saturating_sub(index * block).min(block);
        match entry {
            UNALLOCATED => Ok(()),
            _ => file.ensure_len(entry * SECTOR + bitmap + used, "data"),
        }
    })
}
