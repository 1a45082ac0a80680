//! Groups for work that spans thousands of them: they are acquired and released in batches, whose
//! compare-and-writes share flushes.
//!
//! Invariants:
//! - Nothing here waits for another host, so a caller may hold the guard of a file.
//! - Acquiring is only a preparation. The allocation or freeing that follows works without it.
//! - A host holds about `HELD_MAX` groups at most, unless more have reservations.

use std::collections::BTreeSet;

use futures_util::future::{join, join_all};
use lunfs_format::BLOCK;

use super::summary::RunRequest;
use super::{Allocator, EXTENT_BLOCKS, INIT_LIMIT_STEP, Purpose, Reservation};
use crate::error::{Kind, Result};
use crate::store::Store;
use crate::types::Boxed;

/// Groups that a host keeps. Each takes about 5 KiB of memory.
pub(super) const HELD_MAX: usize = 1024;
/// Groups that are acquired or released at once: heartbeats queue after their compare-and-writes.
const BATCH: usize = 256;
/// An allocation of more groups than this acquires them in advance, whenever it has fewer left.
const AHEAD: u64 = 8;
/// The empty groups that a host keeps when another needs space.
const SPARE_KEPT: usize = 2;

impl Allocator {
    /// The blocks that the request could get from the held groups, as far as their counts show.
    fn held_room(&self, request: RunRequest) -> u64 {
        let spaces = self.held.keys().filter_map(|index| self.summary.get(*index));
        let usable = spaces.filter(|avail| self.summary.allows(*avail, request));
        usable.map(|avail| request.headroom.available_of(avail.free)).sum()
    }

    /// The groups to release, those that were acquired first.
    fn excess(&self) -> Vec<u64> {
        if self.held.len() <= self.held_max {
            return Vec::new();
        }
        let others = self.held.iter().filter(|(index, _)| self.current != Some(**index));
        let mut by_age: Vec<(u64, u64)> = others.map(|(index, it)| (it.epoch, *index)).collect();
        by_age.sort_unstable();
        // More than the excess, so that releases come in batches.
        by_age.truncate(self.held.len() - (self.held_max - self.held_max / 8));
        by_age.into_iter().map(|(_, index)| index).collect()
    }

    /// The held groups without data, beyond the few that this host may need next.
    fn spare_groups(&self, group_blocks: u32) -> Vec<u64> {
        // A group's first two blocks are its lock and its header.
        let is_empty =
            |index| self.summary.get(index).is_some_and(|group| group.free + 2 >= group_blocks);
        let others = self.held.keys().copied().filter(|index| self.current != Some(*index));
        others.filter(|index| is_empty(*index)).skip(SPARE_KEPT).collect()
    }

    /// Takes up to `blocks` from block `at` of a held group on, in multiples of the request.
    /// Returns how many.
    fn take_following(&mut self, index: u64, at: u32, blocks: u64, request: RunRequest) -> u32 {
        let (Some(avail), Some(group)) = (self.summary.get(index), self.held.get_mut(&index))
        else {
            return 0;
        };
        let (allowed, free) = (request.headroom.available_of(avail.free), group.busy.free_from(at));
        let len = blocks.min(allowed).min(free.into()) as u32 / request.len * request.len;
        if len > 0 {
            group.busy.set_run(at, len, true);
            if request.len == EXTENT_BLOCKS {
                group.next = at + len;
            }
            self.summary.set(index, avail.less(len));
        }
        len
    }
}

impl Store {
    fn extent_request(&self) -> RunRequest {
        RunRequest { len: EXTENT_BLOCKS, headroom: self.headroom_for(Purpose::New) }
    }

    /// Reserves one run of at least one and at most `extents` whole extents.
    pub(crate) async fn reserve_extents(&self, extents: u64) -> Result<Reservation> {
        let first = self.reserve(EXTENT_BLOCKS, Purpose::New).await?;
        self.lengthen(first, (extents - 1) * u64::from(EXTENT_BLOCKS), EXTENT_BLOCKS)
    }

    /// Adds up to `blocks` free blocks that follow a reservation, in multiples of `unit`.
    pub(super) fn lengthen(
        &self,
        mut reserved: Reservation,
        blocks: u64,
        unit: u32,
    ) -> Result<Reservation> {
        let group = reserved.guard.entry.addr;
        let request = RunRequest { len: unit, ..self.extent_request() };
        let index = self.members.geometry().group_of(group).expect("the lock of a group");
        let end = (reserved.start.0 + reserved.len - group.0) as u32;
        let more = self.alloc.borrow_mut().take_following(index, end, blocks, request);
        reserved.len += u64::from(more);
        self.ensure_unused(reserved)
    }

    /// Acquires groups for the next part of an allocation that has `bytes` to go.
    pub fn prepare_allocation(&self, bytes: u64) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            let (blocks, group) = (bytes / BLOCK as u64, u64::from(self.sb.group_blocks));
            let request = self.extent_request();
            if blocks <= AHEAD * group || self.alloc.borrow().held_room(request) >= AHEAD * group {
                return Ok(());
            }
            let _operation = self.lifecycle.operation()?;
            let count = (blocks / group).min(BATCH as u64);
            let (settled, acquired) = join(self.settle(), self.acquire_free(count, request)).await;
            ignore_unless_stopped(acquired)?;
            settled
        })
    }

    /// Checkpoints the work so far, so that its images and groups leave memory.
    async fn settle(&self) -> Result<()> {
        self.journal().commit(&self.device).await?;
        self.journal().checkpoint(&self.device).await?;
        self.release_excess_groups().await
    }

    /// Acquires up to `count` free groups that satisfy the request, and initialises more if too few
    /// are found.
    async fn acquire_free(&self, count: u64, request: RunRequest) -> Result<()> {
        let initialised = self.read_init_limit().await?;
        let mut candidates = self.alloc.borrow().other_candidates(request, initialised);
        let mut missing = count;
        while missing > 0 && !candidates.is_empty() {
            let batch: Vec<u64> =
                candidates.drain(..candidates.len().min(missing as usize)).collect();
            let taken = batch.iter().map(|index| self.acquire_if_it_appears_free(*index, request));
            for taken in join_all(taken).await {
                missing -= u64::from(taken?);
            }
        }
        if missing > 0 && self.initialise_groups(missing.max(INIT_LIMIT_STEP), false).await? {
            let end = (initialised + missing).min(self.read_init_limit().await?);
            // The last empty groups are withheld for journals.
            let spare = self.members.group_count().saturating_sub(request.headroom.groups);
            self.try_acquire_groups((initialised..end.min(spare)).collect()).await?;
        }
        Ok(())
    }

    async fn acquire_if_it_appears_free(&self, index: u64, request: RunRequest) -> Result<bool> {
        let current = self.alloc.borrow().current;
        let hint = self.appears_free(index, request).await;
        let taken = self.acquire_if_free(index, hint).await;
        // The groups are filled in order.
        self.alloc.borrow_mut().current = current;
        taken
    }

    /// Acquires those of the groups that no other host holds, to free many blocks in them.
    pub(crate) async fn acquire_for_freeing(&self, groups: BTreeSet<u64>) -> Result<()> {
        let (released, acquired) =
            join(self.release_excess_groups(), self.try_acquire_groups(groups)).await;
        released.and(acquired)
    }

    async fn try_acquire_groups(&self, mut groups: BTreeSet<u64>) -> Result<()> {
        groups.retain(|index| !self.alloc.borrow().held.contains_key(index));
        let batch = groups.into_iter().take(BATCH);
        let taken = batch.map(|index| self.locks.try_acquire_shared(self.group_lock(index)));
        join_all(taken).await.into_iter().try_for_each(|it| ignore_unless_stopped(it.map(drop)))
    }

    /// Sets the limit of held groups. Lets tests release groups of a small volume.
    pub fn limit_groups(&self, max: usize) {
        self.alloc.borrow_mut().held_max = max;
    }

    /// Releases idle groups while this host holds too many.
    pub(crate) async fn release_excess_groups(&self) -> Result<()> {
        let excess = self.alloc.borrow().excess();
        self.release_idle_groups(&excess).await
    }

    /// Releases empty groups for a host that has asked for space, and could request only two in
    /// each round.
    pub(crate) async fn release_spare_groups(&self) -> Result<()> {
        let spare = self.alloc.borrow().spare_groups(self.sb.group_blocks);
        self.release_idle_groups(&spare).await
    }

    async fn release_idle_groups(&self, groups: &[u64]) -> Result<()> {
        for batch in groups.chunks(BATCH) {
            let entry = |index: &u64| self.locks.table.get(self.group_lock(*index).addr);
            let idle: Vec<_> = batch.iter().filter_map(|it| entry(it)?.try_write()).collect();
            if !idle.is_empty() {
                self.locks.release_held(idle).await?;
                // The next search may find what was released.
                self.alloc.borrow_mut().failed_search = None;
                self.locks.table.trim(self.device.now());
            }
        }
        Ok(())
    }

    /// Blocks that were freed, and count as free once that is durable.
    pub(crate) fn quarantined(&self) -> u64 {
        self.alloc.borrow().quarantined
    }
}

/// The operation that needs a group reports why it cannot have it.
fn ignore_unless_stopped(result: Result<()>) -> Result<()> {
    result.or_else(|e| if e.kind == Kind::Stopped { Err(e) } else { Ok(()) })
}
