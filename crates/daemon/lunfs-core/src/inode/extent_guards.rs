//! Per-extent locks of one file. Aligned writes to an allocated run share the extent; allocation
//! and read-modify-write are exclusive.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};

use super::map::extent_bytes;
use crate::map_cache::MapCaches;

/// Table size at which idle locks are pruned.
const PRUNE_AT: usize = 256;

/// The locks by extent number.
#[derive(Default)]
pub struct ExtentGuards {
    locks: RefCell<BTreeMap<u64, Arc<RwLock<()>>>>,
    /// Recalled by exclusive guards.
    pub(crate) map_caches: MapCaches,
}

/// Permission to write to an extent.
pub enum ExtentGuard {
    /// Allows writing whole blocks of the existing run.
    Shared { _guard: OwnedRwLockReadGuard<()> },
    /// Also allows allocation, relocation and read-modify-write.
    Exclusive(OwnedRwLockWriteGuard<()>),
}

impl ExtentGuards {
    fn of(&self, index: u64) -> Arc<RwLock<()>> {
        let mut locks = self.locks.borrow_mut();
        if locks.len() >= PRUNE_AT {
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        }
        locks.entry(index).or_default().clone()
    }

    pub async fn shared(&self, index: u64) -> ExtentGuard {
        ExtentGuard::Shared { _guard: self.of(index).read_owned().await }
    }

    pub async fn exclusive(&self, index: u64) -> ExtentGuard {
        let guard = self.of(index).write_owned().await;
        self.map_caches.forget(index);
        self.map_caches.drain_writes(&extent_bytes(index)).await;
        ExtentGuard::Exclusive(guard)
    }

    /// Whether a task has or awaits the exclusive guard.
    pub fn is_excluded(&self, index: u64) -> bool {
        self.locks.borrow().get(&index).is_some_and(|lock| lock.try_read().is_err())
    }
}

impl ExtentGuard {
    /// Downgrades to a shared guard.
    pub fn share(self) -> ExtentGuard {
        match self {
            ExtentGuard::Exclusive(guard) => ExtentGuard::Shared { _guard: guard.downgrade() },
            ExtentGuard::Shared { .. } => self,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_table_keeps_only_the_locks_in_use() {
        let guards = ExtentGuards::default();
        let used = guards.of(0);
        (1..PRUNE_AT as u64).for_each(|index| drop(guards.of(index)));
        assert_eq!(guards.locks.borrow().len(), PRUNE_AT);
        assert!(Arc::ptr_eq(&used, &guards.of(0)));
        assert_eq!(guards.locks.borrow().len(), 1);
    }
}
