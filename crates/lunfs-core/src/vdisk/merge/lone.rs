//! Which layers one disk has for itself: nobody else reads them, or can come to.
//!
//! ```text
//!   disk --> T --> 3 --> 2 --> 1 --> ...      T, 3 and 2 are the disk's alone
//!                              ^
//!   another disk -------> T ---+
//! ```
//!
//! A layer gets another child only under the lock of a disk whose stack or table has it. So what
//! was found once stays so as long as this host keeps that lock, if it makes no clone itself; and
//! both can be seen.

use std::collections::BTreeMap;
use std::ops::Bound;

use futures_util::future::join_all;
use lunfs_format::{EntryBytes, Inode, Layer, Version};

use crate::chain::snapshot_table;
use crate::error::{Kind, Result};
use crate::lock::state::{Judged, judge};
use crate::store::load::HeldTree;
use crate::store::tree;
use crate::types::FileId;
use crate::vdisk::Disks;
use crate::vdisk::snapshot::decode;

/// Bodies that are read at once, at most.
const READS_MAX: usize = 64;
/// Snapshots that are read at a time.
const BATCH: usize = 256;

/// The layers of one disk that no other one has.
pub(super) struct Lone {
    pub disk: FileId,
    pub top: FileId,
    /// Those below the top, from above.
    pub below: Vec<LoneLayer>,
    /// Layers below the top, with those of others.
    pub depth: usize,
    /// Generation of the disk's lock since then.
    generation: Version,
    /// How often a layer had got another child here.
    shared: u64,
}

pub(super) struct LoneLayer {
    pub id: FileId,
    /// The snapshot that names it.
    pub name: Option<Vec<u8>>,
}

impl Lone {
    /// Is there anything to merge?
    pub fn is_mergeable(&self) -> bool {
        self.below.iter().any(|layer| layer.name.is_none())
    }
}

impl Disks {
    /// The layers that a disk has for itself. `None`: it is gone. Busy: another host uses it.
    pub(super) async fn lone_layers(&self, disk: FileId) -> Result<Option<Lone>> {
        let (mut lone, ids, named) = {
            let (_guard, top, _top) = match self.chains.lock_disk(disk).await {
                Err(e) if e.kind == Kind::Stale => return Ok(None),
                held => held?,
            };
            let body = self.inodes.current(disk);
            if body.nlink == 0 {
                return Ok(None);
            }
            self.chains.ensure_no_other_user(&body).await?;
            let generation = self.locks.table.generation(disk.addr).unwrap_or_default();
            let ids = self.chains.chain(top).await?.ids();
            let (below, depth, shared) = (Vec::new(), ids.len(), self.store.layers_shared.get());
            let lone = Lone { disk, top, below, depth, generation, shared };
            (lone, ids, self.named_layers(disk).await?)
        };
        let mut above = lone.top;
        let mut rest = ids.as_slice();
        let mut count = 1;
        while !rest.is_empty() {
            let (some, behind) = rest.split_at(count.min(rest.len()));
            let bodies = join_all(some.iter().map(|id| self.layer_now(*id))).await;
            for (id, body) in some.iter().zip(bodies) {
                let name = named.get(id).cloned();
                match body {
                    Ok(body) if is_lone(&body.layer, above, name.is_some()) => {}
                    // Without the guards of the disk it may be gone. Whoever needs it will find
                    // out.
                    Ok(_) | Err(_) => return Ok(Some(lone)),
                }
                lone.below.push(LoneLayer { id: *id, name });
                above = *id;
            }
            (rest, count) = (behind, (count * 2).min(READS_MAX));
        }
        Ok(Some(lone))
    }

    /// Is all of it as it was? The caller has the guards of disk, top and both layers.
    pub(super) fn may_merge(
        &self,
        lone: &Lone,
        top: FileId,
        (upper, lower): (FileId, FileId),
    ) -> bool {
        let disk = self.inodes.current(lone.disk);
        let (above, below) = (self.inodes.current(upper).layer, self.inodes.current(lower).layer);
        disk.nlink > 0
            && disk.top == Some(top.into())
            && self.locks.table.generation(lone.disk.addr) == Some(lone.generation)
            && self.store.layers_shared.get() == lone.shared
            && above.below == Some(lower.into())
            && is_lone(&below, upper, false)
    }

    /// Layers that the snapshots of a disk name, whose guard the caller has.
    pub(in crate::vdisk) async fn named_layers(
        &self,
        disk: FileId,
    ) -> Result<BTreeMap<FileId, Vec<u8>>> {
        let table = snapshot_table(&mut self.inodes.current(disk));
        let store = HeldTree { store: &self.store, id: disk };
        let mut named = BTreeMap::new();
        let mut after: Option<EntryBytes> = None;
        loop {
            let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            let found = tree::scan(&store, &table, from, BATCH).await?;
            let Some((last, _)) = found.last() else { return Ok(named) };
            after = Some(last.clone());
            for (name, value) in found {
                named.insert(decode(disk, &value)?.layer.into(), name.into_vec());
            }
        }
    }

    /// The body of a layer with all that anybody has counted. On the disk it is so only where
    /// nobody holds the lock.
    pub(super) async fn layer_now(&self, id: FileId) -> Result<Inode> {
        let known =
            self.locks.table.find_exact(id.into()).is_some_and(|entry| entry.held().is_some());
        if !known {
            let (lock, bytes) = self.locks.read_inode_lock(id.addr).await?;
            if let Some(lock) = lock.filter(|lock| lock.generation.birth == id.birth)
                && judge(&lock, self.members.me(), |slot| self.members.known_incarnation(slot))
                    == Judged::Free
                && let Some(body) = self.chains.decode_layer(id.into(), &lock, &bytes)?
            {
                return Ok(body);
            }
        }
        let _guard = self.locks.acquire(id).await?;
        Ok(self.inodes.current(id))
    }
}

/// Does nobody have a layer but the one above it, and the disk that names it?
fn is_lone(layer: &Layer, above: FileId, is_named: bool) -> bool {
    layer.frozen && layer.names == u32::from(is_named) && layer.only_child() == Some(above.into())
}
