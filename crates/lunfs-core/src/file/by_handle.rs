//! Lookup by persistent file handle, as NFS needs it. Such a handle survives cache eviction and
//! remounts.

use std::hash::Hasher;

use lunfs_format::{BlockNo, LockObject};

use super::Files;
use crate::error::{Error, Kind, Result};
use crate::types::{Attr, Boxed, FileId, FileKind};

impl Files {
    /// The generation number of a file handle, which distinguishes files that reuse an address. It
    /// is keyed with the volume's secret, so that clients cannot guess it.
    pub fn handle_generation(&self, file: FileId) -> u32 {
        let mut hasher = siphasher::sip::SipHasher24::new_with_key(&self.sb.hash_key);
        hasher.write(b"handle");
        hasher.write(&file.addr.0.to_le_bytes());
        hasher.write(&file.birth.to_le_bytes());
        (hasher.finish() >> 32) as u32
    }

    /// Returns the file whose lock is at `addr`. The caller must verify the handle's generation
    /// before using it: the blocks may have been reused for another inode or for file data.
    pub fn file_at(&self, addr: BlockNo) -> Boxed<'_, Result<Attr>> {
        Box::pin(async move {
            let stale = || Error::new(Kind::Stale, format!("no file is at {addr}"));
            self.store.check_run(addr, 2).map_err(|_| stale())?;
            let (lock, _) = {
                let _operation = self.lifecycle.operation()?;
                self.locks.read_inode_lock(addr).await?
            };
            let lock = lock.filter(|lock| lock.object == LockObject::Inode);
            let file = FileId { addr, birth: lock.ok_or_else(stale)?.generation.birth };
            let attr = self.getattr(file).await?;
            // Orphan lists are directories outside the namespace.
            let is_orphan_list = attr.kind == FileKind::Directory
                && attr.parent == file
                && file != FileId::root(&self.sb);
            if attr.nlink == 0 || is_orphan_list { Err(stale()) } else { Ok(attr) }
        })
    }
}
