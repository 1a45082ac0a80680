//! The entries of a directory: an array before VMFS-6, and since then blocks behind a hash table,
//! which is not needed to list them.

use std::collections::BTreeMap;
use std::mem::offset_of;

use anyhow::Result;

use crate::raw::{BlockHeader, DirectoryHeader, Entry5, Entry6, EntryHeader, decode};
use crate::{name, refusal, require};

/// The longest directory.
pub const LEN_MAX: u64 = 32 << 20;
const MAGIC: u32 = 0xf5_0001;
const HEADER: usize = 64 << 10;
const BLOCK: usize = 4096;
const BLOCK_HEADER: usize = size_of::<BlockHeader>();
/// Kinds of blocks.
const OF_ENTRIES: u8 = 1;
const OF_KINDS: u8 = 3;
/// Kinds of entries.
const DIRECTORY: u32 = 2;
const SYSTEM_FILE: u32 = 5;

pub struct Entry {
    pub is_dir: bool,
    pub address: u64,
    pub generation: u64,
}

/// The entries by their names, without `.` and `..`.
pub fn parse(bytes: &[u8], is_6: bool) -> Result<BTreeMap<Vec<u8>, Entry>> {
    let mut all = BTreeMap::new();
    if is_6 {
        for entry in used_entries_6(bytes)? {
            add(&mut all, &entry.header, name(&entry.name))?;
        }
    } else {
        for entry in used_entries_5(bytes)? {
            add(&mut all, &entry.header, name(&entry.name))?;
        }
    }
    Ok(all)
}

fn add(all: &mut BTreeMap<Vec<u8>, Entry>, header: &EntryHeader, name: &[u8]) -> Result<()> {
    if matches!(name, b"." | b"..") {
        return Ok(());
    }
    let kind = header.kind.get();
    let entry = Entry {
        is_dir: kind == DIRECTORY || kind == SYSTEM_FILE && name == b".sdd.sf",
        address: header.address.get().into(),
        generation: header.generation.get().into(),
    };
    let is_new = all.insert(name.into(), entry).is_none();
    require!(
        is_new && !name.is_empty() && !name.contains(&b'/'),
        "a directory has an invalid name"
    );
    Ok(())
}

fn used_entries_5(bytes: &[u8]) -> Result<Vec<Entry5>> {
    let first_name = name(bytes.get(offset_of!(Entry5, name)..).unwrap_or_default());
    require!(first_name == b".", "a directory is damaged");
    let mut entries: Vec<Entry5> =
        bytes.chunks_exact(size_of::<Entry5>()).map(decode).collect::<Result<_>>()?;
    entries.retain(|entry| entry.header.address.get() != 0);
    Ok(entries)
}

fn used_entries_6(bytes: &[u8]) -> Result<Vec<Entry6>> {
    const UNKNOWN: &str = "a directory has an unknown header";
    let (header, blocks) = bytes.split_at_checked(HEADER).ok_or_else(|| refusal(UNKNOWN))?;
    let header: DirectoryHeader = decode(header)?;
    require!(header.magic.get() == MAGIC, "{UNKNOWN}");
    let (mut used, per_map) = (Vec::new(), 2 * (BLOCK - BLOCK_HEADER));
    for (map, index) in header.map_blocks.iter().take(header.maps.get() as usize).enumerate() {
        let (_, kinds) = block(blocks, index.get() as usize, OF_KINDS)?;
        let kinds = (map * per_map..).zip(kinds.iter().flat_map(|byte| [byte >> 4 & 3, byte & 3]));
        for (index, _) in kinds.filter(|(_, kind)| *kind == OF_ENTRIES) {
            let (block_header, slots) = block(blocks, index, OF_ENTRIES)?;
            let slots = slots.chunks_exact(size_of::<Entry6>());
            for (slot, entry) in slots.take(block_header.slots.get().into()).enumerate() {
                if block_header.free.get() >> slot & 1 == 0 {
                    used.push(decode(entry)?);
                }
            }
        }
    }
    let (found, counted) = (used.len() as u64 + 2, u64::from(header.entries.get()));
    require!(found == counted, "a directory has {found} entries, but ESXi has counted {counted}");
    Ok(used)
}

/// The header and the rest of a block, which must be of this kind.
fn block(blocks: &[u8], index: usize, kind: u8) -> Result<(BlockHeader, &[u8])> {
    let damaged = || refusal(format!("block {index} of a directory is damaged"));
    let bytes = blocks.chunks_exact(BLOCK).nth(index).ok_or_else(damaged)?;
    let header: BlockHeader = decode(bytes)?;
    anyhow::ensure!(header.kind == kind, damaged());
    Ok((header, &bytes[BLOCK_HEADER..]))
}
