//! Ranges without data: allocating ahead, punching, zeroing, and finding them.
//!
//! Invariants:
//! - A hole is a grain whose bit in the mask is clear, with or without a block below it.
//! - Only whole grains leave the mask; the edges of a punched range are overwritten with zeroes.
//! - Before a run is given up nothing about it is pending: it is written back first.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::rc::Rc;

use lunfs_format::{BLOCK, Content, Entry, MapEntry};

use super::truncate::STEPS_MAX;
use super::{DataPath, ENTRIES_MAX, may_change, to_usize};
use crate::chain::lookup::Chain;
use crate::error::{Error, Kind, Result};
use crate::inode::ensure_file;
use crate::inode::map::{
    BLOCK_SIZE, EMPTY_ENTRY, EXTENT, ExtentRange, SIZE_MAX, entry_of, extent_ranges, mask_of,
};
use crate::inode::state::{InodeState, PendingExtent};
use crate::inode::view::View;
use crate::lifecycle::yield_now;
use crate::lock::table::WriteGuard;
use crate::store::allocate::Purpose;
use crate::store::load::HeldTree;
use crate::store::tree;
use crate::types::{Boxed, Fallocate, FileId, Seek};

/// Groups' worth of a file that is allocated at a time. Others have the file in between, and each
/// part may look for space as often as any operation does: each look brings two groups.
const ALLOCATED_AT_ONCE: u64 = 8;
/// Each so many extents, other tasks have a turn.
const OTHERS_FIRST: u64 = 64;

/// What becomes of the space of a range that is to read zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    GivenBack,
    Kept,
}

impl DataPath {
    /// Allocates, punches or zeroes a range.
    pub fn fallocate(
        &self,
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
            let made = RefCell::new(Vec::new());
            let part = ALLOCATED_AT_ONCE * u64::from(self.sb.group_blocks) * BLOCK as u64;
            let mut done = Ok(at);
            while let Ok(from) = done
                && from < end
            {
                let next = (from / part + 1) * part;
                // The file grows with the last part: before that, all may have been in vain.
                let (to, step) = match mode {
                    Fallocate::Allocate { .. } if next < end => {
                        (next, Fallocate::Allocate { keep_size: true })
                    }
                    Fallocate::ZeroRange { .. } if next < end => {
                        (next, Fallocate::ZeroRange { keep_size: true })
                    }
                    _ => (end, mode),
                };
                done = self.fallocate_seeking(file, (from, to - from, to), step, &made).await;
            }
            if done.as_ref().is_err_and(|e| e.kind == Kind::NoSpace) {
                // What there was is no use to a program that wanted all of it, and none to others.
                self.give_up_unused(file, made.into_inner()).await?;
            }
            done.map(drop)
        })
    }

    /// Returns where it ended, so that others may have the file before the rest. `made`: file
    /// blocks that had no place before.
    async fn fallocate_seeking(
        &self,
        file: FileId,
        (at, len, end): (u64, u64, u64),
        mode: Fallocate,
        made: &RefCell<Vec<u64>>,
    ) -> Result<u64> {
        self.store
            .with_space(async || {
                let held = self.chains.lock_contents(file).await?;
                let (guard, file) = (&held.guard, held.id);
                let inode = self.inodes.state(file);
                let body = self.inodes.current(file);
                may_change(file, &body).map_err(|e| match e.kind {
                    Kind::IsDirectory => Kind::Invalid.into(),
                    _ => e,
                })?;
                if !matches!(body.content, Content::Tree(_)) {
                    self.convert_inline(&inode, file).await?;
                }
                let (reached, grow) = match mode {
                    Fallocate::Allocate { keep_size } => {
                        self.allocate_range(guard, &inode, extent_ranges(at, len), made).await?;
                        (at + len, !keep_size)
                    }
                    Fallocate::PunchHole => {
                        (self.zero(guard, &inode, file, (at, len), Place::GivenBack).await?, false)
                    }
                    Fallocate::ZeroRange { keep_size } => {
                        let zeroed = self.zero(guard, &inode, file, (at, len), Place::Kept).await?;
                        self.allocate_range(guard, &inode, extent_ranges(at, len), made).await?;
                        (zeroed, !keep_size)
                    }
                };
                if grow && end > body.size {
                    self.zero_tail(&inode, file, body.size, end).await?;
                }
                let now = self.device.wall();
                inode.change(
                    || self.store.cached_inode(file.addr),
                    |p| {
                        if grow {
                            p.body.size = p.body.size.max(end);
                        }
                        (p.body.mtime, p.body.ctime) = (now, now);
                    },
                );
                self.inodes.wake_write_back();
                Ok(reached)
            })
            .await
    }

    async fn allocate_range(
        &self,
        guard: &WriteGuard,
        inode: &Rc<InodeState>,
        extent_ranges: impl Iterator<Item = ExtentRange>,
        made: &RefCell<Vec<u64>>,
    ) -> Result<()> {
        let id = inode.id;
        for part in extent_ranges {
            if part.index.is_multiple_of(OTHERS_FIRST) {
                yield_now().await;
            }
            let old = self.current_entry(id, part.index).await?;
            if old.block.is_some() {
                // A short run keeps no promise for what is behind it.
                if old.grains < 64 {
                    self.lengthen(inode, id, part.index, &old).await?;
                }
                if old.mask != 0 && inode.has_moved(part.index) {
                    // A guest may write straight to the new place next. A crash of this program
                    // alone must not show the old one. An earlier try may have found no space here.
                    self.inodes.write_back(guard).await?;
                    self.store.journal().commit(&self.device).await?;
                }
                continue;
            }
            let reserved = self.store.reserve(64, Purpose::New).await?;
            made.borrow_mut().push(part.index);
            let entry = MapEntry { block: Some(reserved.start), grains: 64, mask: 0, ..old };
            let complete = self.device.flushes_begun();
            let count = inode.change(
                || self.store.cached_inode(id.addr),
                |p| {
                    // A delta that took this block out of the map gives up its old run still.
                    let replaced = p.extents.remove(&part.index).map_or(Vec::new(), |d| d.replaced);
                    let (reserved, outgrown) = (Some(reserved), Vec::new());
                    let delta = PendingExtent { entry, reserved, replaced, outgrown, complete };
                    p.extents.insert(part.index, delta);
                    p.extents.len()
                },
            );
            if count > ENTRIES_MAX {
                self.inodes.write_back(guard).await?;
            }
        }
        Ok(())
    }

    /// Gives the places of these extents back, where nothing was written.
    async fn give_up_unused(&self, id: FileId, indices: Vec<u64>) -> Result<()> {
        self.store
            .with_space(async || {
                let held = self.chains.lock_contents(id).await?;
                let (guard, id) = (&held.guard, held.id);
                let inode = self.inodes.state(id);
                for some in indices.chunks(ENTRIES_MAX) {
                    self.inodes.write_back(guard).await?;
                    for index in some {
                        let entry = self.current_entry(id, *index).await?;
                        if entry.block.is_some() && entry.mask == 0 {
                            self.drop_run(&inode, id, *index, &entry, entry.zero);
                        }
                    }
                }
                self.inodes.write_back(guard).await
            })
            .await
    }

    /// Has a range read zero, or as much of it as others may wait for; returns where it ended.
    async fn zero(
        &self,
        guard: &WriteGuard,
        inode: &Rc<InodeState>,
        id: FileId,
        (at, len): (u64, u64),
        place: Place,
    ) -> Result<u64> {
        self.inodes.write_back(guard).await?;
        let size = self.inodes.current(id).size;
        let end = (at + len).min(size.next_multiple_of(EXTENT));
        if end <= at {
            return Ok(at + len);
        }
        let chain = self.chains.chain(id).await?;
        let mut next = at / EXTENT;
        for _ in 0..STEPS_MAX {
            // Nothing is pending here, so the map has all entries, and holes cost nothing.
            let entries = self.touched_from(&chain, id, next).await?;
            let Some((last, _)) = entries.last() else { return Ok(at + len) };
            next = last + 1;
            for (index, old) in entries {
                let start = index * EXTENT;
                if start >= end {
                    break;
                }
                let (from, to) = (at.max(start) - start, end.min(start + EXTENT) - start);
                let part = ExtentRange { index, from, to };
                self.zero_part(guard, inode, (&chain, id, size), (part, place), old).await?;
            }
            self.inodes.write_back(guard).await?;
            if next * EXTENT >= end {
                return Ok(at + len);
            }
        }
        Ok(next * EXTENT)
    }

    async fn zero_part(
        &self,
        guard: &WriteGuard,
        inode: &Rc<InodeState>,
        (chain, id, size): (&Chain, FileId, u64),
        (part, place): (ExtentRange, Place),
        mut old: MapEntry,
    ) -> Result<()> {
        let below = self.chains.backing_runs(chain, part.index).await?;
        let shown = if old.zero { 0 } else { below.iter().fold(0, |mask, p| mask | p.mask()) };
        self.zero_edges(inode, id, size, part, old.mask | shown).await?;
        let whole = part.from.div_ceil(BLOCK_SIZE)..part.to / BLOCK_SIZE;
        if whole.is_empty() {
            return Ok(());
        }
        if self.pending_entry(id, part.index).is_some() {
            // The edges were put together from below: that entry first.
            self.inodes.write_back(guard).await?;
            old = self.current_entry(id, part.index).await?;
        }
        let whole = mask_of(whole);
        let mask = old.mask & !whole;
        if shown & whole != 0 && shown & !whole & !mask != 0 {
            // Something else of this extent shows from below, and must not be hidden with it.
            // Behind the end nothing shows, and no grain may be valid.
            let end = size.next_multiple_of(BLOCK_SIZE).saturating_sub(part.index * EXTENT);
            let from = part.from.next_multiple_of(BLOCK_SIZE);
            let to = (part.to / BLOCK_SIZE * BLOCK_SIZE).min(end);
            let zeroes = vec![0; to_usize(to - from)];
            let at = part.index * EXTENT + from;
            return self.write_mapped(inode, id, size, at, &zeroes).await;
        }
        let zero = old.zero || shown & whole != 0;
        if mask == 0 && old.block.is_none() && zero == old.zero {
            // Neither here nor below is anything.
        } else if mask == 0 && place == Place::GivenBack {
            self.drop_run(inode, id, part.index, &old, zero);
        } else if (mask, zero) != (old.mask, old.zero) {
            let entry = MapEntry { mask, zero, ..old };
            self.change_entry(inode, id, part.index, entry, None);
        }
        Ok(())
    }

    /// The same as `entries_from`, and with them those extents that only show from below.
    async fn touched_from(
        &self,
        chain: &Chain,
        id: FileId,
        from: u64,
    ) -> Result<Vec<(u64, MapEntry)>> {
        let own = self.entries_from(id, from).await?;
        let below = self.chains.backing_extents(chain, from, ENTRIES_MAX).await?;
        Ok(merged(own, below, ENTRIES_MAX))
    }

    /// At most a transaction's worth of entries of the map at or above `from`, in order.
    async fn entries_from(&self, id: FileId, from: u64) -> Result<Vec<(u64, MapEntry)>> {
        let Content::Tree(map) = self.inodes.current(id).content else { return Ok(Vec::new()) };
        let (store, key) = (HeldTree { store: &self.store, id }, from.to_be_bytes());
        let found = tree::scan(&store, &map, Bound::Included(&key[..]), ENTRIES_MAX).await?;
        let checked = |(key, value): &Entry| {
            let (index, entry) = entry_of(id, key, value)?;
            Ok((index, self.store.validate_entry(entry)?))
        };
        found.iter().map(checked).collect()
    }

    /// Zeroes the grains of a part that are only partly inside it, where they show anything. Own
    /// ones are written in place, so nothing about them is pending behind it.
    async fn zero_edges(
        &self,
        inode: &Rc<InodeState>,
        id: FileId,
        size: u64,
        part: ExtentRange,
        shown: u64,
    ) -> Result<()> {
        let start = part.index * EXTENT;
        let first_end = part.to.min(part.from.next_multiple_of(BLOCK_SIZE));
        let last_start = part.from.max(part.to / BLOCK_SIZE * BLOCK_SIZE);
        for (from, to) in [(part.from, first_end), (last_start, part.to)] {
            let valid = from < to && shown >> (from / BLOCK_SIZE) & 1 == 1;
            if valid && to - from < BLOCK_SIZE {
                let zeroes = vec![0; to_usize(to - from)];
                self.write_mapped(inode, id, size, start + from, &zeroes).await?;
            }
        }
        Ok(())
    }

    /// The next data or hole at or after `at`.
    pub fn seek(&self, file: FileId, at: u64, what: Seek) -> Boxed<'_, Result<u64>> {
        self.seek_before(file, (at, u64::MAX), what)
    }

    /// The same for who needs to know no more than whether it lies before `end`: otherwise the
    /// answer is `end`, or something behind it. To look through a map takes a second for some TiB.
    pub fn seek_before(
        &self,
        file: FileId,
        (at, end): (u64, u64),
        what: Seek,
    ) -> Boxed<'_, Result<u64>> {
        Box::pin(async move {
            let _operation = self.lifecycle.operation()?;
            self.inodes.write_back_id(file).await?;
            let found = self
                .inodes
                .with_view(file, async |view| {
                    ensure_file(&view.body)?;
                    match view.body.top {
                        Some(_) => Ok(None),
                        None => self.seek_view(view, file, (at, end), what).await.map(Some),
                    }
                })
                .await?;
            match found {
                Some(found) => Ok(found),
                None => self.seek_disk(file, (at, end), what).await,
            }
        })
    }

    async fn seek_disk(&self, disk: FileId, range: (u64, u64), what: Seek) -> Result<u64> {
        loop {
            let shared = self.chains.lock_disk_shared(disk).await?;
            let top = shared.id;
            if self.inodes.states.borrow().get(&top).is_some_and(|inode| inode.is_dirty()) {
                // What is pending is in no map yet.
                drop(shared);
                self.inodes.write_back_id(top).await?;
                continue;
            }
            let view = View::held(&self.inodes, top, shared.guard);
            let found = self.seek_view(&view, top, range, what).await;
            self.device.wait_for_lease().await?;
            return found;
        }
    }

    async fn seek_view(
        &self,
        view: &View<'_>,
        id: FileId,
        (at, end): (u64, u64),
        what: Seek,
    ) -> Result<u64> {
        let size = view.body.size;
        if at >= size {
            return Err(Error::new(Kind::NotFound, "beyond the end of the file"));
        }
        if let Content::Bytes(_) = &view.body.content {
            return Ok(if what == Seek::Data { at } else { size });
        }
        let chain = match view.body.layer.below {
            Some(_) => self.chains.chain(id).await?,
            None => Rc::default(),
        };
        let found = self.seek_map((view, &chain), id, (at, end), what).await?;
        match what {
            Seek::Data if found >= size => {
                Err(Error::new(Kind::NotFound, "no data up to the end of the file"))
            }
            Seek::Data | Seek::Hole => Ok(found.min(size)),
        }
    }

    /// Where the next data or hole begins, by the maps alone.
    async fn seek_map(
        &self,
        (view, chain): (&View<'_>, &Chain),
        id: FileId,
        (at, end): (u64, u64),
        what: Seek,
    ) -> Result<u64> {
        let map = view.content_tree();
        let mut position = at;
        let mut next = at / EXTENT;
        loop {
            if position >= end {
                return Ok(position);
            }
            let key = next.to_be_bytes();
            let own = tree::scan(view, &map, Bound::Included(&key[..]), 64).await?;
            let own: Result<Vec<_>> =
                own.iter().map(|(key, value)| entry_of(id, key, value)).collect();
            let below = self.chains.backing_extents(chain, next, 64).await?;
            let touched = merged(own?, below, 64);
            if touched.is_empty() {
                return Ok(if what == Seek::Hole { position } else { view.body.size });
            }
            for (index, entry) in touched {
                let start = index * EXTENT;
                if start > position {
                    if what == Seek::Hole {
                        return Ok(position);
                    }
                    position = start;
                }
                let mask = self.data_in(chain, index, &entry).await?;
                let mut grain = (position - start) / BLOCK_SIZE;
                while grain < 64 {
                    if (mask >> grain & 1 == 1) == (what == Seek::Data) {
                        return Ok(position);
                    }
                    grain += 1;
                    position = start + grain * BLOCK_SIZE;
                }
                next = index + 1;
            }
            // The nodes may all be cached, and this host has to heartbeat.
            yield_now().await;
        }
    }

    /// Grains of an extent that hold data, here or below.
    async fn data_in(&self, chain: &Chain, index: u64, entry: &MapEntry) -> Result<u64> {
        let own = if entry.block.is_some() { entry.mask } else { 0 };
        if entry.zero {
            return Ok(own);
        }
        let below = self.chains.backing_runs(chain, index).await?;
        Ok(below.iter().fold(own, |mask, patch| mask | patch.mask()))
    }
}

/// Entries of a map in order, and the extents that only show from below. Of both at most `max`
/// were looked for: what is behind the last of a full one is left out.
fn merged(own: Vec<(u64, MapEntry)>, below: Vec<u64>, max: usize) -> Vec<(u64, MapEntry)> {
    let end_of = |len: usize, last: Option<u64>| match last {
        Some(last) if len >= max => last,
        _ => u64::MAX,
    };
    let end = end_of(own.len(), own.last().map(|(index, _)| *index));
    let end = end.min(end_of(below.len(), below.last().copied()));
    let mut merged: BTreeMap<u64, MapEntry> =
        below.into_iter().map(|index| (index, EMPTY_ENTRY)).collect();
    merged.extend(own);
    merged.into_iter().filter(|(index, _)| *index <= end).take(max).collect()
}
