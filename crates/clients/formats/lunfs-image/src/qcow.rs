//! qcow2, qcow and qed, which map clusters through a two-level table.

use anyhow::{Result, bail, ensure};

use crate::blob::Blob as _;
use crate::file::ImageFile;
use crate::tables::{Number, Table, Tree};

/// Names in a header are shorter than this.
const NAME_MAX: u64 = 4096;
/// qcow2 header extensions, which lie within the first cluster.
const BACKING_FORMAT: u64 = 0xe279_2aca;
const DATA_FILE: u64 = 0x4441_5441;
/// qcow2 incompatible feature bits.
const IS_DIRTY: u64 = 1;
const HAS_DATA_FILE: u64 = 1 << 2;
const HAS_SUBCLUSTERS: u64 = 1 << 4;
/// Host cluster offset in a qcow2 table entry.
const OFFSET: u64 = 0x00ff_ffff_ffff_fe00;
const IS_COMPRESSED: u64 = 1 << 62;

/// A parsed image header.
pub struct Header {
    kind: Kind,
    /// Virtual size in bytes.
    size: u64,
    cluster: u64,
    tree: Tree,
    /// Name of the backing file, and its format if declared.
    pub backing: Option<(Vec<u8>, Option<String>)>,
    /// Name of the external data file.
    pub data_file: Option<Vec<u8>>,
    /// The image was not closed cleanly: its reference counts may be stale.
    pub is_dirty: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Qcow { cluster_bits: u32 },
    Qcow2 { cluster_bits: u32, has_subclusters: bool },
    Qed,
}

impl Header {
    /// Reads the header of a file in the QEMU format `driver`.
    pub fn of(file: &ImageFile, driver: &str) -> Result<Header> {
        match driver {
            "qcow2" => qcow2(file),
            "qcow" => qcow(file),
            _ => qed(file),
        }
    }

    /// Ensures that every mapped cluster lies within the image or its data file.
    pub fn check(&self, file: &ImageFile, data: Option<&ImageFile>) -> Result<()> {
        let data = data.unwrap_or(file);
        let fields = if self.has_subclusters() { 2 } else { 1 };
        let mut offset = 0;
        let table_offset = |entry: u64| match self.kind {
            Kind::Qcow2 { .. } => entry & OFFSET,
            _ => entry,
        };
        self.tree.each(file, table_offset, |index, entry| {
            let start = (index / fields).saturating_mul(self.cluster);
            let used = self.size.saturating_sub(start).min(self.cluster);
            if index % fields == 1 {
                // The allocation bitmap of the 32 subclusters.
                let parts = u64::from(32 - (entry as u32).leading_zeros());
                let end =
                    if offset == 0 { 0 } else { offset + used.min(parts * self.cluster / 32) };
                return data.ensure_len(end, "data");
            }
            let end = if used == 0 { 0 } else { self.end(entry, used) };
            offset = if fields == 2 && entry & IS_COMPRESSED == 0 { entry & OFFSET } else { 0 };
            if offset != 0 { Ok(()) } else { data.ensure_len(end, "data") }
        })
    }

    /// Copies the header, which contains all file names, for QEMU. The backing file name is removed
    /// because QEMU would open it instead of the checked file, unless `is_left_to_qemu`.
    pub fn for_qemu(&self, start: &[u8], is_left_to_qemu: bool) -> Vec<u8> {
        let len = if matches!(self.kind, Kind::Qcow2 { .. }) { self.cluster } else { 512 };
        let mut header = start[..start.len().min(len as usize) / 512 * 512].to_vec();
        if is_left_to_qemu || header.is_empty() {
            return header;
        }
        if self.kind == Kind::Qed {
            header[16] &= !1;
            return header;
        }
        let (at, len) =
            (Number::Be64.at(&header, 8) as usize, Number::Be32.at(&header, 16) as usize);
        // Remains of the name would be parsed as a header extension.
        if let Some(name) = header.get_mut(at..at.saturating_add(len)).filter(|_| at >= 20) {
            name.fill(0);
        }
        header[8..20].fill(0);
        header
    }

    fn has_subclusters(&self) -> bool {
        matches!(self.kind, Kind::Qcow2 { has_subclusters: true, .. })
    }

    /// End offset in the file of a cluster with `used` bytes inside the virtual size.
    fn end(&self, entry: u64, used: u64) -> u64 {
        let at = match self.kind {
            Kind::Qcow2 { cluster_bits, .. } if entry & IS_COMPRESSED != 0 => {
                let shift = 62 - (cluster_bits - 8);
                let at = entry & ((1 << shift) - 1);
                let sectors = (entry >> shift & ((1 << (cluster_bits - 8)) - 1)) + 1;
                // The file may end anywhere in the last sector. If that is too early, decompression
                // fails.
                return (at & !511) + sectors * 512 - 511;
            }
            Kind::Qcow { cluster_bits } if entry >> 63 != 0 => {
                let shift = 63 - cluster_bits;
                let len = entry >> shift & (self.cluster - 1);
                return (entry & ((1 << shift) - 1)) + len;
            }
            Kind::Qcow2 { .. } => entry & OFFSET,
            // A cluster of zeroes.
            Kind::Qed if entry == 1 => 0,
            _ => entry,
        };
        if at == 0 { 0 } else { at.saturating_add(used) }
    }
}

fn qcow2(file: &ImageFile) -> Result<Header> {
    let head = file.bytes(0, 72, "header")?;
    let be32 = |at| Number::Be32.at(&head, at);
    let be64 = |at| Number::Be64.at(&head, at);
    let shown = &file.shown;
    let version = be32(4);
    ensure!(matches!(version, 2 | 3), "{shown} has the unknown qcow2 version {version}");
    let (mut features, mut header_len) = (0, 72);
    if version == 3 {
        let more = file.bytes(72, 32, "header")?;
        features = Number::Be64.at(&more, 0);
        header_len = Number::Be32.at(&more, 28);
    }
    let cluster_bits = bits(file, be32(20), 9..=21)?;
    if be32(32) != 0 {
        bail!("{shown} is encrypted");
    }
    // Extensions end at the backing file name, with or without an end marker.
    let end = if be64(8) == 0 { 1 << cluster_bits } else { be64(8).min(1 << cluster_bits) };
    let extensions = extensions(file, header_len, end)?;
    let extension = |kind| extensions.iter().find(|(its, _)| *its == kind).map(|(_, its)| its);
    let backing = name(file, be64(8), be32(16))?.map(|name| {
        let format = extension(BACKING_FORMAT);
        (name, format.map(|format| String::from_utf8_lossy(format).into_owned()))
    });
    let data_file = match features & HAS_DATA_FILE != 0 {
        true => Some(extension(DATA_FILE).cloned().unwrap_or_default()),
        false => None,
    };
    let has_subclusters = features & HAS_SUBCLUSTERS != 0;
    let cluster = 1 << cluster_bits;
    let top = Table { name: "table", at: be64(40), entries: be32(36), number: Number::Be64 };
    Ok(Header {
        kind: Kind::Qcow2 { cluster_bits, has_subclusters },
        size: be64(24),
        cluster,
        tree: Tree { top, entries: cluster / 8 },
        backing,
        data_file,
        is_dirty: features & IS_DIRTY != 0,
    })
}

fn extensions(file: &ImageFile, from: u64, end: u64) -> Result<Vec<(u64, Vec<u8>)>> {
    let bytes = file.bytes_up_to(0, usize::try_from(end)?)?;
    let mut at = usize::try_from(from)?;
    let mut found = Vec::new();
    while at + 8 <= bytes.len() {
        let (kind, len) = (Number::Be32.at(&bytes, at), Number::Be32.at(&bytes, at + 4));
        if kind == 0 {
            break;
        }
        let (start, len) = (at + 8, usize::try_from(len)?);
        let Some(data) = bytes.get(start..start + len) else {
            bail!("{} is damaged: a header extension is too long", file.shown);
        };
        found.push((kind, data.to_vec()));
        at = start + len.next_multiple_of(8);
    }
    Ok(found)
}

fn qcow(file: &ImageFile) -> Result<Header> {
    let head = file.bytes(0, 48, "header")?;
    let be64 = |at| Number::Be64.at(&head, at);
    let cluster_bits = bits(file, u64::from(head[32]), 9..=16)?;
    let table_bits = bits(file, u64::from(head[33]), 6..=13)?;
    if Number::Be32.at(&head, 36) != 0 {
        bail!("{} is encrypted", file.shown);
    }
    let size = be64(24);
    let entries = size.div_ceil(1 << (cluster_bits + table_bits));
    let backing = name(file, be64(8), Number::Be32.at(&head, 16))?.map(|name| (name, None));
    let top = Table { name: "table", at: be64(40), entries, number: Number::Be64 };
    Ok(Header {
        kind: Kind::Qcow { cluster_bits },
        size,
        cluster: 1 << cluster_bits,
        tree: Tree { top, entries: 1 << table_bits },
        backing,
        data_file: None,
        is_dirty: false,
    })
}

fn qed(file: &ImageFile) -> Result<Header> {
    let head = file.bytes(0, 64, "header")?;
    let le32 = |at| Number::Le32.at(&head, at);
    let le64 = |at| Number::Le64.at(&head, at);
    let (cluster, tables, features) = (le32(4), le32(8), le64(16));
    let is_known = cluster.is_power_of_two() && (1..=16).contains(&tables);
    ensure!(is_known, "{} is damaged: invalid cluster or table size", file.shown);
    let backing = if features & 1 == 0 { None } else { name(file, le32(56), le32(60))? };
    // `QED_F_BACKING_FORMAT_NO_PROBE`: the backing file is raw.
    let format = (features & 4 != 0).then(|| "raw".to_owned());
    let entries = cluster * tables / 8;
    Ok(Header {
        kind: Kind::Qed,
        size: le64(48),
        cluster,
        tree: Tree {
            top: Table { name: "table", at: le64(40), entries, number: Number::Le64 },
            entries,
        },
        backing: backing.map(|name| (name, format)),
        data_file: None,
        is_dirty: features & 2 != 0,
    })
}

fn bits(file: &ImageFile, bits: u64, known: std::ops::RangeInclusive<u32>) -> Result<u32> {
    let bits = u32::try_from(bits).unwrap_or(u32::MAX);
    ensure!(known.contains(&bits), "{} is damaged: invalid cluster size", file.shown);
    Ok(bits)
}

fn name(file: &ImageFile, at: u64, len: u64) -> Result<Option<Vec<u8>>> {
    if at == 0 || len == 0 {
        return Ok(None);
    }
    ensure!(len < NAME_MAX, "{} is damaged: its backing file name is too long", file.shown);
    Ok(Some(file.bytes(at, usize::try_from(len)?, "header")?))
}
