//! Changes the size of a file and frees the blocks beyond it.
//!
//! Invariants:
//! - A file shrinks from its end, a bounded number of entries per transaction, and the size
//!   follows. A crash leaves an intermediate size, never a hole in the remainder.
//! - A long truncation unlocks the file between batches, which exposes intermediate sizes too.
//! - Growing exposes no stale bytes: the tail of the old last block is zeroed first.

use std::rc::Rc;

use lunfs_format::{Content, MapEntry};

use super::{DataPath, ENTRIES_MAX, ensure_mutable, to_usize};
use crate::error::{Error, Kind, Result};
use crate::inode::map::{BLOCK_SIZE, EXTENT, SIZE_MAX, decode_entry, mask_of};
use crate::inode::state::InodeState;
use crate::lock::table::WriteGuard;
use crate::store::load::HeldTree;
use crate::store::tree;
use crate::types::FileId;

/// Transactions per truncate or punch batch, during which all hosts wait for the file: about 2 GiB,
/// in under a second.
pub(super) const STEPS_MAX: usize = 256;

impl DataPath {
    /// Sets the size of a file. Returns `false` if more remains to be freed; the caller then drops
    /// the guard and calls again. With `is_thick`, all space below the size stays allocated.
    pub(crate) async fn truncate(
        &self,
        guard: &WriteGuard,
        id: FileId,
        size: u64,
        is_thick: bool,
    ) -> Result<bool> {
        if size > SIZE_MAX {
            return Err(Error::new(Kind::TooLarge, "beyond the largest size of a file"));
        }
        let inode = self.inodes.current(id);
        ensure_mutable(id, &inode)?;
        if size >= inode.size || matches!(inode.content, Content::Bytes(_)) {
            return self.resize(guard, id, size, is_thick).await.map(|()| true);
        }
        // Acknowledged writes must survive a failed truncation.
        self.inodes.write_back(guard).await?;
        let result = self.truncate_batch(guard, id, size, is_thick).await;
        if result.is_err() {
            // Discard the unlogged part. Otherwise the next write-back would log it, and a retry
            // would see the new size and do nothing.
            self.inodes.state(id).discard_changes();
            // Equivalent mutation (delete): each change of `visible` has dropped the chain too, and
            // the guard has kept it from being loaded since.
            self.chains.invalidate_chain(id.addr);
        }
        result
    }

    /// Runs up to `STEPS_MAX` steps. Returns whether the truncation is complete.
    async fn truncate_batch(
        &self,
        guard: &WriteGuard,
        id: FileId,
        size: u64,
        is_thick: bool,
    ) -> Result<bool> {
        if Box::pin(self.free_last_leaves(id, size)).await? && self.inodes.current(id).size > size {
            return Ok(false);
        }
        let (mut is_more, mut steps) = (true, 0);
        while is_more && steps < STEPS_MAX {
            is_more = self.truncate_step(guard, id, size).await?;
            steps += 1;
        }
        // If the last step reached the target size, finish without another batch.
        if is_more && self.inodes.current(id).size > size {
            return Ok(false);
        }
        self.resize(guard, id, size, is_thick).await?;
        Ok(true)
    }

    /// Sets the size in one call. Accepts frozen layers, for merging.
    pub(crate) async fn resize(
        &self,
        guard: &WriteGuard,
        id: FileId,
        size: u64,
        is_thick: bool,
    ) -> Result<()> {
        let state = self.inodes.state(id);
        let inode = self.inodes.current(id);
        if size > inode.size {
            if matches!(inode.content, Content::Tree(_)) {
                self.zero_tail(&state, id, inode.size, size).await?;
            }
        } else if let Content::Tree(_) = inode.content {
            self.unmap_beyond(guard, &state, size, is_thick).await?;
        }
        let now = self.device.wall();
        state.change(
            || self.store.cached_inode(id.addr),
            |p| {
                if let Content::Bytes(bytes) = &mut p.inode.content {
                    bytes.truncate(to_usize(size.min(bytes.len() as u64)));
                }
                p.inode.size = size;
                p.inode.layer.visible = p.inode.layer.visible.min(size);
                (p.inode.mtime, p.inode.ctime) = (now, now);
            },
        );
        self.chains.invalidate_chain(id.addr);
        // Equivalent mutation (delete): each caller also writes back or wakes the task.
        self.inodes.wake_write_back();
        // Equivalent mutation (`matches!(inode.content, Content::Bytes(_))` with false): an early
        // write-back does no harm.
        if size < inode.size && !matches!(inode.content, Content::Bytes(_)) {
            // Log the truncation on its own. Later writes may take several transactions, and a
            // crash between them would leave part of the truncated range present as zeroes.
            self.inodes.write_back(guard).await?;
        }
        Ok(())
    }

    /// Unmaps everything beyond `size`, from the end.
    async fn unmap_beyond(
        &self,
        guard: &WriteGuard,
        state: &Rc<InodeState>,
        size: u64,
        is_thick: bool,
    ) -> Result<()> {
        let id = state.id;
        self.inodes.write_back(guard).await?;
        while self.truncate_step(guard, id, size).await? {}
        if !size.is_multiple_of(EXTENT) {
            let index = size / EXTENT;
            let mut entry = self.inodes.current_entry(id, index).await?;
            let kept = mask_of(0..(size % EXTENT).div_ceil(BLOCK_SIZE));
            let is_needed = is_thick || entry.mask & kept != 0;
            let freed = entry.deallocate(if is_needed { !kept } else { u64::MAX });
            if !freed.is_empty() {
                self.change_entry(state, index, entry, freed);
            }
        }
        Ok(())
    }

    /// Unmaps the last entries beyond `size` in one transaction. Returns `false` if there are none.
    pub(crate) async fn truncate_step(
        &self,
        guard: &WriteGuard,
        id: FileId,
        size: u64,
    ) -> Result<bool> {
        let entries = self.entries_from_end(id, size.div_ceil(EXTENT)).await?;
        let Some((lowest, _)) = entries.last() else { return Ok(false) };
        let (state, lowest) = (self.inodes.state(id), *lowest);
        for (index, old) in entries {
            self.drop_runs(&state, index, old, 0);
        }
        // Lower `visible` too, so that backing data hidden by these entries stays hidden.
        state.change(
            || self.store.cached_inode(id.addr),
            |p| {
                p.inode.size = p.inode.size.min(lowest * EXTENT).max(size);
                p.inode.layer.visible = p.inode.layer.visible.min(p.inode.size);
            },
        );
        self.chains.invalidate_chain(id.addr);
        // Equivalent mutation (before the statement above): write-back uses no chain, and all
        // callers that shrink a layer drop it after an error.
        self.inodes.write_back(guard).await?;
        Ok(true)
    }

    /// At most a transaction's worth of entries at or above `from`, highest first.
    async fn entries_from_end(&self, id: FileId, from: u64) -> Result<Vec<(u64, MapEntry)>> {
        let Content::Tree(map) = self.inodes.current(id).content else { return Ok(Vec::new()) };
        let store = HeldTree { store: &self.store, id };
        let mut found = Vec::new();
        let mut below = None;
        while found.len() < ENTRIES_MAX {
            let key = below.map(u64::to_be_bytes);
            let last = tree::last(&store, &map, key.as_ref().map(<[u8; 8]>::as_slice)).await?;
            let Some((key, value)) = last else { break };
            let (index, entry) = decode_entry(id, &key, &value)?;
            if index < from {
                break;
            }
            found.push((index, self.store.validate_entry(entry)?));
            match index.checked_sub(1) {
                Some(next) => below = Some(next),
                None => break,
            }
        }
        Ok(found)
    }
}
