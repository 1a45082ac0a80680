//! Derives the original size of a raw disk from its partition table, file system or volume header.

use crate::tables::Number;

/// The unit of partition tables.
const SECTOR: u64 = 512;
/// Padding sectors after the last file, which a CD image may omit.
const CD_PAD: u64 = 150;
/// Offset of the btrfs superblock.
const BTRFS: usize = 64 << 10;

/// The outermost structure of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    /// Name in messages.
    pub name: &'static str,
    /// End offset, exclusive.
    pub end: u64,
    /// The structure extends to the end of the disk. Partitions need not.
    pub spans_disk: bool,
}

/// Recognises the layout from the first bytes of a disk.
pub fn layout(head: &[u8]) -> Option<Layout> {
    let known = |name, end| Layout { name, end, spans_disk: true };
    let partitions =
        || mbr_end(head).map(|end| Layout { spans_disk: false, ..known("last partition", end) });
    early_file_system(head)
        .map(|end| known("file system", end))
        .or_else(|| gpt_end(head).map(|end| known("partition table", end)))
        .or_else(partitions)
        .or_else(|| late_file_system(head).map(|end| known("file system", end)))
        .or_else(|| volume(head).map(|(name, end)| known(name, end)))
}

/// Detects ZFS and Oracle ASM pool members, whose headers give no size.
pub fn is_pool_member(head: &[u8]) -> bool {
    // The ZFS name-value list follows 16 KiB of reserved space.
    const POOL: usize = 16 << 10;
    let pool = head.get(POOL..POOL + 4096).unwrap_or_default();
    has(head, 32, b"ORCLDISK")
        || has(pool, 0, b"\x01\x01\0\0") && pool.windows(7).any(|name| name == b"version")
}

fn has(head: &[u8], at: usize, magic: &[u8]) -> bool {
    head.get(at..).is_some_and(|rest| rest.starts_with(magic))
}

/// `count` units of two to the power of `shift`.
fn shifted(count: u64, shift: u64) -> Option<u64> {
    (shift <= 30).then(|| count.saturating_mul(1 << shift))
}

/// File systems that may coexist with a partition table, as on hybrid CDs.
fn early_file_system(head: &[u8]) -> Option<u64> {
    let le32 = |at| Number::Le32.at(head, at);
    if has(head, 32769, b"CD001") {
        return Some(le32(32768 + 80).saturating_sub(CD_PAD) * 2048);
    }
    if has(head, 1080, b"\x53\xef") && le32(1048) <= 6 {
        return shifted(le32(1028), 10 + le32(1048));
    }
    let blocks = Number::Be64.at(head, 8);
    has(head, 0, b"XFSB").then(|| blocks.saturating_mul(Number::Be32.at(head, 4)))
}

/// File systems whose stale superblock may survive before the first partition.
fn late_file_system(head: &[u8]) -> Option<u64> {
    let le32 = |at| Number::Le32.at(head, at);
    let le64 = |at| Number::Le64.at(head, at);
    if has(head, BTRFS + 64, b"_BHRfS_M") {
        // The size of this device, not of the whole file system.
        return Some(le64(BTRFS + 209));
    }
    if has(head, 1024, b"\x10\x20\xf5\xf2") {
        return shifted(le64(1024 + 36), le32(1024 + 16));
    }
    if has(head, 0, b"hsqs") {
        return Some(le64(40));
    }
    boot_sector(head)
}

/// NTFS, exFAT and FAT. A boot loader may have kept such a header in a sector with partitions.
fn boot_sector(head: &[u8]) -> Option<u64> {
    if !has(head, 510, b"\x55\xaa") || partitions_end(head).is_some() {
        return None;
    }
    let sector = Number::Le16.at(head, 11);
    let le64 = |at| Number::Le64.at(head, at);
    if has(head, 3, b"NTFS    ") {
        return Some(le64(40).saturating_mul(sector));
    }
    if has(head, 3, b"EXFAT   ") {
        return shifted(le64(72), u64::from(head[108]));
    }
    let is_fat = has(head, 54, b"FAT") || has(head, 82, b"FAT32");
    let sectors = match Number::Le16.at(head, 19) {
        0 => Number::Le32.at(head, 32),
        few => few,
    };
    is_fat.then_some(sectors * sector)
}

/// LVM, MD RAID and swap headers.
fn volume(head: &[u8]) -> Option<(&'static str, u64)> {
    let le32 = |at| Number::Le32.at(head, at);
    let le64 = |at| Number::Le64.at(head, at);
    for at in (0..4).map(|sector| sector * SECTOR as usize) {
        if has(head, at, b"LABELONE") && has(head, at + 24, b"LVM2 001") {
            let device = at + usize::try_from(le32(at + 20)).ok()?;
            return Some(("LVM volume", le64(device + 32)));
        }
    }
    for at in [0, 4096] {
        if has(head, at, b"\xfc\x4e\x2b\xa9\x01\0\0\0") {
            let sectors = le64(at + 128).saturating_add(le64(at + 136));
            return Some(("RAID member", sectors.saturating_mul(SECTOR)));
        }
    }
    let page = [12, 13, 14, 15, 16].map(|shift| 1_usize << shift);
    let page = page.into_iter().find(|page| has(head, page - 10, b"SWAPSPACE2"))?;
    (le32(1024) == 1).then(|| ("swap space", (le32(1028) + 1) * page as u64))
}

fn gpt_end(head: &[u8]) -> Option<u64> {
    let at = [512, 4096]
        .into_iter()
        .find(|at| has(head, *at, b"EFI PART") && is_valid_gpt(&head[*at..]))?;
    // The backup header is in the last sector.
    let last = Number::Le64.at(head, at + 32);
    Some(last.saturating_add(1).saturating_mul(at as u64))
}

fn is_valid_gpt(header: &[u8]) -> bool {
    let Some(header) = header.get(..92).filter(|bytes| Number::Le32.at(bytes, 12) == 92) else {
        return false;
    };
    let mut sum = flate2::Crc::new();
    sum.update(&[&header[..16], &[0; 4], &header[20..]].concat());
    u64::from(sum.sum()) == Number::Le32.at(header, 16)
}

/// File system boot sectors have the same signature, but also a sector size field.
fn mbr_end(head: &[u8]) -> Option<u64> {
    let is_boot_sector = matches!(head.get(11..13), Some([0, 2 | 4 | 8 | 16]));
    if is_boot_sector { None } else { partitions_end(head) }
}

fn partitions_end(head: &[u8]) -> Option<u64> {
    const PROTECTIVE: u8 = 0xee;
    let entries = head.get(446..510).filter(|_| has(head, 510, b"\x55\xaa"))?;
    let entries = entries.chunks_exact(16);
    let is_table = entries.clone().all(|entry| entry[0] & 0x7f == 0 && entry[4] != PROTECTIVE);
    let used = entries.filter(|entry| is_table && entry[4] != 0);
    used.map(|entry| (Number::Le32.at(entry, 8) + Number::Le32.at(entry, 12)) * SECTOR).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A disk that begins with zeroes and these bytes.
    fn end(bytes: &[(usize, &[u8])]) -> Option<u64> {
        let mut head = vec![0; 128 << 10];
        for (at, bytes) in bytes {
            head[*at..at + bytes.len()].copy_from_slice(bytes);
        }
        layout(&head).map(|layout| layout.end)
    }

    /// Regression: each of these was imported although truncated to 60 %.
    #[test]
    fn size_is_read_from_file_system_and_volume_headers() {
        let (boot, mib) = ((510, &b"\x55\xaa"[..]), 1 << 20);
        let sector = (11, &b"\0\x02"[..]);
        for (what, bytes) in [
            ("btrfs", &[(BTRFS + 64, &b"_BHRfS_M"[..]), (BTRFS + 209, b"\0\0\x10")][..]),
            ("swap", &[(4086, b"SWAPSPACE2"), (1024, b"\x01\0\0\0\xff\0")]),
            ("FAT16", &[boot, sector, (54, b"FAT16"), (19, b"\0\x08")]),
            ("FAT32", &[boot, sector, (82, b"FAT32"), (32, b"\0\x08")]),
            ("NTFS", &[boot, sector, (3, b"NTFS    "), (40, b"\0\x08")]),
            ("exFAT", &[boot, (3, b"EXFAT   "), (72, b"\0\x08"), (108, b"\x09")]),
            ("LVM", &[(512, b"LABELONE"), (532, b"\x20\0\0\0LVM2 001"), (576, b"\0\0\x10")]),
            ("RAID", &[(4096, b"\xfc\x4e\x2b\xa9\x01"), (4224, b"\0\x01"), (4232, b"\0\x07")]),
            ("squashfs", &[(0, b"hsqs"), (40, b"\0\0\x10")]),
            ("F2FS", &[(1024, b"\x10\x20\xf5\xf2"), (1040, b"\x0c"), (1060, b"\0\x01")]),
        ] {
            assert_eq!(end(bytes), Some(mib), "{what}");
        }
        assert_eq!(end(&[]), None);
    }

    #[test]
    fn stale_fat_header_in_an_mbr_is_ignored() {
        let partition = (450, &b"\x83\0\0\0\x01\0\0\0\x01\0\0\0"[..]);
        let bytes =
            [(510, &b"\x55\xaa"[..]), (11, b"\0\x02"), (82, b"FAT32"), (32, b"\0\x08"), partition];
        assert_eq!(end(&bytes), None);
        assert_eq!(end(&[bytes[0], partition]), Some(1024));
    }
}
