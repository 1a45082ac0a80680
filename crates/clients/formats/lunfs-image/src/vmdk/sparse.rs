//! The three kinds of sparse extents. Each maps its grains through a directory of tables.
//!
//! Invariant: no table stays in memory, and an entry is checked whenever it is read.

use std::ops::Range;
use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use flate2::{Decompress, FlushDecompress, Status};

use super::SECTOR;
use super::header::{
    EsxHeader, GrainMarker, HostedHeader, SeHeader, SeVolatileHeader, decode, in_bytes,
};
use crate::blob::Blob;
use crate::refusal::Reason;
use crate::tables::Number::{self, Le32, Le64};

/// The offset of the grain directory is in the footer.
const IN_FOOTER: u64 = u64::MAX;
/// The most sectors of an extent, of a grain, and of a compressed grain.
const SECTORS_MAX: u64 = 1 << 44;
const GRAIN_MAX: u64 = 1 << 20;
const PACKED_MAX: u64 = 1 << 13;
/// The most entries of a table, and of a directory.
const TABLE_MAX: u64 = 1 << 16;
const DIRECTORY_MAX: u64 = 1 << 26;
/// Entries of the directory that are read at once.
const BATCH: u64 = 1024;
const MARKER: u64 = size_of::<GrainMarker>() as u64;
const ESX_HEADER: usize = size_of::<EsxHeader>();
const REWRITE: &str = "Clone the disk on ESXi with `vmkfstools -i`, and import the clone";

#[derive(Clone)]
enum Kind {
    /// Of Workstation, and of OVF if it is compressed.
    Hosted { is_compressed: bool },
    /// vmfsSparse.
    Esx,
    /// SEsparse, whose entries are indices into these areas.
    Se { tables: Range<u64>, grains: u64 },
}

/// Where a range of a disk is stored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Stored {
    /// It reads as zeroes, whatever the parent has.
    Zeroes,
    /// From this offset of the file on.
    At(u64),
    /// In the compressed grain at this offset.
    Packed(u64),
}

/// An open sparse extent.
pub struct Sparse {
    pub file: Arc<dyn Blob>,
    /// Bytes of its part of the disk.
    pub size: u64,
    /// Workstation has not closed it, so its tables may lack the last writes.
    pub is_unclean: bool,
    kind: Kind,
    /// Bytes of a grain.
    grain: u64,
    directory: u64,
    /// Entries of each table.
    entries: u64,
}

fn damaged(file: &dyn Blob, what: &str) -> anyhow::Error {
    Reason::Truncated.error(format!("{} is damaged: {what}", file.shown())).into()
}

fn ensure_clean(file: &dyn Blob, is_clean: bool) -> Result<()> {
    ensure!(
        is_clean,
        "{} is in use or was not closed cleanly, so its tables may lack writes. Start its VM on \
         VMware if need be, and shut it down there",
        file.shown()
    );
    Ok(())
}

fn ensure_known(file: &dyn Blob, is_known: bool) -> Result<()> {
    ensure!(is_known, "{} has an unknown version or feature. {REWRITE}", file.shown());
    Ok(())
}

impl Sparse {
    /// Reads the header.
    pub fn open(file: Arc<dyn Blob>) -> Result<Sparse> {
        let head = file.bytes(0, 512, "header")?;
        let (sparse, listed) = match &head[..4] {
            b"KDMV" => (Sparse::hosted(file, decode(&head))?, DIRECTORY_MAX),
            b"COWD" => {
                let header: EsxHeader = decode(&file.bytes(0, ESX_HEADER, "header")?);
                (Sparse::esx(file, &header)?, header.directory_entries.get().into())
            }
            b"\xbe\xba\xfe\xca" => {
                let header: SeHeader = decode(&head);
                (Sparse::se(file, &header)?, in_bytes(header.directory_size) / 8)
            }
            _ => bail!("{} is not the sparse extent that its descriptor declares", file.shown()),
        };
        let Sparse { file, size, grain, directory, entries, .. } = &sparse;
        let max = if sparse.is_compressed() { PACKED_MAX } else { GRAIN_MAX } * SECTOR;
        let is_valid =
            grain.is_power_of_two() && *grain <= max && (1..=TABLE_MAX).contains(entries);
        ensure!(is_valid, damaged(&**file, "invalid grain size"));
        let tables = size.div_ceil(sparse.span());
        let fits = *size <= SECTORS_MAX * SECTOR && tables <= listed.min(DIRECTORY_MAX);
        ensure!(fits && *directory > 0, damaged(&**file, "its capacity and its tables differ"));
        file.ensure_len(directory.saturating_add(tables * sparse.width()), "table")?;
        Ok(sparse)
    }

    fn hosted(file: Arc<dyn Blob>, mut header: HostedHeader) -> Result<Sparse> {
        const HAS_LINE_ENDS: u32 = 1;
        const IS_COMPRESSED: u32 = 1 << 16;
        // A reader may ignore the low half, and the flag of markers.
        const UNKNOWN: u32 = !0 << 18;
        let is_binary = header.flags.get() & HAS_LINE_ENDS == 0 || header.line_ends == *b"\n \r\n";
        ensure!(is_binary, damaged(&*file, "a transfer has converted its line ends"));
        if header.directory_offset.get() == IN_FOOTER {
            // The end-of-stream marker follows the footer.
            header = decode(&file.bytes(file.size().saturating_sub(2 * SECTOR), 512, "footer")?);
            let message = format!("{} is truncated: it has no footer at its end", file.shown());
            ensure!(header.magic == *b"KDMV", Reason::Truncated.error(message));
        }
        let algorithm = header.compression.get();
        let has_known_flags = header.flags.get() & UNKNOWN == 0;
        ensure_known(&*file, header.version.get() <= 3 && algorithm <= 1 && has_known_flags)?;
        let is_compressed = algorithm == 1 || header.flags.get() & IS_COMPRESSED != 0;
        Ok(Sparse {
            file,
            size: in_bytes(header.capacity),
            is_unclean: header.is_unclean != 0,
            kind: Kind::Hosted { is_compressed },
            grain: in_bytes(header.grain_size),
            directory: in_bytes(header.directory_offset),
            entries: header.table_entries.get().into(),
        })
    }

    fn esx(file: Arc<dyn Blob>, header: &EsxHeader) -> Result<Sparse> {
        // The next flag marks an inconsistent file.
        const HARMLESS: u32 = 3;
        ensure_known(&*file, header.version.get() == 1 && header.flags.get() & !HARMLESS == 0)?;
        ensure_clean(&*file, header.is_unclean.get() == 0)?;
        Ok(Sparse {
            file,
            size: u64::from(header.capacity.get()) * SECTOR,
            is_unclean: false,
            kind: Kind::Esx,
            grain: u64::from(header.grain_size.get()) * SECTOR,
            directory: u64::from(header.directory_offset.get()) * SECTOR,
            entries: 4096,
        })
    }

    fn se(file: Arc<dyn Blob>, header: &SeHeader) -> Result<Sparse> {
        // ESXi 8 writes 0x200 where earlier versions write 0.
        let has_known_reserve = matches!(header.reserved.map(u64::from), [0 | 0x200, 0, 0, 0]);
        let is_known = header.version.get() == 0x2_0000_0001
            && header.grain_size.get() == 8
            && header.table_size.get() == 64
            && header.flags.get() == 0
            && has_known_reserve
            && header.padding.iter().all(|byte| *byte == 0);
        ensure_known(&*file, is_known)?;
        let (at, len) = (in_bytes(header.volatile_header_offset), size_of::<SeVolatileHeader>());
        let volatile: SeVolatileHeader = decode(&file.bytes(at, len, "header")?);
        ensure!(volatile.magic.get() == 0xcafe_cafe, damaged(&*file, "invalid second header"));
        ensure_clean(&*file, volatile.must_replay_journal.get() == 0)?;
        let (directory, grains) =
            (in_bytes(header.directory_offset), in_bytes(header.grains_offset));
        let first_table = in_bytes(header.tables_offset);
        let tables = first_table..first_table.saturating_add(in_bytes(header.tables_size));
        ensure!(
            directory < tables.start && tables.end <= grains,
            damaged(&*file, "its areas overlap")
        );
        Ok(Sparse {
            file,
            size: in_bytes(header.capacity),
            is_unclean: false,
            kind: Kind::Se { tables, grains },
            grain: in_bytes(header.grain_size),
            directory,
            entries: 4096,
        })
    }

    fn is_compressed(&self) -> bool {
        matches!(self.kind, Kind::Hosted { is_compressed: true })
    }

    /// Bytes of the disk that one table maps.
    fn span(&self) -> u64 {
        self.grain * self.entries
    }

    fn number(&self) -> Number {
        if matches!(self.kind, Kind::Se { .. }) { Le64 } else { Le32 }
    }

    fn width(&self) -> u64 {
        self.number().len() as u64
    }

    /// The entries of a directory or table that are not 0, with their indices.
    fn used(&self, table: u64, indices: Range<u64>) -> Result<Vec<(u64, u64)>> {
        let (width, number) = (self.width(), self.number());
        let len = (indices.end - indices.start) * width;
        let at = table.saturating_add(indices.start * width);
        let bytes = self.file.bytes(at, len as usize, "table")?;
        let all = indices.zip(bytes.chunks_exact(width as usize).map(|field| number.at(field, 0)));
        Ok(all.filter(|(_, entry)| *entry != 0).collect())
    }

    fn invalid(&self, entry: u64, at: u64) -> anyhow::Error {
        damaged(&*self.file, &format!("invalid entry {entry:#x} for byte {at} of the disk"))
    }

    /// The offset that a number of sectors stands for, unless that is a header or the directory.
    fn sector(&self, entry: u64) -> Option<u64> {
        let len = self.size.div_ceil(self.span()) * self.width();
        let first = if matches!(self.kind, Kind::Esx) { ESX_HEADER as u64 } else { 2 * SECTOR };
        Some(entry * SECTOR)
            .filter(|at| *at >= first && !(self.directory..self.directory + len).contains(at))
    }

    fn table(&self, entry: u64) -> Option<u64> {
        let Kind::Se { tables, .. } = &self.kind else { return self.sector(entry) };
        let at = tables.start.checked_add((entry & 0xffff_ffff) * self.entries * 8)?;
        (entry >> 32 == 0x1000_0000 && at < tables.end).then_some(at)
    }

    fn stored(&self, entry: u64) -> Option<Stored> {
        match self.kind {
            Kind::Se { grains, .. } => match entry >> 60 {
                // Discarded, and zeroed.
                1 | 2 => Some(Stored::Zeroes),
                3 => {
                    let index = (entry >> 48 & 0xfff) | (entry & 0xffff_ffff_ffff) << 12;
                    index.checked_mul(self.grain)?.checked_add(grains).map(Stored::At)
                }
                _ => None,
            },
            _ if entry == 1 => Some(Stored::Zeroes),
            _ if self.is_compressed() => self.sector(entry).map(Stored::Packed),
            _ => self.sector(entry).map(Stored::At),
        }
    }

    /// Visits the whole grains that it has in a range, in order, until `visit` returns false.
    pub fn each(
        &self,
        range: Range<u64>,
        visit: &mut dyn FnMut(Range<u64>, Stored) -> bool,
    ) -> Result<()> {
        let (span, end) = (self.span(), range.end.min(self.size));
        // More tables than fit would take a time that the length of the file does not bound.
        let mut room = 0..self.file.size().div_ceil(self.entries * self.width());
        let tables = range.start / span..end.div_ceil(span);
        for first in tables.clone().step_by(BATCH as usize).filter(|_| range.start < end) {
            for (index, entry) in self.used(self.directory, first..tables.end.min(first + BATCH))? {
                let base = index * span;
                let table = self.table(entry).ok_or_else(|| self.invalid(entry, base))?;
                ensure!(room.next().is_some(), damaged(&*self.file, "its tables overlap"));
                let from = range.start.saturating_sub(base) / self.grain;
                let to = (end - base).min(span).div_ceil(self.grain);
                for (index, entry) in self.used(table, from..to)? {
                    let at = base + index * self.grain;
                    let stored = self.stored(entry).ok_or_else(|| self.invalid(entry, at))?;
                    let len = self.grain.min(self.size - at);
                    match stored {
                        Stored::At(from) => {
                            self.file.ensure_len(from.saturating_add(len), "data")?;
                        }
                        Stored::Packed(from) => self.file.ensure_len(from + MARKER, "data")?,
                        Stored::Zeroes => {}
                    }
                    if !visit(at..at + len, stored) {
                        return Ok(());
                    }
                }
            }
        }
        Ok(())
    }

    /// Checks all entries, and returns the bytes of their data.
    pub fn check(&self) -> Result<u64> {
        let (mut data, mut last) = (0, None);
        self.each(0..self.size, &mut |range, stored| {
            data += if stored == Stored::Zeroes { 0 } else { range.end - range.start };
            if let Stored::Packed(from) = stored {
                last = last.max(Some((from, range.start)));
            }
            true
        })?;
        match last {
            // A truncation would be found only when this one is read.
            Some((from, at)) => self.unpack(from, at, &mut [])?,
            None => ensure!(data <= self.file.size(), damaged(&*self.file, "its grains overlap")),
        }
        Ok(data)
    }

    /// Reads the bytes at `at` from the compressed grain that has them.
    pub fn unpack(&self, from: u64, at: u64, bytes: &mut [u8]) -> Result<()> {
        let marker: GrainMarker = decode(&self.file.bytes(from, MARKER as usize, "data")?);
        let start = at - at % self.grain;
        let bad = || damaged(&*self.file, &format!("invalid data for byte {start} of the disk"));
        let len = u64::from(marker.packed_bytes.get());
        ensure!(in_bytes(marker.sector) == start && len <= 2 * self.grain, bad());
        let packed = self.file.bytes(from + MARKER, len as usize, "data")?;
        let mut grain = Vec::with_capacity(self.grain as usize + 1);
        let status =
            Decompress::new(true).decompress_vec(&packed, &mut grain, FlushDecompress::Finish);
        let lengths = self.grain.min(self.size - start)..=self.grain;
        ensure!(
            matches!(status, Ok(Status::StreamEnd)) && lengths.contains(&(grain.len() as u64)),
            bad()
        );
        bytes.copy_from_slice(&grain[(at - start) as usize..][..bytes.len()]);
        Ok(())
    }
}
