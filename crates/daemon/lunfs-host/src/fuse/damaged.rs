//! Looking up a damaged file. The kernel unlinks only a name that it could look up.

use lunfs_core::{Attr, FileId, FileKind};
use lunfs_format::Timestamp;
use rustix::io::Errno;

use super::device::FuseResult;
use super::server::Server;
use crate::fuse_wire::encode::Entry;
use crate::fuse_wire::translate::OrErrno as _;

impl Server {
    /// An entry with made-up attributes, for a name whose lookup has met corruption. They grant
    /// nothing and expire at once, so `stat` and `open` ask again, and fail (pool_refresh.rs).
    pub(super) async fn lookup_damaged(&self, dir: u64, name: &[u8]) -> FuseResult<Entry> {
        let parent = self.file(dir)?;
        let found = self.volume.dirs.entry(parent, name).await.or_errno()?;
        let (id, kind) =
            found.filter(|(_, kind)| *kind != FileKind::Directory).ok_or(Errno::UCLEAN)?;
        let entry = self.entry(self.made_up_attr(id, kind));
        self.nodes.borrow_mut().mark_damaged(entry.node, kind);
        Ok(entry)
    }

    /// Those attributes again; `None` unless the last lookup of `node` has got them.
    pub(super) fn getattr_damaged(&self, node: u64) -> Option<Entry> {
        let kind = self.nodes.borrow().damaged_kind(node)?;
        Some(self.attr(self.made_up_attr(self.file(node).ok()?, kind)))
    }

    fn made_up_attr(&self, id: FileId, kind: FileKind) -> Attr {
        // If the file is open, another size would make the kernel drop its pages.
        let (size, is_disk) = {
            let nodes = self.nodes.borrow();
            let node = Some(nodes.number(id)).filter(|node| nodes.file(*node) == Ok(id));
            (node.and_then(|node| nodes.size(node)), node.is_some_and(|node| nodes.is_disk(node)))
        };
        let never = Timestamp::default();
        Attr {
            id,
            kind,
            mode: 0,
            uid: 0,
            gid: 0,
            nlink: 1,
            rdev: 0,
            size: size.unwrap_or(0),
            blocks: 0,
            atime: never,
            mtime: never,
            ctime: never,
            btime: never,
            // Only a directory has one.
            parent: id,
            is_disk,
            backing_blocks: 0,
        }
    }

    /// The error of an operation on `node`. Without its name, a file whose lock is destroyed
    /// appears deleted.
    pub(super) fn error_of(&self, node: u64, error: Errno) -> Errno {
        match error {
            Errno::STALE if self.nodes.borrow().damaged_kind(node).is_some() => Errno::UCLEAN,
            error => error,
        }
    }
}
