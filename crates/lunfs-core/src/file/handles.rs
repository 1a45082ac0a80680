//! Files by number: who kept a handle of a file, as NFS clients do, finds it again after every
//! cache was dropped and the volume was mounted anew.

use std::hash::Hasher;

use lunfs_format::{BlockNo, LockObject};

use super::Files;
use crate::error::{Error, Kind, Result};
use crate::types::{Attr, Boxed, FileId, FileKind};

impl Files {
    /// A number that tells this file from all others that have lain or will lie at its address. It
    /// cannot be guessed by a client that makes up handles: it depends on the volume's secret.
    pub fn handle_seal(&self, file: FileId) -> u32 {
        let mut hasher = siphasher::sip::SipHasher24::new_with_key(&self.sb.hash_key);
        hasher.write(b"handle");
        hasher.write(&file.addr.0.to_le_bytes());
        hasher.write(&file.birth.to_le_bytes());
        (hasher.finish() >> 32) as u32
    }

    /// The file whose lock lies at `addr`. Whoever kept the address must compare the seal, too,
    /// before using the file: another one may lie there by now, or what a program wrote.
    pub fn file_at(&self, addr: BlockNo) -> Boxed<'_, Result<Attr>> {
        Box::pin(async move {
            let gone = || Error::new(Kind::Stale, format!("no file is at {addr}"));
            self.store.check_run(addr, 2).map_err(|_| gone())?;
            let (lock, _) = {
                let _operation = self.lifecycle.operation()?;
                self.locks.read_inode_lock(addr).await?
            };
            let lock = lock.filter(|lock| lock.object == LockObject::Inode);
            let file = FileId { addr, birth: lock.ok_or_else(gone)?.generation.birth };
            let attr = self.getattr(file).await?;
            // The lists of orphans are directories that no path leads to.
            let has_no_path = attr.kind == FileKind::Directory
                && attr.parent == file
                && file != FileId::root(&self.sb);
            if attr.nlink == 0 || has_no_path { Err(gone()) } else { Ok(attr) }
        })
    }
}
