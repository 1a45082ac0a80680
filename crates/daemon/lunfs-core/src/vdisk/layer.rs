//! Creates layers and counts the references to them.

use lunfs_format::{BlockNo, Content, FileKind, Inode, Layer, LayerRef, Tree, Version};

use super::Disks;
use crate::chain::{LAYERS_MAX, ancestors};
use crate::error::{Error, Kind, Result};
use crate::store::orphan::Orphan;
use crate::store::transaction::Transaction;
use crate::types::FileId;

impl Disks {
    /// Recounts a layer's depth if it is at the limit. The stored depth is an upper bound, because
    /// merges shorten the chain.
    pub(super) async fn count_depth(&self, id: FileId, inode: &mut Inode) -> Result<()> {
        if inode.layer.depth >= LAYERS_MAX {
            let chain = self.chains.chain_from(id, inode.layer.below, inode.layer.visible).await?;
            inode.layer.depth = u32::try_from(chain.ids().len()).unwrap_or(u32::MAX);
        }
        Ok(())
    }

    /// Builds the inode of an empty top layer backed by `below`.
    pub(super) fn new_layer(&self, size: u64, below: Option<(FileId, &Inode)>) -> Result<Inode> {
        let now = self.device.wall();
        let depth = below.map_or(0, |(_, inode)| inode.layer.depth.saturating_add(1));
        if depth > LAYERS_MAX {
            let why = format!(
                "the disk builds on {LAYERS_MAX} snapshots and clones already; nothing was \
                 changed: delete some, as with `lunfs snapshot prune`, and await their merge"
            );
            return Err(Error::new(Kind::TooManyLinks, why));
        }
        let disk = below.and_then(|(_, inode)| inode.layer.disk);
        let hints = below.map_or(Tree::Empty, |(id, inode)| {
            ancestors::encode_hints(
                [id.into()].into_iter().chain(ancestors::listed(inode)),
                inode.blocks.saturating_add(ancestors::shown_below(inode, inode.blocks)),
            )
        });
        let below = below.map(|(id, _)| LayerRef::from(id));
        Ok(Inode {
            version: Version::default(),
            owner: BlockNo(0),
            kind: FileKind::Layer,
            mode: 0,
            uid: 0,
            gid: 0,
            nlink: 0,
            rdev: 0,
            size,
            blocks: 0,
            atime: now,
            mtime: now,
            ctime: now,
            btime: now,
            parent: BlockNo(0),
            parent_birth: 0,
            top: None,
            user: None,
            layer: Layer {
                below,
                visible: if below.is_some() { size } else { 0 },
                names: 1,
                depth,
                disk,
                ..Layer::default()
            },
            content: Content::Empty,
            xattrs: hints,
        })
    }

    /// Adds a child reference.
    pub(super) fn add_child(layer: &mut Inode, child: FileId) -> Result<()> {
        let more = layer.layer.children.checked_add(1);
        layer.layer.children = more.ok_or(Kind::TooManyLinks)?;
        layer.layer.toggle_child(child.into());
        Ok(())
    }

    /// Drops a name reference, and lists the layer for freeing or merging.
    pub(super) fn drop_name(
        &self,
        tx: &mut Transaction<'_>,
        id: FileId,
        inode: &mut Inode,
    ) -> Result<()> {
        let fewer = inode.layer.names.checked_sub(1);
        inode.layer.names = fewer.ok_or_else(|| miscounted(id, "names"))?;
        list_if_unnamed(tx, id, inode);
        Ok(())
    }

    /// Drops a child reference, and lists the layer for freeing or merging if it has no name.
    pub(super) fn drop_child(
        &self,
        tx: &mut Transaction<'_>,
        id: FileId,
        inode: &mut Inode,
        child: FileId,
    ) -> Result<()> {
        let fewer = inode.layer.children.checked_sub(1);
        inode.layer.children = fewer.ok_or_else(|| miscounted(id, "children"))?;
        inode.layer.toggle_child(child.into());
        let rest = (inode.layer.children_addresses, inode.layer.children_births);
        if inode.layer.children == 0 && rest != (0, 0) {
            return Err(miscounted(id, "children"));
        }
        list_if_unnamed(tx, id, inode);
        Ok(())
    }
}

/// Lists a layer without a name: for freeing, or for merging if it has children.
pub(super) fn list_if_unnamed(tx: &mut Transaction<'_>, id: FileId, inode: &Inode) {
    match (inode.layer.names, inode.layer.children) {
        (0, 0) => tx.list_orphan(Orphan::File(id)),
        (0, _) => tx.list_orphan(Orphan::Layer(id)),
        _ => {}
    }
}

fn miscounted(id: FileId, what: &str) -> Error {
    Error::damaged(id.addr.plus(1), format!("a layer has a wrong count of {what}"))
}
