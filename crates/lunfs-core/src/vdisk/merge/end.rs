//! The last step of a merge: removes the emptied layer from the chain.
//!
//! ```text
//!   lower removed:  V --> U --> L --> M        V --> U --> M
//!   upper removed:  V --> U --> L --> M        V --> L --> M     L takes over U's references
//! ```
//!
//! One transaction relinks the chain and orphans the empty layer: a crash leaves two layers, or one
//! and an orphan.

use lunfs_format::{Content, Inode, Layer, Snapshot, Tree};

use super::{Merge, Step};
use crate::chain::snapshot_table;
use crate::error::Result;
use crate::store::allocate::Purpose;
use crate::store::orphan::Orphan;
use crate::store::transaction::{Transaction, content_tree};
use crate::store::tree;
use crate::types::FileId;
use crate::vdisk::Disks;
use crate::vdisk::snapshot::SNAPSHOTS_INLINE;

/// Journal images: four layers, the disk and a path in its snapshot table.
const IMAGES: u64 = 30;

impl Disks {
    /// Completes a merge if the source layer is still empty.
    pub(super) async fn end_merge(&self, merge: &Merge<'_>) -> Result<Step> {
        let Merge { private, top, upper, lower, .. } = *merge;
        let (gone, stays) = merge.direction();
        // The source layer's other neighbour, which must be relinked.
        let next = || {
            let layer = self.inodes.current(gone).layer;
            let next = if gone == lower { layer.below } else { layer.only_child() };
            next.map(FileId::from)
        };
        let found = match self.lock_layers(&[upper, lower]).await? {
            Some(_guards) => next(),
            None => return Ok(Step::Changed),
        };
        let objects = [Some(private.disk), Some(top), Some(upper), Some(lower), found];
        let objects: Vec<FileId> = objects.into_iter().flatten().collect();
        let Some(guards) = self.lock_layers(&objects).await? else { return Ok(Step::Changed) };
        self.inodes.write_back_all(&guards).await?;
        // Equivalent mutation (found` with false): only a change that `may_merge` detects gives
        // either layer another neighbour.
        if !self.may_merge(private, top, (upper, lower)) || next() != found {
            return Ok(Step::Changed);
        }
        if content_tree(&mut self.inodes.current(gone)) != Tree::Empty
            || !self.sizes_match(upper, lower)
        {
            // A guest wrote or resized meanwhile.
            return Ok(Step::More);
        }
        if gone == top {
            // A later `fsync` sees only the new top, so flush the overwrites of the old one. The
            // guest will write directly to the new top, so commit: a crash must not map a block to
            // its old location.
            self.inodes.flush_data(self.device.flushes_begun()).await?;
            // Equivalent mutation (before the statement above): no record depends on the
            // overwrites, and both steps precede the transaction.
            self.store.journal().commit(&self.device).await?;
        }
        let mut tx = self.store.begin(IMAGES, Purpose::Metadata).await?;
        if gone == lower {
            self.remove_lower(&mut tx, (upper, lower), found);
        } else if !self.remove_upper(&mut tx, merge, found).await? {
            return Ok(Step::Changed);
        }
        // Equivalent mutation (before the statement above): `tx` only stages its changes.
        let emptied = emptied(self.inodes.current(gone));
        tx.put_inode(gone.addr, emptied.clone());
        tx.list_orphan(Orphan::File(gone));
        tx.finish().await?;
        self.note_merged(private.disk, objects);
        // Equivalent mutation (with false): the old top is clean, and each write notes its top.
        if gone == top {
            self.inodes.state(private.disk).top.set(Some(stays));
            // Equivalent mutation (delete): no lookup reaches the old top any more, and freeing it
            // drops its chain too.
            self.chains.invalidate_chain(top.addr);
        }
        self.chains.update_chains([private.disk, top], |chain| chain.replace(gone, stays));
        drop(guards);
        self.reap_if_unused(gone, &emptied);
        Ok(Step::Done(stays))
    }

    /// Links the upper layer to the lower layer's backing layer.
    fn remove_lower(
        &self,
        tx: &mut Transaction<'_>,
        (upper, lower): (FileId, FileId),
        below: Option<FileId>,
    ) {
        let (mut above, old) = (self.inodes.current(upper), self.inodes.current(lower).layer);
        above.layer.below = old.below;
        above.layer.visible = above.layer.visible.min(old.visible);
        above.layer.depth = old.depth;
        tx.put_inode(upper.addr, above);
        if let Some(below) = below {
            let mut inode = self.inodes.current(below);
            inode.layer.toggle_child(lower.into());
            inode.layer.toggle_child(upper.into());
            tx.put_inode(below.addr, inode);
        }
    }

    /// Redirects the disk, snapshot and child from the upper to the lower layer. Returns `false` if
    /// the snapshot no longer names the upper layer.
    async fn remove_upper(
        &self,
        tx: &mut Transaction<'_>,
        merge: &Merge<'_>,
        child: Option<FileId>,
    ) -> Result<bool> {
        let Merge { private, top, upper, lower, .. } = *merge;
        let (old, mut inode) = (self.inodes.current(upper), self.inodes.current(lower));
        let (below, visible, depth) = (inode.layer.below, inode.layer.visible, inode.layer.depth);
        inode.layer = Layer { below, visible, depth, ..old.layer };
        (inode.atime, inode.mtime, inode.ctime, inode.btime) =
            (old.atime, old.mtime, old.ctime, old.btime);
        tx.put_inode(lower.addr, inode);
        if let Some(child) = child {
            let mut above = self.inodes.current(child);
            above.layer.below = Some(lower.into());
            tx.put_inode(child.addr, above);
        }
        let mut disk = self.inodes.current(private.disk);
        if upper == top {
            disk.top = Some(lower.into());
        } else if old.layer.names > 0 {
            let name = merge.name.unwrap_or_default();
            let found = self.find_snapshot(private.disk, name).await?;
            let Some(found) = found.filter(|found| found.layer == upper.into()) else {
                return Ok(false);
            };
            let value = Snapshot { layer: lower.into(), ..found }.encode();
            let mut table = snapshot_table(&mut disk);
            let mut store = tx.tree(private.disk.addr);
            tree::insert(&mut store, &mut table, SNAPSHOTS_INLINE, name, &value).await?;
            // Equivalent mutation (delete): the new value is as long as the old one.
            disk.blocks = disk.blocks.saturating_add_signed(store.nodes);
            disk.content = Content::Tree(table);
        }
        tx.put_inode(private.disk.addr, disk);
        Ok(true)
    }
}

/// Clears all references from and to a layer.
fn emptied(inode: Inode) -> Inode {
    let layer = Layer { frozen: inode.layer.frozen, ..Layer::default() };
    Inode { layer, ..inode }
}
