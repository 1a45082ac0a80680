//! Turns the pending changes of an inode into transactions.
//!
//! R10: a map entry enters a transaction only after its data was written and a flush that began
//! later has completed.
//!
//! `write_back` leaves nothing pending, and flushes under the file's write guard. For `fsync` and
//! in the background, `write_back_earlier` flushes first and takes the guard only to log, so that a
//! guest's I/O continues during both the flush and the record. With `Recall::Nothing`, I/O from map
//! caches continues throughout, unless blocks are freed.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use lunfs_format::{BlockNo, Content, Inode, LockObject, Tree};

use super::Inodes;
use super::map::{EXTENT, store_entry};
use super::pending_extent::{Loggable, PendingExtent};
use super::state::{InodeState, WriteBackLimits};
use crate::error::{Error, Kind, Result};
use crate::lock::table::{LockId, WriteGuard};
use crate::map_cache::Recall;
use crate::store::allocate::Purpose;
use crate::store::tree;
use crate::types::FileId;

/// Journal images reserved per pending extent. If each changes a separate tree path, fewer extents
/// fit a transaction.
const IMAGES_PER_EXTENT: u64 = 3;
/// A file with a loan and more pending extents than this skips so many periodic write-backs.
const SCATTERED_EXTENTS: usize = 256;
const POSTPONED_MAX: u32 = 10;

impl Inodes {
    /// Waits for a flush later than the first `flush_epoch` flushes. Concurrent callers share one.
    pub(crate) async fn flush_data(&self, flush_epoch: u64) -> Result<()> {
        let _flushing = self.flushing.lock().await;
        self.device.flush_after(flush_epoch).await
    }

    /// Writes back the pending changes of a file.
    pub(crate) async fn write_back_id(&self, id: FileId) -> Result<()> {
        match self.lock_if_dirty(id, Recall::KeepMap).await? {
            Some(guard) => self.write_back(&guard).await,
            None => Ok(()),
        }
    }

    /// Writes back the changes of a file that are pending now. Later writes may stay pending.
    /// Unless its map caches are recalled, the file may stay dirty, and its times change once more.
    pub(crate) async fn write_back_earlier(&self, id: FileId, recall: Recall) -> Result<()> {
        match self.flush_and_lock(id, recall).await? {
            Some(guard) => self.write_back_flushed(&guard).await,
            None => Ok(()),
        }
    }

    /// The pending extents of a file above which a write waits for write-back.
    pub(crate) fn pending_max(&self) -> usize {
        self.write_back_limits.get().pending.min(self.store.pending_extents_max())
    }

    /// Starts a write-back in the background if half of the limit of pending extents is reached.
    pub(crate) fn start_write_back_if_due(&self, state: &Rc<InodeState>) {
        let is_due = state.pending_extents() > self.pending_max() / 2;
        if !is_due || state.has_background_write_back.replace(true) {
            return;
        }
        let state = Rc::clone(state);
        self.lifecycle.spawn(&self.weak, |inodes| async move {
            // The periodic write-back, or the write that reaches the limit, reports any failure.
            let _ = inodes.write_back_earlier(state.id, Recall::Nothing).await;
            state.has_background_write_back.set(false);
        });
    }

    /// Flushes the data of a file's pending extents, then locks it if it has pending changes.
    async fn flush_and_lock(&self, id: FileId, recall: Recall) -> Result<Option<WriteGuard>> {
        let state = self.states.borrow().get(&id).cloned();
        if let Some(state) = state.as_ref().filter(|state| state.loan().is_some())
            && let Some(_guard) = self.locks.shared_if_held(id.into()).await
        {
            self.take_changes(state).await?;
        }
        let mapped = state.and_then(|state| state.mapped.get());
        if let Some(flush_epoch) = mapped.filter(|epoch| !self.device.is_flushed_after(*epoch)) {
            self.flush_data(flush_epoch).await?;
        }
        let guard = self.lock_if_dirty(id, recall).await?;
        if let Some(guard) = guard.as_ref().filter(|_| self.state(id).frees_runs()) {
            // R19: a read in flight may still use the runs that an extent has left.
            guard.entry.map_caches.recall(Recall::KeepMap).await;
        }
        Ok(guard)
    }

    /// Logs what the last flush covers. If later changes cannot stay behind, it flushes them too.
    async fn write_back_flushed(&self, guard: &WriteGuard) -> Result<()> {
        let state = self.state(FileId { addr: guard.entry.addr, birth: guard.entry.birth });
        let flushed = self.device.flushes_ended();
        let is_separable =
            |extent: &PendingExtent| extent.loggable(flushed) != Loggable::NeedsFlush;
        let has_separable = (state.pending.borrow().as_ref())
            .is_some_and(|p| !p.extents.is_empty() && p.extents.values().all(is_separable));
        // A new size or form of the contents is valid only together with all extents.
        if !has_separable || !self.is_logged_but_for_times(&state) {
            return self.write_back(guard).await;
        }
        self.collect_cached_writes(&state);
        Box::pin(self.log_flushed(&state, flushed)).await
    }

    /// Locks a file if it has pending changes.
    async fn lock_if_dirty(&self, id: FileId, recall: Recall) -> Result<Option<WriteGuard>> {
        if !self.states.borrow().get(&id).is_some_and(|i| i.is_dirty()) {
            return Ok(None);
        }
        self.locks.acquire_recalling(LockId::from(id), recall).await.map(Some)
    }

    /// Flushes a file's data, then logs its pending changes in one or more transactions.
    pub(crate) async fn write_back(&self, guard: &WriteGuard) -> Result<()> {
        let id = FileId { addr: guard.entry.addr, birth: guard.entry.birth };
        let Some(state) = self.states.borrow().get(&id).cloned() else { return Ok(()) };
        // Boxed: most callers have nothing to write back, and would carry this future.
        if state.is_dirty() { Box::pin(self.write_back_pending(&state)).await } else { Ok(()) }
    }

    async fn write_back_pending(&self, state: &InodeState) -> Result<()> {
        self.take_changes(state).await?;
        self.collect_cached_writes(state);
        if let Some(flush_epoch) = self.epoch_to_flush(state) {
            // R10: a crash before this flush completes may lose the data, but no record references
            // it yet.
            // Equivalent mutation (ignore the error): the host has self-fenced; no record follows.
            self.flush_data(flush_epoch).await?;
        }
        self.log_flushed(state, self.device.flushes_ended()).await
    }

    /// The flush epoch of the newest data that the pending changes expose.
    fn epoch_to_flush(&self, state: &InodeState) -> Option<u64> {
        let pending = state.pending.borrow();
        let pending = pending.as_ref()?;
        // Growth within a block creates no pending extent, but the zeroes or data must be durable
        // before the new size, or a crash exposes stale bytes.
        let grows = pending.inode.size > self.store.cached_inode_ref(state.id.addr).size;
        let below = state.written.get().filter(|_| grows);
        pending.extents.values().map(|extent| extent.flush_epoch).max().max(below)
    }

    /// Logs the inode, and the extents as far as the flush numbered `flushed` covers them.
    async fn log_flushed(&self, state: &InodeState, flushed: u64) -> Result<()> {
        while self.write_back_batch(state, flushed).await? {
            if self.write_back_limits.get().commit_each {
                self.store.journal().commit(&self.device).await?;
            }
        }
        Ok(())
    }

    /// Sets the limits. Small ones let tests reach states between transactions that otherwise need
    /// large files or a full journal.
    pub fn limit_write_back(&self, limits: WriteBackLimits) {
        self.write_back_limits.set(limits);
    }

    /// Logs one batch of extents; the last batch carries the final inode. Returns whether more
    /// remain.
    async fn write_back_batch(&self, state: &InodeState, flushed: u64) -> Result<bool> {
        let extents = {
            let mut pending = state.pending.borrow_mut();
            let Some(p) = pending.as_mut() else { return Ok(false) };
            let shrinks = p.inode.size < self.store.cached_inode_ref(state.id.addr).size;
            let keys = loggable_indices(&p.extents, flushed);
            let max = self.write_back_limits.get().per_transaction;
            // A file shrinks from its end.
            let keys: Vec<u64> =
                if shrinks { keys.rev().take(max).collect() } else { keys.take(max).collect() };
            keys.iter().filter_map(|k| Some((*k, p.extents.remove(k)?))).collect()
        };
        match self.log_extents(state, extents, flushed).await {
            Ok(more) => Ok(more),
            Err((extents, e)) => {
                // Unlogged extents stay pending and keep their reservations.
                put_back(state, extents);
                Err(e)
            }
        }
    }

    /// Logs as many of `extents` as fit one transaction. Returns whether more remain.
    async fn log_extents(
        &self,
        state: &InodeState,
        mut extents: Vec<(u64, PendingExtent)>,
        flushed: u64,
    ) -> std::result::Result<bool, (Vec<(u64, PendingExtent)>, Error)> {
        let lock = state.id.addr;
        // The first extent is logged in any case, and each of its runs may lie in another group.
        let runs = extents.first().map_or(0, |(_, extent)| extent.changed_runs().count());
        let images = IMAGES_PER_EXTENT * extents.len() as u64 + 8 + runs.saturating_sub(2) as u64;
        let mut tx = match self.store.begin(images, Purpose::Metadata).await {
            Ok(tx) => tx,
            Err(e) => return Err((extents, e)),
        };
        if extents.is_empty() && self.has_only_new_times_guarded(state) {
            tx.set_not_needed();
        }
        let mut map = match state.pending.borrow().as_ref().map(|p| p.inode.content.clone()) {
            Some(Content::Tree(map)) => map,
            Some(Content::Empty | Content::Bytes(_)) | None => Tree::Empty,
        };
        let mut nodes = 0;
        let mut logged = 0;
        let mut headers = BTreeSet::new();
        let mut newest = Vec::new();
        for (index, extent) in &extents {
            let runs = extent.changed_runs();
            headers.extend(runs.filter_map(|start| self.members.geometry().group_of(start)));
            // Distant entries of a large map each change a separate path.
            let worst = headers.len() as u64 + tree::NODES_TOUCHED_MAX as u64;
            if logged > 0 && !tx.has_room(worst) {
                break;
            }
            let mut store = tx.tree(lock);
            let (entry, rest) = extent.split(flushed);
            newest.extend(rest.map(|rest| (*index, rest)));
            let done = store_entry(&mut store, &mut map, *index, &entry).await;
            nodes += store.nodes;
            if let Err(e) = done {
                return Err((extents, e));
            }
            logged += 1;
        }
        put_back(state, extents.split_off(logged));
        let blocks = nodes + extents.iter().map(|(_, extent)| extent.growth()).sum::<i64>();
        let (inode, more) = {
            let pending = state.pending.borrow();
            let p = pending.as_ref().expect("pending until written back");
            let mut inode = Inode::clone(&p.inode);
            if !(extents.is_empty() && matches!(inode.content, Content::Empty | Content::Bytes(_)))
            {
                inode.content = Content::Tree(map);
            }
            inode.blocks = inode.blocks.saturating_add_signed(blocks);
            set_intermediate_size(&self.store.cached_inode(lock), &mut inode, &p.extents);
            (inode, loggable_indices(&p.extents, flushed).next().is_some())
        };
        for run in extents.iter().flat_map(|(_, d)| &d.replaced) {
            tx.free_run(run.start, run.len);
        }
        if let Err(e) = tx.prepare().await {
            return Err((extents, e));
        }
        {
            let mut pending = state.pending.borrow_mut();
            let p = pending.as_mut().expect("pending until written back");
            p.inode.content = inode.content.clone();
            p.inode.blocks = inode.blocks;
        }
        let indices: Vec<u64> = extents.iter().map(|(index, _)| *index).collect();
        let sizes = [self.store.cached_inode_ref(lock).size, inode.size];
        for reserved in extents.into_iter().flat_map(|(_, extent)| extent.reserved) {
            tx.use_reserved(reserved);
        }
        tx.put_inode(lock, inode);
        tx.apply();
        self.note_logged(state, &indices, sizes);
        put_back(state, newest);
        state.pending.borrow_mut().take_if(|p| p.extents.is_empty());
        Ok(more)
    }

    pub(crate) fn wake_write_back(&self) {
        self.dirtied.notify_one();
    }

    /// Writes back every file with pending changes, with space from other hosts if need be.
    pub(crate) async fn write_back_with_space(&self) -> Result<()> {
        self.store.retry_for_space(async || self.write_back_dirty(&[]).await).await
    }

    /// The same, but lets the first writes of a busy guest accumulate in its redo log. Each
    /// write-back logs whole leaves, and scattered writes to a large disk change most of them.
    pub(crate) async fn write_back_periodically(&self) -> Result<()> {
        let postpones = |state: &&Rc<InodeState>| {
            let Some(loan) = state.loan() else { return false };
            let waits = state.pending_extents() > SCATTERED_EXTENTS
                && loan.postponed.get() < POSTPONED_MAX
                && !state.frees_runs();
            loan.postponed.set(if waits { loan.postponed.get() + 1 } else { 0 });
            waits
        };
        let postponed =
            Vec::from_iter(self.states.borrow().values().filter(postpones).map(|state| state.id));
        if !postponed.is_empty() {
            self.wake_write_back();
        }
        self.store.retry_for_space(async || self.write_back_dirty(&postponed).await).await
    }

    /// Writes back all other dirty files, continuing after errors. Returns the first error.
    async fn write_back_dirty(&self, except: &[FileId]) -> Result<()> {
        let is_due = |state: &&Rc<InodeState>| state.is_dirty() && !except.contains(&state.id);
        let dirty =
            Vec::from_iter(self.states.borrow().values().filter(is_due).map(|state| state.id));
        let mut first = Ok(());
        for id in dirty {
            match self.write_back_unless_deleted(id).await {
                Err(e) if e.kind == Kind::Stopped => return Err(e),
                Err(e) => {
                    let what = format!("file {} cannot be written back: {e}", id.addr);
                    first = first.and(Err(Error::new(e.kind, what)));
                }
                Ok(()) => {}
            }
        }
        first
    }

    /// Writes back a file unless it was deleted, which discarded its pending changes.
    async fn write_back_unless_deleted(&self, id: FileId) -> Result<()> {
        match self.flush_and_lock(id, Recall::Nothing).await {
            // Only `Stale` from the file's own lock means deleted; from any other lock it is a
            // failure.
            Err(e) if e.kind == Kind::Stale => Ok(()),
            Err(e) => Err(e),
            Ok(Some(guard)) => self.write_back_flushed(&guard).await,
            Ok(None) => Ok(()),
        }
    }

    /// Writes back the files with reservations in this group. Returns whether all succeeded.
    pub(crate) async fn write_back_group(&self, group: BlockNo) -> Result<bool> {
        let users: Vec<_> = self
            .states
            .borrow()
            .values()
            .filter(|state| state.reserves_in(group))
            .map(|state| state.id)
            .collect();
        let mut all = true;
        for id in users {
            match self.write_back_id(id).await {
                Err(e) if e.kind == Kind::Stopped => return Err(e),
                done => all &= done.is_ok(),
            }
        }
        Ok(all)
    }

    pub(crate) async fn write_back_all(&self, guards: &[WriteGuard]) -> Result<()> {
        for guard in guards {
            if guard.entry.object == LockObject::Inode {
                self.write_back(guard).await?;
            }
        }
        Ok(())
    }
}

/// The extents of which all or a part may be logged, in ascending order.
fn loggable_indices(
    extents: &BTreeMap<u64, PendingExtent>,
    flushed: u64,
) -> impl DoubleEndedIterator<Item = u64> {
    let loggable = extents.iter().filter(move |(_, it)| it.loggable(flushed) != Loggable::Nothing);
    loggable.map(|(index, _)| *index)
}

/// Sets the size for a transaction that leaves the extents in `left` pending.
///
/// A growing size covers only the extents mapped so far: a crash leaves a shorter file, with no
/// holes in written data and no valid blocks beyond EOF. A shrinking size, and `visible`, cover the
/// extents not yet removed: a crash leaves no hole in the remainder.
fn set_intermediate_size(old: &Inode, new: &mut Inode, left: &BTreeMap<u64, PendingExtent>) {
    let (Some((first, _)), Some((last, _))) = (left.first_key_value(), left.last_key_value())
    else {
        return;
    };
    if new.size < old.size {
        new.size = ((last + 1) * EXTENT).clamp(new.size, old.size);
        new.layer.visible = old.layer.visible.min(new.size);
    } else {
        new.size = (first * EXTENT).clamp(old.size, new.size);
    }
}

/// Returns unlogged extents to the pending set.
fn put_back(state: &InodeState, extents: Vec<(u64, PendingExtent)>) {
    if let Some(pending) = state.pending.borrow_mut().as_mut() {
        for (index, extent) in extents {
            pending.extents.entry(index).or_insert(extent);
        }
    }
}
