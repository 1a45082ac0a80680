//! What this host knows of a file beyond its cached blocks: open handles, and changes that are
//! not in a transaction yet.
//!
//! Invariants:
//! - R10: a map entry reaches a transaction only after the data it points to was written and a
//!   flush that began later ended. Until then it is a delta here.
//! - Pending changes exist only while the file's lock is held; releasing it writes them back (R6).

use std::collections::{BTreeMap, BTreeSet};

use lunfs_format::{BlockNo, Content, Inode, LockObject, Tree};

use super::Inodes;
use super::map::{EMPTY_ENTRY, EXTENT, MAP_INLINE};
use super::state::{InodeState, PendingExtent, WriteBackLimits};
use crate::error::{Error, Kind, Result};
use crate::lock::table::{LockId, WriteGuard};
use crate::store::allocate::Purpose;
use crate::store::tree;
use crate::types::FileId;

/// Images for which one delta asks room in the journal. Where each changes a path of its own, fewer
/// go into one transaction.
const IMAGES_PER_DELTA: u64 = 3;

impl Inodes {
    /// A flush shared by all who ask while it waits its turn. Returns once a flush that began after
    /// `complete` flushes had begun is over.
    pub(crate) async fn flush_data(&self, complete: u64) -> Result<()> {
        let _turn = self.flushing.lock().await;
        self.device.flush_after(complete).await
    }

    /// Writes back the pending changes of a file.
    pub(crate) async fn write_back_id(&self, id: FileId) -> Result<()> {
        match self.hold_dirty(id).await? {
            Some(guard) => self.write_back(&guard).await,
            None => Ok(()),
        }
    }

    /// The guard of a file with pending changes; `None`: it has none.
    async fn hold_dirty(&self, id: FileId) -> Result<Option<WriteGuard>> {
        if !self.states.borrow().get(&id).is_some_and(|i| i.is_dirty()) {
            return Ok(None);
        }
        self.locks.acquire(LockId::from(id)).await.map(Some)
    }

    /// Writes back the pending changes of a file whose guard the caller has: flush, then one or
    /// more transactions.
    pub(crate) async fn write_back(&self, guard: &WriteGuard) -> Result<()> {
        let id = FileId { addr: guard.entry.addr, birth: guard.entry.birth };
        let Some(inode) = self.states.borrow().get(&id).cloned() else { return Ok(()) };
        let newest = {
            let pending = inode.pending.borrow();
            let Some(pending) = pending.as_ref() else { return Ok(()) };
            // A size that grows within a grain brings no delta, but zeroes or data below it: they
            // must be there when the record with the new size is durable.
            let grows = pending.body.size > self.store.cached_inode(id.addr).size;
            let below = inode.written.get().filter(|_| grows);
            pending.extents.values().map(|d| d.complete).max().max(below)
        };
        if let Some(complete) = newest {
            // A crash before this flush ends may lose the data, but no record points to it yet
            //  (R10).
            self.flush_data(complete).await?;
        }
        while self.write_back_some(&inode).await? {
            if self.write_back_limits.get().apart {
                self.store.journal().commit(&self.device).await?;
            }
        }
        Ok(())
    }

    /// Smaller limits make more transactions: for who looks for what may happen between them, which
    /// takes large files or a full journal otherwise.
    pub fn limit_write_back(&self, limits: WriteBackLimits) {
        self.write_back_limits.set(limits);
    }

    /// One transaction of deltas; the last one carries the body. `true`: more are left.
    async fn write_back_some(&self, inode: &InodeState) -> Result<bool> {
        let extents = {
            let mut pending = inode.pending.borrow_mut();
            let Some(p) = pending.as_mut() else { return Ok(false) };
            let is_cut = p.body.size < self.store.cached_inode(inode.id.addr).size;
            let keys = p.extents.keys().copied();
            // A file is cut from its end.
            let mut keys: Vec<u64> = if is_cut { keys.rev().collect() } else { keys.collect() };
            keys.truncate(self.write_back_limits.get().together);
            keys.iter().filter_map(|k| Some((*k, p.extents.remove(k)?))).collect()
        };
        match self.log_deltas(inode, extents).await {
            Ok(more) => Ok(more),
            Err((extents, e)) => {
                // What could not be logged stays pending; its space stays reserved.
                put_back(inode, extents);
                Err(e)
            }
        }
    }

    /// Logs as many of these deltas as one transaction has room for. `true`: more are left.
    async fn log_deltas(
        &self,
        inode: &InodeState,
        mut extents: Vec<(u64, PendingExtent)>,
    ) -> std::result::Result<bool, (Vec<(u64, PendingExtent)>, Error)> {
        let lock = inode.id.addr;
        let images = IMAGES_PER_DELTA * extents.len() as u64 + 8;
        let mut tx = match self.store.begin(images, Purpose::Metadata).await {
            Ok(tx) => tx,
            Err(e) => return Err((extents, e)),
        };
        let mut map = match inode.pending.borrow().as_ref().map(|p| p.body.content.clone()) {
            Some(Content::Tree(map)) => map,
            Some(Content::Empty | Content::Bytes(_)) | None => Tree::Empty,
        };
        let mut nodes = 0;
        let mut logged = 0;
        let mut headers = BTreeSet::new();
        for (index, delta) in &extents {
            let runs = delta.reserved.iter().map(|r| r.start);
            let runs = runs.chain(delta.replaced.iter().map(|(start, _)| *start));
            headers.extend(runs.filter_map(|start| self.members.geometry().group_of(start)));
            // Entries far apart in a large map each change a path of their own.
            let worst = headers.len() as u64 + tree::NODES_TOUCHED_MAX as u64;
            if logged > 0 && !tx.has_room(worst) {
                break;
            }
            let mut store = tx.tree(lock);
            let key = index.to_be_bytes();
            let done = if delta.entry == EMPTY_ENTRY {
                tree::remove(&mut store, &mut map, MAP_INLINE, &key).await
            } else {
                let value = delta.entry.encode();
                tree::insert(&mut store, &mut map, MAP_INLINE, &key, &value).await
            };
            nodes += store.nodes;
            if let Err(e) = done {
                return Err((extents, e));
            }
            logged += 1;
        }
        put_back(inode, extents.split_off(logged));
        let blocks = nodes + extents.iter().map(|(_, delta)| delta.growth()).sum::<i64>();
        let (body, more) = {
            let pending = inode.pending.borrow();
            let p = pending.as_ref().expect("pending until written back");
            let mut body = p.body.clone();
            if !(extents.is_empty() && matches!(body.content, Content::Empty | Content::Bytes(_))) {
                body.content = Content::Tree(map);
            }
            body.blocks = body.blocks.saturating_add_signed(blocks);
            end_between(&self.store.cached_inode(lock), &mut body, &p.extents);
            (body, !p.extents.is_empty())
        };
        for (start, len) in extents.iter().flat_map(|(_, d)| &d.replaced) {
            tx.free_run(*start, *len);
        }
        if let Err(e) = tx.prepare().await {
            return Err((extents, e));
        }
        {
            let mut pending = inode.pending.borrow_mut();
            let p = pending.as_mut().expect("pending until written back");
            p.body.content = body.content.clone();
            p.body.blocks = body.blocks;
        }
        for (_, mut delta) in extents {
            if let Some(reserved) = delta.reserved.take() {
                tx.use_reserved(reserved);
            }
        }
        tx.put_inode(lock, body);
        tx.apply();
        if !more {
            *inode.pending.borrow_mut() = None;
        }
        Ok(more)
    }

    pub(crate) fn wake_write_back(&self) {
        self.dirtied.notify_one();
    }

    /// Writes back every file with pending changes, with space from other hosts if need be.
    pub(crate) async fn write_back_with_space(&self) -> Result<()> {
        self.store.retry_for_space(async || self.write_back_dirty().await).await
    }

    /// Writes back every file with pending changes. An error of one does not keep the others.
    async fn write_back_dirty(&self) -> Result<()> {
        let dirty: Vec<FileId> =
            self.states.borrow().values().filter(|i| i.is_dirty()).map(|i| i.id).collect();
        let mut first = Ok(());
        for id in dirty {
            match self.write_back_living(id).await {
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

    /// Writes back a file's pending changes; what was pending of a file that is gone went with it.
    async fn write_back_living(&self, id: FileId) -> Result<()> {
        match self.hold_dirty(id).await {
            // Its own lock says so. Of any other lock the same would be a failure like others.
            Err(e) if e.kind == Kind::Stale => Ok(()),
            Err(e) => Err(e),
            Ok(Some(guard)) => self.write_back(&guard).await,
            Ok(None) => Ok(()),
        }
    }

    /// Writes back the files that have space reserved in this group; `false`: not all could be.
    pub(crate) async fn write_back_group(&self, group: BlockNo) -> Result<bool> {
        let users: Vec<_> = self
            .states
            .borrow()
            .values()
            .filter(|inode| inode.reserves_in(group))
            .map(|inode| inode.id)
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

/// Where a file ends in a transaction that others will follow.
///
/// A size that rises covers what is mapped by then, and nothing that the next one will map: a crash
/// in between leaves a shorter file, without holes where data was written and without valid grains
/// beyond its end. One that falls covers what is not taken away yet, and what is below still shows
/// there: a crash leaves no hole in what remains.
fn end_between(old: &Inode, new: &mut Inode, left: &BTreeMap<u64, PendingExtent>) {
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

/// Makes deltas pending again that no transaction has.
fn put_back(inode: &InodeState, extents: Vec<(u64, PendingExtent)>) {
    if let Some(pending) = inode.pending.borrow_mut().as_mut() {
        for (index, delta) in extents {
            pending.extents.entry(index).or_insert(delta);
        }
    }
}
