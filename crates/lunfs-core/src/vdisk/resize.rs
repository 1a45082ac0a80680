//! Resizes a disk, and returns locks borrowed from the host that uses it (docs/protocol.md#disks).
//!
//! ```text
//!   user:       I/O, release disk and top (R6)                            acquire, I/O
//!   this host:                                 freeze or resize, release
//! ```
//!
//! Invariants:
//! - The requesting host makes the change in its own journal. There is no remote request that
//!   could be lost, repeated, or executed for a dead host.
//! - The disk's user field is unchanged, so no other host does I/O meanwhile.
//! - The user's guests stall while the locks are away, so the locks are released at once.

use super::Disks;
use crate::error::{Error, Kind, Result};
use crate::lock::table::WriteGuard;
use crate::types::{Boxed, FileId};

impl Disks {
    /// Grows or shrinks a disk, even one that another host uses. Durable on return.
    pub fn resize_disk(&self, disk: FileId, size: u64) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            self.store
                .with_space(async || {
                    loop {
                        let (guard, id, top) = self.chains.lock_disk(disk).await?;
                        if self.inodes.current(disk).nlink == 0 {
                            return Err(Error::new(Kind::NotFound, "the disk was deleted"));
                        }
                        let is_done = self.data.truncate(&top, id, size).await?;
                        self.inodes.write_back(&top).await?;
                        drop(top);
                        self.release_borrowed(vec![guard]).await?;
                        if is_done {
                            return Ok(());
                        }
                    }
                })
                .await?;
            self.data.fsync(disk).await
        })
    }

    /// Releases the locks of those disks that another host uses, and of their tops.
    pub(super) async fn release_borrowed(&self, disks: Vec<WriteGuard>) -> Result<()> {
        let mut borrowed = Vec::new();
        for guard in disks {
            let inode =
                self.inodes.current(FileId { addr: guard.entry.addr, birth: guard.entry.birth });
            if inode.user.is_some_and(|user| user != self.members.me()) {
                // Do not wait for the top's guard: its holder may be waiting for the disk.
                let top =
                    inode.top.and_then(|top| self.locks.table.find_exact(FileId::from(top).into()));
                borrowed.extend(top.and_then(|top| top.try_write()));
                borrowed.push(guard);
            }
        }
        if borrowed.is_empty() { Ok(()) } else { self.locks.release_held(borrowed).await }
    }
}
