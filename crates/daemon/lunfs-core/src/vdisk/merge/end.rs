//! Takes an empty layer out of the tree: at the end of a merge, or a fork that has nothing left.
//!
//! ```text
//!   lower removed:  V --> U --> L --> M        V --> U --> M     also with several children U
//!   upper removed:  V --> U --> L --> M        V --> L --> M     L takes over U's references
//! ```
//!
//! One transaction relinks the tree and orphans the empty layer: a crash leaves two layers, or one
//! and an orphan.

use lunfs_format::{Content, Inode, Layer, Snapshot, Tree};

use super::readers::{Exclusion, Readers};
use super::{CHILDREN_MAX, Merge, MergeProgress, Work};
use crate::chain::snapshot_table;
use crate::error::{Error, Result};
use crate::inode::tree_of;
use crate::store::allocate::Purpose;
use crate::store::orphan::Orphan;
use crate::store::transaction::Transaction;
use crate::store::tree;
use crate::types::FileId;
use crate::vdisk::Disks;
use crate::vdisk::family::Owner;
use crate::vdisk::layer::list_if_unnamed;
use crate::vdisk::snapshot::SNAPSHOTS_INLINE;

/// Journal images: both layers with their neighbours, the disk and a path in its snapshot table.
const IMAGES: u64 = 30 + CHILDREN_MAX as u64;

/// A layer with the neighbours that its removal changes, all locked.
struct Removal {
    gone: FileId,
    parent: Option<FileId>,
    children: Vec<FileId>,
    exclusion: Exclusion,
}

impl Disks {
    /// Completes a merge if the source layer is still empty.
    pub(super) async fn end_merge(&self, merge: &mut Merge<'_>) -> Result<MergeProgress> {
        let ((upper, lower), (gone, stays)) = ((merge.upper, merge.lower), merge.direction());
        let Some(removal) = self.lock_removal(merge.work.readers, [upper, lower], gone).await?
        else {
            return Ok(MergeProgress::Changed);
        };
        let is_done = self.is_empty(gone) && self.sizes_match(upper, lower);
        if !self.may_merge(merge) || !is_done {
            // A guest may have written or resized meanwhile.
            let step =
                if self.may_merge(merge) { MergeProgress::More } else { MergeProgress::Changed };
            return self
                .readmit_readers(merge.work.readers, removal.exclusion)
                .await
                .map(|()| step);
        }
        let was_top = !self.inodes.current_ref(gone).layer.frozen;
        if was_top {
            // R53: its records name the old top.
            self.inodes.close_flush_logs_of(&removal.exclusion.guards).await?;
            // A later `fsync` sees only the new top, so flush the overwrites of the old one. The
            // guest will write directly to the new top, so commit: a crash must not map a block to
            // its old location.
            self.inodes.flush_data(self.device.flushes_begun()).await?;
            // Equivalent mutation (before the statement above): no record depends on the
            // overwrites, and both steps precede the transaction.
            self.store.journal().commit(&self.device).await?;
        }
        let readers = &mut *merge.work.readers;
        let owner = readers.family().and_then(|family| family.owners.get(&upper).cloned());
        let mut tx = self.store.begin(IMAGES, Purpose::Metadata).await?;
        if gone == lower {
            self.remove_lower(&mut tx, &removal);
        } else if !self.remove_upper(&mut tx, &removal, lower, owner.as_ref()).await? {
            drop(tx);
            return self
                .readmit_readers(readers, removal.exclusion)
                .await
                .map(|()| MergeProgress::Changed);
        }
        let emptied = self.finish_removal(tx, readers, &removal).await?;
        if let Some(Owner { disk, .. }) = owner.filter(|_| was_top) {
            self.inodes.state(disk).top.set(Some(stays));
            // Equivalent mutation (delete): no lookup reaches the old top any more, and freeing it
            // drops its chain too.
            self.chains.invalidate_chain(gone.addr);
        }
        let owners = removal.exclusion.chain_owners(readers);
        self.chains.update_chains(&owners, |chain| chain.replace(gone, stays));
        self.end_removal(readers, removal, &emptied).await.map(|()| MergeProgress::Done(stays))
    }

    /// Links the children of an empty fork to its backing layer. Returns `false` after a concurrent
    /// change.
    pub(super) async fn remove_fork(&self, work: &mut Work<'_>, fork: FileId) -> Result<bool> {
        self.begin_step(work).await?;
        let Some(removal) = self.lock_removal(work.readers, [fork, fork], fork).await? else {
            return Ok(false);
        };
        if !self.is_empty(fork) || self.inodes.current_ref(fork).layer.names > 0 {
            return self.readmit_readers(work.readers, removal.exclusion).await.map(|()| false);
        }
        let mut tx = self.store.begin(IMAGES, Purpose::Metadata).await?;
        self.remove_lower(&mut tx, &removal);
        let emptied = self.finish_removal(tx, work.readers, &removal).await?;
        self.invalidate_chains(work.readers, &removal.exclusion);
        work.readers.forget();
        self.device.count(|c| c.layers_merged += 1);
        self.end_removal(work.readers, removal, &emptied).await.map(|()| true)
    }

    fn is_empty(&self, layer: FileId) -> bool {
        *tree_of(&self.inodes.current_ref(layer)) == Tree::Empty
    }

    /// Excludes the readers of two layers, and locks both and the neighbours of `gone`, which is
    /// one of them. `None` after a concurrent change.
    async fn lock_removal(
        &self,
        readers: &mut Readers,
        [upper, lower]: [FileId; 2],
        gone: FileId,
    ) -> Result<Option<Removal>> {
        let Some(first) = self.exclude(readers, lower, &[gone]).await? else { return Ok(None) };
        let layer = self.inodes.current_ref(gone).layer;
        let known = readers.family().and_then(|family| family.layers.get(&gone));
        let children: Vec<FileId> = match layer.only_child() {
            Some(child) => vec![child.into()],
            None => known.into_iter().flat_map(|member| member.children.clone()).collect(),
        };
        let parent = layer.below.map(FileId::from);
        drop(first);
        let others: Vec<FileId> = children.iter().copied().chain(parent).chain([upper]).collect();
        let Some(exclusion) = self.exclude(readers, lower, &others).await? else {
            return Ok(None);
        };
        let now = self.inodes.current_ref(gone).layer;
        let is_child = |id: &FileId| {
            let layer = self.inodes.current_ref(*id).layer;
            // An unreferenced layer is being freed, and must find the same backing layer then.
            layer.below == Some(gone.into()) && layer.names + layer.children > 0
        };
        let is_complete = now.children as usize == children.len() && children.len() <= CHILDREN_MAX;
        if now.below == layer.below && is_complete && children.iter().all(is_child) {
            let lacks_it = |parent: &FileId| {
                let layer = self.inodes.current_ref(*parent).layer;
                layer.children < 2 && layer.only_child() != Some(gone.into())
            };
            if let Some(parent) = parent.filter(lacks_it) {
                self.readmit_readers(readers, exclusion).await?;
                return Err(Error::damaged(
                    parent.addr.plus(1),
                    "a layer does not count its child",
                ));
            }
            return Ok(Some(Removal { gone, parent, children, exclusion }));
        }
        self.readmit_readers(readers, exclusion).await.map(|()| None)
    }

    /// Links the children to the removed layer's backing layer.
    fn remove_lower(&self, tx: &mut Transaction<'_>, removal: &Removal) {
        let old = self.inodes.current_ref(removal.gone).layer;
        assert_eq!(old.names, 0, "a disk or snapshot keeps its layer");
        for child in &removal.children {
            let mut above = self.inodes.current(*child);
            above.layer.below = old.below;
            above.layer.visible = above.layer.visible.min(old.visible);
            above.layer.depth = old.depth;
            tx.put_inode(child.addr, above);
        }
        if let Some(parent) = removal.parent {
            let mut inode = self.inodes.current(parent);
            inode.layer.children =
                inode.layer.children.saturating_add(old.children).saturating_sub(1);
            for child in removal.children.iter().chain([&removal.gone]) {
                inode.layer.toggle_child((*child).into());
            }
            tx.put_inode(parent.addr, inode);
        }
    }

    /// Redirects the disk or snapshot, and the children, from the upper to the lower layer. Returns
    /// `false` if `owner` no longer names the upper layer.
    async fn remove_upper(
        &self,
        tx: &mut Transaction<'_>,
        removal: &Removal,
        lower: FileId,
        owner: Option<&Owner>,
    ) -> Result<bool> {
        self.assert_mergeable(removal.gone, lower);
        let (old, mut inode) = (self.inodes.current(removal.gone), self.inodes.current(lower));
        let (below, visible, depth) = (inode.layer.below, inode.layer.visible, inode.layer.depth);
        inode.layer = Layer { below, visible, depth, ..old.layer };
        (inode.atime, inode.mtime, inode.ctime, inode.btime) =
            (old.atime, old.mtime, old.ctime, old.btime);
        // Its entry on an orphan list may be that of the upper layer.
        list_if_unnamed(tx, lower, &inode);
        tx.put_inode(lower.addr, inode);
        for child in &removal.children {
            let mut above = self.inodes.current(*child);
            above.layer.below = Some(lower.into());
            tx.put_inode(child.addr, above);
        }
        match owner {
            _ if old.layer.names == 0 => Ok(true),
            Some(owner) => self.redirect(tx, owner, removal.gone, lower).await,
            None => Ok(false),
        }
    }

    async fn redirect(
        &self,
        tx: &mut Transaction<'_>,
        owner: &Owner,
        upper: FileId,
        lower: FileId,
    ) -> Result<bool> {
        self.locks.assert_guarded(owner.disk);
        let mut disk = self.inodes.current(owner.disk);
        if let Some(name) = &owner.snapshot {
            let found = self.find_snapshot(owner.disk, name).await?;
            let Some(found) = found.filter(|found| found.layer == upper.into()) else {
                return Ok(false);
            };
            let value = Snapshot { layer: lower.into(), ..found }.encode();
            let mut table = snapshot_table(&mut disk);
            let mut store = tx.tree(owner.disk.addr);
            tree::insert(&mut store, &mut table, SNAPSHOTS_INLINE, name, &value).await?;
            // Equivalent mutation (delete): the new value is as long as the old one.
            disk.blocks = disk.blocks.saturating_add_signed(store.nodes);
            disk.content = Content::Tree(table);
        } else if disk.top.replace(lower.into()) != Some(upper.into()) {
            return Ok(false);
        }
        tx.put_inode(owner.disk.addr, disk);
        Ok(true)
    }

    /// Orphans the removed layer and applies the transaction. Returns that layer's inode.
    async fn finish_removal(
        &self,
        mut tx: Transaction<'_>,
        readers: &Readers,
        removal: &Removal,
    ) -> Result<Inode> {
        let changed: Vec<FileId> =
            removal.children.iter().copied().chain(removal.parent).chain([removal.gone]).collect();
        self.assert_excluded(readers, &changed);
        assert!(self.is_empty(removal.gone), "only an empty layer leaves the tree");
        let inode = self.inodes.current(removal.gone);
        let children = inode.layer.children as usize;
        assert_eq!(removal.children.len(), children, "no child is left on a removed layer");
        assert!(children <= CHILDREN_MAX, "one transaction relinks all children");
        let layer = Layer { frozen: inode.layer.frozen, ..Layer::default() };
        let emptied = Inode { layer, ..inode };
        tx.put_inode(removal.gone.addr, emptied.clone());
        tx.list_orphan(Orphan::File(removal.gone));
        tx.finish().await?;
        self.note_merged(readers, &changed);
        Ok(emptied)
    }

    async fn end_removal(
        &self,
        readers: &Readers,
        removal: Removal,
        emptied: &Inode,
    ) -> Result<()> {
        let changed = removal.exclusion.guards.iter().map(|it| it.entry.addr).collect();
        self.readmit_readers(readers, removal.exclusion).await?;
        // Listings on other hosts must not meet a reference to the layer once it is freed.
        self.store.journal().commit(&self.device).await?;
        self.store.journal().checkpoint_locks(&self.device, &changed).await?;
        self.reap_if_unused(removal.gone, emptied);
        Ok(())
    }
}
