//! The partitions of VMFS in a GPT or an MBR.

use std::ops::Range;

use anyhow::Result;

use crate::{Device, number, padded};

/// AA31E02A-400F-11DB-9590-000C2911D1B8.
const GPT_TYPE: &[u8] = b"\x2a\xe0\x31\xaa\x0f\x40\xdb\x11\x95\x90\x00\x0c\x29\x11\xd1\xb8";
const MBR_TYPE: u8 = 0xfb;
const ENTRIES_MAX: u64 = 256;

/// The bytes of each; the whole device if it has no partitions. One of another type may still have
/// the header of a former datastore.
pub fn find(device: &dyn Device) -> Result<Vec<Range<u64>>> {
    let (head, size) = (padded(device, 0, 8192)?, device.size());
    let bytes = |sectors: u64, sector: usize| sectors.saturating_mul(sector as u64).min(size);
    if let Some(sector) = [512, 4096].into_iter().find(|at| head[*at..].starts_with(b"EFI PART")) {
        let header = &head[sector..];
        let (count, len) =
            (number(header, 80, 4).min(ENTRIES_MAX), number(header, 84, 4).clamp(128, 4096));
        let table = padded(device, bytes(number(header, 72, 8), sector), (count * len) as usize)?;
        let range = |it| {
            bytes(number(it, 32, 8), sector)..bytes(number(it, 40, 8).saturating_add(1), sector)
        };
        return Ok(table
            .chunks(len as usize)
            .filter(|it| it.starts_with(GPT_TYPE))
            .map(range)
            .collect());
    }
    let entries = head[446..510].chunks(16);
    if head[510..512] != [0x55, 0xaa] || entries.clone().all(|it| it[4] == 0) {
        return Ok(Vec::from_iter(Some(0..size)));
    }
    let range = |it| bytes(number(it, 8, 4), 512)..bytes(number(it, 8, 4) + number(it, 12, 4), 512);
    Ok(entries.filter(|it| it[4] == MBR_TYPE).map(range).collect())
}
