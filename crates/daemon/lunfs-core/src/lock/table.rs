//! The in-memory lock table, and the guards that order tasks of this host.
//!
//! Invariants:
//! - An entry belongs to one object: another birth at the same address has another entry.
//! - An entry whose lock is not held protects nothing; its guards only order local tasks.
//! - Guards are granted in FIFO order, so a release waits only for earlier operations.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lunfs_format::{BlockNo, Lock, LockObject};
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};

use super::grant::Grants;
use crate::env::Instant;
use crate::map_cache::{MapCaches, Recall};
use crate::types::FileId;

/// How long an object is read without its lock after a reader on another host requested it.
pub(super) const CONTENDED: Duration = Duration::from_secs(3);
/// How long an object counts as shared after another host requested its lock.
pub(super) const SHARED: Duration = Duration::from_secs(30);
/// Minimum idle time before a lock is released to save memory.
const IDLE_AGE: Duration = Duration::from_secs(5);
/// Idle locks near a requested one that are released together with it.
pub(super) const NEIGHBOURS_MAX: usize = 192;

/// The in-memory state of a lock.
pub struct Entry {
    /// Its address.
    pub addr: BlockNo,
    /// Birth of the object; a lock of another birth is another object's.
    pub birth: u64,
    /// The kind of object that it protects.
    pub object: LockObject,
    rw: Arc<RwLock<()>>,
    /// Recalled by the write guard.
    pub(crate) map_caches: MapCaches,
    pub(super) held: Cell<Option<Lock>>,
    pub(super) contended_until: Cell<Instant>,
    pub(super) used: Cell<Instant>,
    /// When this host last acquired it on the LUN.
    pub(super) acquired: Cell<Instant>,
    /// `SHARED` after the last request of another host.
    pub(super) requested_until: Cell<Instant>,
    pub(super) grants: Grants,
}

impl Entry {
    /// The file, if the lock is an inode's.
    pub fn file(&self) -> FileId {
        FileId { addr: self.addr, birth: self.birth }
    }

    /// Whether another host has requested the lock lately.
    pub(super) fn was_requested(&self, now: Instant) -> bool {
        now < self.requested_until.get()
    }

    /// Whether it was lately requested by another host, or from one.
    pub(super) fn is_shared(&self, now: Instant) -> bool {
        self.was_requested(now) || now < self.contended_until.get()
    }

    /// Whether it is a held inode lock that was not used for `age`. A file that a guest uses
    /// occasionally is never idle.
    fn is_idle(self: &Rc<Self>, now: Instant, age: Duration) -> bool {
        self.held.get().is_some()
            && self.object == LockObject::Inode
            && self.map_caches.is_empty()
            && Rc::strong_count(self) == 1
            && now.since(self.used.get()) > age
    }

    /// The image on disk while this host holds it.
    pub fn held(&self) -> Option<Lock> {
        self.held.get()
    }

    /// Marks the lock as held or released.
    pub fn set_held(&self, lock: Option<Lock>) {
        self.held.set(lock);
    }

    /// Waits for a read guard. Returns `None` if this host does not hold the lock.
    pub async fn read(self: &Rc<Self>) -> Option<ReadGuard> {
        let guard = self.rw.clone().read_owned().await;
        self.held.get()?;
        Some(ReadGuard { entry: self.clone(), _guard: guard })
    }

    /// Returns a read guard if the lock is held and no task has or awaits the write guard.
    pub fn try_read(self: &Rc<Self>) -> Option<ReadGuard> {
        let guard = self.rw.clone().try_read_owned().ok()?;
        self.held.get()?;
        Some(ReadGuard { entry: self.clone(), _guard: guard })
    }

    pub(super) fn is_guarded(&self) -> bool {
        self.rw.try_write().is_err()
    }

    /// Returns the write guard if the lock is held and no task has a guard.
    pub fn try_write(self: &Rc<Self>) -> Option<WriteGuard> {
        let guard = self.try_exclude()?;
        self.held.get()?;
        Some(WriteGuard { entry: self.clone(), _guard: guard })
    }

    /// Like `try_write`, but recalls the map caches, and so may wait for their I/O (R19).
    pub async fn try_write_recalling(self: &Rc<Self>) -> Option<WriteGuard> {
        let guard = self.rw.clone().try_write_owned().ok()?;
        self.held.get()?;
        self.map_caches.recall(Recall::DropMap).await;
        Some(WriteGuard { entry: self.clone(), _guard: guard })
    }

    /// Waits until no other task has a guard and no cached I/O is in flight (R19).
    pub(super) async fn exclude(&self, recall: Recall) -> OwnedRwLockWriteGuard<()> {
        let guard = self.rw.clone().write_owned().await;
        if !self.map_caches.is_empty() {
            Box::pin(self.map_caches.recall(recall)).await;
        }
        guard
    }

    /// Like `exclude`, unless that might wait.
    pub(super) fn try_exclude(&self) -> Option<OwnedRwLockWriteGuard<()>> {
        self.rw.clone().try_write_owned().ok().filter(|_| self.map_caches.is_empty())
    }
}

/// Shared access to an object; blocks the release of its lock.
pub struct ReadGuard {
    /// The lock.
    pub entry: Rc<Entry>,
    pub(super) _guard: OwnedRwLockReadGuard<()>,
}

/// Exclusive access to an object.
pub struct WriteGuard {
    /// The lock.
    pub entry: Rc<Entry>,
    pub(super) _guard: OwnedRwLockWriteGuard<()>,
}

impl WriteGuard {
    /// Converts to a read guard atomically.
    pub fn downgrade(self) -> ReadGuard {
        ReadGuard { entry: self.entry, _guard: self._guard.downgrade() }
    }
}

/// All lock entries of this host.
#[derive(Default)]
pub struct Table {
    /// By address and birth: a stale handle never gets the entry of the file that is there now.
    entries: RefCell<BTreeMap<(BlockNo, u64), Rc<Entry>>>,
}

impl Table {
    /// Returns the entry of a lock, creating it if necessary.
    pub fn entry(&self, addr: BlockNo, birth: u64, object: LockObject) -> Rc<Entry> {
        let mut entries = self.entries.borrow_mut();
        if let Some(entry) = entries.get(&(addr, birth)) {
            return entry.clone();
        }
        let entry = Rc::new(Entry {
            addr,
            birth,
            object,
            rw: Arc::new(RwLock::new(())),
            map_caches: MapCaches::default(),
            held: Cell::new(None),
            contended_until: Cell::new(Instant(0)),
            used: Cell::new(Instant(0)),
            acquired: Cell::new(Instant(0)),
            requested_until: Cell::new(Instant(0)),
            grants: Grants::default(),
        });
        entries.insert((addr, birth), entry.clone());
        entry
    }

    /// Returns an entry at this address, preferring a held one.
    pub fn get(&self, addr: BlockNo) -> Option<Rc<Entry>> {
        let entries = self.entries.borrow();
        let mut here = entries.range((addr, 0)..=(addr, u64::MAX)).map(|(_, e)| e);
        here.clone().find(|e| e.held.get().is_some()).or_else(|| here.next()).cloned()
    }

    /// Returns the entry with this address and birth.
    pub fn find_exact(&self, lock_id: LockId) -> Option<Rc<Entry>> {
        self.entries.borrow().get(&(lock_id.addr, lock_id.birth)).cloned()
    }

    pub(super) fn contains(&self, entry: &Rc<Entry>) -> bool {
        let entries = self.entries.borrow();
        entries.get(&(entry.addr, entry.birth)).is_some_and(|now| Rc::ptr_eq(now, entry))
    }

    /// Generation at which this host holds the lock.
    pub fn generation(&self, addr: BlockNo) -> Option<lunfs_format::Version> {
        Some(self.get(addr)?.held.get()?.generation)
    }

    /// The first held lock of a range.
    pub fn first_held_in(&self, range: Range<BlockNo>) -> Option<BlockNo> {
        let entries = self.entries.borrow();
        let mut inside = entries.range((range.start, 0)..(range.end, 0)).map(|(_, e)| e);
        inside.find(|e| e.held.get().is_some()).map(|e| e.addr)
    }

    /// Removes the entries of a deleted object.
    pub fn forget(&self, addr: BlockNo) {
        let mut entries = self.entries.borrow_mut();
        let births: Vec<_> = entries.range((addr, 0)..=(addr, u64::MAX)).map(|(k, _)| *k).collect();
        for key in births {
            entries.remove(&key);
        }
    }

    /// All held locks.
    pub fn held(&self) -> Vec<Rc<Entry>> {
        self.entries.borrow().values().filter(|e| e.held.get().is_some()).cloned().collect()
    }

    /// Removes entries that are not held, in use or shared.
    pub fn trim(&self, now: Instant) {
        let is_needed =
            |e: &Rc<Entry>| e.held.get().is_some() || Rc::strong_count(e) > 1 || e.is_shared(now);
        self.entries.borrow_mut().retain(|_, e| is_needed(e));
    }

    /// Unused held inode locks within `span` blocks of `addr`.
    pub(super) fn neighbours(&self, addr: BlockNo, span: u64) -> Vec<Rc<Entry>> {
        let from = BlockNo(addr.0.saturating_sub(span));
        self.entries
            .borrow()
            .range((from, 0)..=(addr.plus(span), u64::MAX))
            .map(|(_, e)| e)
            .filter(|e| e.addr != addr && e.held.get().is_some())
            .filter(|e| e.object == LockObject::Inode && Rc::strong_count(e) == 1)
            .take(NEIGHBOURS_MAX)
            .cloned()
            .collect()
    }

    /// The least recently used inode locks.
    pub fn idle(&self, count: usize, now: Instant) -> Vec<Rc<Entry>> {
        let entries = self.entries.borrow();
        let idle = entries.values().filter(|entry| entry.is_idle(now, IDLE_AGE));
        let mut idle: Vec<Rc<Entry>> = idle.cloned().collect();
        idle.sort_by_key(|e| e.used.get());
        idle.truncate(count);
        idle
    }

    /// The first batch of inode locks in a range that have been idle for `age`.
    pub(super) fn idle_in(
        &self,
        range: Range<BlockNo>,
        now: Instant,
        age: Duration,
    ) -> Vec<Rc<Entry>> {
        let entries = self.entries.borrow();
        let inside = entries.range((range.start, 0)..(range.end, 0)).map(|(_, entry)| entry);
        inside.filter(|entry| entry.is_idle(now, age)).take(NEIGHBOURS_MAX).cloned().collect()
    }
}

/// Identifies a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LockId {
    /// Its address.
    pub addr: BlockNo,
    /// Birth of the object.
    pub birth: u64,
    /// The kind of object that it protects.
    pub kind: LockKind,
}

/// The kinds of lock that can be acquired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LockKind {
    /// A file.
    Inode,
    /// A group.
    Group,
    /// A lock without a protected block.
    System,
}

impl From<FileId> for LockId {
    fn from(id: FileId) -> LockId {
        LockId { addr: id.addr, birth: id.birth, kind: LockKind::Inode }
    }
}

impl LockId {
    pub(super) fn object(self) -> LockObject {
        match self.kind {
            LockKind::Inode => LockObject::Inode,
            LockKind::Group => LockObject::Group,
            LockKind::System => LockObject::System,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Entries of locks that had moved to other hosts leaked: a host that had read millions of
    /// files kept an entry for each until unmount.
    #[test]
    fn unused_entries_are_trimmed() {
        let (locks, now) = (Table::default(), Instant(5));
        let make = |addr| locks.entry(BlockNo(addr), 1, LockObject::Inode);
        let _used = make(1);
        make(2);
        make(3).contended_until.set(now + CONTENDED);
        locks.trim(now);
        let known = || -> Vec<u64> { locks.entries.borrow().keys().map(|key| key.0.0).collect() };
        assert_eq!(known(), [1, 3]);
        locks.trim(now + CONTENDED);
        assert_eq!(known(), [1]);
    }
}
