//! Per-extent locks of one file. Aligned writes to an allocated run share the extent; allocation
//! and read-modify-write are exclusive.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};

/// Table size at which idle locks are pruned.
const PRUNE_AT: usize = 256;

/// The locks by extent number.
#[derive(Default)]
pub struct ExtentGuards(RefCell<BTreeMap<u64, Arc<RwLock<()>>>>);

/// Permission to write to an extent.
pub enum ExtentGuard {
    /// Allows writing whole blocks of the existing run.
    Shared { _guard: OwnedRwLockReadGuard<()> },
    /// Also allows allocation, relocation and read-modify-write.
    Exclusive(OwnedRwLockWriteGuard<()>),
}

impl ExtentGuards {
    fn of(&self, index: u64) -> Arc<RwLock<()>> {
        let mut locks = self.0.borrow_mut();
        if locks.len() >= PRUNE_AT {
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        }
        locks.entry(index).or_default().clone()
    }

    pub async fn shared(&self, index: u64) -> ExtentGuard {
        ExtentGuard::Shared { _guard: self.of(index).read_owned().await }
    }

    pub async fn exclusive(&self, index: u64) -> ExtentGuard {
        ExtentGuard::Exclusive(self.of(index).write_owned().await)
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
        assert_eq!(guards.0.borrow().len(), PRUNE_AT);
        assert!(Arc::ptr_eq(&used, &guards.of(0)));
        assert_eq!(guards.0.borrow().len(), 1);
    }
}
