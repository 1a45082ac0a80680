//! Reads a disk through its chain: a base, and a delta for each snapshot since.
//!
//! Invariants:
//! - Each link names the content ID that its parent has now.
//! - A read takes memory by its own length, not by that of the disk.

use std::ops::Range;
use std::sync::Arc;

use anyhow::{Result, ensure};
use lunfs_vmware::Sectors;

use super::Descriptor;
use super::link::Link;
use crate::blob::Blob;
use crate::refusal::Reason;

/// The most links; VMware allows 255.
pub(crate) const LINKS_MAX: usize = 256;

/// The links of a disk, base first.
#[derive(Clone, Default)]
pub struct Chain(Vec<Arc<Link>>);

impl Chain {
    /// Fails unless the last link is the parent of this descriptor.
    pub(crate) fn ensure_parent_of(&self, child: &Descriptor, shown: &str) -> Result<()> {
        let Some(Link { descriptor: parent, file, .. }) = self.0.last().map(|link| &**link) else {
            return Ok(());
        };
        let name = file.shown();
        ensure!(
            child.parent_cid == parent.cid,
            "{shown} builds on the content ID (CID) {}, but its parent {name} has {}: that was \
             changed after the snapshot, or is another disk. Restore the right parent",
            child.parent_cid,
            parent.cid
        );
        Ok(())
    }

    /// Fails if a descriptor hides data, as after a wrong edit. QEMU reads such a chain.
    pub fn ensure_sizes_agree(&self) -> Result<()> {
        self.0.iter().try_for_each(|link| link.ensure_whole_file())?;
        for (parent, child) in self.0.iter().zip(self.0.iter().skip(1)) {
            let (own, size) = (child.descriptor.size(), parent.size);
            let why = format!(
                "{} has a capacity of {own} bytes, but its parent {} has {size}",
                child.file.shown(),
                parent.file.shown()
            );
            ensure!(own == parent.descriptor.size() || own == size, Reason::Capacity.error(why));
        }
        Ok(())
    }

    /// The files with its data.
    pub fn files(&self) -> impl Iterator<Item = &dyn Blob> {
        self.0.iter().flat_map(|link| link.files()).map(|file| &**file)
    }

    pub(crate) fn push(&mut self, link: Link) -> Result<()> {
        assert_eq!(link.descriptor.has_parent(), !self.0.is_empty(), "a chain begins at its base");
        self.ensure_parent_of(&link.descriptor, link.file.shown())?;
        self.0.push(Arc::new(link));
        Ok(())
    }

    /// The number of its links.
    pub fn depth(&self) -> usize {
        self.0.len()
    }

    /// The disk as it was when it had this many links.
    pub fn prefix(&self, depth: usize) -> Chain {
        Chain(self.0[..depth].to_vec())
    }

    /// Bytes of the disk.
    pub fn size(&self) -> u64 {
        self.0.last().map_or(0, |link| link.size)
    }

    /// When its last link was written, in seconds since 1970.
    pub fn modified(&self) -> i64 {
        self.0.last().and_then(|link| link.files().map(|file| file.modified()).max()).unwrap_or(0)
    }

    /// A text that changes with its contents. Volumes store its hash. It omits the times of
    /// descriptors, which VMware also rewrites for frozen links.
    pub fn version(&self) -> String {
        let mut words = Vec::new();
        for link in &self.0 {
            words.push(link.descriptor.cid.clone());
            let extents = link.descriptor.extents.iter();
            words.extend(
                extents
                    .map(|extent| format!("{}:{}+{}", extent.kind, extent.first, extent.sectors)),
            );
            words.extend(link.files().map(|file| file.version()));
            // A write in place may leave no other trace. A running VM also opens its frozen links.
            let openings = link.files().filter(|_| link.is_last).filter_map(|file| file.openings());
            words.extend(openings.map(|count| count.to_string()));
        }
        words.join(" ")
    }

    /// Like [`Chain::version`], but the same for each copy of its files. It tells only the changes
    /// that VMware or QEMU have made.
    pub fn content_ids(&self) -> String {
        let of_link = |link: &Arc<Link>| {
            let Descriptor { cid, long_cid, .. } = &link.descriptor;
            let lengths = String::from_iter(link.files().map(|file| format!("+{}", file.size())));
            format!("{cid}/{long_cid}/{}{lengths} ", link.size)
        };
        self.0.iter().map(of_link).collect()
    }

    /// The value of the last link that has one.
    fn inherited<T>(&self, value: impl Fn(&Descriptor) -> Option<T>) -> Option<T> {
        self.0.iter().rev().find_map(|link| value(&link.descriptor))
    }

    /// The sectors that its guest has seen, if a descriptor names them.
    pub fn sectors(&self) -> Option<Sectors> {
        let logical = self.inherited(|descriptor| descriptor.logical_sector);
        let physical = self.inherited(|descriptor| descriptor.physical_sector);
        let (physical, logical) = (physical.max(logical)?, logical.unwrap_or(512));
        Some(Sectors { logical, physical })
    }

    /// Its UUID, in 32 hexadecimal digits.
    pub fn uuid(&self) -> Option<String> {
        self.inherited(|descriptor| descriptor.uuid.clone())
    }

    /// What may have changed its bytes, and is not read.
    pub fn doubts(&self) -> Vec<String> {
        self.0.iter().flat_map(|link| link.doubts()).collect()
    }

    /// Fails if a link was modified since it was opened.
    pub fn ensure_unchanged(&self) -> Result<()> {
        self.files().try_for_each(Blob::ensure_unchanged)
    }

    /// Checks all tables, and estimates the bytes of data in all links.
    pub fn check(&self) -> Result<u64> {
        Ok(self.check_each()?.iter().sum())
    }

    /// Like [`Chain::check`], with the bytes of each link.
    pub fn check_each(&self) -> Result<Vec<u64>> {
        self.0.iter().map(|link| link.check()).collect()
    }

    /// The first offset from `at` on at which it may differ from its prefix of `since` links, or
    /// else its size. No links stand for zeroes.
    pub fn next_change(&self, since: usize, at: u64) -> Result<u64> {
        let mut next = self.size();
        for link in &self.0[since..] {
            if next > at {
                next = link.next_change(at)?.map_or(next, |found| found.min(next));
            }
        }
        Ok(next)
    }

    /// The parts of a range in which it may differ from its prefix of `since` links. They may
    /// overlap.
    pub fn changes(&self, since: usize, within: &Range<u64>) -> Result<Vec<Range<u64>>> {
        let mut all = Vec::new();
        for link in &self.0[since..] {
            let runs = link.runs(within)?.into_iter().map(|run| run.range);
            all.extend(runs.map(|run| run.start.max(within.start)..run.end.min(within.end)));
        }
        Ok(all)
    }

    /// Fills a buffer.
    pub fn read(&self, at: u64, bytes: &mut [u8]) -> Result<()> {
        let whole = at..at + bytes.len() as u64;
        ensure!(whole.end <= self.size(), "the disk has only {} bytes", self.size());
        let inside = |from: u64, to: u64| (from - at) as usize..(to - at) as usize;
        let mut missing = vec![whole];
        for link in self.0.iter().rev() {
            let Some((first, last)) = missing.first().zip(missing.last()) else { break };
            let runs = link.runs(&(first.start..last.end))?;
            for Range { mut start, end } in std::mem::take(&mut missing) {
                let rest = &runs[runs.partition_point(|run| run.range.end <= start)..];
                for run in rest.iter().take_while(|run| run.range.start < end) {
                    let (from, to) = (run.range.start.max(start), run.range.end.min(end));
                    missing.extend((start < from).then_some(start..from));
                    link.read(run, from, &mut bytes[inside(from, to)])?;
                    start = to;
                }
                missing.extend((start < end).then_some(start..end));
            }
        }
        missing.into_iter().for_each(|gap| bytes[inside(gap.start, gap.end)].fill(0));
        Ok(())
    }
}
