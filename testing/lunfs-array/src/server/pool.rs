//! The pool behind a thin logical unit: which pages are allocated, and how many more can be.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};

use serde::{Deserialize, Serialize};

/// The unit of allocation.
pub const PAGE_BYTES: u64 = 64 << 10;

/// How full a thin pool is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolUsage {
    /// The size of the allocated pages.
    pub used_bytes: u64,
    /// What can still be allocated.
    pub free_bytes: u64,
}

pub struct Pool {
    allocated: BTreeSet<u64>,
    free_pages: u64,
}

impl Pool {
    /// A pool of `bytes`, in which the pages of `image` that are not all zeros are allocated.
    pub fn open(image: &File, bytes: u64) -> io::Result<Self> {
        let stats = image.metadata()?;
        let len = if stats.blocks() == 0 { 0 } else { stats.len() };
        let (zeros, mut allocated) = (vec![0; PAGE_BYTES as usize], BTreeSet::new());
        let mut page = zeros.clone();
        for at in (0..len).step_by(zeros.len()) {
            let part = (len - at).min(PAGE_BYTES) as usize;
            image.read_exact_at(&mut page[..part], at)?;
            if page[..part] != zeros[..part] {
                allocated.insert(at / PAGE_BYTES);
            }
        }
        let free_pages = (bytes / PAGE_BYTES).saturating_sub(allocated.len() as u64);
        Ok(Self { allocated, free_pages })
    }

    pub fn usage(&self) -> PoolUsage {
        let used_bytes = self.allocated.len() as u64 * PAGE_BYTES;
        PoolUsage { used_bytes, free_bytes: self.free_pages * PAGE_BYTES }
    }

    pub fn set_free(&mut self, bytes: u64) {
        self.free_pages = bytes / PAGE_BYTES;
    }

    /// Allocates every page of `bytes`, or none.
    pub fn allocate(&mut self, bytes: &Range<u64>) -> bool {
        let needed = pages(bytes).filter(|page| !self.allocated.contains(page)).count();
        let Some(left) = self.free_pages.checked_sub(needed as u64) else { return false };
        self.free_pages = left;
        self.allocated.extend(pages(bytes));
        true
    }

    /// Frees the pages that lie wholly within `bytes`. Returns the parts that were allocated.
    pub fn free(&mut self, bytes: &Range<u64>) -> Vec<Range<u64>> {
        let touched: Vec<u64> = self.allocated.range(pages(bytes)).copied().collect();
        let free_part = |page: u64| {
            let part = bytes.start.max(page * PAGE_BYTES)..bytes.end.min((page + 1) * PAGE_BYTES);
            if part.end - part.start == PAGE_BYTES {
                self.allocated.remove(&page);
                self.free_pages += 1;
            }
            part
        };
        touched.into_iter().map(free_part).collect()
    }
}

fn pages(bytes: &Range<u64>) -> Range<u64> {
    if bytes.is_empty() { 0..0 } else { bytes.start / PAGE_BYTES..bytes.end.div_ceil(PAGE_BYTES) }
}
