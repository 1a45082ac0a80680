//! Atomic metadata changes: staged privately, then added to the running transaction at once.
//!
//! Invariants:
//! - Nothing of a transaction is visible before `finish`, and all of it afterwards: the step that
//!   updates the cache and the journal never waits.
//! - Space comes from reservations, and is freed by the transaction that drops the last reference.
//!   If another host holds the group, that transaction puts the run on this host's orphan list
//!   instead, so an operation never waits for a group.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use lunfs_format::{BlockNo, Content, Group, Inode, Node, Tree, Version};

use super::allocate::{Freed, Purpose, Reservation};
use super::cache::{Cached, Meta};
use super::journal::{Admission, Revoked};
use super::orphan::Orphan;
use super::tree::{self, NodeStore, NodeStoreMut};
use super::{SET_IDS, Store};
use crate::error::{Error, Kind, Result};
use crate::lifecycle::yield_now;
use crate::lock::table::{ReadGuard, WriteGuard};

/// Images that an operation may need beyond its own estimate: group headers and a path in the
/// orphan list.
const SLACK: u64 = 24;

struct Change {
    meta: Meta,
    lock: BlockNo,
}

/// A transaction being staged.
pub struct Transaction<'v> {
    store: &'v Store,
    changes: BTreeMap<BlockNo, Change>,
    births: BTreeMap<BlockNo, u64>,
    reservations: Vec<Reservation>,
    freed: Vec<Run>,
    /// Freed runs in the groups that `guards` holds.
    freed_now: Vec<Run>,
    guards: BTreeMap<u64, ReadGuard>,
    revoked: BTreeSet<BlockNo>,
    listed: Vec<Orphan>,
    unlisted: Vec<(BlockNo, Orphan)>,
    orphan_guard: Option<WriteGuard>,
    admission: Admission,
    purpose: Purpose,
    is_needed: bool,
}

#[derive(Clone, Copy, Debug)]
struct Run {
    start: BlockNo,
    len: u64,
    /// It held metadata, so its images in the journal must be revoked.
    metadata: bool,
}

impl Store {
    /// Begins a transaction that will log about `blocks` images, and whose nodes serve `purpose`.
    pub(crate) async fn begin(&self, blocks: u64, purpose: Purpose) -> Result<Transaction<'_>> {
        // With everything cached, a task with thousands of transactions would never yield, and
        // starve the heartbeat.
        yield_now().await;
        let admission = self.journal().admit(&self.device, blocks + SLACK).await?;
        Ok(Transaction {
            store: self,
            changes: BTreeMap::new(),
            births: BTreeMap::new(),
            reservations: Vec::new(),
            freed: Vec::new(),
            freed_now: Vec::new(),
            guards: BTreeMap::new(),
            revoked: BTreeSet::new(),
            listed: Vec::new(),
            unlisted: Vec::new(),
            orphan_guard: None,
            admission,
            purpose,
            is_needed: true,
        })
    }
}

impl<'v> Transaction<'v> {
    /// Stages an inode whose write guard the caller has.
    pub fn put_inode(&mut self, lock: BlockNo, inode: Inode) {
        let meta = Meta::Inode(Rc::new(inode));
        self.changes.insert(lock.plus(1), Change { meta, lock });
    }

    /// Declares that no data sync depends on this transaction.
    pub fn set_not_needed(&mut self) {
        self.is_needed = false;
    }

    /// Stages a new inode in reserved blocks.
    pub fn put_new_inode(&mut self, reserved: Reservation, inode: Inode) {
        let lock = reserved.start;
        self.births.insert(lock.plus(1), reserved.birth);
        self.reservations.push(reserved);
        self.put_inode(lock, inode);
    }

    /// Allocates reserved blocks for file data.
    pub fn use_reserved(&mut self, reserved: Reservation) {
        self.reservations.push(reserved);
    }

    /// Frees a run of data blocks.
    pub fn free_run(&mut self, start: BlockNo, len: u64) {
        self.freed.push(Run { start, len, metadata: false });
    }

    /// Frees the two blocks of an inode whose lock is marked deleted.
    pub fn free_inode(&mut self, lock: BlockNo) {
        self.freed.push(Run { start: lock, len: 2, metadata: false });
    }

    /// Adds an entry to this host's orphan list.
    pub fn list_orphan(&mut self, orphan: Orphan) {
        self.listed.push(orphan);
    }

    /// Removes an entry from `list`, which is this host's orphan list or one whose guard the caller
    /// has.
    pub fn unlist_orphan(&mut self, list: BlockNo, orphan: Orphan) {
        self.unlisted.push((list, orphan));
    }

    /// The node store for the trees under `lock`.
    pub fn tree<'t>(&'t mut self, lock: BlockNo) -> StagedTree<'t, 'v> {
        let purpose = self.purpose;
        StagedTree { tx: self, lock, purpose, nodes: 0 }
    }

    /// The node store of an orphan list. Its entries free space, so it may always use the headroom.
    fn orphan_tree<'t>(&'t mut self, lock: BlockNo) -> StagedTree<'t, 'v> {
        StagedTree { tx: self, lock, purpose: Purpose::Metadata, nodes: 0 }
    }

    /// Whether the admission covers `blocks` more images in addition to `SLACK`. The caller counts
    /// group headers, except those for new nodes.
    pub fn has_room(&self, blocks: u64) -> bool {
        let (changes, nodes) = (self.changes.len() as u64, self.reservations.len() as u64);
        changes + nodes + blocks + SLACK <= self.admission.blocks()
    }

    /// Prepares and applies the transaction.
    pub async fn finish(mut self) -> Result<()> {
        self.prepare().await?;
        self.apply();
        Ok(())
    }

    /// Runs the steps that can fail or wait: classifies freed runs and updates orphan lists.
    pub async fn prepare(&mut self) -> Result<()> {
        self.classify_freed()?;
        self.change_orphans().await?;
        // If two objects are cross-linked, another task may have freed the blocks meanwhile.
        let freed_now = std::mem::take(&mut self.freed_now);
        freed_now.iter().try_for_each(|run| self.check_in_use(*run))?;
        self.freed_now = freed_now;
        self.check_sizes()
    }

    /// Rejects an inode that overflows its block. That happens only if its inline contents on the
    /// LUN were larger than lunfs makes them.
    fn check_sizes(&self) -> Result<()> {
        for (at, change) in &self.changes {
            if let Meta::Inode(inode) = &change.meta
                && !inode.fits()
            {
                return Err(Error::damaged(*at, "the inode overflows its block"));
            }
        }
        Ok(())
    }

    /// Makes everything visible at once. Never waits, never fails.
    pub fn apply(mut self) {
        assert!(self.freed.is_empty(), "`prepare` has classified all freed runs");
        assert!(self.listed.is_empty() && self.unlisted.is_empty(), "and staged all orphans");
        let freed_now = std::mem::take(&mut self.freed_now);
        let is_revoked = |run: &Run| !run.metadata || self.revoked.contains(&run.start);
        assert!(freed_now.iter().all(is_revoked), "freed metadata is never replayed (R7)");
        let mut headers: BTreeMap<u64, Group> = BTreeMap::new();
        for reservation in &self.reservations {
            self.set_bits(&mut headers, reservation.start, reservation.len, true);
        }
        for run in &freed_now {
            self.set_bits(&mut headers, run.start, run.len, false);
        }
        for (index, header) in headers {
            let lock = self.store.members.geometry().group_start(index);
            self.changes.insert(lock.plus(1), Change { meta: Meta::Group(Rc::new(header)), lock });
        }
        let loses_set_ids = self.loses_set_ids();
        let blocks = self.publish();
        let is_larger = blocks.len() as u64 > self.admission.blocks();
        self.store.device.count(|c| c.transactions_too_large += u64::from(is_larger));
        let revokes: Vec<Revoked> = self.revoked.iter().map(|at| Revoked(*at)).collect();
        let freed: Vec<Freed> = {
            let alloc = self.store.alloc.borrow();
            let freed = |run: &Run| {
                let epoch = alloc.epoch_of(run.start);
                assert!(epoch > 0, "blocks are freed only under the lock of their group (R12)");
                Freed { start: run.start, len: run.len, epoch }
            };
            freed_now.iter().map(freed).collect()
        };
        if self.is_needed {
            self.store.journal().note_needed(blocks.iter().map(|(_, lock, _)| *lock));
        }
        self.store.alloc.borrow_mut().quarantine(&freed);
        self.store.journal().add(blocks, revokes, freed);
        if loses_set_ids {
            self.store.note_lost_privileges();
        }
        for reservation in self.reservations.drain(..) {
            reservation.commit();
        }
    }

    fn loses_set_ids(&self) -> bool {
        let cache = self.store.cache.borrow();
        let set_ids = |meta: &Meta| match meta {
            Meta::Inode(inode) => inode.mode & SET_IDS,
            _ => 0,
        };
        self.changes.iter().any(|(at, change)| {
            let old = cache.get(*at).map_or(0, |cached| set_ids(&cached.meta));
            old & !set_ids(&change.meta) != 0
        })
    }

    /// Runs whose group this host holds are freed now; the others are listed as orphans.
    fn classify_freed(&mut self) -> Result<()> {
        self.freed.iter().try_for_each(|run| self.store.check_run(run.start, run.len))?;
        for run in coalesced(std::mem::take(&mut self.freed)) {
            if run.metadata {
                self.revoked.insert(run.start);
            }
            let index =
                self.store.members.geometry().group_of(run.start).expect("a run in a group");
            if !self.guards.contains_key(&index) {
                let lock = self.store.members.geometry().group_start(index);
                if let Some(guard) = self.store.locks.table.get(lock).and_then(|e| e.try_read()) {
                    self.guards.insert(index, guard);
                }
            }
            if self.guards.contains_key(&index) {
                self.check_in_use(run)?;
                self.check_no_overlap(run)?;
                self.freed_now.push(run);
            } else {
                self.listed.push(Orphan::Run { start: run.start, len: run.len });
            }
        }
        Ok(())
    }

    /// Rejects a run that is already free; only damaged metadata can refer to one.
    fn check_in_use(&self, run: Run) -> Result<()> {
        let index = self.store.members.geometry().group_of(run.start).expect("a run in a group");
        let lock = self.store.members.geometry().group_start(index);
        let header = self.store.cached_group(lock);
        let (first, len) = ((run.start.0 - lock.0) as u32, run.len as u32);
        if header.bitmap.is_run(first, len, true) { Ok(()) } else { Err(double_free(run)) }
    }

    /// Rejects a run that overlaps another one freed by this transaction.
    fn check_no_overlap(&self, run: Run) -> Result<()> {
        let end = run.start.0 + run.len;
        let overlaps =
            self.freed_now.iter().any(|r| r.start.0 < end && run.start.0 < r.start.0 + r.len);
        if overlaps { Err(double_free(run)) } else { Ok(()) }
    }

    async fn change_orphans(&mut self) -> Result<()> {
        if self.listed.is_empty() && self.unlisted.is_empty() {
            return Ok(());
        }
        let own = self.store.orphan_list();
        // This guard is last in the lock order, and its holder waits only for I/O. It is kept until
        // the transaction is dropped, when the changes are in the cache.
        let guard = self.store.locks.acquire(own).await?;
        let listed = std::mem::take(&mut self.listed);
        let unlisted = std::mem::take(&mut self.unlisted);
        let mut inodes: BTreeMap<BlockNo, Inode> = BTreeMap::new();
        // Remove before adding, so that a run that could not be freed stays listed.
        for (list, orphan) in unlisted {
            let mut inode = self.orphan_inode(&mut inodes, list);
            self.unlist_in(list, &mut inode, orphan).await?;
            inodes.insert(list, inode);
        }
        for orphan in listed {
            let mut inode = self.orphan_inode(&mut inodes, own.addr);
            self.list_in(own.addr, &mut inode, orphan).await?;
            inodes.insert(own.addr, inode);
        }
        for (lock, inode) in inodes {
            self.put_inode(lock, inode);
        }
        self.orphan_guard = Some(guard);
        Ok(())
    }

    fn orphan_inode(&self, inodes: &mut BTreeMap<BlockNo, Inode>, lock: BlockNo) -> Inode {
        inodes.remove(&lock).unwrap_or_else(|| self.store.cached_inode(lock))
    }

    async fn list_in(&mut self, lock: BlockNo, inode: &mut Inode, orphan: Orphan) -> Result<()> {
        let mut tree = content_tree(inode);
        let mut store = self.orphan_tree(lock);
        let old = tree::insert(&mut store, &mut tree, ORPHANS_INLINE, &orphan.key(), &[]).await?;
        let nodes = store.nodes;
        inode.blocks = inode.blocks.saturating_add_signed(nodes);
        // A layer may be listed again.
        inode.size += u64::from(old.is_none());
        inode.content = Content::Tree(tree);
        Ok(())
    }

    async fn unlist_in(&mut self, lock: BlockNo, inode: &mut Inode, orphan: Orphan) -> Result<()> {
        let mut tree = content_tree(inode);
        let mut store = self.orphan_tree(lock);
        let old = tree::remove(&mut store, &mut tree, ORPHANS_INLINE, &orphan.key()).await?;
        if old.is_none() {
            // Already freed by another task or host; its blocks may have been reused.
            return Err(Error::new(Kind::NotFound, "no such orphan is listed any more"));
        }
        let nodes = store.nodes;
        inode.blocks = inode.blocks.saturating_add_signed(nodes);
        let fewer = inode.size.checked_sub(1);
        inode.size =
            fewer.ok_or_else(|| Error::damaged(lock, "it has more entries than its size"))?;
        inode.content = Content::Tree(tree);
        // List the nodes that the removal freed, to be freed later. Another host may hold their
        // group, and classifying them now would recurse.
        for run in std::mem::take(&mut self.freed) {
            self.revoked.insert(run.start);
            let again = Orphan::Run { start: run.start, len: run.len };
            let mut tree = content_tree(inode);
            let mut store = self.orphan_tree(lock);
            tree::insert(&mut store, &mut tree, ORPHANS_INLINE, &again.key(), &[]).await?;
            inode.blocks = inode.blocks.saturating_add_signed(store.nodes);
            inode.size += 1;
            inode.content = Content::Tree(tree);
        }
        Ok(())
    }

    fn set_bits(&self, headers: &mut BTreeMap<u64, Group>, start: BlockNo, len: u64, used: bool) {
        let geometry = self.store.members.geometry();
        let index = geometry.group_of(start).expect("a run in a group");
        let first = geometry.group_start(index);
        let header =
            headers.entry(index).or_insert_with(|| Group::clone(&self.store.cached_group(first)));
        let (offset, len) = ((start.0 - first.0) as u32, len as u32);
        let once = header.bitmap.is_run(offset, len, !used);
        // Continuing would give one block two owners.
        assert!(once, "{len} blocks at {start} are allocated or freed twice");
        header.bitmap.set_run(offset, len, used);
    }

    /// Puts the changed blocks into the cache. Returns the address, lock and lock generation of
    /// each.
    fn publish(&mut self) -> Vec<(BlockNo, BlockNo, Version)> {
        let mut cache = self.store.cache.borrow_mut();
        for at in &self.revoked {
            cache.forget(*at);
        }
        let mut blocks = Vec::new();
        for (at, change) in std::mem::take(&mut self.changes) {
            let generation = self
                .store
                .locks
                .table
                .generation(change.lock)
                .expect("a transaction changes only what a held lock covers");
            let version = match self.births.get(&at) {
                Some(birth) => Version { birth: *birth, count: 0 },
                None => cache.get(at).expect("changed blocks were read").version,
            };
            cache.put(at, Cached { meta: change.meta, lock: change.lock, version });
            blocks.push((at, change.lock, generation));
        }
        blocks
    }
}

/// Joins adjacent runs of data. They lie in one group, since each begins with its lock and header.
fn coalesced(mut runs: Vec<Run>) -> Vec<Run> {
    runs.sort_by_key(|run| run.start);
    runs.dedup_by(|next, last| {
        let follows = next.start == last.start.plus(last.len) && !last.metadata && !next.metadata;
        last.len += if follows { next.len } else { 0 };
        follows
    });
    runs
}

fn double_free(run: Run) -> Error {
    let Run { start, len, .. } = run;
    Error::damage(format!(
        "{len} blocks at {start} are to be freed but are free already; nothing was changed"
    ))
}

/// Maximum inline bytes of an orphan list.
const ORPHANS_INLINE: usize = 3000;

/// Takes the content tree out of an inode.
pub(crate) fn content_tree(inode: &mut Inode) -> Tree {
    match std::mem::replace(&mut inode.content, Content::Empty) {
        Content::Tree(tree) => tree,
        Content::Empty | Content::Bytes(_) => Tree::Empty,
    }
}

/// The nodes of one object's trees, as a transaction sees and changes them.
pub struct StagedTree<'t, 'v> {
    tx: &'t mut Transaction<'v>,
    lock: BlockNo,
    purpose: Purpose,
    /// Net number of node blocks allocated.
    pub nodes: i64,
}

impl NodeStore for StagedTree<'_, '_> {
    async fn node(&self, at: BlockNo) -> Result<Rc<Node>> {
        if let Some(Change { meta: Meta::Node(node), .. }) = self.tx.changes.get(&at) {
            return Ok(node.clone());
        }
        self.tx.store.load_node(self.lock, at).await
    }
}

impl NodeStoreMut for StagedTree<'_, '_> {
    fn put(&mut self, at: BlockNo, node: Node) {
        let meta = Meta::Node(Rc::new(node));
        self.tx.changes.insert(at, Change { meta, lock: self.lock });
    }

    fn release_for_put(&mut self, at: BlockNo) {
        self.tx.changes.remove(&at);
    }

    async fn allocate(&mut self) -> Result<BlockNo> {
        let reserved = self.tx.store.reserve(1, self.purpose).await?;
        let at = reserved.start;
        self.tx.births.insert(at, reserved.birth);
        self.tx.reservations.push(reserved);
        self.nodes += 1;
        Ok(at)
    }

    fn free(&mut self, at: BlockNo) {
        self.nodes -= 1;
        self.tx.changes.remove(&at);
        if self.tx.births.remove(&at).is_some() {
            // Allocated and freed within this transaction, so never visible.
            self.tx.reservations.retain(|r| r.start != at);
        } else {
            self.tx.freed.push(Run { start: at, len: 1, metadata: true });
        }
    }
}
