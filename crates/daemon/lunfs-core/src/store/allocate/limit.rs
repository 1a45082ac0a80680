//! The initialised limit: groups get their lock and header only when space is needed.
//!
//! Invariant: nothing at or beyond the limit is read, and it never passes the last group (R28).

use std::ops::Range;

use futures_util::future::join_all;
use lunfs_format::{Lock, SECTOR};

use super::INIT_LIMIT_STEP;
use super::summary::GroupSpace;
use crate::error::{Error, Result};
use crate::lock::suspects::group_at;
use crate::lock::table::{LockId, LockKind};
use crate::store::Store;

impl Store {
    /// Reads the initialised limit: the number of initialised groups.
    pub(crate) async fn read_init_limit(&self) -> Result<u64> {
        let at = lunfs_format::INIT_LIMIT_LOCK;
        let bytes = self.device.read_sector(at.offset()).await?;
        let lock = Lock::decode(&bytes[..SECTOR], self.sb.volume, at)
            .map_err(|e| self.locks.suspects.blame(group_at(at), Error::corrupt(at, &e)))?;
        // A growth that was announced may have ended.
        if lock.payload.max(self.members.geometry().group_count) > self.members.group_count() {
            self.members.read_sizes().await?;
        }
        if lock.payload > self.members.geometry().group_count {
            let why = format!("the initialised limit {} is beyond the last group", lock.payload);
            return Err(Error::damaged(at, why));
        }
        self.alloc.borrow_mut().grow(lock.payload.max(self.members.group_count()));
        Ok(lock.payload)
    }

    /// Initialises more groups under the write guard of the limit's lock: two concurrent tasks
    /// would overwrite groups that are already in use. Returns `false` if no group is left, or if
    /// another host holds the lock and `wait` is not set.
    pub(crate) async fn extend_init_limit(&self, wait: bool) -> Result<bool> {
        self.initialise_groups(INIT_LIMIT_STEP, wait).await
    }

    pub(super) async fn initialise_groups(&self, count: u64, wait: bool) -> Result<bool> {
        let at = lunfs_format::INIT_LIMIT_LOCK;
        let lock_id = LockId { addr: at, birth: 0, kind: LockKind::System };
        let seen = self.read_init_limit().await?;
        let groups = self.alloc.borrow().geometry.group_count;
        if seen >= groups {
            return Ok(false);
        }
        let guard = if wait {
            self.locks.acquire(lock_id).await?
        } else {
            match self.locks.try_acquire(lock_id).await? {
                Some(guard) => guard,
                None => return Ok(false),
            }
        };
        let lock = guard.entry.held().expect("just taken");
        let from = lock.payload;
        // Equivalent mutation (read to again): neither operand changes.
        let to = (from + count).min(groups);
        // Another task or host may have raised the limit meanwhile.
        if from == seen {
            self.write_empty_groups(from..to).await?;
        }
        // A crash before this leaves initialised groups beyond the limit. They are unused, and the
        // next host initialises them again.
        let payload = if from == seen { to } else { from };
        let raised = Lock { payload, ..lock };
        let none = lunfs_format::Lvb::default();
        let new = crate::lock::state::released(
            &raised,
            self.members.me().slot,
            None,
            none,
            self.device.nonce(),
        );
        self.locks.swap_held(at, &lock, &new).await?;
        guard.entry.set_held(None);
        if from == seen {
            let empty = GroupSpace::new(self.sb.group_blocks - 2);
            (from..to).for_each(|index| self.alloc.borrow_mut().update_hint(index, empty));
        }
        Ok(payload > seen)
    }

    /// Writes groups beyond the initialised limit durably. Nothing reads them before the limit
    /// rises, so the order of these writes does not matter.
    async fn write_empty_groups(&self, groups: Range<u64>) -> Result<()> {
        let write = |index| {
            let blocks = crate::format::empty_group(&self.sb, index);
            let bytes: Vec<Vec<u8>> = blocks.into_iter().rev().map(|(_, bytes)| bytes).collect();
            self.device.write(self.members.geometry().group_start(index), bytes.concat(), false)
        };
        for first in groups.clone().step_by(INIT_LIMIT_STEP as usize) {
            let batch = first..(first + INIT_LIMIT_STEP).min(groups.end);
            join_all(batch.map(write)).await.into_iter().collect::<Result<()>>()?;
        }
        self.device.flush().await
    }
}
