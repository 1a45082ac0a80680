//! The entries of a directory: an array before VMFS-6, and since then blocks behind a hash table,
//! which is not needed to list them.

use std::collections::BTreeMap;

use anyhow::Result;

use crate::{name, number, refusal, require};

/// The longest directory.
pub const LEN_MAX: u64 = 32 << 20;
const OLD_ENTRY: usize = 140;
const ENTRY: usize = 288;
const HEADER: usize = 64 << 10;
const BLOCK: usize = 4096;
const BLOCK_HEADER: usize = 64;
/// Kinds of blocks.
const OF_ENTRIES: u8 = 1;
const OF_KINDS: u8 = 3;

pub struct Entry {
    pub is_dir: bool,
    pub address: u64,
    pub generation: u64,
}

/// The entries by their names, without `.` and `..`.
pub fn parse(bytes: &[u8], is_6: bool) -> Result<BTreeMap<Vec<u8>, Entry>> {
    let (used, name_at) = if is_6 {
        (used_entries(bytes)?, 0x18)
    } else {
        require!(name(bytes.get(12..).unwrap_or_default()) == b".", "a directory is damaged");
        (bytes.chunks_exact(OLD_ENTRY).filter(|it| number(it, 4, 4) != 0).collect(), 12)
    };
    let mut all = BTreeMap::new();
    for entry in used {
        let ([kind, address, generation], name) =
            ([0, 4, 8].map(|at| number(entry, at, 4)), name(&entry[name_at..]));
        if !matches!(name, b"." | b"..") {
            let is_new = all
                .insert(
                    name.into(),
                    Entry {
                        is_dir: kind == 2 || kind == 5 && name == b".sdd.sf",
                        address,
                        generation,
                    },
                )
                .is_none();
            require!(
                is_new && !name.is_empty() && !name.contains(&b'/'),
                "a directory has an invalid name"
            );
        }
    }
    Ok(all)
}

fn used_entries(bytes: &[u8]) -> Result<Vec<&[u8]>> {
    require!(
        bytes.len() >= HEADER && number(bytes, 0, 4) == 0xf5_0001,
        "a directory has an unknown header"
    );
    let block = |index: usize, kind| {
        let found = bytes[HEADER..].chunks_exact(BLOCK).nth(index).filter(|it| it[2] == kind);
        found.ok_or_else(|| refusal(format!("block {index} of a directory is damaged")))
    };
    let (mut used, per_map) = (Vec::new(), 2 * (BLOCK - BLOCK_HEADER));
    for map in 0..number(bytes, 12, 4).min(128) as usize {
        let kinds = &block(number(bytes, 16 + 4 * map, 4) as usize, OF_KINDS)?[BLOCK_HEADER..];
        let kinds = (map * per_map..).zip(kinds.iter().flat_map(|byte| [byte >> 4 & 3, byte & 3]));
        for (index, _) in kinds.filter(|it| it.1 == OF_ENTRIES) {
            let (header, slots) = block(index, OF_ENTRIES)?.split_at(BLOCK_HEADER);
            let slots = slots.chunks_exact(ENTRY).take(number(header, 4, 2) as usize).enumerate();
            used.extend(slots.filter(|it| number(header, 8, 2) >> it.0 & 1 == 0).map(|it| it.1));
        }
    }
    let (own, its) = (used.len() as u64 + 2, number(bytes, 4, 4));
    require!(own == its, "a directory has {own} entries, but ESXi has counted {its}");
    Ok(used)
}
