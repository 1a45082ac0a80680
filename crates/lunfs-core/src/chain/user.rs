//! Who may use a disk: one host, from its first I/O through an open handle to the last close.
//!
//! Invariant: the mark is in the body, which another host sees only under the disk's lock; so it
//! needs no commit of its own. A mark of a life that is over keeps nobody away, as with locks; it
//! says who used the disk last. Whoever only reads leaves it as it was.

use lunfs_format::Inode;

use super::Chains;
use crate::error::{Error, Kind, Result};
use crate::types::FileId;

/// How often a mark that could not be taken away is tried again, and the first pause before that.
const LEAVE_TRIES: u32 = 16;
const LEAVE_PAUSE: std::time::Duration = std::time::Duration::from_secs(1);

impl Chains {
    /// May this host do I/O to a disk whose guard the caller has, without any change to it?
    pub(super) fn is_used_by_us(&self, disk: FileId) -> bool {
        let user = self.inodes.current(disk).user;
        user == Some(self.members.me()) || (user.is_none() && !self.inodes.is_open(disk))
    }

    /// Makes sure that no other host uses a disk whose write guard the caller has, and if it is
    /// open here, that none will.
    pub(crate) async fn become_user(&self, disk: FileId) -> Result<()> {
        if self.is_used_by_us(disk) {
            return Ok(());
        }
        let body = self.inodes.current(disk);
        self.ensure_no_other_user(&body).await?;
        if self.inodes.is_open(disk) {
            let (inode, user) = (self.inodes.state(disk), Some(self.members.me()));
            inode.used_before.set(body.user);
            inode.change(|| self.store.cached_inode(disk.addr), |p| p.body.user = user);
            self.inodes.wake_write_back();
        }
        Ok(())
    }

    /// Refuses what must not happen to a disk that another host uses.
    pub(crate) async fn ensure_no_other_user(&self, body: &Inode) -> Result<()> {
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

    /// The last handle was closed: others may have it.
    pub(crate) fn clear_user(&self, disk: FileId) {
        let inode = self.inodes.state(disk);
        if inode.handles.is_any() || inode.top.get().is_none() {
            return;
        }
        self.lifecycle.spawn(&self.weak, move |chains| async move {
            for round in 0..LEAVE_TRIES {
                match chains.leave_disk_now(disk).await {
                    Err(e) if !matches!(e.kind, Kind::Stopped | Kind::Stale) => {
                        // It is tried again for a while, then at the next close here; after that
                        // the mark goes with this life.
                        let error = &e;
                        tracing::warn!(event = "disk", file = %disk.addr, %error, "stays in use");
                    }
                    Ok(()) | Err(_) => return,
                }
                chains.device.sleep_about(LEAVE_PAUSE * (round + 1)).await;
            }
        });
    }

    async fn leave_disk_now(&self, disk: FileId) -> Result<()> {
        let _guard = self.locks.acquire(disk).await?;
        if !self.inodes.is_open(disk) && self.inodes.current(disk).user == Some(self.members.me()) {
            let inode = self.inodes.state(disk);
            let user = inode.used_before.take();
            inode.change(|| self.store.cached_inode(disk.addr), |p| p.body.user = user);
            self.inodes.wake_write_back();
        }
        Ok(())
    }
}
