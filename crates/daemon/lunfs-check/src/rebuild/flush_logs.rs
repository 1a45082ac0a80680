//! Keeps the flush logs of tops for the next mount, which replays them.
//!
//! Invariant: a top that loses its log, or a record of it, is reported as possibly outdated.

use std::collections::BTreeSet;
use std::ops::Range;

use lunfs_core::journal::flush_log::{RecordedWrite, read_flush_log};
use lunfs_core::{Error, Kind, Result};
use lunfs_format::{BLOCK, BlockNo, EXTENT_BLOCKS, FlushRecord, Layer};

use super::Model;
use super::object::{Extent, Object, Trust, WHOLE};
use super::ranges::Ranges;
use crate::report::Repair;

impl Model<'_> {
    /// Drops the logs whose blocks may have been freed. Any other claim wins.
    pub(super) fn drop_contested_flush_logs(&mut self) {
        let others: Ranges = self.objects.values().flat_map(Object::tree_claims).collect();
        let logs = Vec::from_iter(self.objects.values().filter_map(Object::flush_log_blocks));
        for object in self.objects.values_mut() {
            let Some(blocks) = object.flush_log_blocks() else { continue };
            let sharers =
                logs.iter().filter(|log| log.start < blocks.end && blocks.start < log.end);
            let is_own = object.trust < Trust::Outdated
                && self.space.all.covers(&blocks)
                && !self.space.free.overlaps(&blocks)
                && !others.overlaps(&blocks)
                && sharers.count() == 1;
            if !is_own {
                object.inode.layer.flush_log = None;
                object.map.doubts.insert(WHOLE);
            }
        }
    }

    /// Replaces lost records by empty ones, so that the later ones are replayed. Returns them.
    pub(super) async fn bridge_flush_logs(&mut self) -> Result<Vec<(BlockNo, Vec<u8>)>> {
        let mut fillers = Vec::new();
        let with_log =
            |(at, object): (&BlockNo, &Object)| Some((*at, object.inode.layer.flush_log?));
        for (top, log) in Vec::from_iter(self.objects.iter().filter_map(with_log)) {
            let layer = self.objects[&top].id();
            let read = async |at, count| self.readable(at, count).await;
            let mut found = read_flush_log(log, self.media.volume(), layer, read).await?;
            if let Some(error) = found.unreadable.take()
                && self.source.evidence.view.is_none()
            {
                return Err(error);
            }
            if found.end() > self.objects[&top].inode.size {
                self.object(top).inode.layer.flush_log = None;
                self.object(top).map.doubts.insert(WHOLE);
                continue;
            }
            // A record that is given up may have spared another one a read.
            while let Some(record) = self.record_that_fails(top, &found.writes).await? {
                found.writes.retain(|write| write.record != record);
                found.gaps.push(record);
            }
            let blocks = self.objects[&top].flush_log_blocks().expect("it has a log");
            let overwritten = &self.source.evidence.overwritten;
            let is_overwritten = self.space.doubtful.overlaps(&blocks)
                || overwritten.start < blocks.end && blocks.start < overwritten.end;
            if is_overwritten || !found.gaps.is_empty() {
                self.object(top).map.doubts.insert(WHOLE);
            }
            for gap in found.gaps {
                let at = log.block_at(gap.start);
                let filler = FlushRecord::filler(layer, gap).encode(self.media.volume(), at);
                fillers.push((at, filler.to_vec()));
                let name = format!("the record {at} of a flush log");
                self.result.repairs.push(Repair::Object { name });
            }
        }
        Ok(fillers)
    }

    /// A record that writes a part of a block whose rest is needed, and cannot be read.
    async fn record_that_fails(
        &self,
        top: BlockNo,
        writes: &[RecordedWrite],
    ) -> Result<Option<Range<u64>>> {
        let size = BLOCK as u64;
        let mut known = BTreeSet::from_iter(writes.iter().flat_map(|write| {
            write.at.div_ceil(size)..(write.at + write.data.len() as u64) / size
        }));
        for write in writes {
            for byte in [write.at, write.at + write.data.len() as u64 - 1] {
                if known.insert(byte / size)
                    && let Some(block) = self.block_behind(top, byte).await?
                {
                    self.media.blocks(block, 1).await?;
                    if self.source.evidence.is_unreadable(block, 1) {
                        return Ok(Some(write.record.clone()));
                    }
                }
            }
        }
        Ok(None)
    }

    /// The block from which a layer shows this byte, unless it shows a zero.
    async fn block_behind(&self, top: BlockNo, byte: u64) -> Result<Option<BlockNo>> {
        let mask = 1 << (byte / BLOCK as u64 % u64::from(EXTENT_BLOCKS));
        let mut next = Some(top);
        while let Some(layer) = next.map(|at| &self.objects[&at]) {
            for leaf in layer.map.leaves.iter().filter(|leaf| leaf.keys.contains(&byte)) {
                for extent in self.source.entries(leaf).await?.iter().filter_map(Extent::of) {
                    if extent.bytes(extent.entry.defined()).any(|bytes| bytes.contains(&byte)) {
                        let valid = extent.blocks(extent.entry.mask & mask).next();
                        return Ok(valid.map(|blocks| BlockNo(blocks.start)));
                    }
                }
            }
            let Layer { below, visible, .. } = layer.inode.layer;
            next = if byte < visible { below.map(|below| below.addr) } else { None };
        }
        Ok(None)
    }

    /// Reads blocks, and fails also for those that the repair takes for damaged.
    async fn readable(&self, at: BlockNo, count: usize) -> Result<Vec<u8>> {
        let bytes = self.media.blocks(at, count).await?;
        if self.source.evidence.is_unreadable(at, count) {
            return Err(Error::new(Kind::Io, format!("block {at} cannot be read")));
        }
        Ok(bytes)
    }
}
