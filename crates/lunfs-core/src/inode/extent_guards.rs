//! Turns at the extents of one file: its writes go on beside each other, but who decides where
//! an extent lies, or completes one of its grains, is alone with it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};

/// Extents that are remembered before those that nobody writes to are forgotten.
const KNOWN_MAX: usize = 256;

/// The extents of a file that are written to.
#[derive(Default)]
pub struct ExtentGuards(RefCell<BTreeMap<u64, Arc<RwLock<()>>>>);

/// Leave to write to an extent, until it is dropped.
pub enum ExtentGuard {
    /// Whole grains of the run that is there.
    Beside { _guard: OwnedRwLockReadGuard<()> },
    /// Whatever it takes.
    Alone(OwnedRwLockWriteGuard<()>),
}

impl ExtentGuards {
    fn of(&self, index: u64) -> Arc<RwLock<()>> {
        let mut known = self.0.borrow_mut();
        if known.len() >= KNOWN_MAX {
            known.retain(|_, extent_guards| Arc::strong_count(extent_guards) > 1);
        }
        known.entry(index).or_default().clone()
    }

    /// A turn beside others.
    pub async fn shared(&self, index: u64) -> ExtentGuard {
        ExtentGuard::Beside { _guard: self.of(index).read_owned().await }
    }

    /// A turn alone.
    pub async fn exclusive(&self, index: u64) -> ExtentGuard {
        ExtentGuard::Alone(self.of(index).write_owned().await)
    }
}

impl ExtentGuard {
    /// Lets others go on beside this one.
    pub fn share(self) -> ExtentGuard {
        match self {
            ExtentGuard::Alone(guard) => ExtentGuard::Beside { _guard: guard.downgrade() },
            ExtentGuard::Beside { .. } => self,
        }
    }
}
