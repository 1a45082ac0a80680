//! Gives free space back to the storage: soon after it was freed, and all of it on request.
//!
//! Invariants (R29):
//! - Only blocks that could be allocated are unmapped: their group is held, and their freeing is
//!   durable. So no crash brings back a file that had them.
//! - They count as busy, and their group is not released, until the unmap has completed. So it
//!   cannot land on their next owner.
//!
//! What is still to be unmapped is only in memory. `trim` covers what a crash or unmount forgets.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use lunfs_format::{BLOCK, Bitmap, BlockNo, INIT_LIMIT_LOCK};
use tokio::sync::Mutex;

use super::summary::GroupSpace;
use super::{EXTENT_BLOCKS, Freed};
use crate::device::FenceOnDrop;
use crate::env::Instant;
use crate::error::{Error, Kind, Result};
use crate::interrupt::Progress;
use crate::lock::table::{LockId, LockKind, ReadGuard};
use crate::store::Store;
use crate::types::Boxed;

/// Groups beyond the initialised limit that are unmapped at once.
const UNTOUCHED_STEP: u64 = 16;
/// The pause after an unmap beside the usual one, relative to its duration, and its maximum. An
/// unmap may hold up all writes to an image or array.
const PAUSE: (u32, Duration) = (6, Duration::from_secs(1));

/// The state of this host's unmapping.
#[derive(Default)]
pub(crate) struct Unmapping {
    /// For each group, the range around the blocks that were freed in it.
    pending: RefCell<BTreeMap<u64, Range<u64>>>,
    /// Only `trim` unmaps.
    is_manual: Cell<bool>,
    /// The error of the last unmap. Nothing is sent after it until the next `trim`.
    refusal: RefCell<Option<String>>,
    /// Held by the task in the background.
    working: Mutex<()>,
    /// Held around each unmap.
    turn: Mutex<()>,
    /// Free blocks are withheld for an unmap.
    is_in_flight: Cell<bool>,
}

/// The ranges that are worth an unmap: whole pages of the storage, and at least an extent.
#[derive(Clone, Copy)]
struct Pages {
    blocks: u64,
    offset: u64,
}

impl Pages {
    fn round_down(self, block: u64) -> u64 {
        block.saturating_sub((block + self.blocks - self.offset) % self.blocks)
    }

    fn round_up(self, block: u64) -> u64 {
        self.round_down(block + self.blocks - 1)
    }

    /// The first run of free pages that overlaps `wanted`, in the group that begins at `start`.
    fn find(self, busy: &Bitmap, start: u64, len: u64, wanted: &Range<u64>) -> Option<Range<u64>> {
        let is_free = |page: &u64| {
            *page >= start
                && page + self.blocks <= start + len
                && busy.is_run((page - start) as u32, self.blocks as u32, false)
        };
        let mut pages = (self.round_down(wanted.start)..wanted.end).step_by(self.blocks as usize);
        let first = pages.find(is_free)?;
        Some(first..pages.take_while(is_free).last().unwrap_or(first) + self.blocks)
    }
}

impl Store {
    /// Leaves unmapping to `trim`.
    pub fn unmap_only_on_request(&self) {
        self.unmapping.is_manual.set(true);
    }

    /// The bytes that go back to the storage at once, or why freed space does not.
    pub fn unmap_unit(&self) -> std::result::Result<u64, String> {
        let pages = self.pages()?;
        match &*self.unmapping.refusal.borrow() {
            Some(why) => Err(format!("{why}; `lunfs trim` tries again")),
            None if self.unmapping.is_manual.get() => {
                Err("only by `lunfs trim` (nodiscard)".into())
            }
            None => Ok(pages.blocks * BLOCK as u64),
        }
    }

    fn pages(&self) -> std::result::Result<Pages, String> {
        let unit = self.device.env.lun.unmap_unit()?;
        let page = unit.size.div_ceil(BLOCK as u64).max(1);
        // A group's lock and header keep its first page.
        if page > u64::from(self.sb.group_blocks) / 2 {
            return Err(format!("the storage's pages of {} bytes are too large", unit.size));
        }
        let blocks = u64::from(EXTENT_BLOCKS).next_multiple_of(page);
        Ok(Pages { blocks, offset: unit.offset / BLOCK as u64 % blocks })
    }

    /// Notes a run whose quarantine has ended.
    pub(super) fn note_freed(&self, Freed { start, len, .. }: Freed) {
        let unmapping = &self.unmapping;
        let is_off = unmapping.is_manual.get() || unmapping.refusal.borrow().is_some();
        let Some(index) = self.members.geometry().group_of(start).filter(|_| !is_off) else {
            return;
        };
        let mut pending = unmapping.pending.borrow_mut();
        let range = pending.entry(index).or_insert(start.0..start.0);
        *range = range.start.min(start.0)..range.end.max(start.0 + len);
    }

    /// Starts to unmap what this host has freed, unless that is under way.
    pub(crate) fn unmap_if_due(&self) {
        if self.unmapping.pending.borrow().is_empty() || self.unmapping.working.try_lock().is_err()
        {
            return;
        }
        let Ok(pages) = self.pages() else { return self.unmapping.pending.borrow_mut().clear() };
        self.lifecycle.spawn(&self.weak, move |it| async move { it.unmap_pending(pages).await });
    }

    async fn unmap_pending(&self, pages: Pages) {
        let _working = self.unmapping.working.lock().await;
        for (index, range) in self.unmapping.pending.take() {
            if self.lifecycle.is_closing() || self.unmapping.refusal.borrow().is_some() {
                return;
            }
            match self.unmap_in_group(index, range, pages).await {
                Err(e) if e.kind == Kind::Stopped => return,
                Err(e) => tracing::warn!(event = "unmap", index, error = %e, "nothing given back"),
                Ok(_) => {}
            }
        }
    }

    /// Unmaps all free space. Returns its bytes.
    ///
    /// # Errors
    /// `Unsupported`: the storage takes nothing back. If a group cannot be had, the others are
    /// still done.
    pub fn trim<'a>(&'a self, progress: &'a Progress) -> Boxed<'a, Result<u64>> {
        Box::pin(async move {
            self.members.options.ensure_writable()?;
            let pages = self.pages().map_err(|why| Error::new(Kind::Unsupported, why))?;
            self.unmapping.refusal.take();
            let (geometry, initialised) = (self.members.geometry(), self.read_init_limit().await?);
            let (count, group) = (self.members.group_count(), u64::from(self.sb.group_blocks));
            progress.begin("trimming", count * group * BLOCK as u64);
            let (mut index, mut blocks, mut failure) = (0, 0, None);
            while index < count {
                progress.ensure_not_cancelled()?;
                let _operation = self.lifecycle.operation()?;
                let end =
                    if index < initialised { index + 1 } else { count.min(index + UNTOUCHED_STEP) };
                let unmapped = match index < initialised {
                    true => {
                        let range = geometry.group_start(index).0..geometry.group_start(end).0;
                        self.unmap_in_group(index, range, pages).await
                    }
                    false => self.unmap_untouched(index..end, pages).await,
                };
                match unmapped {
                    Err(e) if matches!(e.kind, Kind::Stopped | Kind::Unsupported) => return Err(e),
                    Err(e) => failure = failure.or(Some(e)),
                    Ok(more) => blocks += more,
                }
                index = end;
                progress.reach(index * group * BLOCK as u64);
            }
            failure.map_or(Ok(blocks * BLOCK as u64), Err)
        })
    }

    /// Unmaps the free pages of a group that overlap `wanted`. Returns their blocks.
    async fn unmap_in_group(
        &self,
        index: u64,
        mut wanted: Range<u64>,
        pages: Pages,
    ) -> Result<u64> {
        let (start, len) =
            (self.members.geometry().group_start(index).0, self.sb.group_blocks.into());
        let was_held = self.alloc.borrow().held.contains_key(&index);
        if !was_held {
            let header = self.peek_group(index).await?.and_then(|(_, header)| header);
            if header.and_then(|it| pages.find(&it.bitmap, start, len, &wanted)).is_none() {
                return Ok(0);
            }
        }
        let mut blocks = 0;
        while !wanted.is_empty() && !self.lifecycle.is_closing() {
            let Some(guard) = self.share_group(index).await? else { break };
            let turn = self.unmapping.turn.lock().await;
            let found = pages.find(&self.alloc.borrow().held[&index].busy, start, len, &wanted);
            let Some(run) = found else { break };
            let began = self.device.now();
            self.withhold(index, start, &run, true)?;
            let sent = self.send_unmap(&run).await;
            self.withhold(index, start, &run, false)?;
            drop((turn, guard));
            blocks += sent?;
            wanted.start = run.end;
            self.pause_after_unmap(began).await;
        }
        // Other hosts do not allocate in a group that this one holds.
        let is_spare = !was_held && self.alloc.borrow().current != Some(index);
        let entry = self.locks.table.get(BlockNo(start)).filter(|_| is_spare);
        if let Some(guard) = entry.and_then(|entry| entry.try_write()) {
            self.locks.release_held(vec![guard]).await?;
        }
        Ok(blocks)
    }

    /// `None`: it has become a journal, or another host wants it more.
    async fn share_group(&self, index: u64) -> Result<Option<ReadGuard>> {
        let shared = async {
            if let Some(guard) = self.locks.try_acquire_shared(self.group_lock(index)).await? {
                return Ok(Some(guard));
            }
            if self.alloc.borrow().held.contains_key(&index) {
                // Its guard would wait for lent blocks.
                self.take_back_pools();
            }
            drop(self.locks.acquire(self.group_lock(index)).await?);
            self.locks.try_acquire_shared(self.group_lock(index)).await
        };
        shared.await.or_else(|e| if e.kind == Kind::Stale { Ok(None) } else { Err(e) })
    }

    /// Keeps allocations off a free run, or admits them again. It counts as free meanwhile.
    fn withhold(&self, index: u64, start: u64, run: &Range<u64>, is_busy: bool) -> Result<()> {
        if is_busy {
            self.ensure_no_object_in(BlockNo(run.start)..BlockNo(run.end), BlockNo(start))?;
        }
        let mut alloc = self.alloc.borrow_mut();
        let group = alloc.held.get_mut(&index).expect("its guard is held");
        group.busy.set_run((run.start - start) as u32, (run.end - run.start) as u32, is_busy);
        // A search may have missed the run.
        let free = alloc.summary.get(index).map_or(0, |avail| avail.free);
        alloc.summary.set(index, GroupSpace::new(free));
        Ok(())
    }

    /// Unmaps groups as far as they are beyond the initialised limit, under its lock.
    async fn unmap_untouched(&self, groups: Range<u64>, pages: Pages) -> Result<u64> {
        let lock = LockId { addr: INIT_LIMIT_LOCK, birth: 0, kind: LockKind::System };
        let guard = self.locks.acquire(lock).await?;
        let turn = self.unmapping.turn.lock().await;
        let first = groups.start.max(guard.entry.held().expect("just taken").payload);
        let (geometry, began) = (self.members.geometry(), self.device.now());
        let run = pages.round_up(geometry.group_start(first).0)
            ..pages.round_down(geometry.group_start(groups.end).0);
        let sent = if run.is_empty() { Ok(0) } else { self.send_unmap(&run).await };
        drop(turn);
        // A host that needs groups does not ask for this lock at first.
        self.locks.release_held(vec![guard]).await?;
        self.pause_after_unmap(began).await;
        sent
    }

    /// The caller has the turn. Returns the blocks.
    async fn send_unmap(&self, run: &Range<u64>) -> Result<u64> {
        let blocks = run.end - run.start;
        let fence_on_drop = FenceOnDrop::new(&self.device, "an unmap was given up halfway");
        self.unmapping.is_in_flight.set(true);
        let sent = self.device.unmap(BlockNo(run.start), blocks).await;
        self.unmapping.is_in_flight.set(false);
        fence_on_drop.disarm();
        match &sent {
            Ok(()) => self.device.count(|c| c.blocks_unmapped += blocks),
            Err(e) => drop(self.unmapping.refusal.replace(Some(e.what.clone()))),
        }
        sent.map(|()| blocks)
    }

    async fn pause_after_unmap(&self, began: Instant) {
        let pause = (self.device.now().since(began) * PAUSE.0).min(PAUSE.1);
        self.device.pace(began, true).await;
        self.device.sleep(pause).await;
    }

    /// If free blocks are withheld now: a future that ends when they are allocatable again.
    pub(super) fn unmap_in_flight(&self) -> Option<impl Future<Output = ()>> {
        self.unmapping
            .is_in_flight
            .get()
            .then_some(async { drop(self.unmapping.turn.lock().await) })
    }
}

#[cfg(test)]
mod tests {
    use lunfs_format::Group;

    use super::*;

    #[test]
    fn only_whole_free_pages_of_the_group_are_found() {
        let (mut busy, pages) = (Group::new(1, 1024).bitmap, Pages { blocks: 96, offset: 8 });
        busy.set_run(500, 1, true);
        let find = |wanted| pages.find(&busy, 2048, 1024, &wanted);
        assert_eq!(find(2048..3072), Some(2120..2504));
        assert_eq!(find(2504..3072), Some(2600..2984));
        assert_eq!(find(2984..3072), None);
        assert_eq!(find(2300..2301), Some(2216..2312));
    }
}
