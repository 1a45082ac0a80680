//! Adds disks to a family, with all layers below their tops and snapshots.

use futures_util::future::join_all;
use lunfs_format::xattr::THICK_XATTR;
use lunfs_format::{FileKind, Inode};

use super::peek::{Ask, Peeked, PeekedTree};
use super::{Family, Member, Owner, Relative};
use crate::chain::ancestors;
use crate::error::{Error, Kind, Result};
use crate::file::attributes::read_value;
use crate::inode::tree_of;
use crate::store::transaction::content_tree;
use crate::types::FileId;
use crate::vdisk::Disks;
use crate::vdisk::snapshot::list_snapshots;

/// Maximum number of concurrent reads.
pub(super) const READS_MAX: usize = 64;

impl Disks {
    /// Reads one disk and its layers. `Stale`: it is deleted; `Invalid`: it is not a disk.
    pub(in crate::vdisk) async fn family_of(&self, disk: FileId, ask: Ask) -> Result<Family> {
        let mut family = Family::default();
        family.visited.insert(disk);
        let relative = self.read_relative(disk, ask).await?;
        let layers = self.add_relative(&mut family, disk, relative, ask);
        self.add_layers(&mut family, layers, ask).await?;
        Ok(family)
    }

    /// Like `family_of`, but fails unless each of its chains was read to its end.
    pub(in crate::vdisk) async fn sound_family_of(&self, disk: FileId, ask: Ask) -> Result<Family> {
        let mut family = self.family_of(disk, ask).await?;
        family.fault.take().map_or(Ok(()), Err)?;
        if family.top_down().len() < family.layers.len() {
            return Err(Error::damaged(disk.addr.plus(1), "its backing chain has no end"));
        }
        Ok(family)
    }

    /// Adds those of `disks` that were not looked for yet, and are readable disks with a name.
    pub(in crate::vdisk) async fn add_disks(
        &self,
        family: &mut Family,
        disks: &[FileId],
        ask: Ask,
    ) -> Result<()> {
        let new: Vec<FileId> =
            disks.iter().copied().filter(|id| family.visited.insert(*id)).collect();
        let mut layers = Vec::new();
        for batch in new.chunks(READS_MAX) {
            let read = join_all(batch.iter().map(|disk| self.read_relative(*disk, ask))).await;
            for (disk, relative) in batch.iter().zip(read) {
                match relative {
                    Ok(relative) => {
                        layers.extend(self.add_relative(family, *disk, relative, ask));
                    }
                    Err(e) if e.kind == Kind::Stopped => return Err(e),
                    // Its layers then have references from outside the family.
                    Err(_) => {}
                }
            }
        }
        self.add_layers(family, layers, ask).await
    }

    async fn read_relative(&self, disk: FileId, ask: Ask) -> Result<Relative> {
        let Peeked { inode, .. } = self.peek(disk, ask).await?;
        if inode.nlink == 0 {
            return Err(Error::new(Kind::Stale, "the disk was deleted"));
        }
        let plain = || Error::new(Kind::Invalid, "it is a plain file, not a disk");
        let top = inode.top.ok_or_else(plain)?.into();
        let nodes = PeekedTree::new(self, disk);
        let snapshots = list_snapshots(&nodes, disk, tree_of(&inode)).await?;
        let is_thick = read_value(&nodes, &inode.xattrs, THICK_XATTR).await?.is_some();
        Ok(Relative { inode, top, snapshots, is_thick })
    }

    /// Returns the layers that the disk names, each with the way to read it.
    fn add_relative(
        &self,
        family: &mut Family,
        disk: FileId,
        relative: Relative,
        ask: Ask,
    ) -> Vec<(FileId, Ask)> {
        let is_spared = ask == Ask::UnlessRunning && self.is_used_elsewhere(&relative.inode);
        let mut layers = vec![(relative.top, if is_spared { Ask::Never } else { ask })];
        family.owners.insert(relative.top, Owner { disk, snapshot: None });
        for snapshot in &relative.snapshots {
            family
                .owners
                .insert(snapshot.layer, Owner { disk, snapshot: Some(snapshot.name.clone()) });
            layers.push((snapshot.layer, ask));
        }
        family.disks.insert(disk, relative);
        layers
    }

    /// Adds layers and all below them. Ends because no layer is read twice.
    pub(in crate::vdisk) async fn add_layers(
        &self,
        family: &mut Family,
        mut next: Vec<(FileId, Ask)>,
        ask: Ask,
    ) -> Result<()> {
        let mut added = Vec::new();
        while !next.is_empty() {
            let mut batch = next.split_off(next.len().saturating_sub(READS_MAX));
            batch.retain(|(id, _)| family.visited.insert(*id));
            let read = join_all(batch.iter().map(|(id, ask)| self.peek(*id, *ask))).await;
            for ((id, _), peeked) in batch.into_iter().zip(read) {
                match peeked.and_then(|peeked| member_of(id, peeked)) {
                    Ok(member) => {
                        next.extend(member.below().map(|below| (below, ask)));
                        added.push((id, member.below()));
                        family.layers.insert(id, member);
                    }
                    Err(e) if e.kind == Kind::Stopped => return Err(e),
                    Err(e) => drop(family.fault.get_or_insert(e)),
                }
            }
        }
        for (id, below) in added {
            let parent = below.and_then(|below| family.layers.get_mut(&below));
            parent.map(|parent| parent.children.insert(id));
        }
        Ok(())
    }
}

fn member_of(id: FileId, Peeked { mut inode, is_current }: Peeked) -> Result<Member> {
    let Inode { kind: FileKind::Layer, layer, size, blocks, .. } = inode else {
        return Err(Error::damaged(id.addr.plus(1), "not the referenced layer"));
    };
    let (map, children) = (content_tree(&mut inode), Default::default());
    Ok(Member {
        layer,
        size,
        blocks,
        inherited: ancestors::inherited(&inode),
        map,
        is_current,
        children,
    })
}
