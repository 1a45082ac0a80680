//! Lookup by persistent file handle, as NFS needs it. Such a handle survives cache eviction and
//! remounts.

use std::hash::Hasher;
use std::time::Duration;

use lunfs_format::{BlockNo, Inode, LockObject};

use super::Files;
use crate::error::{Error, Kind, Result};
use crate::lock::state::{LockState, classify};
use crate::types::{Attr, Boxed, FileId, FileKind};

/// How long another host may take to write the lock of a file that it has just created.
const NEW_LOCK_WAIT: Duration = Duration::from_millis(100);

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
            let mut file = self.read_file_id(addr).await?;
            if file.is_none() && !self.members.is_alone() {
                self.device.sleep(NEW_LOCK_WAIT).await;
                file = self.read_file_id(addr).await?;
            }
            let file = file.ok_or_else(stale)?;
            let attr = self.getattr(file).await?;
            // Orphan lists are directories outside the namespace.
            let is_orphan_list = attr.kind == FileKind::Directory
                && attr.parent == file
                && file != FileId::root(&self.sb);
            if attr.nlink == 0 || is_orphan_list { Err(stale()) } else { Ok(attr) }
        })
    }

    /// The file that the lock at `addr` belongs to.
    async fn read_file_id(&self, addr: BlockNo) -> Result<Option<FileId>> {
        let _operation = self.lifecycle.operation()?;
        self.store.journal().write_new_locks(&self.device).await?;
        let (lock, block) = self.locks.read_inode_lock(addr).await?;
        let Some(lock) = lock.filter(|lock| lock.object == LockObject::Inode) else {
            return Ok(None);
        };
        let birth = lock.generation.birth;
        let exists = match classify(&lock, self.members.me(), |s| self.members.known_incarnation(s))
        {
            LockState::Gone => false,
            // A host that died before the file's first record has left the lock in free space,
            // where it must not be acquired.
            LockState::Stale(_) if lock.generation.count == 1 => {
                let inode = Inode::decode(&block, self.sb.volume, addr.plus(1));
                inode.is_ok_and(|inode| inode.version.birth == birth)
            }
            _ => true,
        };
        Ok(exists.then_some(FileId { addr, birth }))
    }
}
