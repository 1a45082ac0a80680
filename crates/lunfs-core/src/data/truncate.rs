//! Setting the size of a file, and giving up what lies beyond it.
//!
//! Invariants:
//! - A file is cut from its end, a bounded number of map entries in each transaction, and its size
//!   goes down with them: a crash leaves a size in between, never a hole in what remains.
//! - Who cuts a huge file lets others have it in between. They find a size in between, too.
//! - A size that rises shows no old bytes: the grain of the old end is zeroed first.

use std::rc::Rc;

use lunfs_format::{Content, MapEntry};

use super::{DataPath, ENTRIES_MAX, may_change, to_usize};
use crate::error::{Error, Kind, Result};
use crate::inode::map::{BLOCK_SIZE, EXTENT, SIZE_MAX, entry_of};
use crate::inode::state::InodeState;
use crate::lock::table::WriteGuard;
use crate::store::load::HeldTree;
use crate::store::tree;
use crate::types::FileId;

/// Transactions that cut a file or a hole into it while others wait for the file, on all hosts:
/// about 2 GiB, and less than a second.
pub(super) const STEPS_MAX: usize = 256;

impl DataPath {
    /// Sets the size of a file whose guard the caller has. `false`: it was cut, but not as short as
    /// that yet. The caller lets others have the file and calls again.
    pub(crate) async fn truncate(&self, guard: &WriteGuard, id: FileId, size: u64) -> Result<bool> {
        if size > SIZE_MAX {
            return Err(Error::new(Kind::TooLarge, "beyond the largest size of a file"));
        }
        let body = self.inodes.current(id);
        may_change(id, &body)?;
        if size >= body.size || matches!(body.content, Content::Bytes(_)) {
            return self.resize(guard, id, size).await.map(|()| true);
        }
        // What was accepted before stays, whatever becomes of the cut.
        self.inodes.write_back(guard).await?;
        let cut = self.cut_for_now(guard, id, size).await;
        if cut.is_err() {
            // What is in no record has not happened. It would go on with whatever is written next,
            // and whoever tries again would find the new size, and nothing left to do.
            self.inodes.state(id).forget_changes();
            self.chains.invalidate_chain(id.addr);
        }
        cut
    }

    /// Takes a bounded number of steps towards a size. `false`: more are left.
    async fn cut_for_now(&self, guard: &WriteGuard, id: FileId, size: u64) -> Result<bool> {
        let (mut is_more, mut steps) = (true, 0);
        while is_more && steps < STEPS_MAX {
            is_more = self.truncate_step(guard, id, size).await?;
            steps += 1;
        }
        // The file seems to have its size with the last step already: who sets it is to come to its
        // end, since the next look would find nothing to do.
        if is_more && self.inodes.current(id).size > size {
            return Ok(false);
        }
        self.resize(guard, id, size).await?;
        Ok(true)
    }

    /// The same of any layer: a merge changes frozen ones, too.
    pub(crate) async fn resize(&self, guard: &WriteGuard, id: FileId, size: u64) -> Result<()> {
        let inode = self.inodes.state(id);
        let body = self.inodes.current(id);
        if size > body.size {
            if matches!(body.content, Content::Tree(_)) {
                self.zero_tail(&inode, id, body.size, size).await?;
            }
        } else if let Content::Tree(_) = body.content {
            self.cut(guard, &inode, id, size).await?;
        }
        let now = self.device.wall();
        inode.change(
            || self.store.cached_inode(id.addr),
            |p| {
                if let Content::Bytes(bytes) = &mut p.body.content {
                    bytes.truncate(to_usize(size.min(bytes.len() as u64)));
                }
                p.body.size = size;
                p.body.layer.visible = p.body.layer.visible.min(size);
                (p.body.mtime, p.body.ctime) = (now, now);
            },
        );
        self.chains.invalidate_chain(id.addr);
        self.inodes.wake_write_back();
        if size < body.size && !matches!(body.content, Content::Bytes(_)) {
            // Alone: what is written behind this may take several transactions, and after a crash
            // between them a part of what is cut off would be there and read zero.
            self.inodes.write_back(guard).await?;
        }
        Ok(())
    }

    /// Takes everything above `size` out of the map, from the end, a bounded number of entries in
    /// each transaction: a crash leaves a size in between, never a hole in what remains.
    async fn cut(
        &self,
        guard: &WriteGuard,
        inode: &Rc<InodeState>,
        id: FileId,
        size: u64,
    ) -> Result<()> {
        self.inodes.write_back(guard).await?;
        while self.truncate_step(guard, id, size).await? {}
        if !size.is_multiple_of(EXTENT) {
            let index = size / EXTENT;
            let old = self.current_entry(id, index).await?;
            self.shorten(inode, id, index, &old, (size % EXTENT).div_ceil(BLOCK_SIZE));
        }
        Ok(())
    }

    /// Takes the last entries out of the map, where they lie above `size`. `false`: none does.
    pub(crate) async fn truncate_step(
        &self,
        guard: &WriteGuard,
        id: FileId,
        size: u64,
    ) -> Result<bool> {
        let entries = self.entries_from_end(id, size.div_ceil(EXTENT)).await?;
        let Some((lowest, _)) = entries.last() else { return Ok(false) };
        let (inode, lowest) = (self.inodes.state(id), *lowest);
        for (index, old) in entries {
            self.drop_run(&inode, id, index, &old, false);
        }
        // What was hidden of the layers below stays so: they show no further than the end.
        inode.change(
            || self.store.cached_inode(id.addr),
            |p| {
                p.body.size = p.body.size.min(lowest * EXTENT).max(size);
                p.body.layer.visible = p.body.layer.visible.min(p.body.size);
            },
        );
        self.chains.invalidate_chain(id.addr);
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
            let (index, entry) = entry_of(id, &key, &value)?;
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

    /// Keeps the first `keep` grains of an extent.
    fn shorten(&self, inode: &InodeState, id: FileId, index: u64, old: &MapEntry, keep: u64) {
        let Some(start) = old.block else { return };
        let len = u64::from(old.grains);
        let mask = if keep < 64 { old.mask & ((1 << keep) - 1) } else { old.mask };
        if keep >= len || mask == 0 {
            if mask == 0 {
                self.drop_run(inode, id, index, old, old.zero);
            }
            return;
        }
        let entry = MapEntry { grains: u8::try_from(keep).expect("below 64"), mask, ..*old };
        let rest = u8::try_from(len - keep).expect("below 64");
        self.change_entry(inode, id, index, entry, Some((start.plus(keep), rest)));
    }
}
