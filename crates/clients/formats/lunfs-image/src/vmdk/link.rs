//! One link of a chain: the extents of a descriptor, one after the other.

use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Result, ensure};

use super::sparse::{Sparse, Stored};
use super::{Descriptor, Extent, SECTOR};
use crate::blob::Blob;
use crate::refusal::Reason;

/// The last sparse extent may be rounded up to this size.
const SPARSE_UNIT: u64 = 64 << 10;
/// A flat file may be rounded up to this size.
const FLAT_UNIT: u64 = 1 << 20;
/// The most bytes of a disk.
const SIZE_MAX: u64 = 1 << 53;

enum Part {
    Zeroes,
    /// With the offset of its first byte.
    Flat(Arc<dyn Blob>, u64),
    Sparse(Sparse),
}

/// A range of the disk that a link has.
pub struct Run {
    pub range: Range<u64>,
    part: usize,
    stored: Stored,
}

/// An open link.
pub struct Link {
    pub descriptor: Descriptor,
    /// The file with the descriptor.
    pub file: Arc<dyn Blob>,
    pub size: u64,
    /// A VM would write to it.
    pub is_last: bool,
    parts: Vec<(Range<u64>, Part)>,
    /// The last range in which a search has found nothing.
    gap: Mutex<Range<u64>>,
}

impl Link {
    /// `open` finds the file of an extent.
    pub fn open(
        descriptor: Descriptor,
        file: Arc<dyn Blob>,
        open: &mut dyn FnMut(&Extent) -> Result<Arc<dyn Blob>>,
    ) -> Result<Link> {
        let (mut parts, mut size, shown) = (Vec::new(), 0, file.shown());
        if descriptor.is_embedded {
            let sparse = Sparse::open(Arc::clone(&file))?;
            size = sparse.size;
            ensure!(size >= descriptor.size(), "{shown} is shorter than its descriptor says");
            parts.push((0..size, Part::Sparse(sparse)));
        } else {
            ensure!(!descriptor.extents.is_empty(), "{shown} names no extents");
            ensure!(descriptor.size() <= SIZE_MAX, "{shown} is damaged: invalid capacity");
            for (index, extent) in descriptor.extents.iter().enumerate() {
                let (len, part) = match extent.kind.as_str() {
                    "ZERO" => (extent.sectors * SECTOR, Part::Zeroes),
                    _ => part(&descriptor, index, open(extent)?)?,
                };
                parts.push((size..size + len, part));
                size += len;
            }
        }
        Ok(Link { descriptor, file, size, is_last: false, parts, gap: Mutex::default() })
    }

    /// The files with its data.
    pub fn files(&self) -> impl Iterator<Item = &Arc<dyn Blob>> {
        self.parts.iter().filter_map(|(_, part)| match part {
            Part::Zeroes => None,
            Part::Flat(file, _) | Part::Sparse(Sparse { file, .. }) => Some(file),
        })
    }

    /// What may have changed its bytes, and is not read.
    pub fn doubts(&self) -> Vec<String> {
        let of_descriptor = format!("unknown settings of {}", self.file.shown());
        let unclean = self.parts.iter().filter_map(|(_, part)| match part {
            Part::Sparse(Sparse { file, is_unclean: true, .. }) => {
                Some(format!("any last writes to {}, which was not closed cleanly", file.shown()))
            }
            _ => None,
        });
        lunfs_vmware::loss(&of_descriptor, &self.descriptor.unknown)
            .into_iter()
            .chain(unclean)
            .collect()
    }

    /// Fails if its only flat file is longer. Other kinds of descriptors select parts of files.
    pub fn ensure_whole_file(&self) -> Result<()> {
        let kind = self.descriptor.kind.to_ascii_lowercase();
        if let [(_, Part::Flat(file, 0))] = &self.parts[..]
            && (kind.starts_with("vmfs") || kind == "monolithicflat")
        {
            let [has, own] = [file.size(), self.size].map(|bytes| bytes / SECTOR);
            let why = format!(
                "{} is longer than its descriptor says: {has} sectors, not {own}",
                file.shown()
            );
            ensure!(file.size() - self.size < FLAT_UNIT, Reason::Capacity.error(why));
        }
        Ok(())
    }

    /// Checks all its tables, and estimates the bytes of its data.
    pub fn check(&self) -> Result<u64> {
        let each = self.parts.iter().map(|(range, part)| match part {
            Part::Zeroes => Ok(0),
            Part::Flat(file, _) => Ok(file.stored().min(range.end - range.start)),
            Part::Sparse(sparse) => sparse.check(),
        });
        each.sum()
    }

    /// The first offset from `at` on at which it may differ from its parent, or else from zeroes.
    pub fn next_change(&self, at: u64) -> Result<Option<u64>> {
        let gap = || self.gap.lock().unwrap_or_else(PoisonError::into_inner);
        let mut known = gap().clone();
        if !known.contains(&at) {
            known = at..self.search(at)?;
            if !known.is_empty() {
                *gap() = known.clone();
            }
        }
        Ok((known.end < self.size).then_some(known.end))
    }

    fn search(&self, at: u64) -> Result<u64> {
        let is_delta = self.descriptor.has_parent();
        for (range, part) in self.parts.iter().filter(|(range, _)| range.end > at) {
            let (from, len) = (at.saturating_sub(range.start), range.end - range.start);
            let mut found = len;
            match part {
                Part::Sparse(sparse) => sparse.each(from..len, &mut |grain, stored| {
                    if is_delta || stored != Stored::Zeroes {
                        found = grain.start.max(from);
                    }
                    found == len
                })?,
                _ if is_delta => found = from,
                Part::Flat(file, first) => found = file.data_from(first + from)? - first,
                Part::Zeroes => {}
            }
            if found < len {
                return Ok(range.start + found);
            }
        }
        Ok(self.size)
    }

    /// What it has of a range, in order. The first and the last run may reach beyond that.
    pub fn runs(&self, wanted: &Range<u64>) -> Result<Vec<Run>> {
        let mut runs = Vec::<Run>::new();
        let first = self.parts.partition_point(|(range, _)| range.end <= wanted.start);
        for (part, (range, kind)) in self.parts.iter().enumerate().skip(first) {
            if range.start >= wanted.end {
                break;
            }
            let (base, range) = (range.start, range.clone());
            match kind {
                Part::Zeroes => runs.push(Run { range, part, stored: Stored::Zeroes }),
                Part::Flat(_, first) => runs.push(Run { range, part, stored: Stored::At(*first) }),
                Part::Sparse(sparse) => {
                    let inner = wanted.start.saturating_sub(base)..wanted.end - base;
                    sparse.each(inner, &mut |grain, stored| {
                        let run = Run { range: base + grain.start..base + grain.end, part, stored };
                        match runs.last_mut().filter(|last| last.is_continued_by(&run)) {
                            Some(last) => last.range.end = run.range.end,
                            None => runs.push(run),
                        }
                        true
                    })?;
                }
            }
        }
        Ok(runs)
    }

    /// Reads bytes within one of its runs.
    pub fn read(&self, run: &Run, at: u64, bytes: &mut [u8]) -> Result<()> {
        let (range, part) = &self.parts[run.part];
        match (run.stored, part) {
            (Stored::At(from), Part::Flat(file, _) | Part::Sparse(Sparse { file, .. })) => {
                file.fill(from + (at - run.range.start), bytes)?;
            }
            (Stored::Packed(from), Part::Sparse(sparse)) => {
                sparse.unpack(from, at - range.start, bytes)?;
            }
            (Stored::Zeroes, _) => bytes.fill(0),
            _ => unreachable!("a run is of the kind of its extent"),
        }
        Ok(())
    }
}

impl Run {
    fn is_continued_by(&self, next: &Run) -> bool {
        let follows = match (self.stored, next.stored) {
            (Stored::At(own), Stored::At(its)) => own + (self.range.end - self.range.start) == its,
            both => both == (Stored::Zeroes, Stored::Zeroes),
        };
        follows && (self.part, self.range.end) == (next.part, next.range.start)
    }
}

/// Checks a file against its line of the descriptor, and returns its bytes of the disk.
fn part(descriptor: &Descriptor, index: usize, file: Arc<dyn Blob>) -> Result<(u64, Part)> {
    let (extent, shown) = (&descriptor.extents[index], file.shown().to_owned());
    let (len, count) = (extent.sectors * SECTOR, descriptor.extents.len());
    if matches!(extent.kind.as_str(), "FLAT" | "VMFS") {
        let first = extent.first.saturating_mul(SECTOR);
        file.ensure_len(first.saturating_add(len), "data")?;
        return Ok((len, Part::Flat(file, first)));
    }
    let sparse = Sparse::open(file)?;
    ensure!(sparse.size >= len, "{shown} is shorter than its descriptor says");
    ensure!(
        sparse.size - len < if index + 1 == count { SPARSE_UNIT } else { 1 },
        "{shown} is longer than its descriptor says"
    );
    Ok((sparse.size, Part::Sparse(sparse)))
}
