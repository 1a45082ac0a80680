//! Writes the locks of new inodes in batches, so that creating a file waits for no I/O.
//!
//! Invariant: a queued lock is written before the record with its inode. Releasing or deleting a
//! lock commits first, so no compare-and-write precedes that write either.

use std::cell::RefCell;
use std::collections::BTreeMap;

use futures_util::future::join_all;
use lunfs_format::{BLOCK, BlockNo};
use tokio::sync::Mutex;

use super::Journal;
use crate::device::Device;
use crate::error::Result;

/// Maximum size of one write.
const WRITE_MAX: usize = 128 * BLOCK;

/// The locks of applied transactions that are not on the LUN yet.
#[derive(Default)]
pub(super) struct NewLocks {
    queued: RefCell<BTreeMap<BlockNo, Vec<u8>>>,
    writing: Mutex<()>,
}

impl Journal {
    /// Queues the lock block of an inode that the running transaction creates.
    pub fn queue_new_lock(&self, at: BlockNo, block: Vec<u8>) {
        self.new_locks.queued.borrow_mut().insert(at, block);
    }

    /// Returns once all locks that are queued now have been written.
    pub async fn write_new_locks(&self, device: &Device) -> Result<()> {
        let NewLocks { queued, writing } = &self.new_locks;
        let _writing = writing.lock().await;
        let (written, runs): (Vec<BlockNo>, _) = {
            let queued = queued.borrow();
            (queued.keys().copied().collect(), merge(&queued))
        };
        if runs.is_empty() {
            return Ok(());
        }
        // A crash after these writes leaves locks in free space, which is harmless.
        let writes = runs.into_iter().map(|(at, bytes)| device.write(at, bytes, false));
        join_all(writes).await.into_iter().collect::<Result<()>>()?;
        queued.borrow_mut().retain(|at, _| written.binary_search(at).is_err());
        self.order_after_lock_write(device);
        Ok(())
    }
}

/// Joins the locks of adjacent inodes into one write. It zeroes the blocks in between: those are
/// the new inodes, which are checkpointed only after their record.
fn merge(locks: &BTreeMap<BlockNo, Vec<u8>>) -> Vec<(BlockNo, Vec<u8>)> {
    let mut runs: Vec<(BlockNo, Vec<u8>)> = Vec::new();
    for (at, block) in locks {
        match runs.last_mut() {
            Some((start, bytes))
                if start.plus((bytes.len() / BLOCK) as u64 + 1) == *at
                    && bytes.len() + 2 * BLOCK <= WRITE_MAX =>
            {
                bytes.resize(bytes.len() + BLOCK, 0);
                bytes.extend_from_slice(block);
            }
            Some(_) | None => runs.push((*at, block.clone())),
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first block of each write, and the first byte of each of its blocks.
    fn merged(addresses: impl IntoIterator<Item = u8>) -> Vec<(u64, Vec<u8>)> {
        let locks = addresses.into_iter().map(|at| (BlockNo(at.into()), vec![at; BLOCK])).collect();
        let describe = |(at, bytes): (BlockNo, Vec<u8>)| {
            (at.0, bytes.chunks(BLOCK).map(|block| block[0]).collect())
        };
        merge(&locks).into_iter().map(describe).collect()
    }

    #[test]
    fn a_write_covers_only_new_locks_and_their_inodes() {
        let expected = [(2, vec![2, 0, 4, 0, 6]), (9, vec![9]), (13, vec![13, 0, 15])];
        assert_eq!(merged([2, 4, 6, 9, 13, 15]), expected);
        let lengths: Vec<_> = merged((1..=65).map(|n| 2 * n)).iter().map(|w| w.1.len()).collect();
        assert_eq!(lengths, [127, 1]);
    }
}
