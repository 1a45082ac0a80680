//! A disk follows QEMU's image locks from host to host (R26).
//!
//! ```text
//!  source        flush, unlock 101 (gives the disk up), unlock 201 (releases the file's locks)
//!  destination                          lock 101 (takes the disk), lock 201, test for conflicts
//! ```
//!
//! The locks only say when. Whether a host may write is decided by the disk's user field alone.

use std::time::Duration;

use lunfs_format::{RangeLock, RangeState};
use lunfs_rules::image_locks::WRITE_BYTE;

use super::FileLocks;
use super::image_rules::{NO_WRITERS_BYTE, excludes_writers, is_qemu_lock, may_write};
use super::table::RangeLocks;
use crate::error::{Kind, Result};
use crate::file::exported::is_of_daemon;
use crate::types::FileId;

/// How long a lock waits for a user that may just have closed the disk, and the retry interval.
const LEAVE_MAX: Duration = Duration::from_secs(1);
const LEAVE_PAUSE: Duration = Duration::from_millis(100);

impl FileLocks {
    /// Takes the disk if `lock` is on the write byte. If another host keeps the disk, undoes the
    /// lock, so that QEMU leaves its guest paused instead of giving it I/O errors.
    pub(super) async fn take_disk_with(&self, file: FileId, lock: &RangeLock) -> Result<()> {
        if !is_qemu_lock(lock) || (lock.first, lock.last) != (WRITE_BYTE, WRITE_BYTE) {
            return Ok(());
        }
        let end = self.device.now() + LEAVE_MAX;
        let error = loop {
            match self.try_take_disk(file).await {
                Ok(()) => return Ok(()),
                Err(e) if e.kind == Kind::Busy && self.device.now() < end => {}
                Err(e) => break e,
            }
            self.device.sleep(LEAVE_PAUSE).await;
        };
        self.update_table(file, |table| table.unlock(lock)).await?;
        Err(if error.kind == Kind::Busy { Kind::Locked.into() } else { error })
    }

    async fn try_take_disk(&self, file: FileId) -> Result<()> {
        // QEMU finds this conflict itself, and names it.
        let is_excluded = |table: &mut RangeLocks| {
            held(table).any(|it| it.lock_owner.host != self.members.me() && excludes_writers(it))
                || self.inodes.current_ref(file).top.is_none()
        };
        if !self.chains.has_writer(file) || self.update_table(file, is_excluded).await? {
            return Ok(());
        }
        let _guards = self.chains.lock_disk(file).await?;
        self.chains.release_borrowed_soon(file);
        self.chains.become_user(file).await
    }

    /// Gives a disk up if this host's last process has unlocked the write byte. The caller holds
    /// the guard.
    pub(super) fn follow_write_byte(&self, file: FileId, old: &RangeLocks, new: &RangeLocks) {
        let is_ours =
            |lock: &RangeLock| lock.lock_owner.host == self.members.me() && may_write(lock);
        if held(old).any(|it| is_ours(it) && !is_of_daemon(it)) && !held(new).any(is_ours) {
            self.chains.give_up(file);
        }
        self.chains.release_borrowed_soon(file);
    }

    /// Unlocks a range. After the last byte of a QEMU that stops, the file is free for any host.
    pub(super) async fn unlock_and_hand_over(&self, file: FileId, range: &RangeLock) -> Result<()> {
        let unlock = |table: &mut RangeLocks| {
            let was_locked = self.has_active_qemu(table);
            table.unlock(range);
            was_locked && !self.has_active_qemu(table)
        };
        if self.update_table(file, unlock).await? {
            // After a failure the next host asks for the locks.
            drop(Box::pin(self.chains.hand_over(file)).await);
        }
        Ok(())
    }

    /// The same for a range that its owner has not locked. With `auto-read-only`, QEMU closes the
    /// descriptor that has the locks, and then unlocks each byte through a new one.
    pub(super) async fn hand_over_after_close(&self, file: FileId, range: &RangeLock) {
        let is_last_byte = is_qemu_lock(range) && [range.first, range.last] == [NO_WRITERS_BYTE; 2];
        if is_last_byte
            && self.locks.is_held(file.into())
            && self.update_table(file, |table| self.has_active_qemu(table)).await == Ok(false)
        {
            drop(Box::pin(self.chains.hand_over(file)).await);
        }
    }

    /// Whether this host has an image lock other than that for reading.
    fn has_active_qemu(&self, table: &RangeLocks) -> bool {
        let mut ours = held(table).filter(|lock| lock.lock_owner.host == self.members.me());
        ours.any(|lock| is_qemu_lock(lock) && lock.last >= WRITE_BYTE)
    }
}

fn held(table: &RangeLocks) -> impl Iterator<Item = &RangeLock> {
    table.iter().map(|(_, lock)| lock).filter(|lock| lock.state == RangeState::Held)
}
