//! The Parallels Desktop format: a block allocation table follows the header.

use anyhow::Result;

use crate::blob::Blob as _;
use crate::file::ImageFile;
use crate::tables::{Number, Table};

const SECTOR: u64 = 512;

/// All blocks must be in the file.
pub fn check(file: &ImageFile) -> Result<()> {
    let head = file.bytes(0, 64, "header")?;
    let block = Number::Le32.at(&head, 28) * SECTOR;
    let size = Number::Le64.at(&head, 36).saturating_mul(SECTOR);
    // Entries are in sectors in the old format and in blocks in the new one.
    let unit = if head.starts_with(b"WithoutFreeSpace") { SECTOR } else { block };
    let entries = Number::Le32.at(&head, 32);
    let blocks = Table { name: "table", at: 64, entries, number: Number::Le32 };
    blocks.each(file, |index, entry| {
        let used = size.saturating_sub(index.saturating_mul(block)).min(block);
        match entry {
            0 => Ok(()),
            _ => file.ensure_len(entry.saturating_mul(unit).saturating_add(used), "data"),
        }
    })
}
