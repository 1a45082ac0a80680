//! Tells which changes of a file a crash of this host would lose.

use lunfs_format::Inode;

use super::Inodes;
use super::map::EXTENT;
use super::state::InodeState;
use crate::types::FileId;

impl Inodes {
    /// Whether an extent's entry is durable, and a size of at least `end`. Only then does an
    /// overwrite there survive a crash of the daemon without a redo log. The caller holds a guard.
    pub(crate) fn is_committed(&self, state: &InodeState, index: u64, end: u64) -> bool {
        self.locks.assert_guarded(state.id);
        let is_pending =
            state.pending.borrow().as_ref().is_some_and(|p| p.extents.contains_key(&index));
        let record = state.logged.borrow().get(&index).copied().unwrap_or(0);
        !is_pending
            && self.store.journal().is_durable(record)
            && end <= self.store.cached_inode_ref(state.id.addr).size
    }

    /// Notes the extents and the old and new size of the transaction that was just applied.
    pub(crate) fn note_logged(&self, state: &InodeState, extents: &[u64], [old, new]: [u64; 2]) {
        let record = self.store.journal().last_sequence();
        // Once for each record: a write-back may add hundreds of transactions to it.
        if state.last_record.replace(record) != record {
            self.forget_committed(state);
        }
        let resized = (old != new).then_some(old.min(new) / EXTENT);
        let changed = extents.iter().copied().chain(resized);
        state.logged.borrow_mut().extend(changed.map(|index| (index, record)));
    }

    pub(super) fn forget_committed(&self, state: &InodeState) {
        state.logged.borrow_mut().retain(|_, record| !self.store.journal().is_durable(*record));
    }

    /// A flush epoch that covers all acknowledged writes to a file, if there may be any.
    pub(crate) fn last_write_epoch(&self, id: FileId) -> Option<u64> {
        let states = self.states.borrow();
        let state = states.get(&id)?;
        // A direct write may be acknowledged to the guest before it is reported here.
        match state.direct_writes.get() > 0 || state.has_cached_writes.get() {
            true => Some(self.device.flushes_begun()),
            false => state.written.get(),
        }
    }

    /// Whether `fdatasync` may leave the file's pending changes as they are.
    ///
    /// The inode must be newer than the lock's value block. After a crash, other hosts would
    /// otherwise find the version that they know, and keep their cached pages.
    pub(crate) fn has_only_new_times(&self, id: FileId) -> bool {
        // Without the guard, a write-back may have taken extents that it has not logged yet.
        let Some(_guard) = self.locks.try_shared_if_held(id.into()) else { return false };
        self.has_only_new_times_guarded(&self.state(id))
    }

    /// The same for a caller that has a guard of the file.
    pub(crate) fn has_only_new_times_guarded(&self, state: &InodeState) -> bool {
        let at = state.id.addr;
        let version = self.store.cache.borrow().get(at.plus(1)).map(|cached| cached.version);
        let held = self.locks.table.get(at).and_then(|entry| entry.held());
        held.is_some_and(|lock| version > Some(lock.lvb.version))
            && state.pending_extents() == 0
            && self.is_logged_but_for_times(state)
    }

    /// Whether the pending inode differs from the logged one in its times at most.
    pub(crate) fn is_logged_but_for_times(&self, state: &InodeState) -> bool {
        let logged = self.store.cached_inode_ref(state.id.addr);
        let (mtime, ctime) = (logged.mtime, logged.ctime);
        let pending = state.pending.borrow();
        pending.as_ref().is_none_or(|p| Inode { mtime, ctime, ..Inode::clone(&p.inode) } == *logged)
    }

    /// Accounts for the writes from map caches, under the write guard. The file stays dirty while
    /// they go on.
    pub(crate) fn collect_cached_writes(&self, state: &InodeState) {
        if state.has_cached_writes.get() {
            let go_on = state.extent_guards.map_caches.close_idle(self.device.now());
            state.has_cached_writes.set(go_on);
            match go_on {
                true => self.wake_write_back(),
                false => drop(state.loan.take()),
            }
            state.written.set(Some(self.device.flushes_begun()));
            let now = self.device.wall();
            state.change(
                || self.store.cached_inode(state.id.addr),
                |p| (p.inode.mtime, p.inode.ctime) = (now, now),
            );
        }
    }
}
