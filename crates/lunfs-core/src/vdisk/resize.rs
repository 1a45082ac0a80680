//! What is done to a disk that another host uses (docs/protocol.md#disks).
//!
//! ```text
//!   user:   ... I/O, gives disk and top (R6)                       takes them, I/O ...
//!   we:                                       freeze or resize, give them back
//! ```
//!
//! Invariants:
//! - Who asks does it himself, in one record of his own journal: there is no request that could be
//!   lost, done twice, or done for somebody who is dead.
//! - The user's mark stays in the disk's body: nobody else reads or writes there meanwhile.
//! - The guests of the user wait as long as the locks are away, so they are given back at once.

use super::Disks;
use crate::error::{Error, Kind, Result};
use crate::lock::table::WriteGuard;
use crate::types::{Boxed, FileId};

impl Disks {
    /// Makes a disk longer or cuts it, whoever uses it. Durable when this returns.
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
                        self.give_back(vec![guard]).await?;
                        if is_done {
                            return Ok(());
                        }
                    }
                })
                .await?;
            self.data.fsync(disk).await
        })
    }

    /// Of disks whose guards the caller has, gives those back that another host uses, each with its
    /// top.
    pub(super) async fn give_back(&self, disks: Vec<WriteGuard>) -> Result<()> {
        let mut lent = Vec::new();
        for guard in disks {
            let body =
                self.inodes.current(FileId { addr: guard.entry.addr, birth: guard.entry.birth });
            if body.user.is_some_and(|user| user != self.members.me()) {
                // Not waited for: who has it may himself wait for the disk.
                let top =
                    body.top.and_then(|top| self.locks.table.find_exact(FileId::from(top).into()));
                lent.extend(top.and_then(|top| top.try_write()));
                lent.push(guard);
            }
        }
        if lent.is_empty() { Ok(()) } else { self.locks.release_held(lent).await }
    }
}
