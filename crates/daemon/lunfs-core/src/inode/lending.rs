//! Takes over the changes of the map cache that has a file's loan (R45).
//!
//! ```text
//!  no loan --a load for a write--> lent --a write-back finds the cache closed and empty--> no loan
//! ```
//!
//! Invariants:
//! - The core takes the change of an extent before it uses that extent's entry, and all changes
//!   before a flush or a write-back. It holds a guard meanwhile, so none arrives within a
//!   write-back.
//! - While a file has a loan, it is dirty, and no other cache has its map.

use std::rc::Rc;
use std::sync::Arc;

use lunfs_format::{Content, MapEntry};

use super::Inodes;
use super::map::lookup_entry;
use super::state::InodeState;
use crate::error::Result;
use crate::map_cache::{ExtentChange, MapCache};
use crate::store::allocate::loan::Loan;
use crate::store::load::HeldTree;
use crate::types::FileId;

impl Inodes {
    /// The file's loan, which is new unless this cache has it. `None`: another cache has it.
    pub(crate) fn lend(&self, state: &InodeState, cache: &Arc<MapCache>) -> Option<Rc<Loan>> {
        assert!(state.has_cached_writes.get(), "a write-back must end the loan");
        if state.loan().is_none() {
            // R13: they would not learn of its writes.
            state.extent_guards.map_caches.clear_others(cache);
            state.loan.replace(Some(self.store.open_loan(cache)));
        }
        state.loan().filter(|_| !state.is_lent_to_other(cache))
    }

    /// The map entry including all completed writes. The caller holds the file's guard.
    pub(crate) async fn current_entry(&self, id: FileId, index: u64) -> Result<MapEntry> {
        let entry = match (self.pending_entry(id, index), &self.current_ref(id).content) {
            (Some(pending), _) => pending,
            (None, Content::Tree(map)) => self.store.validate_entry(
                lookup_entry(&HeldTree { store: &self.store, id }, id, map, index).await?,
            )?,
            (None, Content::Empty | Content::Bytes(_)) => MapEntry::default(),
        };
        Ok(self.renew_entry(id, index, entry))
    }

    pub(crate) fn pending_entry(&self, id: FileId, index: u64) -> Option<MapEntry> {
        let states = self.states.borrow();
        let pending = states.get(&id)?.pending.borrow();
        Some(pending.as_ref()?.extents.get(&index)?.entry.clone())
    }

    /// Brings an entry up to date that the caller has read under the guard that it still holds.
    pub(crate) fn renew_entry(&self, id: FileId, index: u64, entry: MapEntry) -> MapEntry {
        let entry = self.pending_entry(id, index).unwrap_or(entry);
        let Some(state) = self.states.borrow().get(&id).cloned() else { return entry };
        let Some(loan) = state.loan() else { return entry };
        let Some(ExtentChange { runs, written }) = loan.cache.take_change(index) else {
            return entry;
        };
        // R10: the writes have completed, so the next flush covers them.
        let flush_epoch = self.device.flushes_begun();
        let current = || self.store.cached_inode(id.addr);
        state.write_extent(index, entry, flush_epoch, current, |extent| {
            for run in runs {
                extent.add_space(run.first, loan.redeem(run.start, run.len));
            }
            extent.add_blocks(written, flush_epoch);
            extent.entry.clone()
        })
    }

    /// Makes the changes that are queued now pending. The caller holds the file's guard.
    pub(super) async fn take_changes(&self, state: &InodeState) -> Result<()> {
        for index in state.loan().map(|loan| loan.cache.changed_extents()).unwrap_or_default() {
            self.current_entry(state.id, index).await?;
        }
        Ok(())
    }
}
