//! What has no name any more but still has space: deleted files that are open or not yet emptied,
//! freed runs in groups that another host held, and layers that are to be merged.
//!
//! Each host lists its orphans in a directory of its own, inside its journal's group. Invariants:
//! - An orphan is listed by the transaction that takes its last reference, and unlisted by the one
//!   that frees it: a crash leaks nothing (R12).
//! - A deleted file's lock becomes void, durably, before its inode's blocks are free: whoever
//!   still knows its address finds no file there.
//! - Orphans of a dead host are moved to the recoverer's own list, then treated as its own.

use std::ops::Bound;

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

/// Entries treated in one step.
const BATCH: usize = 32;

impl Files {
    /// Entries of an orphan directory whose guard the caller has.
    async fn orphans_in(&self, directory: FileId, after: Option<&Orphan>) -> Result<Vec<Orphan>> {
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
                Orphan::of_key(key).ok_or_else(|| {
                    Error::damaged(directory.addr, "an orphan directory with an unknown entry")
                })
            })
            .collect()
    }

    /// Moves the orphans of a recovered slot to our own list, as long as nobody lives in that slot:
    /// what a new host lists there may be open, and is its own to free.
    async fn adopt_orphans(
        &self,
        directory: FileId,
        slot: SlotNo,
        incarnation: u64,
    ) -> Result<u64> {
        let mut adopted = 0;
        let is_left = async || {
            let heartbeat = self.members.region.heartbeat(&self.device, slot).await?;
            Ok::<_, Error>(
                heartbeat.state == HeartbeatState::Free && heartbeat.incarnation.0 == incarnation,
            )
        };
        // It may be long since somebody saw that the slot is free. Whoever lives there by now needs
        // that lock for all that it gives up.
        while is_left().await? {
            let _guard = self.locks.acquire(LockId::from(directory)).await?;
            // A host that joins after this look cannot list anything before we let go of the lock.
            if !is_left().await? {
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

    /// Frees all our orphans that nobody has open here.
    pub(crate) async fn reap_orphans(&self) -> Result<()> {
        let _alone = self.store.reaping.lock().await;
        let own = self.store.orphan_list();
        let mut after: Option<Orphan> = None;
        loop {
            let batch = {
                let _guard = self.locks.acquire(LockId::from(own)).await?;
                self.orphans_in(own, after.as_ref()).await?
            };
            let Some(last) = batch.last() else { return Ok(()) };
            after = Some(*last);
            let closed = self.closed_of(&batch).await?;
            for orphan in batch {
                if self.lifecycle.is_closing() {
                    return Ok(());
                }
                let freed = match orphan {
                    Orphan::File(id) if closed.contains(&id) => self.reap(id).await,
                    Orphan::File(_) => Ok(()),
                    Orphan::Run { start, len } => self.free_listed(start, len).await,
                    Orphan::Layer(_) => Ok(()),
                };
                match freed {
                    Err(e) if e.kind == Kind::Stopped => return Err(e),
                    // One that cannot be freed stays listed and keeps no other one.
                    Err(e) => tracing::warn!(event = "reap", ?orphan, error = %e, "it stays"),
                    Ok(()) => {}
                }
            }
        }
    }

    /// The files of a list that nobody has open, here or on another host.
    async fn closed_of(&self, orphans: &[Orphan]) -> Result<Vec<FileId>> {
        let mut files = Vec::new();
        for orphan in orphans {
            match *orphan {
                // The last close frees it, also where another host has deleted it and died.
                Orphan::File(id) if self.inodes.is_open(id) => {
                    self.inodes.state(id).unlinked.set(true)
                }
                Orphan::File(id) if !self.is_kept_for_others(id) => files.push(id),
                _ => {}
            }
        }
        if files.is_empty() { Ok(files) } else { self.closed_elsewhere(&files).await }
    }

    /// Frees a listed run; its group may have to come from another host.
    async fn free_listed(&self, start: BlockNo, len: u64) -> Result<()> {
        let Some(index) = self.members.geometry().group_of(start) else {
            let own = self.store.orphan_list().addr;
            return Err(Error::damaged(own, format!("it lists a run at {start}, in no cluster")));
        };
        let addr = self.members.geometry().group_start(index);
        // One that is ours already must not be waited for: what has space reserved in it may itself
        // need a block of it to be written back.
        if self.locks.table.get(addr).is_none_or(|entry| entry.held().is_none()) {
            drop(self.locks.acquire(LockId { addr, birth: 0, kind: LockKind::Group }).await?);
        }
        let mut tx = self.store.begin(8, Purpose::Metadata).await?;
        let orphan = Orphan::Run { start, len };
        tx.unlist_orphan(self.store.orphan_list().addr, orphan);
        tx.free_run(start, len);
        let done = tx.finish().await;
        self.freed_once(orphan, done).await
    }

    /// Begins to free a deleted file if no handle on this host keeps it.
    pub(crate) fn reap_if_closed(&self, id: FileId) {
        let inode = self.inodes.state(id);
        if inode.handles.is_any() || !inode.unlinked.get() {
            return;
        }
        inode.unlinked.set(false);
        self.reap_soon(id);
    }

    /// Frees a deleted file unless a program of some host has it open.
    pub(super) fn reap_soon(&self, id: FileId) {
        self.lifecycle.spawn(&self.weak, move |files| async move {
            if let Err(e) = files.reap_if_closed_everywhere(id).await
                && e.kind != Kind::Stopped
            {
                // It stays listed; the next mount of this slot tries again.
                tracing::warn!(event = "reap", file = %id.addr, error = %e, "a deleted file stays");
            }
        });
    }

    async fn reap_if_closed_everywhere(&self, id: FileId) -> Result<()> {
        let closed = self.closed_of(&[Orphan::File(id)]).await?;
        if closed.is_empty() { Ok(()) } else { self.reap(id).await }
    }

    /// Frees a file without links: contents, attributes, then the inode itself.
    async fn reap(&self, id: FileId) -> Result<()> {
        match upcall(&self.layers).release_layers(id).await {
            // The disk is gone, or another task has just given them up: the disk itself will tell.
            Err(e) if e.kind == Kind::Stale => {}
            other => other?,
        }
        match upcall(&self.layers).release_backing(id).await {
            Err(e) if e.kind == Kind::Stale => {}
            other => other?,
        }
        let guard = match self.locks.acquire(LockId::from(id)).await {
            Ok(guard) => guard,
            Err(e) if e.kind == Kind::Stale => return self.reap_deleted(id).await,
            Err(e) => return Err(e),
        };
        let body = self.store.cached_inode(id.addr);
        if body.top.is_some() {
            return Err(Error::damaged(id.addr, "a disk that is listed as an orphan has a top"));
        }
        if body.layer.names > 0 || body.layer.children > 0 {
            return Err(Error::damaged(
                id.addr,
                "a layer is listed as an orphan and has referrers",
            ));
        }
        if body.nlink > 0 {
            return Err(Error::damaged(id.addr, "it is listed as an orphan and has a name"));
        }
        if let Some(inode) = self.inodes.states.borrow().get(&id) {
            // What was never in a transaction dies with the file. One that lives keeps it.
            inode.forget_changes();
        }
        while self.empty_some(id).await? {
            if self.lifecycle.is_closing() {
                return Ok(());
            }
        }
        self.void(&guard, id).await?;
        drop(guard);
        self.reap_deleted(id).await
    }

    /// Frees some of a deleted file's contents; `false`: nothing is left.
    async fn empty_some(&self, id: FileId) -> Result<bool> {
        let mut body = self.inodes.current(id);
        let mut tx = self.store.begin(BATCH as u64 + 8, Purpose::Metadata).await?;
        let tree = match std::mem::replace(&mut body.content, Content::Empty) {
            Content::Tree(tree) => tree,
            Content::Empty | Content::Bytes(_) => Tree::Empty,
        };
        if tree == Tree::Empty {
            if body.xattrs == Tree::Empty {
                return Ok(false);
            }
            for _ in 0..BATCH {
                let last = {
                    let seen = tx.tree(id.addr);
                    tree::last(&seen, &body.xattrs, None).await?
                };
                let Some((key, _)) = last else { break };
                let mut store = tx.tree(id.addr);
                tree::remove(&mut store, &mut body.xattrs, 0, &key).await?;
            }
        } else {
            let mut tree = tree;
            for _ in 0..BATCH {
                // The transaction's own view of the tree is needed once it has changed nodes.
                let last = {
                    let seen = tx.tree(id.addr);
                    tree::last(&seen, &tree, None).await?
                };
                let Some((key, value)) = last else { break };
                if matches!(body.kind, FileKind::File | FileKind::Layer) {
                    let damaged = |e| Error::damaged(id.addr, format!("a map entry: {e}"));
                    let entry = MapEntry::decode(&value).map_err(damaged)?;
                    if let Some(start) = entry.block {
                        tx.free_run(start, u64::from(entry.grains));
                    }
                }
                let mut store = tx.tree(id.addr);
                tree::remove(&mut store, &mut tree, 0, &key).await?;
            }
            body.content = Content::Tree(tree);
        }
        body.size = 0;
        body.blocks = 0;
        tx.put_inode(id.addr, body);
        tx.finish().await?;
        Ok(true)
    }

    /// Writes the last body, then makes the lock void: from now on nobody can take this object.
    async fn void(&self, guard: &WriteGuard, id: FileId) -> Result<()> {
        let mut tx = self.store.begin(2, Purpose::Metadata).await?;
        let old = self.inodes.current(id);
        let body = Inode {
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
        tx.put_inode(id.addr, body);
        tx.finish().await?;
        self.store.journal().commit(&self.device).await?;
        self.store.journal().checkpoint_locks(&self.device, &[id.addr].into()).await?;
        // A crash before the next write leaves a stale lock over a void body; after it the lock
        // says the same. Only then may the blocks serve for anything else.
        let Some(lock) = guard.entry.held() else { return Ok(()) };
        self.locks.swap_held(id.addr, &lock, &deleted(&lock, self.device.nonce())).await?;
        guard.entry.set_held(None);
        self.store.cache.borrow_mut().forget_lock(id.addr);
        self.locks.table.forget(id.addr);
        self.chains.invalidate_chain(id.addr);
        self.inodes.states.borrow_mut().remove(&id);
        Ok(())
    }

    /// Frees the blocks of an inode whose lock is void, or whose body is.
    async fn reap_deleted(&self, id: FileId) -> Result<()> {
        let (lock, _) = self.locks.read_inode_lock(id.addr).await?;
        // No such lock: it was freed, and its place serves for something else.
        let Some(lock) = lock.filter(|l| l.generation.birth == id.birth) else { return Ok(()) };
        if lock.mode != LockMode::Deleted {
            // Its host died between body and lock: nobody else takes a void body, so nobody holds
            // it.
            self.locks.swap_lock(id.addr, &lock, &deleted(&lock, self.device.nonce())).await?;
        }
        let mut tx = self.store.begin(8, Purpose::Metadata).await?;
        tx.unlist_orphan(self.store.orphan_list().addr, Orphan::File(id));
        tx.free_inode(id.addr);
        let done = tx.finish().await;
        self.freed_once(Orphan::File(id), done).await
    }

    /// The removal from the list and the freeing are one transaction. If the orphan is no longer
    /// listed, somebody else has freed it, and what it had may look wrong by now.
    async fn freed_once(&self, orphan: Orphan, done: Result<()>) -> Result<()> {
        let Err(error) = done else { return Ok(()) };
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

    /// Takes over what is still listed of slots that nobody lives in: their last host left or was
    /// recovered before all of it was freed, and nobody may ever come there again.
    pub(crate) async fn take_over_free_slots(&self) -> Result<()> {
        for heartbeat in self
            .members
            .region
            .scan(&self.device)
            .await?
            .into_iter()
            .filter_map(|seen| seen.heartbeat)
        {
            match self.adopt_left_in(&heartbeat).await {
                Err(e) if e.kind == Kind::Stopped => return Err(e),
                // One damaged journal is no reason to leave what others had listed.
                Err(e) => {
                    let slot = heartbeat.slot.0;
                    tracing::warn!(event = "adopt", slot, error = %e, "orphans stay listed");
                }
                Ok(()) => {}
            }
        }
        Ok(())
    }

    async fn adopt_left_in(&self, heartbeat: &Heartbeat) -> Result<()> {
        let Some(group) = heartbeat.journal.filter(|_| heartbeat.state == HeartbeatState::Free)
        else {
            return Ok(());
        };
        if !self.members.is_journal_of(group, heartbeat.slot).await? {
            return Ok(());
        }
        // A hint: whoever takes it looks again.
        let at = group.plus(JOURNAL_ORPHANS);
        let (_, body) = self.locks.read_lock(at).await?;
        let body = Inode::decode(&body, self.sb.volume, at.plus(1));
        if body.is_ok_and(|body| body.size > 0) {
            self.take_over_orphans(group, heartbeat.slot, heartbeat.incarnation.0).await?;
        }
        Ok(())
    }

    pub(crate) async fn take_over_orphans(
        &self,
        group: BlockNo,
        slot: SlotNo,
        life: u64,
    ) -> Result<()> {
        // Who died while it joined may have named a group that another host took: what is listed
        // there may be open, or this is our own list.
        if !self.members.is_journal_of(group, slot).await? {
            return Ok(());
        }
        if let Some(directory) = self.orphan_list_in(group).await?
            && self.adopt_orphans(directory, slot, life).await? > 0
        {
            self.reap_orphans().await?;
        }
        Ok(())
    }

    /// The orphan directory in a journal's group, if it was ever initialised.
    pub(crate) async fn orphan_list_in(&self, group: BlockNo) -> Result<Option<FileId>> {
        let addr = group.plus(JOURNAL_ORPHANS);
        let (lock, _) = self.locks.read_inode_lock(addr).await?;
        Ok(lock.map(|l| FileId { addr, birth: l.generation.birth }))
    }
}
