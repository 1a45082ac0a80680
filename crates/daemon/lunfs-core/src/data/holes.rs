//! `fallocate`, `SEEK_DATA` and `SEEK_HOLE`.
//!
//! Invariant: a hole is a block whose mask bit is clear, whether or not it is allocated.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::rc::Rc;

use lunfs_format::{BLOCK, Content, MapEntry};

use super::zero::ZeroMode;
use super::{DataPath, ENTRIES_MAX, ensure_mutable};
use crate::chain::effect::Effect;
use crate::chain::lookup::Chain;
use crate::error::{Error, Kind, Result};
use crate::inode::ensure_file;
use crate::inode::map::{
    BLOCK_SIZE, EXTENT, ExtentRange, SIZE_MAX, block_range, decode_entry, extent_ranges, mask_of,
};
use crate::inode::state::InodeState;
use crate::inode::view::View;
use crate::lifecycle::yield_now;
use crate::lock::table::WriteGuard;
use crate::store::tree;
use crate::types::{Boxed, Fallocate, FileId, Seek};

/// Size of one allocation step, in groups. The file is unlocked between steps, and each step has
/// its own budget of retries for space; a retry yields two groups.
const GROUPS_PER_STEP: u64 = 8;
/// Extents between yields to other tasks.
const YIELD_INTERVAL: u64 = 64;

impl DataPath {
    /// Allocates, punches or zeroes a range.
    pub fn fallocate(
        &self,
        file: FileId,
        at: u64,
        len: u64,
        mode: Fallocate,
    ) -> Boxed<'_, Result<()>> {
        let effect = match mode {
            Fallocate::Allocate { .. } => Effect::None,
            Fallocate::PunchHole | Fallocate::ZeroRange { .. } => Effect::Write,
        };
        self.fallocate_as(effect, file, at, len, mode)
    }

    pub(crate) fn fallocate_as(
        &self,
        effect: Effect,
        file: FileId,
        at: u64,
        len: u64,
        mode: Fallocate,
    ) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            if len == 0 {
                return Err(Error::new(Kind::Invalid, "an empty range"));
            }
            let end = at.checked_add(len).filter(|end| *end <= SIZE_MAX);
            let end = end.ok_or_else(|| {
                Error::new(Kind::TooLarge, "the range ends beyond the largest size of a file")
            })?;
            if let Fallocate::Allocate { keep_size: false }
            | Fallocate::ZeroRange { keep_size: false } = mode
            {
                let _operation = self.lifecycle.operation()?;
                self.allocate_growth(file, end).await?;
            }
            let allocated = RefCell::new(Vec::new());
            let part = GROUPS_PER_STEP * u64::from(self.sb.group_blocks) * BLOCK as u64;
            let mut done = Ok(at);
            while let Ok(from) = done
                && from < end
            {
                if mode != Fallocate::PunchHole {
                    self.store.prepare_allocation(end - from).await?;
                }
                let next = (from / part + 1) * part;
                // Only the last step grows the file, since an earlier one may be undone.
                let (to, step) = match mode {
                    Fallocate::Allocate { .. } if next < end => {
                        (next, Fallocate::Allocate { keep_size: true })
                    }
                    Fallocate::ZeroRange { .. } if next < end => {
                        (next, Fallocate::ZeroRange { keep_size: true })
                    }
                    _ => (end, mode),
                };
                done = self.fallocate_step(file, from..to, step, effect, &allocated).await;
            }
            if done.as_ref().is_err_and(|e| e.kind == Kind::NoSpace) {
                // A partial allocation is useless to the caller and would leave the volume full.
                self.free_unwritten(file, allocated.into_inner()).await?;
            }
            done.map(drop)
        })
    }

    /// Runs one step under the file's guard and returns the offset reached. Adds newly allocated
    /// extents to `allocated`.
    async fn fallocate_step(
        &self,
        file: FileId,
        Range { start: at, end }: Range<u64>,
        mode: Fallocate,
        effect: Effect,
        allocated: &RefCell<Vec<Range<u64>>>,
    ) -> Result<u64> {
        let len = end - at;
        self.with_space_and_source(async || {
            let held = self.chains.lock_contents(file, effect).await?;
            let punch = self.mode_of_trims(file).await?;
            let (guard, file) = (&held.guard, held.id);
            let state = self.inodes.state(file);
            let inode = self.inodes.current(file);
            ensure_mutable(file, &inode).map_err(|e| match e.kind {
                Kind::IsDirectory => Kind::Invalid.into(),
                _ => e,
            })?;
            if !matches!(inode.content, Content::Tree(_)) {
                self.convert_inline(&state, file).await?;
            }
            let (reached, grow) = match mode {
                Fallocate::Allocate { keep_size } => {
                    self.allocate_range(guard, &state, extent_ranges(at, len), allocated).await?;
                    (at + len, !keep_size)
                }
                Fallocate::PunchHole => {
                    (self.zero(guard, &state, file, at..end, punch).await?, false)
                }
                Fallocate::ZeroRange { keep_size } => {
                    let zeroed =
                        self.zero(guard, &state, file, at..end, ZeroMode::KeepAllocated).await?;
                    self.allocate_range(guard, &state, extent_ranges(at, len), allocated).await?;
                    (zeroed, !keep_size)
                }
            };
            if grow && end > inode.size {
                self.zero_tail(&state, file, inode.size, end).await?;
            }
            let now = self.device.wall();
            state.change(
                || self.store.cached_inode(file.addr),
                |p| {
                    if grow {
                        p.inode.size = p.inode.size.max(end);
                    }
                    (p.inode.mtime, p.inode.ctime) = (now, now);
                },
            );
            self.inodes.wake_write_back();
            Ok(reached)
        })
        .await
    }

    pub(super) async fn allocate_range(
        &self,
        guard: &WriteGuard,
        state: &Rc<InodeState>,
        parts: impl Iterator<Item = ExtentRange>,
        allocated: &RefCell<Vec<Range<u64>>>,
    ) -> Result<()> {
        let id = state.id;
        let parts: Vec<ExtentRange> = parts.collect();
        let whole_end = parts.last().map_or(0, |last| last.index + last.to / EXTENT);
        let (mut bulk_end, mut next_attempt) = (0, 0);
        for part in parts {
            if part.index < bulk_end {
                continue;
            }
            if part.index.is_multiple_of(YIELD_INTERVAL) {
                yield_now().await;
            }
            let old = self.inodes.current_entry(id, part.index).await?;
            if old.is_empty() && part.from == 0 && part.index >= next_attempt {
                let done = Box::pin(self.allocate_unmapped(guard, part.index..whole_end)).await?;
                if !done.is_empty() {
                    bulk_end = done.end;
                    add_extents(&mut allocated.borrow_mut(), done);
                    continue;
                }
                // Each attempt writes the file back.
                next_attempt = part.index + YIELD_INTERVAL;
            }
            let (is_new, has_data) = (old.runs.is_empty(), old.mask != 0);
            let wanted = mask_of(block_range(part.from, part.to));
            self.allocate_blocks(state, part.index, old, wanted).await?;
            if is_new {
                add_extents(&mut allocated.borrow_mut(), part.index..part.index + 1);
            }
            if has_data && state.has_moved(part.index) {
                // A guest may write directly to the new run next, so a daemon crash must not bring
                // back the old one. The move may stem from an earlier attempt that ran out of space
                // here.
                self.inodes.write_back(guard).await?;
                self.store.journal().commit(&self.device).await?;
            } else if state.pending_extents() > ENTRIES_MAX {
                self.inodes.write_back(guard).await?;
            }
        }
        Ok(())
    }

    /// Frees those of the given extents that hold no data.
    async fn free_unwritten(&self, id: FileId, extents: Vec<Range<u64>>) -> Result<()> {
        self.store
            .with_space(async || {
                let held = self.chains.lock_contents(id, Effect::None).await?;
                let (guard, id) = (&held.guard, held.id);
                let state = self.inodes.state(id);
                for (count, index) in extents.iter().cloned().flatten().enumerate() {
                    if count.is_multiple_of(ENTRIES_MAX) {
                        self.inodes.write_back(guard).await?;
                    }
                    let entry = self.inodes.current_entry(id, index).await?;
                    if !entry.runs.is_empty() && entry.mask == 0 {
                        let zeroes = entry.zeroes;
                        self.drop_runs(&state, index, entry, zeroes);
                    }
                }
                self.inodes.write_back(guard).await
            })
            .await
    }

    /// The next data or hole at or after `at`.
    pub fn seek(&self, file: FileId, at: u64, whence: Seek) -> Boxed<'_, Result<u64>> {
        self.seek_before(file, at..u64::MAX, whence)
    }

    /// Like `seek`, but may stop at the end of `range` and return an offset at or after it. A full
    /// map scan takes a second for a few TiB.
    pub fn seek_before(
        &self,
        file: FileId,
        range: Range<u64>,
        whence: Seek,
    ) -> Boxed<'_, Result<u64>> {
        Box::pin(async move {
            let _operation = self.lifecycle.operation()?;
            self.inodes.write_back_id(file).await?;
            let found = self
                .inodes
                .with_view(file, async |view| {
                    ensure_file(&view.inode)?;
                    match view.inode.top {
                        Some(_) => Ok(None),
                        None => self.seek_view(view, file, range.clone(), whence).await.map(Some),
                    }
                })
                .await?;
            match found {
                Some(found) => Ok(found),
                None => self.seek_disk(file, range, whence).await,
            }
        })
    }

    async fn seek_disk(&self, disk: FileId, range: Range<u64>, whence: Seek) -> Result<u64> {
        loop {
            let shared = self.chains.lock_disk_shared(disk).await?;
            let top = shared.id;
            if self.inodes.state(top).pending_extents() > 0 {
                // The scan does not see them.
                drop(shared);
                self.inodes.write_back_id(top).await?;
                continue;
            }
            let view = View::held(&self.inodes, top, shared.guard);
            let found = self.seek_view(&view, top, range, whence).await;
            self.device.wait_for_lease().await?;
            return found;
        }
    }

    async fn seek_view(
        &self,
        view: &View<'_>,
        id: FileId,
        Range { start: at, end }: Range<u64>,
        whence: Seek,
    ) -> Result<u64> {
        let size = view.inode.size;
        if at >= size {
            return Err(Error::new(Kind::NotFound, "beyond the end of the file"));
        }
        if let Content::Bytes(_) = &view.inode.content {
            return Ok(if whence == Seek::Data { at } else { size });
        }
        let chain = match view.inode.layer.below {
            Some(_) => self.chains.chain(id).await?,
            None => Rc::default(),
        };
        let found = self.seek_map(view, &chain, id, at..end, whence).await?;
        match whence {
            Seek::Data if found >= size => {
                Err(Error::new(Kind::NotFound, "no data up to the end of the file"))
            }
            Seek::Data | Seek::Hole => Ok(found.min(size)),
        }
    }

    /// Finds the next data or hole from the maps alone.
    async fn seek_map(
        &self,
        view: &View<'_>,
        chain: &Chain,
        id: FileId,
        Range { start: at, end }: Range<u64>,
        whence: Seek,
    ) -> Result<u64> {
        let map = view.content_tree().clone();
        let mut position = at;
        let mut next = at / EXTENT;
        loop {
            if position >= end {
                return Ok(position);
            }
            let key = next.to_be_bytes();
            let own = tree::scan(view, &map, Bound::Included(&key[..]), 64).await?;
            let own: Result<Vec<_>> =
                own.iter().map(|(key, value)| decode_entry(id, key, value)).collect();
            let below = self.chains.backing_extents(chain, next, 64).await?;
            let touched = merge_scans(own?, below, 64);
            if touched.is_empty() {
                return Ok(if whence == Seek::Hole { position } else { view.inode.size });
            }
            for (index, entry) in touched {
                let start = index * EXTENT;
                if start > position {
                    if whence == Seek::Hole {
                        return Ok(position);
                    }
                    position = start;
                }
                let mask = self.data_in(chain, index, &entry).await?;
                let mut block = (position - start) / BLOCK_SIZE;
                while block < 64 {
                    if (mask >> block & 1 == 1) == (whence == Seek::Data) {
                        return Ok(position);
                    }
                    block += 1;
                    position = start + block * BLOCK_SIZE;
                }
                next = index + 1;
            }
            // With all nodes cached, this loop would starve the heartbeat.
            yield_now().await;
        }
    }

    /// Mask of the blocks of an extent that hold data, in this layer or its chain.
    async fn data_in(&self, chain: &Chain, index: u64, entry: &MapEntry) -> Result<u64> {
        Ok(entry.mask | self.chains.backing(chain, index, !entry.defined()).await?.mask())
    }
}

/// Appends a range of extents, or extends the last one.
fn add_extents(all: &mut Vec<Range<u64>>, extents: Range<u64>) {
    match all.last_mut().filter(|last| last.end == extents.start) {
        Some(last) => last.end = extents.end,
        None => all.push(extents),
    }
}

/// Merges a layer's entries with the chain's extents, in order. Both scans were limited to `max`,
/// so the result ends where a full scan did.
pub(super) fn merge_scans(
    own: Vec<(u64, MapEntry)>,
    below: Vec<u64>,
    max: usize,
) -> Vec<(u64, MapEntry)> {
    let end_of = |len: usize, last: Option<u64>| match last {
        Some(last) if len >= max => last,
        _ => u64::MAX,
    };
    let end = end_of(own.len(), own.last().map(|(index, _)| *index));
    let end = end.min(end_of(below.len(), below.last().copied()));
    let mut merge_scans: BTreeMap<u64, MapEntry> =
        below.into_iter().map(|index| (index, MapEntry::default())).collect();
    merge_scans.extend(own);
    merge_scans.into_iter().filter(|(index, _)| *index <= end).take(max).collect()
}
