//! Direct I/O: the core looks a range up in the map, and the caller does the I/O itself, between
//! the LUN and memory that the core never touches.
//!
//! ```text
//!  lookup: guards, LUN ranges, `until` -> I/O by the caller -> `end`, `confirm_read`
//! ```
//!
//! Invariants:
//! - It never allocates and never changes the map: it overwrites valid blocks of the top layer
//!   only. Every other write goes through a map cache or `write`.
//! - While the handle lives, this host keeps the file's lock and the blocks belong to the file. The
//!   caller therefore keeps it until none of its I/O is in flight, even if the guest has gone.
//! - The caller must be able to drop the handle without waiting for another operation: exclusive
//!   users wait for its guards, and later requests queue after them.
//! - R1: the caller submits nothing at or after `until`, and delivers read data only once it knows
//!   that the lease was valid after the read.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use lunfs_format::{Access, Content, Inode, MapEntry};

use super::DataPath;
use super::transfer::DirectEnd;
use crate::chain::SharedContents;
use crate::chain::effect::Effect;
use crate::chain::lookup::Chain;
use crate::chain::runs::{BlockRun, Visible};
use crate::device::InFlight;
use crate::env::Instant;
use crate::error::{Kind, Result};
use crate::inode::extent_guards::ExtentGuard;
use crate::inode::map::{BLOCK_SIZE, ExtentRange, block_range, extent_ranges, mask_of};
use crate::inode::state::InodeState;
use crate::lifecycle::Operation;
use crate::map_cache::{CachedIo, MapCache, Segment, add_segment, are_aligned};
use crate::types::{Boxed, FileId};

/// Permission to read or overwrite a range of a file directly on the LUN.
pub struct DirectIo {
    /// The whole range, in order. Offsets and lengths are multiples of the logical block size.
    pub segments: Vec<Segment>,
    /// Nothing is submitted at this moment or later.
    pub until: Instant,
    /// For a write: the map entries and the size that cover it are durable. Otherwise a crash of
    /// this host may lose the write, even if the LUN keeps it.
    pub is_committed: bool,
    writes: Option<DirectWrite>,
    contents: SharedContents,
    data: Rc<DataPath>,
    _operation: Operation,
}

/// Registers a direct write with its inode, so that `fsync` flushes the LUN while it lives (R11).
struct DirectWrite {
    state: Rc<InodeState>,
    /// Shared extent locks. They exclude read-modify-write and relocation of the blocks.
    _extent_guards: Vec<ExtentGuard>,
    /// Set once the write has passed the gate (R15).
    in_flight: Option<InFlight>,
}

impl Drop for DirectWrite {
    fn drop(&mut self) {
        self.state.direct_writes.set(self.state.direct_writes.get() - 1);
    }
}

impl DirectIo {
    /// Reports that the LUN has completed the whole write. The guest may be acknowledged before
    /// this call. Durability still takes an `fsync`, even after a FUA write: the map entry of the
    /// blocks may exist in memory only.
    pub fn complete_write(mut self) {
        let Some(writes) = self.writes.take() else { return };
        writes.state.written.set(Some(self.data.device.flushes_begun()));
        self.data.note_written(&writes.state, self.contents.id, 0);
    }

    /// Acts on the end of its I/O.
    pub fn end(self, end: &DirectEnd) {
        match end {
            // Also before a repetition: the next flush must cover the parts that have landed.
            DirectEnd::Complete | DirectEnd::Repeat => self.complete_write(),
            DirectEnd::InDoubt(why) => drop(self.data.device.self_fence(why)),
        }
    }

    /// Exchanges the guards of a read of this range for a place in a cache. A write-back then need
    /// not wait for it.
    pub(crate) fn into_cached_read(self, cache: &Arc<MapCache>, range: Range<u64>) -> CachedIo {
        assert!(self.writes.is_none(), "a cache accounts only for the writes that began in it");
        self.data.register(cache, &self.contents);
        cache.begin_mapped_read(range, self.segments, self.until)
    }

    /// Waits for a valid lease after a read (R1): a host that was fenced meanwhile must not deliver
    /// the data.
    pub async fn confirm_read(self) -> Result<()> {
        self.data.device.wait_for_lease().await.map(drop)
    }
}

impl DataPath {
    /// Maps a range for a direct read. `None`: the caller must use `read`.
    pub fn map_direct_read(
        &self,
        file: FileId,
        at: u64,
        len: u64,
    ) -> Boxed<'_, Result<Option<DirectIo>>> {
        Box::pin(async move {
            let (data, _operation) = self.keep_mounted()?;
            let Some(contents) = self.chains.try_lock_contents_shared(file, Access::Read).await
            else {
                return Ok(None);
            };
            let inode = self.inodes.current_ref(contents.id);
            if at.checked_add(len).is_none_or(|end| end > inode.size) || !has_map(&inode) {
                return Ok(None);
            }
            let chain = self.chains.chain(contents.id).await?;
            let mut segments = Vec::new();
            for part in extent_ranges(at, len) {
                let entry = self.inodes.current_entry(contents.id, part.index).await?;
                let Visible { runs, absent: 0 } = self.visible(&chain, &entry, &part).await? else {
                    return Ok(None);
                };
                add_visible(&mut segments, runs, &part);
            }
            let unit = u64::from(self.device.env.lun.capabilities().logical_block);
            if !are_aligned(&segments, unit) {
                return Ok(None);
            }
            let until = self.device.wait_for_lease().await?;
            let (is_committed, writes) = (false, None);
            Ok(Some(DirectIo { segments, until, is_committed, writes, contents, data, _operation }))
        })
    }

    /// Whether a range consists of the LUN's logical blocks.
    pub fn is_whole_sectors(&self, range: &Range<u64>) -> bool {
        let unit = self.device.env.lun.capabilities().logical_block.into();
        !range.is_empty() && range.start.is_multiple_of(unit) && range.end.is_multiple_of(unit)
    }

    /// Maps whole sectors of valid blocks for a direct overwrite. `None`: the caller must use
    /// `write`.
    pub fn map_direct_write(
        &self,
        file: FileId,
        at: u64,
        len: u64,
    ) -> Boxed<'_, Result<Option<DirectIo>>> {
        self.map_direct_write_as(Effect::Write, file, at, len)
    }

    pub(crate) fn map_direct_write_as(
        &self,
        effect: Effect,
        file: FileId,
        at: u64,
        len: u64,
    ) -> Boxed<'_, Result<Option<DirectIo>>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            let end = at.checked_add(len).filter(|end| self.is_whole_sectors(&(at..*end)));
            let Some(end) = end else { return Ok(None) };
            // `share_for_writing` may write pending extents back, which needs space.
            self.store
                .with_space(async || {
                    let Some((contents, state)) = self.share_for_writing(file, end, effect).await?
                    else {
                        return Ok(None);
                    };
                    let (mut segments, mut extent_guards) = (Vec::new(), Vec::new());
                    // In ascending order, as in `write`, so that extent locks cannot deadlock.
                    for part in extent_ranges(at, len) {
                        extent_guards.push(state.extent_guards.shared(part.index).await);
                        let entry = self.inodes.current_entry(contents.id, part.index).await?;
                        let blocks = mask_of(block_range(part.from, part.to));
                        if blocks & !entry.mask != 0 {
                            return Ok(None);
                        }
                        let runs = BlockRun::valid_in(&entry, blocks, u64::MAX).collect();
                        add_visible(&mut segments, runs, &part);
                    }
                    let is_committed = extent_ranges(at, len)
                        .all(|part| self.inodes.is_committed(&state, part.index, end));
                    state.direct_writes.set(state.direct_writes.get() + 1);
                    let mut write =
                        DirectWrite { state, _extent_guards: extent_guards, in_flight: None };
                    let until = self.device.wait_for_lease().await?;
                    write.in_flight = Some(self.device.begin_write());
                    let writes = Some(write);
                    let (data, _operation) = self.keep_mounted()?;
                    let direct = DirectIo {
                        segments,
                        until,
                        is_committed,
                        writes,
                        contents,
                        data,
                        _operation,
                    };
                    Ok(Some(direct))
                })
                .await
        })
    }

    /// Keeps the volume mounted until the direct I/O ends.
    fn keep_mounted(&self) -> Result<(Rc<DataPath>, Operation)> {
        Ok((self.weak.upgrade().ok_or(Kind::Stopped)?, self.lifecycle.operation()?))
    }

    /// The visible blocks of a part of an extent: the layer's own and those of its backing chain.
    pub(super) async fn visible(
        &self,
        chain: &Chain,
        entry: &MapEntry,
        part: &ExtentRange,
    ) -> Result<Visible> {
        let wanted = mask_of(block_range(part.from, part.to));
        let mut all = self.chains.backing(chain, part.index, wanted & !entry.defined()).await?;
        all.runs.extend(BlockRun::valid_in(entry, wanted, u64::MAX));
        Ok(all)
    }
}

/// Whether the file's data is in blocks.
pub(super) fn has_map(inode: &Inode) -> bool {
    match inode.content {
        Content::Tree(_) => true,
        Content::Empty => inode.layer.below.is_some(),
        Content::Bytes(_) => false,
    }
}

/// Appends the visible blocks of a part, and holes between them.
pub(super) fn add_visible(
    segments: &mut Vec<Segment>,
    mut runs: Vec<BlockRun>,
    part: &ExtentRange,
) {
    runs.sort_by_key(|run| run.from);
    let mut next = part.from;
    for run in runs {
        let (from, to) = run.bytes_in(part);
        if from < to {
            add_segment(segments, None, from - next);
            add_segment(
                segments,
                Some(run.block.offset() + from - run.from * BLOCK_SIZE),
                to - from,
            );
            next = to;
        }
    }
    add_segment(segments, None, part.to - next);
}
