//! Keeps the flush logs of tops for the next mount, which replays them.
//!
//! Invariant: a top that loses its log, or a record of it, is reported as possibly outdated.

use lunfs_core::Result;
use lunfs_format::{BlockNo, FlushRecord};

use super::Model;
use super::object::{Object, Trust, WHOLE};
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

    /// Replaces damaged records by empty ones, so that the later ones are replayed. Returns them.
    pub(super) async fn bridge_flush_logs(&mut self) -> Result<Vec<(BlockNo, Vec<u8>)>> {
        let media = self.media;
        let mut fillers = Vec::new();
        for object in self.objects.values_mut() {
            let Some(log) = object.inode.layer.flush_log else { continue };
            let bytes = media.flush_log(log).await?;
            let found = log.scan(&bytes, media.volume(), object.id());
            let is_overwritten = object.flush_log_blocks().is_some_and(|blocks| {
                let overwritten = &self.source.evidence.overwritten;
                self.space.doubtful.overlaps(&blocks)
                    || overwritten.start < blocks.end && blocks.start < overwritten.end
            });
            if is_overwritten || !found.gaps.is_empty() || found.end() > object.inode.size {
                object.map.doubts.insert(WHOLE);
            }
            if found.end() > object.inode.size {
                object.inode.layer.flush_log = None;
                continue;
            }
            for gap in found.gaps {
                let at = log.block_at(gap.start);
                let filler = FlushRecord::filler(object.id(), gap).encode(media.volume(), at);
                fillers.push((at, filler.to_vec()));
                let name = format!("the record {at} of a flush log");
                self.result.repairs.push(Repair::Object { name });
            }
        }
        Ok(fillers)
    }
}
