//! VHDX, the Hyper-V format. A region table locates the metadata and the block allocation table.

use anyhow::{Context, Result, bail, ensure};

use crate::blob::Blob as _;
use crate::file::ImageFile;
use crate::tables::{Number, Table};

const REGIONS: u64 = 192 << 10;
const MIB: u64 = 1 << 20;
/// GUIDs of regions and metadata items.
const BLOCKS: u128 = 0x2dc2_7766_f623_4200_9d64_115e_9bfd_4a08;
const METADATA: u128 = 0x8b7c_a206_4790_4b9a_b8fe_575f_050f_886e;
const PARAMETERS: u128 = 0xcaa1_6737_fa36_4d43_b3b6_33f0_aa44_e76b;
const DISK_SIZE: u128 = 0x2fa5_4224_cd1b_4876_b211_5dbe_d83b_f4b8;
const SECTOR_SIZE: u128 = 0x8141_bf1d_a96f_4709_ba47_f233_a8fa_ab5f;
/// States of a block that has contents.
const FULLY_PRESENT: u64 = 6;
const PARTIALLY_PRESENT: u64 = 7;

/// Compares with a GUID in textual order. Its first three fields are stored little-endian.
fn has_guid(bytes: &[u8], name: u128) -> bool {
    let mut name = name.to_be_bytes();
    name[0..4].reverse();
    name[4..6].reverse();
    name[6..8].reverse();
    bytes.starts_with(&name)
}

/// Ensures that all blocks are in the file and that the image has no parent.
pub fn check(file: &ImageFile) -> Result<()> {
    let shown = &file.shown;
    let find = |table: &[u8], name| {
        let found = table.chunks_exact(32).find(|entry| has_guid(entry, name));
        found
            .map(<[u8]>::to_vec)
            .with_context(|| format!("{shown} is damaged: a table entry is missing"))
    };
    let regions = file.bytes(REGIONS, 64 << 10, "table of regions")?;
    let region = |name| {
        let entry = find(&regions[16..], name)?;
        anyhow::Ok((Number::Le64.at(&entry, 16), Number::Le32.at(&entry, 24)))
    };
    let (metadata_at, _) = region(METADATA)?;
    let metadata = file.bytes(metadata_at, 64 << 10, "metadata")?;
    let item = |name| {
        let at = Number::Le32.at(&find(&metadata[32..], name)?, 16);
        file.bytes(metadata_at + at, 8, "metadata")
    };
    let parameters = item(PARAMETERS)?;
    let (block, flags) = (Number::Le32.at(&parameters, 0), Number::Le32.at(&parameters, 4));
    if flags & 2 != 0 {
        bail!(
            "{shown} is a differencing disk. Merge it with its parent first (Hyper-V: Merge-VHD)"
        );
    }
    let size = Number::Le64.at(&item(DISK_SIZE)?, 0);
    let sector = Number::Le32.at(&item(SECTOR_SIZE)?, 0);
    let is_known = block.is_power_of_two() && block >= MIB && matches!(sector, 512 | 4096);
    ensure!(is_known, "{shown} is damaged: invalid block or sector size");
    // Each chunk of blocks is followed by a bitmap entry, used only by differencing disks.
    let chunk_ratio = (sector << 23) / block;
    let (at, len) = region(BLOCKS)?;
    let count = size.div_ceil(block);
    let entries = count + count.saturating_sub(1) / chunk_ratio;
    ensure!(entries * 8 <= len, "{shown} is damaged: its table is too short");
    let table = Table { name: "table", at, entries, number: Number::Le64 };
    table.each(file, |index, entry| {
        let index = index - index / (chunk_ratio + 1);
        let used = size.saturating_sub(index * block).min(block);
        match entry & 7 {
            FULLY_PRESENT | PARTIALLY_PRESENT => {
                file.ensure_len(((entry >> 20) * MIB).saturating_add(used), "data")
            }
            _ => Ok(()),
        }
    })
}
