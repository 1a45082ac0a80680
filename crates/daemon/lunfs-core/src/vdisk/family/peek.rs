//! Reads inodes and trees without taking their locks, and without filling the metadata cache.
//!
//! An inode under another host's lock is as that host last checkpointed it. A host that uses a disk
//! checkpoints it within seconds, and at once after a command has changed it (`publish`).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use lunfs_format::{BlockNo, FileKind, Inode, Lock, LockObject, Node};

use crate::error::{Error, Kind, Result};
use crate::lock::lvb_matches;
use crate::lock::state::{LockState, classify};
use crate::store::cache::{Cached, Meta};
use crate::store::tree::NodeStore;
use crate::types::FileId;
use crate::vdisk::Disks;

/// Reads of an inode, between which its holder may be asked to release it.
const ATTEMPTS_MAX: u32 = 4;
/// Nodes that one tree keeps.
const NODES_MAX: usize = 16;

/// Whether another host is asked to release a lock, so that its inode is current.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::vdisk) enum Ask {
    /// For callers with guards, which must not wait for another host.
    Never,
    /// Not for a disk that another host uses, nor for its top.
    UnlessRunning,
    Always,
}

/// An inode that was read without its lock.
pub(in crate::vdisk) struct Peeked {
    pub inode: Inode,
    /// No other host held the lock.
    pub is_current: bool,
}

impl Disks {
    /// Reads an inode. `Stale`: it is gone, or was being written each time.
    pub(in crate::vdisk) async fn peek(&self, id: FileId, ask: Ask) -> Result<Peeked> {
        let gone = || Error::new(Kind::Stale, format!("the inode at {} is gone", id.addr));
        let mut outdated = None;
        for attempt in 0..ATTEMPTS_MAX {
            if self.locks.is_held(id.into()) {
                let inode = Some(self.inodes.current(id)).filter(|it| it.kind != FileKind::Deleted);
                return Ok(Peeked { inode: inode.ok_or_else(gone)?, is_current: true });
            }
            let began = self.members.incarnation_epoch.get();
            let (lock, bytes) = self.locks.read_inode_lock(id.addr).await?;
            let is_its =
                |it: &Lock| it.generation.birth == id.birth && it.object == LockObject::Inode;
            let lock = lock.filter(is_its).ok_or_else(gone)?;
            let inode = self.decode_peeked(id, &lock, &bytes);
            let known = |slot| self.members.known_incarnation(slot);
            let (is_current, holder) = match classify(&lock, self.members.me(), known) {
                LockState::Gone => return Err(gone()),
                LockState::Free => (true, None),
                // A read that began before the holder was recovered may predate the replay.
                LockState::Stale(dead) => {
                    (!self.members.incarnation_rose_since(dead.slot, began), None)
                }
                LockState::Held(holder) => (false, Some(holder)),
                LockState::Ours | LockState::Unsupported => (false, None),
            };
            let asks = match (ask, &inode) {
                (Ask::Never, _) => false,
                (Ask::UnlessRunning, Some(inode)) => !self.is_used_elsewhere(inode),
                (Ask::UnlessRunning, None) => attempt > 0,
                (Ask::Always, _) => true,
            };
            match (inode, holder.filter(|_| asks)) {
                (Some(inode), _) if inode.kind == FileKind::Deleted => return Err(gone()),
                (Some(inode), None) => return Ok(Peeked { inode, is_current }),
                (inode, Some(holder)) => {
                    outdated = inode.or(outdated);
                    self.locks.request_release(id.into(), holder, lock.generation).await?;
                }
                (None, None) => self.device.count(|c| c.reads_retried += 1),
            }
        }
        Ok(Peeked { inode: outdated.ok_or_else(gone)?, is_current: false })
    }

    /// `None`: the read has raced with a write, or the inode was never checkpointed.
    fn decode_peeked(&self, id: FileId, lock: &Lock, bytes: &[u8]) -> Option<Inode> {
        let inode = Inode::decode(bytes, self.sb.volume, id.addr.plus(1)).ok()?;
        let is_newest = match lock.holder {
            None => lvb_matches(&lock.lvb, bytes),
            Some(_) => inode.version >= lock.lvb.version,
        };
        (is_newest && inode.version.birth == id.birth && inode.owner == id.addr).then_some(inode)
    }

    /// Whether a disk's user is another host that is not known to have ended.
    pub(in crate::vdisk) fn is_used_elsewhere(&self, disk: &Inode) -> bool {
        disk.user.is_some_and(|user| user != self.members.me() && !self.members.has_ended(user))
    }
}

/// The nodes of one inode's trees. They may change meanwhile, so an invalid one proves no damage.
pub(in crate::vdisk) struct PeekedTree<'d> {
    disks: &'d Disks,
    id: FileId,
    nodes: RefCell<BTreeMap<BlockNo, Rc<Node>>>,
}

impl PeekedTree<'_> {
    pub fn new(disks: &Disks, id: FileId) -> PeekedTree<'_> {
        PeekedTree { disks, id, nodes: RefCell::default() }
    }

    /// Drops the nodes that it has read.
    pub fn clear(&self) {
        self.nodes.take();
    }
}

impl NodeStore for PeekedTree<'_> {
    async fn node(&self, at: BlockNo) -> Result<Rc<Node>> {
        let store = &self.disks.store;
        // If this host holds the lock, the cached node may be newer than the LUN.
        if let Some(Cached { meta: Meta::Node(node), lock, .. }) = store.cache.borrow().get(at)
            && *lock == self.id.addr
        {
            return Ok(node.clone());
        }
        if let Some(node) = self.nodes.borrow().get(&at) {
            return Ok(node.clone());
        }
        let node = Rc::new(store.read_node(self.id.addr, at).await?.node);
        let mut nodes = self.nodes.borrow_mut();
        // A scan returns only to its last leaf.
        nodes.retain(|_, known| known.level > 0);
        if nodes.len() >= NODES_MAX {
            nodes.clear();
        }
        nodes.insert(at, node.clone());
        Ok(node)
    }
}
