//! Reads metadata blocks into the cache and validates them.

use std::rc::Rc;

use lunfs_format::{
    BlockNo, FileKind, Group, Inode, Lock, LockObject, Lvb, MapEntry, Node, NodeBlock,
    stored_checksum,
};

use super::Store;
use super::cache::{Cached, Meta};
use super::tree::{NodeStore, check_node};
use crate::error::{Error, Kind, Result};
use crate::lock::suspects::node_of;
use crate::lock::table::Entry;
use crate::types::FileId;

/// The nodes of an object whose guard the caller has.
pub(crate) struct HeldTree<'v> {
    /// The store that caches the nodes.
    pub store: &'v Store,
    /// The object.
    pub id: FileId,
}

impl NodeStore for HeldTree<'_> {
    async fn node(&self, at: BlockNo) -> Result<Rc<lunfs_format::Node>> {
        self.store.load_node(self.id.addr, at).await
    }
}

impl Store {
    /// Caches the protected block of a newly acquired lock, reading it unless `block` is given.
    pub(crate) async fn load_protected(
        &self,
        entry: &Entry,
        lock: Lock,
        block: Option<&[u8]>,
    ) -> Result<()> {
        let at = entry.addr.plus(1);
        if self.cache.borrow().get(at).is_some_and(|known| known.lock != entry.addr) {
            return Err(Error::damaged(at, "it belongs to two objects at once"));
        }
        let meta = match entry.object {
            LockObject::System | LockObject::Journal => None,
            LockObject::Group | LockObject::Inode => {
                let read;
                let bytes = match block {
                    Some(bytes) => bytes,
                    None => {
                        read = self.device.read(at, 1).await?;
                        &read
                    }
                };
                Some(self.decode_protected(entry, &lock, bytes)?)
            }
        };
        if let Some((meta, version)) = meta {
            if let Meta::Group(group) = &meta {
                self.alloc.borrow_mut().add_group(group);
            }
            self.cache.borrow_mut().put(at, Cached { meta, lock: entry.addr, version });
        }
        Ok(())
    }

    /// Decodes a protected block. It must be valid and not older than the lock value block.
    fn decode_protected(
        &self,
        entry: &Entry,
        lock: &Lock,
        bytes: &[u8],
    ) -> Result<(Meta, lunfs_format::Version)> {
        let at = entry.addr.plus(1);
        let corrupt = |e| Error::corrupt(at, &e);
        let (meta, version) = if entry.object == LockObject::Group {
            let group = Group::decode(bytes, self.sb.volume, at).map_err(corrupt)?;
            let matches = self.members.geometry().group_of(entry.addr) == Some(group.index)
                && group.blocks == self.sb.group_blocks;
            if !matches {
                return Err(Error::damaged(at, "it is the header of another group"));
            }
            let version = group.version;
            (Meta::Group(Rc::new(group)), version)
        } else {
            let inode = Inode::decode(bytes, self.sb.volume, at).map_err(corrupt)?;
            // A leftover of an earlier object: the creator died after writing only the lock.
            if inode.version.birth != lock.generation.birth {
                return Err(Error::damaged(at, "it is the inode of an earlier object"));
            }
            if inode.kind == FileKind::Deleted {
                return Err(Error::new(Kind::Stale, format!("the file at {} is gone", entry.addr)));
            }
            let version = inode.version;
            (Meta::Inode(Rc::new(inode)), version)
        };
        if version < lock.lvb.version {
            let seen = lock.lvb.version;
            return Err(Error::damage(format!(
                "block {at} has version {version}, but its lock saw {seen}: a write was lost; \
                 nothing was changed"
            )));
        }
        Ok((meta, version))
    }

    /// The lock value block that describes the cached block of a held lock.
    pub(crate) fn cached_lvb(&self, lock: BlockNo) -> Lvb {
        let at = lock.plus(1);
        self.cache.borrow().get(at).map_or(Lvb::default(), |cached| Lvb {
            version: cached.version,
            checksum: stored_checksum(&cached.encode(self.sb.volume, at)[..]),
        })
    }

    /// Drops everything that is cached under a released lock.
    pub(crate) fn invalidate(&self, entry: &Entry) {
        if entry.object == LockObject::Group {
            self.alloc.borrow_mut().remove_released(&self.cached_group(entry.addr));
        }
        self.cache.borrow_mut().forget_lock(entry.addr);
    }

    /// The node at this address, covered by `lock`, which this host holds.
    pub(crate) async fn load_node(&self, lock: BlockNo, at: BlockNo) -> Result<Rc<Node>> {
        if let Some(Cached { meta: Meta::Node(node), lock: covers, .. }) =
            self.cache.borrow().get(at)
            && *covers == lock
        {
            return Ok(node.clone());
        }
        let block = Box::pin(self.read_needed_node(lock, at)).await?;
        let node = Rc::new(block.node);
        let mut cache = self.cache.borrow_mut();
        if cache.get(at).is_some_and(|known| known.lock != lock) {
            return Err(Error::damaged(at, format!("it belongs to {lock} and another object")));
        }
        if cache.get(at).is_none() {
            let meta = Meta::Node(node.clone());
            cache.put(at, Cached { meta, lock, version: block.version });
        }
        Ok(node)
    }

    /// A copy of the cached inode under a held lock.
    pub(crate) fn cached_inode(&self, lock: BlockNo) -> Inode {
        Inode::clone(&self.cached_inode_ref(lock))
    }

    /// The cached inode under a held lock.
    pub(crate) fn cached_inode_ref(&self, lock: BlockNo) -> Rc<Inode> {
        match self.cache.borrow().get(lock.plus(1)).map(|c| c.meta.clone()) {
            Some(Meta::Inode(inode)) => inode,
            Some(_) | None => panic!("the inode of the held lock {lock} is not cached"),
        }
    }

    pub(super) fn cached_group(&self, lock: BlockNo) -> Rc<Group> {
        match self.cache.borrow().get(lock.plus(1)).map(|c| c.meta.clone()) {
            Some(Meta::Group(header)) => header,
            Some(_) | None => panic!("the header of the held group {lock} is not cached"),
        }
    }

    /// Like `read_node`, and makes an invalid node a suspect.
    pub(crate) async fn read_needed_node(&self, lock: BlockNo, at: BlockNo) -> Result<NodeBlock> {
        self.read_node(lock, at).await.map_err(|e| self.locks.suspects.blame(node_of(lock, at), e))
    }

    /// Reads a node from the LUN, bypassing the cache.
    pub(crate) async fn read_node(&self, lock: BlockNo, at: BlockNo) -> Result<NodeBlock> {
        if self.members.geometry().group_of(at).is_none() {
            return Err(Error::damaged(lock, format!("a tree points to {at}, in no group")));
        }
        let bytes = self.device.read(at, 1).await?;
        let block =
            NodeBlock::decode(&bytes, self.sb.volume, at).map_err(|e| Error::corrupt(at, &e))?;
        if block.owner != lock {
            let why = format!("it is a node of {}, not of {lock}", block.owner);
            return Err(Error::damaged(at, why));
        }
        check_node(at, &block.node)?;
        Ok(block)
    }

    /// Validates a map entry from the LUN before its blocks are read, written or freed.
    pub(crate) fn validate_entry(&self, entry: MapEntry) -> Result<MapEntry> {
        entry.runs.iter().try_for_each(|run| self.check_run(run.start, run.len))?;
        Ok(entry)
    }
}
