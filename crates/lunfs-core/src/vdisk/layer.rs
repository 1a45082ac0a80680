//! Creates layers and counts the references to them.

use lunfs_format::{BlockNo, Content, FileKind, Inode, Layer, LayerRef, Tree, Version};

use super::Disks;
use crate::chain::{LAYERS_MAX, ancestors};
use crate::error::{Error, Kind, Result};
use crate::store::orphan::Orphan;
use crate::store::transaction::Transaction;
use crate::types::FileId;

impl Disks {
    /// A layer says how many are below it, at most: merges make less of them. Where that keeps
    /// another one from being put above it, they are counted.
    pub(super) async fn count_depth(&self, id: FileId, body: &mut Inode) -> Result<()> {
        if body.layer.depth >= LAYERS_MAX {
            let chain = self.chains.chain_from(id, body.layer.below, body.layer.visible).await?;
            body.layer.depth = u32::try_from(chain.ids().len()).unwrap_or(u32::MAX);
        }
        Ok(())
    }

    /// A layer to be made above `below`, which shows up to its size.
    pub(super) fn new_layer(&self, size: u64, below: Option<(FileId, &Inode)>) -> Result<Inode> {
        let now = self.device.wall();
        let depth = below.map_or(0, |(_, body)| body.layer.depth.saturating_add(1));
        if depth > LAYERS_MAX {
            let why = format!(
                "the disk has {LAYERS_MAX} layers below it already; nothing was changed, copy it \
                 to a new disk"
            );
            return Err(Error::new(Kind::TooManyLinks, why));
        }
        let disk = below.and_then(|(_, body)| body.layer.disk);
        let hints = below.map_or(Tree::Empty, |(id, body)| {
            ancestors::encode_hints([id.into()].into_iter().chain(ancestors::listed(body)))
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

    /// A layer has a child more.
    pub(super) fn add_child(layer: &mut Inode, child: FileId) -> Result<()> {
        let more = layer.layer.children.checked_add(1);
        layer.layer.children = more.ok_or(Kind::TooManyLinks)?;
        layer.layer.combine(child.into());
        Ok(())
    }

    /// Takes a name from a layer; who has nothing left is listed as an orphan.
    pub(super) fn drop_name(
        &self,
        tx: &mut Transaction<'_>,
        id: FileId,
        body: &mut Inode,
    ) -> Result<()> {
        let fewer = body.layer.names.checked_sub(1);
        body.layer.names = fewer.ok_or_else(|| miscounted(id, "names"))?;
        list_if_unused(tx, id, body);
        Ok(())
    }

    /// Takes a child from a layer.
    pub(super) fn drop_child(
        &self,
        tx: &mut Transaction<'_>,
        id: FileId,
        body: &mut Inode,
        child: FileId,
    ) -> Result<()> {
        let fewer = body.layer.children.checked_sub(1);
        body.layer.children = fewer.ok_or_else(|| miscounted(id, "children"))?;
        body.layer.combine(child.into());
        let rest = (body.layer.children_addresses, body.layer.children_births);
        if body.layer.children == 0 && rest != (0, 0) {
            return Err(miscounted(id, "children"));
        }
        list_if_unused(tx, id, body);
        list_if_loose(tx, id, body);
        Ok(())
    }
}

fn list_if_unused(tx: &mut Transaction<'_>, id: FileId, body: &Inode) {
    if body.layer.names == 0 && body.layer.children == 0 {
        tx.list_orphan(Orphan::File(id));
    }
}

/// Only the layer above needs this one: they can become one.
pub(super) fn list_if_loose(tx: &mut Transaction<'_>, id: FileId, body: &Inode) {
    if body.layer.names == 0 && body.layer.children == 1 {
        tx.list_orphan(Orphan::Layer(id));
    }
}

fn miscounted(id: FileId, what: &str) -> Error {
    Error::damaged(id.addr.plus(1), format!("a layer counts other {what} than it has"))
}
