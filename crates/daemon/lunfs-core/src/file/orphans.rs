//! Freeing and adopting orphans.
//!
//! An orphan is unreferenced but still allocated: a deleted file that is open or not yet emptied, a
//! freed run in a group that another host held, or a layer awaiting a merge. Each host has its own
//! orphan list, a directory in its journal's group.
//!
//! Invariants:
//! - An orphan is listed by the transaction that drops its last reference and unlisted by the one
//!   that frees it, so a crash leaks nothing (R12).
//! - A file's lock is durably marked deleted before its inode is freed, so a stale reference finds
//!   no file at that address.
//! - A recovering host moves the dead host's orphans to its own list before it frees them.

use std::collections::BTreeSet;
use std::ops::Bound;

use futures_util::future::join_all;
use lunfs_format::{
    BlockNo, Content, FileKind, Heartbeat, HeartbeatState, Inode, JOURNAL_ORPHANS, LockMode,
    MapEntry, SlotNo, Tree, Version,
};

use super::Files;
use crate::error::{Error, Kind, Result};
use crate::lifecycle::upcall;
use crate::lock::state::deleted;
use crate::lock::table::{LockId, LockKind, WriteGuard};
use crate::store::allocate::Purpose;
use crate::store::load::HeldTree;
use crate::store::orphan::Orphan;
use crate::store::tree;
use crate::types::FileId;

/// Entries processed per step.
const BATCH: usize = 32;
/// Runs freed per step: as many as one entry may have.
const RUNS_MAX: usize = lunfs_format::EXTENT_BLOCKS as usize;

impl Files {
    /// Reads a batch of an orphan list. The caller holds the list's guard.
    pub(super) async fn orphans_in(
        &self,
        directory: FileId,
        after: Option<&Orphan>,
    ) -> Result<Vec<Orphan>> {
        let Content::Tree(tree) = self.inodes.current(directory).content else {
            return Ok(Vec::new());
        };
        let store = HeldTree { store: &self.store, id: directory };
        let key = after.map(Orphan::key);
        let from = key.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let found = tree::scan(&store, &tree, from, BATCH).await?;
        found
            .iter()
            .map(|(key, _)| {
                Orphan::from_key(key).ok_or_else(|| {
                    Error::damaged(directory.addr, "invalid entry in an orphan list")
                })
            })
            .collect()
    }

    /// Moves the orphans of a recovered slot to this host's list while the slot stays free. Orphans
    /// listed by a new host in that slot may be open, and only that host may free them.
    async fn move_orphans(&self, directory: FileId, slot: SlotNo, incarnation: u64) -> Result<u64> {
        let mut adopted = 0;
        let is_still_free = async || {
            let heartbeat = self.members.region.heartbeat(&self.device, slot).await?;
            Ok::<_, Error>(
                heartbeat.state == HeartbeatState::Free && heartbeat.incarnation.0 == incarnation,
            )
        };
        // Check before acquiring, too: the slot may have been reused long ago, and its new host
        // needs this lock whenever it frees something.
        while is_still_free().await? {
            let _guard = self.locks.acquire(LockId::from(directory)).await?;
            // A host that joins after this check cannot list an orphan until the lock is released.
            if !is_still_free().await? {
                break;
            }
            let batch = self.orphans_in(directory, None).await?;
            if batch.is_empty() {
                break;
            }
            let mut tx = self.store.begin(4 * batch.len() as u64, Purpose::Metadata).await?;
            for orphan in &batch {
                tx.unlist_orphan(directory.addr, *orphan);
                tx.list_orphan(*orphan);
            }
            tx.finish().await?;
            adopted += batch.len() as u64;
        }
        Ok(adopted)
    }

    /// Frees all orphans of this host that are not open on any host.
    pub(crate) async fn reap_orphans(&self) -> Result<()> {
        let _reaping = self.store.reaping.lock().await;
        let own = self.store.orphan_list();
        let mut after: Option<Orphan> = None;
        loop {
            let batch = {
                let _guard = self.locks.acquire(LockId::from(own)).await?;
                self.orphans_in(own, after.as_ref()).await?
            };
            let Some(last) = batch.last() else { return Ok(()) };
            after = Some(*last);
            let closed = self.query_closed(&batch).await?;
            // Files are freed together, so that they share their flushes.
            let files = closed.into_iter().map(|id| self.free_orphan(Orphan::File(id)));
            join_all(files).await.into_iter().collect::<Result<()>>()?;
            self.acquire_groups_of(&batch).await?;
            for run in batch.into_iter().filter(|orphan| matches!(orphan, Orphan::Run { .. })) {
                self.free_orphan(run).await?;
            }
            if self.lifecycle.is_closing() {
                return Ok(());
            }
        }
    }

    /// Acquires the free groups of the listed runs together, if they lie in several.
    async fn acquire_groups_of(&self, orphans: &[Orphan]) -> Result<()> {
        let group = |orphan: &Orphan| match orphan {
            Orphan::Run { start, .. } => self.members.geometry().group_of(*start),
            Orphan::File(_) | Orphan::Layer(_) => None,
        };
        let groups: BTreeSet<u64> = orphans.iter().filter_map(group).collect();
        if groups.len() < 2 || self.lifecycle.is_closing() {
            return Ok(());
        }
        self.store.acquire_for_freeing(groups).await
    }

    /// Frees a run or a closed file, unless unmount has begun. Fails only after a self-fence.
    async fn free_orphan(&self, orphan: Orphan) -> Result<()> {
        let freed = match orphan {
            _ if self.lifecycle.is_closing() => Ok(()),
            Orphan::File(id) => self.reap(id).await,
            Orphan::Run { start, len } => self.free_orphan_run(start, len).await,
            Orphan::Layer(_) => Ok(()),
        };
        match freed {
            Err(e) if e.kind == Kind::Stopped => return Err(e),
            // It stays listed and must not hold up the remaining orphans.
            Err(e) => tracing::warn!(event = "reap", ?orphan, error = %e, "cannot free"),
            Ok(()) => {}
        }
        Ok(())
    }

    /// Returns the files among `orphans` that no host has open. Queries the other hosts.
    async fn query_closed(&self, orphans: &[Orphan]) -> Result<Vec<FileId>> {
        let mut files = Vec::new();
        for orphan in orphans {
            match *orphan {
                // The last close frees it, even if it was deleted by a host that has since died.
                Orphan::File(id) if self.inodes.is_open(id) => {
                    self.inodes.state(id).unlinked.set(true);
                }
                Orphan::File(id) if !self.is_deferred(id) => files.push(id),
                _ => {}
            }
        }
        if files.is_empty() { Ok(files) } else { self.query_closed_elsewhere(&files).await }
    }

    /// Frees a listed run, acquiring its group from another host if necessary.
    async fn free_orphan_run(&self, start: BlockNo, len: u64) -> Result<()> {
        let Some(index) = self.members.geometry().group_of(start) else {
            let own = self.store.orphan_list().addr;
            return Err(Error::damaged(own, format!("orphan run at {start} is in no group")));
        };
        let addr = self.members.geometry().group_start(index);
        // Waiting for a group that this host already holds could deadlock: a write with a
        // reservation in it may need another of its blocks for write-back.
        if self.locks.table.get(addr).is_none_or(|entry| entry.held().is_none()) {
            drop(self.locks.acquire(LockId { addr, birth: 0, kind: LockKind::Group }).await?);
        }
        let mut tx = self.store.begin(8, Purpose::Metadata).await?;
        let orphan = Orphan::Run { start, len };
        tx.unlist_orphan(self.store.orphan_list().addr, orphan);
        tx.free_run(start, len);
        let result = tx.finish().await;
        self.ignore_if_unlisted(orphan, result).await
    }

    /// Starts freeing a deleted file unless this host has it open.
    pub(crate) fn reap_if_closed(&self, id: FileId) {
        let state = self.inodes.state(id);
        if state.handles.is_open() || !state.unlinked.get() {
            return;
        }
        state.unlinked.set(false);
        self.spawn_reap(id);
    }

    /// Frees a deleted file unless any host has it open.
    pub(super) async fn reap_or_log(&self, id: FileId) {
        if let Err(e) = self.reap_if_closed_everywhere(id).await
            && e.kind != Kind::Stopped
        {
            // It stays listed; the next mount of this slot tries again.
            tracing::warn!(event = "reap", file = %id.addr, error = %e, "cannot free file");
        }
    }

    async fn reap_if_closed_everywhere(&self, id: FileId) -> Result<()> {
        let closed = self.query_closed(&[Orphan::File(id)]).await?;
        if closed.is_empty() { Ok(()) } else { self.reap(id).await }
    }

    /// Frees a file without links, or as much of it as damage permits.
    async fn reap(&self, id: FileId) -> Result<()> {
        match self.free_file(id).await {
            Err(e) if e.kind == Kind::Corrupt => Box::pin(self.abandon_if_damaged(id, e)).await,
            freed => freed,
        }
    }

    /// Frees the contents, the attributes, then the inode itself.
    async fn free_file(&self, id: FileId) -> Result<()> {
        match upcall(&self.layers).release_layers(id).await {
            // The disk is already freed, or another task just released its layers. Acquiring the
            // lock below distinguishes the two.
            Err(e) if e.kind == Kind::Stale => {}
            other => other?,
        }
        match upcall(&self.layers).release_backing(id).await {
            Err(e) if e.kind == Kind::Stale => {}
            other => other?,
        }
        let guard = match self.locks.acquire(LockId::from(id)).await {
            Ok(guard) => guard,
            Err(e) if e.kind == Kind::Stale => return self.free_inode(id).await,
            Err(e) => return Err(e),
        };
        let inode = self.store.cached_inode(id.addr);
        if let Some(top) = inode.top {
            let error = Error::damaged(id.addr, "an orphaned disk still has a top layer");
            return Err(self.locks.blame_lock(top, error));
        }
        if inode.layer.names > 0 || inode.layer.children > 0 {
            return Err(Error::damaged(id.addr, "an orphaned layer is still referenced"));
        }
        if inode.nlink > 0 {
            return Err(Error::damaged(id.addr, "an orphaned file still has links"));
        }
        if let Some(state) = self.inodes.states.borrow().get(&id) {
            // Discard pending changes only now that the file is known to be unreferenced.
            state.discard_changes();
        }
        self.inodes.free_flush_log(&guard).await?;
        let mut report = self.report_freeing(inode.blocks);
        let mut began = self.device.now();
        while self.free_leaves(id).await? || self.free_batch(id).await? {
            report.note_left(self.store.cached_inode_ref(id.addr).blocks);
            if self.lifecycle.is_closing() {
                return Ok(());
            }
            self.device.pace_freeing(began).await;
            began = self.device.now();
        }
        self.mark_deleted(&guard, id).await?;
        drop(guard);
        self.free_inode(id).await?;
        report.complete();
        Ok(())
    }

    /// Frees many leaves of a large file. One file does so at a time, which bounds the memory.
    async fn free_leaves(&self, id: FileId) -> Result<bool> {
        if !self.data.is_freed_by_leaves(id) {
            return Ok(false);
        }
        let _turn = self.freeing.turn.lock().await;
        Box::pin(self.data.free_last_leaves(id, 0)).await
    }

    /// Frees one batch of a deleted file's contents or xattrs. Returns `false` if none was left.
    async fn free_batch(&self, id: FileId) -> Result<bool> {
        let mut inode = self.inodes.current(id);
        let mut tx = self.store.begin(RUNS_MAX as u64 + 8, Purpose::Metadata).await?;
        let tree = match std::mem::replace(&mut inode.content, Content::Empty) {
            Content::Tree(tree) => tree,
            Content::Empty | Content::Bytes(_) => Tree::Empty,
        };
        if tree == Tree::Empty {
            if inode.xattrs == Tree::Empty {
                return Ok(false);
            }
            for _ in 0..BATCH {
                let last = {
                    let store = tx.tree(id.addr);
                    tree::last(&store, &inode.xattrs, None).await?
                };
                let Some((key, _)) = last else { break };
                let mut store = tx.tree(id.addr);
                tree::remove(&mut store, &mut inode.xattrs, 0, &key).await?;
            }
        } else {
            let (mut tree, mut runs) = (tree, 0);
            for _ in 0..BATCH {
                // Read through the transaction, which may already have changed nodes.
                let last = {
                    let store = tx.tree(id.addr);
                    tree::last(&store, &tree, None).await?
                };
                let Some((key, value)) = last else { break };
                if matches!(inode.kind, FileKind::File | FileKind::Layer) {
                    let damaged = |e| Error::damaged(id.addr, format!("invalid map entry: {e}"));
                    let entry = MapEntry::decode(&value).map_err(damaged)?;
                    // Each run may lie in another group.
                    runs += entry.runs.len();
                    if runs > RUNS_MAX {
                        break;
                    }
                    entry.runs.iter().for_each(|run| tx.free_run(run.start, run.len));
                    inode.blocks = inode.blocks.saturating_sub(entry.blocks());
                }
                let mut store = tx.tree(id.addr);
                tree::remove(&mut store, &mut tree, 0, &key).await?;
                inode.blocks = inode.blocks.saturating_add_signed(store.nodes);
            }
            inode.content = Content::Tree(tree);
        }
        // Equivalent mutation (before the statement above): that statement does not use the size.
        inode.shrink_to(0);
        tx.put_inode(id.addr, inode);
        tx.finish().await?;
        Ok(true)
    }

    /// Marks the inode deleted, then its lock. Afterwards no host can acquire the lock.
    async fn mark_deleted(&self, guard: &WriteGuard, id: FileId) -> Result<()> {
        let mut tx = self.store.begin(2, Purpose::Metadata).await?;
        let old = self.inodes.current(id);
        let inode = Inode {
            kind: FileKind::Deleted,
            nlink: 0,
            size: 0,
            blocks: 0,
            layer: lunfs_format::Layer::default(),
            content: Content::Empty,
            xattrs: Tree::Empty,
            version: Version::default(),
            ..old
        };
        tx.put_inode(id.addr, inode);
        tx.finish().await?;
        self.store.journal().commit(&self.device).await?;
        self.store.journal().checkpoint_locks(&self.device, &[id.addr].into()).await?;
        // A crash before the next write leaves a stale lock over a deleted inode, which
        // `free_inode` completes. The blocks may be reused only once both are marked.
        let Some(lock) = guard.entry.held() else { return Ok(()) };
        self.locks.swap_held(id.addr, &lock, &deleted(&lock, self.device.nonce())).await?;
        guard.entry.set_held(None);
        self.store.cache.borrow_mut().forget_lock(id.addr);
        // Equivalent mutation (delete `self): an unheld entry protects nothing and is trimmed.
        self.locks.table.forget(id.addr);
        self.chains.invalidate_chain(id.addr);
        self.inodes.states.borrow_mut().remove(&id);
        Ok(())
    }

    /// Frees the blocks of an inode that is marked deleted.
    async fn free_inode(&self, id: FileId) -> Result<()> {
        let (lock, _) = self.locks.read_inode_lock(id.addr).await?;
        // Without a matching lock, the blocks have already been freed and reused.
        let Some(lock) = lock.filter(|l| l.generation.birth == id.birth) else { return Ok(()) };
        if lock.mode != LockMode::Deleted {
            // The holder died between marking the inode and the lock. No host acquires a deleted
            // inode, so the lock has no live holder. A crash after this write leaves the orphan
            // listed.
            self.locks.swap_lock(id.addr, &lock, &deleted(&lock, self.device.nonce())).await?;
        }
        let mut tx = self.store.begin(8, Purpose::Metadata).await?;
        tx.unlist_orphan(self.store.orphan_list().addr, Orphan::File(id));
        tx.free_inode(id.addr);
        let result = tx.finish().await;
        self.ignore_if_unlisted(Orphan::File(id), result).await
    }

    /// Ignores a failure to free an orphan that is no longer listed. Unlisting and freeing are one
    /// transaction, so it was freed concurrently, and its reused blocks may appear corrupt.
    pub(super) async fn ignore_if_unlisted(
        &self,
        orphan: Orphan,
        result: Result<()>,
    ) -> Result<()> {
        let Err(error) = result else { return Ok(()) };
        if error.kind == Kind::Stopped {
            return Err(error);
        }
        let own = self.store.orphan_list();
        let _guard = self.locks.acquire(LockId::from(own)).await?;
        let Content::Tree(listed) = self.inodes.current(own).content else { return Ok(()) };
        let store = HeldTree { store: &self.store, id: own };
        let is_listed = tree::get(&store, &listed, &orphan.key()).await?.is_some();
        if is_listed { Err(error) } else { Ok(()) }
    }

    /// Adopts the orphans of all free slots. Their hosts left or were recovered before freeing
    /// everything, and the slots may never be used again.
    pub(crate) async fn adopt_orphans_of_free_slots(&self) -> Result<()> {
        let seen = self.members.region.scan_first(&self.device, self.members.slots_to_scan());
        for heartbeat in seen.await?.into_iter().filter_map(|seen| seen.heartbeat) {
            match self.adopt_if_free(&heartbeat).await {
                Err(e) if e.kind == Kind::Stopped => return Err(e),
                // One damaged journal must not hold up the other slots.
                Err(e) => {
                    let slot = heartbeat.slot.0;
                    tracing::warn!(event = "adopt", slot, error = %e, "cannot adopt orphans");
                }
                Ok(()) => {}
            }
        }
        Ok(())
    }

    async fn adopt_if_free(&self, heartbeat: &Heartbeat) -> Result<()> {
        let Some(group) = heartbeat.journal.filter(|_| heartbeat.state == HeartbeatState::Free)
        else {
            return Ok(());
        };
        if !self.members.is_journal_of(group, heartbeat.slot).await? {
            return Ok(());
        }
        // This unlocked read is only a hint; adoption rereads the list under its lock.
        let at = group.plus(JOURNAL_ORPHANS);
        let (_, block) = self.locks.read_lock(at).await?;
        let inode = Inode::decode(&block, self.sb.volume, at.plus(1));
        if inode.is_ok_and(|inode| inode.size > 0) {
            self.adopt_orphans(group, heartbeat.slot, heartbeat.incarnation.0).await?;
        }
        Ok(())
    }

    /// Adopts and frees the orphans that `incarnation` left in the journal group of `slot`.
    pub(crate) async fn adopt_orphans(
        &self,
        group: BlockNo,
        slot: SlotNo,
        incarnation: u64,
    ) -> Result<()> {
        // A host that died while joining may name a group that another host then took. The orphans
        // there may be open, or the list may be this host's own.
        if !self.members.is_journal_of(group, slot).await? {
            return Ok(());
        }
        if let Some(directory) = self.orphan_list_in(group).await?
            // Equivalent mutation (> with >=): one more pass does no harm.
            && self.move_orphans(directory, slot, incarnation).await? > 0
        {
            self.reap_orphans().await?;
        }
        Ok(())
    }

    /// The orphan list in a journal's group, if it was ever initialised.
    pub(crate) async fn orphan_list_in(&self, group: BlockNo) -> Result<Option<FileId>> {
        let addr = group.plus(JOURNAL_ORPHANS);
        let (lock, _) = self.locks.read_inode_lock(addr).await?;
        Ok(lock.map(|l| FileId { addr, birth: l.generation.birth }))
    }
}
