//! VDI, the VirtualBox format, with a single block map.

use anyhow::{Result, bail};

use crate::blob::Blob as _;
use crate::file::ImageFile;
use crate::tables::{Number, Table};

/// Entries from this value up denote unallocated or zero blocks.
const UNALLOCATED: u64 = 0xffff_fffe;

/// Ensures that all blocks are in the file and that the image has no parent.
pub fn check(file: &ImageFile) -> Result<()> {
    let head = file.bytes(0, 512, "header")?;
    let le32 = |at| Number::Le32.at(&head, at);
    let (size, block, data) = (Number::Le64.at(&head, 368), le32(376), le32(344));
    if head[440..456].iter().any(|byte| *byte != 0) {
        bail!(
            "{} is a snapshot overlay. Merge it with its parent first: VBoxManage clonemedium",
            file.shown
        );
    }
    let blocks = Table { name: "table", at: le32(340), entries: le32(384), number: Number::Le32 };
    blocks.each(file, |index, entry| {
        let used = size.saturating_sub(index * block).min(block);
        if entry >= UNALLOCATED || used == 0 {
            return Ok(());
        }
        file.ensure_len(data + entry * block + used, "data")
    })
}
