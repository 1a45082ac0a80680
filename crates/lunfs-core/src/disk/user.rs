//! Who may use a disk: one host, from its first I/O through an open handle to the last close.
//!
//! Invariant: the mark is in the body, which another host sees only under the disk's lock; so it
//! needs no commit of its own. A mark of a life that is over keeps nobody away, as with locks; it
//! says who used the disk last. Whoever only reads leaves it as it was.

use lunfs_format::{Holder, Inode};

use crate::error::{Error, Kind, Result};
use crate::types::{Boxed, FileId};
use crate::volume::Volume;

/// How often a mark that could not be taken away is tried again, and the first pause before that.
const LEAVE_TRIES: u32 = 16;
const LEAVE_PAUSE: std::time::Duration = std::time::Duration::from_secs(1);

impl Volume {
    /// May this host do I/O to a disk whose guard the caller has, without any change to it?
    pub(super) fn is_used_by_us(&self, disk: FileId) -> bool {
        let user = self.current(disk).user;
        user == Some(self.members.me()) || (user.is_none() && !self.is_open(disk))
    }

    /// Takes a disk for the programs of this host: also after a crash its mark says so. `last`:
    /// only if nobody but these lives has changed it since they used it. `false`: somebody may
    /// have, and nothing was done. Of a plain file nobody knows.
    pub fn take_disk<'a>(
        &'a self,
        disk: FileId,
        last: Option<&'a [Holder]>,
    ) -> Boxed<'a, Result<bool>> {
        Box::pin(async move {
            let _operation = self.lifecycle.operation()?;
            let guard = self.hold(disk).await?;
            if self.current(disk).top.is_none() {
                return Ok(true);
            }
            drop(guard);
            let guards = self.hold_disk(disk).await?;
            let user = self.current(disk).user;
            // Only under a mark of ours: a rollback takes away the mark, and it means both.
            let before =
                self.inode(disk).used_before.get().filter(|_| user == Some(self.members.me()));
            let users = [user, before];
            if last.is_some_and(|last| !users.iter().flatten().any(|user| last.contains(user))) {
                return Ok(false);
            }
            self.use_disk(disk).await?;
            drop(guards);
            self.fsync(disk).await?;
            Ok(true)
        })
    }

    /// Makes sure that no other host uses a disk whose write guard the caller has, and if it is
    /// open here, that none will.
    pub(crate) async fn use_disk(&self, disk: FileId) -> Result<()> {
        if self.is_used_by_us(disk) {
            return Ok(());
        }
        let body = self.current(disk);
        self.used_by_nobody_else(&body).await?;
        if self.is_open(disk) {
            let (inode, user) = (self.inode(disk), Some(self.members.me()));
            inode.used_before.set(body.user);
            inode.change(|| self.cached_inode(disk.addr), |p| p.body.user = user);
            self.note_dirty();
        }
        Ok(())
    }

    /// Refuses what must not happen to a disk that another host uses.
    pub(crate) async fn used_by_nobody_else(&self, body: &Inode) -> Result<()> {
        let Some(user) = body.user.filter(|user| *user != self.members.me()) else { return Ok(()) };
        if !self.members.confirm_alive(user).await? {
            return Ok(());
        }
        let who = match self.members.region.heartbeat(&self.device, user.slot).await {
            Ok(heartbeat) => format!("host {:?}, in slot {}", heartbeat.name, user.slot),
            Err(_) => format!("the host in slot {}", user.slot),
        };
        Err(Error::new(Kind::Busy, format!("the disk is in use on {who}")))
    }

    /// Says so if another host uses a disk.
    pub fn is_used_elsewhere(&self, disk: FileId) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            let _guard = self.hold(disk).await?;
            self.used_by_nobody_else(&self.current(disk)).await
        })
    }

    /// The last handle was closed: others may have it.
    pub(crate) fn leave_disk(&self, disk: FileId) {
        let inode = self.inode(disk);
        if inode.handles.is_any() || inode.top.get().is_none() {
            return;
        }
        self.spawn(move |volume| async move {
            for round in 0..LEAVE_TRIES {
                match volume.leave_disk_now(disk).await {
                    Err(e) if !matches!(e.kind, Kind::Stopped | Kind::Stale) => {
                        // It is tried again for a while, then at the next close here; after that
                        // the mark goes with this life.
                        let error = &e;
                        tracing::warn!(event = "disk", file = %disk.addr, %error, "stays in use");
                    }
                    Ok(()) | Err(_) => return,
                }
                volume.device.sleep_about(LEAVE_PAUSE * (round + 1)).await;
            }
        });
    }

    async fn leave_disk_now(&self, disk: FileId) -> Result<()> {
        let _guard = self.hold(disk).await?;
        if !self.is_open(disk) && self.current(disk).user == Some(self.members.me()) {
            let inode = self.inode(disk);
            let user = inode.used_before.take();
            inode.change(|| self.cached_inode(disk.addr), |p| p.body.user = user);
            self.note_dirty();
        }
        Ok(())
    }
}
