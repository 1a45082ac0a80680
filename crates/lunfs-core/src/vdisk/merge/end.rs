//! The last step of a merge: nothing is left in one of two layers, and the other takes the place of
//! both.
//!
//! ```text
//!   the lower one goes:  V --> U --> L --> M        V --> U --> M
//!   the upper one goes:  V --> U --> L --> M        V --> L --> M     L has all that U was
//! ```
//!
//! One transaction has it all, and lists the empty layer as an orphan: a crash leaves two layers,
//! or one and an orphan.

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

/// Images of the record: four layers, the disk, a path in its table.
const IMAGES: u64 = 30;

impl Disks {
    /// Ends a merge, if nothing came to the layer that goes meanwhile.
    pub(super) async fn end_merge(&self, merge: &Merge<'_>) -> Result<Step> {
        let Merge { lone, top, upper, lower, .. } = *merge;
        let (gone, stays) = merge.way();
        // What the layer that goes refers to, or who refers to it.
        let next = || {
            let layer = self.inodes.current(gone).layer;
            let next = if gone == lower { layer.below } else { layer.only_child() };
            next.map(FileId::from)
        };
        let found = match self.hold_layers(&[upper, lower]).await? {
            Some(_guards) => next(),
            None => return Ok(Step::Changed),
        };
        let objects = [Some(lone.disk), Some(top), Some(upper), Some(lower), found];
        let objects: Vec<FileId> = objects.into_iter().flatten().collect();
        let Some(guards) = self.hold_layers(&objects).await? else { return Ok(Step::Changed) };
        self.inodes.write_back_all(&guards).await?;
        if !self.may_merge(lone, top, (upper, lower)) || next() != found {
            return Ok(Step::Changed);
        }
        if content_tree(&mut self.inodes.current(gone)) != Tree::Empty
            || !self.is_level(upper, lower)
        {
            // A guest was faster.
            return Ok(Step::More);
        }
        if gone == top {
            // Whoever syncs the disk later looks for what was written in place at its new top. And
            // a guest writes there without us: a crash must not show a grain where it was before.
            self.inodes.flush_data(self.device.flushes_begun()).await?;
            self.store.journal().commit(&self.device).await?;
        }
        let mut tx = self.store.begin(IMAGES, Purpose::Metadata).await?;
        if gone == lower {
            self.lower_goes(&mut tx, (upper, lower), found);
        } else if !self.upper_goes(&mut tx, merge, found).await? {
            return Ok(Step::Changed);
        }
        let emptied = emptied(self.inodes.current(gone));
        tx.put_inode(gone.addr, emptied.clone());
        tx.list_orphan(Orphan::File(gone));
        tx.finish().await?;
        self.note_merged(lone.disk, objects);
        if gone == top {
            self.inodes.state(lone.disk).top.set(Some(stays));
            self.chains.invalidate_chain(top.addr);
        }
        self.chains.update_chains([lone.disk, top], |chain| chain.replace(gone, stays));
        drop(guards);
        self.reap_if_unused(gone, &emptied);
        Ok(Step::Done(stays))
    }

    /// The upper layer lies above what was below the lower one.
    fn lower_goes(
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
            let mut body = self.inodes.current(below);
            body.layer.combine(lower.into());
            body.layer.combine(upper.into());
            tx.put_inode(below.addr, body);
        }
    }

    /// The lower layer becomes what the upper one was to the disk, its snapshots and its layers.
    /// `false`: its snapshot has another name by now.
    async fn upper_goes(
        &self,
        tx: &mut Transaction<'_>,
        merge: &Merge<'_>,
        child: Option<FileId>,
    ) -> Result<bool> {
        let Merge { lone, top, upper, lower, .. } = *merge;
        let (old, mut body) = (self.inodes.current(upper), self.inodes.current(lower));
        let (below, visible, depth) = (body.layer.below, body.layer.visible, body.layer.depth);
        body.layer = Layer { below, visible, depth, ..old.layer };
        (body.atime, body.mtime, body.ctime, body.btime) =
            (old.atime, old.mtime, old.ctime, old.btime);
        tx.put_inode(lower.addr, body);
        if let Some(child) = child {
            let mut above = self.inodes.current(child);
            above.layer.below = Some(lower.into());
            tx.put_inode(child.addr, above);
        }
        let mut disk = self.inodes.current(lone.disk);
        if upper == top {
            disk.top = Some(lower.into());
        } else if old.layer.names > 0 {
            let name = merge.name.unwrap_or_default();
            let found = self.snapshot_held(lone.disk, name).await?;
            let Some(found) = found.filter(|found| found.layer == upper.into()) else {
                return Ok(false);
            };
            let value = Snapshot { layer: lower.into(), ..found }.encode();
            let mut table = snapshot_table(&mut disk);
            let mut store = tx.tree(lone.disk.addr);
            tree::insert(&mut store, &mut table, SNAPSHOTS_INLINE, name, &value).await?;
            disk.blocks = disk.blocks.saturating_add_signed(store.nodes);
            disk.content = Content::Tree(table);
        }
        tx.put_inode(lone.disk.addr, disk);
        Ok(true)
    }
}

/// A layer that nobody refers to, and that refers to none.
fn emptied(body: Inode) -> Inode {
    let layer = Layer { frozen: body.layer.frozen, ..Layer::default() };
    Inode { layer, ..body }
}
