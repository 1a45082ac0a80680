//! Exclusive use of a disk by one host, from its first I/O while it has a writer until its last
//! writer is gone. A writer is a handle that is open for writing, or a client of a writable export.
//!
//! A host that has a read-only handle reads without being the user, under the locks of the disk and
//! its top. So a reader excludes no writer, and no writer makes its reads fail.
//!
//! The user is stored in the disk's inode. Other hosts see it only under the disk's lock, so it
//! needs no commit of its own. As with locks, an ended incarnation excludes no host; it only
//! identifies the last user. A user that has not written restores the previous value.

use lunfs_format::{Access, Inode};

use super::Chains;
use crate::error::{Error, Kind, Result};
use crate::types::FileId;

/// Attempts to clear the user field, and the initial pause between them.
const CLEAR_ATTEMPTS: u32 = 16;
const CLEAR_PAUSE: std::time::Duration = std::time::Duration::from_secs(1);

impl Chains {
    /// Whether this host may do such I/O without `become_user`. The caller holds the guard.
    pub(super) fn may_access(&self, disk: FileId, access: Access) -> bool {
        let has_reader = || self.inodes.state(disk).handles.has_reader();
        self.is_used_by_us(disk) || (access == Access::Read && has_reader())
    }

    fn has_writer(&self, disk: FileId) -> bool {
        self.inodes.state(disk).handles.has_writer()
    }

    fn is_used_by_us(&self, disk: FileId) -> bool {
        let user = self.inodes.current_ref(disk).user;
        user == Some(self.members.me()) || (user.is_none() && !self.inodes.is_open(disk))
    }

    /// Fails if another host uses the disk; otherwise becomes its user if it is open here. The
    /// caller holds the write guard.
    pub(crate) async fn become_user(&self, disk: FileId) -> Result<()> {
        if self.is_used_by_us(disk) {
            return Ok(());
        }
        let inode = self.inodes.current(disk);
        self.ensure_no_other_user(&inode).await?;
        if self.inodes.is_open(disk) {
            let (state, user) = (self.inodes.state(disk), Some(self.members.me()));
            state.previous_user.set(inode.user);
            state.change(|| self.store.cached_inode(disk.addr), |p| p.inode.user = user);
            self.inodes.wake_write_back();
            // No close follows a truncation by name.
            self.clear_user(disk);
        }
        Ok(())
    }

    /// Fails with `Busy` if another live host uses the disk. May fence and recover a dead one.
    pub(crate) async fn ensure_no_other_user(&self, inode: &Inode) -> Result<()> {
        let Some(user) = inode.user.filter(|user| *user != self.members.me()) else {
            return Ok(());
        };
        if !Box::pin(self.members.confirm_alive_or_recover(user)).await? {
            return Ok(());
        }
        let host = match self.members.region.heartbeat(&self.device, user.slot).await {
            Ok(heartbeat) => format!("host {:?}, in slot {}", heartbeat.name, user.slot),
            Err(_) => format!("the host in slot {}", user.slot),
        };
        Err(Error::new(Kind::Busy, format!("the disk is in use on {host}")))
    }

    /// Ends this host's use of a disk, unless it has a writer.
    pub(crate) fn clear_user(&self, disk: FileId) {
        let state = self.inodes.state(disk);
        if state.handles.has_writer() || state.top.get().is_none() {
            return;
        }
        self.lifecycle.spawn(&self.weak, move |chains| async move {
            for round in 0..CLEAR_ATTEMPTS {
                match chains.try_clear_user(disk).await {
                    Err(e) if !matches!(e.kind, Kind::Stopped | Kind::Stale) => {
                        // Retried here and at the next close. Failing that, the use ends with this
                        // incarnation.
                        let error = &e;
                        tracing::warn!(event = "disk", file = %disk.addr, %error, "stays in use");
                    }
                    Ok(()) | Err(_) => return,
                }
                chains.device.sleep_with_jitter(CLEAR_PAUSE * (round + 1)).await;
            }
        });
    }

    async fn try_clear_user(&self, disk: FileId) -> Result<()> {
        let _guard = self.locks.acquire(disk).await?;
        if !self.has_writer(disk) && self.inodes.current(disk).user == Some(self.members.me()) {
            let state = self.inodes.state(disk);
            let user = state.previous_user.take();
            state.change(|| self.store.cached_inode(disk.addr), |p| p.inode.user = user);
            self.inodes.wake_write_back();
        }
        Ok(())
    }
}
