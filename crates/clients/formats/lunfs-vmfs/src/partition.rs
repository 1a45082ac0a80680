//! The partitions of VMFS in a GPT or an MBR.

use std::ops::Range;

use anyhow::Result;

use crate::raw::{GptEntry, GptHeader, Mbr, MbrEntry, decode};
use crate::{Device, padded};

/// AA31E02A-400F-11DB-9590-000C2911D1B8.
const GPT_TYPE: &[u8] = b"\x2a\xe0\x31\xaa\x0f\x40\xdb\x11\x95\x90\x00\x0c\x29\x11\xd1\xb8";
const MBR_TYPE: u8 = 0xfb;
const ENTRIES_MAX: u32 = 256;

/// The bytes of each partition of type VMFS; the whole device if it has no partitions. One of
/// another type may still have the header of a former datastore.
pub fn find(device: &dyn Device) -> Result<Vec<Range<u64>>> {
    let head = padded(device, 0, 8192)?;
    if let Some(sector) = [512, 4096].into_iter().find(|at| head[*at..].starts_with(b"EFI PART")) {
        return in_gpt(device, &decode(&head[sector..])?, sector as u64);
    }
    Ok(in_mbr(&decode(&head)?, device.size()))
}

fn in_gpt(device: &dyn Device, header: &GptHeader, sector_size: u64) -> Result<Vec<Range<u64>>> {
    let offset = |sector: u64| sector.saturating_mul(sector_size).min(device.size());
    let count = header.entries.get().min(ENTRIES_MAX) as usize;
    let len = header.entry_size.get().clamp(128, 4096) as usize;
    let mut found = Vec::new();
    for bytes in padded(device, offset(header.table_sector.get()), count * len)?.chunks(len) {
        let entry: GptEntry = decode(bytes)?;
        if entry.kind == GPT_TYPE {
            let end = entry.last_sector.get().saturating_add(1);
            found.push(offset(entry.first_sector.get())..offset(end));
        }
    }
    Ok(found)
}

fn in_mbr(mbr: &Mbr, size: u64) -> Vec<Range<u64>> {
    if mbr.signature != [0x55, 0xaa] || mbr.entries.iter().all(|entry| entry.kind == 0) {
        return Vec::from_iter(Some(0..size));
    }
    let offset = |sector: u64| (sector * 512).min(size);
    let range = |entry: &MbrEntry| {
        let first = u64::from(entry.first_sector.get());
        offset(first)..offset(first + u64::from(entry.sectors.get()))
    };
    mbr.entries.iter().filter(|entry| entry.kind == MBR_TYPE).map(range).collect()
}
