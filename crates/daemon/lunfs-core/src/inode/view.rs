//! Reads an inode under its lock, or optimistically without it.
//!
//! Acquiring a lock costs a flush. The first few reads of an inode (a listing, a tree copy)
//! therefore take none; repeated reads acquire it and are served from memory.
//!
//! A lock without an exclusive holder changes its image before the inode changes. Data read between
//! two reads of the same image is thus consistent (docs/reference/protocol.md#locks).
//!
//! Invariant: no reader sees a file without links unless this host has it open (R13).

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use lunfs_format::{
    BlockNo, FileKind, Holder, Inode, Lock, LockMode, LockObject, Node, Tree, Version,
};

use super::{Inodes, tree_of};
use crate::env::Instant;
use crate::error::{Error, Kind, Result};
use crate::lock::lvb_matches;
use crate::lock::sharing::Contention;
use crate::lock::state::{LockState, classify};
use crate::lock::table::{LockId, ReadGuard};
use crate::store::tree::NodeStore;
use crate::types::FileId;

/// Optimistic attempts before falling back to the lock.
const ATTEMPTS_MAX: u32 = 4;
/// Release requests before acquiring the lock instead, so that a writer that reacquires it at once
/// cannot starve readers.
const REQUESTS_MAX: u32 = 2;
/// Unlocked reads of an inode before its lock is acquired. A listing needs one to three; a file
/// copy about eight, which costs more than the lock.
const UNLOCKED_READS_MAX: u32 = 3;
/// The same for the metadata of objects that other hosts have just used.
const SHARED_READS_MAX: u32 = 64;
/// The same in one second, for the root on a host with an HA agent.
const ROOT_READS_MAX: u32 = 256;
/// Number of tracked inodes at which the counts are reset.
const COUNTED_MAX: usize = 16_384;

/// Counts unlocked reads per inode.
#[derive(Default)]
pub struct UnlockedReads {
    counts: BTreeMap<FileId, u32>,
    /// Those of the root since some time.
    of_root: (u32, Instant),
}

impl UnlockedReads {
    /// Counts a read of the root. Returns whether to acquire its lock, after many within a second.
    fn count_root_read(&mut self, now: Instant) -> bool {
        if now.since(self.of_root.1).as_secs() > 0 {
            self.of_root = (0, now);
        }
        self.of_root.0 += 1;
        self.of_root.0 > ROOT_READS_MAX
    }

    /// Counts a read. Returns whether to acquire the lock, after `max` reads without it.
    fn count_read(&mut self, id: FileId, max: u32) -> bool {
        if self.counts.len() >= COUNTED_MAX {
            self.counts.clear();
        }
        let count = self.counts.entry(id).or_default();
        *count += 1;
        if *count <= max {
            return false;
        }
        self.counts.remove(&id);
        true
    }
}

/// How often an object is read without its lock. `None`: for as long as the contention lasts.
///
/// `ls -l` leaves the locks of another host's files free. A directory is read for each name in it,
/// so its lock pays unless another host wants it too.
fn unlocked_reads_max(contention: Contention, reads: Reads, is_directory: bool) -> Option<u32> {
    match (contention, reads, is_directory) {
        (Contention::Mutual, ..) | (Contention::Released, _, false) => None,
        (Contention::Released, _, true) | (Contention::Nearby, Reads::Metadata, false) => {
            Some(SHARED_READS_MAX)
        }
        (Contention::None | Contention::Nearby, ..) => Some(UNLOCKED_READS_MAX),
    }
}

/// Whether a mode asks readers to leave the lock free: it has the sticky bit, which means nothing
/// else where only the owner may write. Each reader that took the lock would make the next wait.
fn is_read_by_many(mode: u32) -> bool {
    mode & 0o1022 == 0o1000
}

/// The source of a view's consistency.
enum Protection {
    /// This host holds the lock.
    Held { _guard: ReadGuard },
    /// The lock has no live holder; its image must be unchanged after the read.
    Optimistic { lock: Lock, has_read_node: Cell<bool> },
}

/// Read access to one inode.
pub struct View<'v> {
    inodes: &'v Inodes,
    pub id: FileId,
    /// The inode, including pending changes.
    pub inode: Rc<Inode>,
    protection: Protection,
}

impl<'v> View<'v> {
    /// Creates a view under `guard`.
    pub fn held(inodes: &'v Inodes, id: FileId, guard: ReadGuard) -> View<'v> {
        let protection = Protection::Held { _guard: guard };
        View { inodes, id, inode: inodes.current_ref(id), protection }
    }

    /// Whether the reads through this view so far are consistent.
    pub async fn is_valid(&self) -> Result<bool> {
        let Protection::Optimistic { lock, .. } = &self.protection else { return Ok(true) };
        let (now, _) = Box::pin(self.inodes.locks.read_lock(self.id.addr)).await?;
        Ok(now.as_ref() == Some(lock))
    }

    /// Whether the view has shown only an inode that matches the value block of its free lock. Both
    /// came from one read, and that inode was current when the lock was read.
    fn has_shown_only_verified_inode(&self) -> bool {
        matches!(&self.protection, Protection::Optimistic { lock, has_read_node }
            if lock.mode == LockMode::Free && !has_read_node.get())
    }

    /// Fails for a file that may be partly freed. Freeing takes several transactions, and its host
    /// may unmount or die between them. Only a handle keeps it from beginning.
    ///
    /// A layer never has links, and a directory is empty before it loses its name.
    pub fn ensure_whole(&self) -> Result<()> {
        let is_exempt = matches!(self.inode.kind, FileKind::Layer | FileKind::Directory);
        if self.inode.nlink > 0 || is_exempt {
            return Ok(());
        }
        self.inodes.state(self.id).handles.ensure_linked(&self.inode)
    }

    /// Reads through this view, unless the file may be partly freed.
    async fn read<T>(&self, read: &mut impl AsyncFnMut(&View<'_>) -> Result<T>) -> Result<T> {
        self.ensure_whole()?;
        read(self).await
    }

    /// Whether this host holds the lock.
    pub fn is_held(&self) -> bool {
        matches!(self.protection, Protection::Held { .. })
    }

    /// The content as a tree.
    pub fn content_tree(&self) -> &Tree {
        tree_of(&self.inode)
    }
}

impl NodeStore for View<'_> {
    async fn node(&self, at: BlockNo) -> Result<Rc<Node>> {
        match &self.protection {
            Protection::Held { .. } => self.inodes.store.load_node(self.id.addr, at).await,
            Protection::Optimistic { has_read_node, .. } => {
                has_read_node.set(true);
                Ok(Rc::new(
                    Box::pin(self.inodes.store.read_needed_node(self.id.addr, at)).await?.node,
                ))
            }
        }
    }
}

/// What the user of a view reads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reads {
    /// The inode, and tree nodes through the view.
    Metadata,
    /// File data or other objects, too.
    Anything,
}

enum UnlockedRead {
    Valid(Box<Inode>, Lock),
    Torn,
    NeedsLock,
    HeldBy(Holder, Version),
}

impl Inodes {
    /// A view if this host holds the lock and no task is changing the inode.
    pub(crate) fn try_view(&self, id: FileId) -> Option<View<'_>> {
        Some(View::held(self, id, self.locks.try_shared_if_held(id.into())?))
    }

    /// Opens a view, acquiring the lock if an unlocked read fails or does not pay.
    async fn view_or_acquire(&self, id: FileId, reads: Reads) -> Result<View<'_>> {
        let lock_id = LockId::from(id);
        let (mut torn, mut requests) = (0, 0);
        loop {
            if let Some(guard) = self.locks.shared_if_held(lock_id).await {
                return Ok(View::held(self, id, guard));
            }
            match self.read_unlocked(id, reads).await? {
                UnlockedRead::Valid(inode, lock) => {
                    return Ok(View {
                        inodes: self,
                        id,
                        inode: Rc::from(inode),
                        protection: Protection::Optimistic {
                            lock,
                            has_read_node: Cell::new(false),
                        },
                    });
                }
                UnlockedRead::NeedsLock => drop(self.locks.acquire(lock_id).await?),
                UnlockedRead::HeldBy(holder, generation) if requests < REQUESTS_MAX => {
                    requests += 1;
                    self.locks.request_release(lock_id, holder, generation).await?;
                }
                UnlockedRead::HeldBy(..) => drop(self.locks.acquire(lock_id).await?),
                UnlockedRead::Torn if torn < ATTEMPTS_MAX => {
                    torn += 1;
                    self.device.count(|c| c.reads_retried += 1);
                }
                UnlockedRead::Torn => drop(self.locks.acquire(lock_id).await?),
            }
        }
    }

    async fn read_unlocked(&self, id: FileId, reads: Reads) -> Result<UnlockedRead> {
        let (lock, bytes) = loop {
            let began = self.members.incarnation_epoch.get();
            let (lock, bytes) = self.locks.read_lock_of(id).await?;
            let holder = lock.and_then(|lock| lock.holder);
            // A read that began before the holder was recovered may predate the journal replay.
            if holder.is_none_or(|holder| !self.members.incarnation_rose_since(holder.slot, began))
            {
                break (lock, bytes);
            }
        };
        let gone = || Error::new(Kind::Stale, format!("the file at {} is gone", id.addr));
        let lock = lock.ok_or_else(gone)?;
        if lock.generation.birth != id.birth || lock.object != LockObject::Inode {
            return Err(gone());
        }
        let judged =
            classify(&lock, self.members.me(), |slot| self.members.known_incarnation(slot));
        let lvb_valid = match judged {
            LockState::Free => true,
            LockState::Stale(_) => false,
            LockState::Held(holder) => return Ok(UnlockedRead::HeldBy(holder, lock.generation)),
            LockState::Ours | LockState::Unsupported => return Ok(UnlockedRead::NeedsLock),
            LockState::Gone => return Err(gone()),
        };
        let inode = Inode::decode(&bytes, self.sb.volume, id.addr.plus(1));
        let is_directory = inode.as_ref().is_ok_and(|inode| inode.kind == FileKind::Directory);
        let max = unlocked_reads_max(self.locks.contention(id.into()), reads, is_directory)
            .filter(|_| !inode.as_ref().is_ok_and(|inode| is_read_by_many(inode.mode)));
        let is_due = match max {
            // The agents of all hosts pass through the root, above all during a failover.
            Some(_) if id == FileId::root(&self.sb) && self.members.board.has_agent() => {
                self.unlocked_reads.borrow_mut().count_root_read(self.device.now())
            }
            Some(max) => self.unlocked_reads.borrow_mut().count_read(id, max),
            None => false,
        };
        if is_due {
            return Ok(UnlockedRead::NeedsLock);
        }
        let Ok(inode) = inode else { return Ok(UnlockedRead::Torn) };
        let torn = if lvb_valid {
            !lvb_matches(&lock.lvb, &bytes)
        } else {
            inode.version < lock.lvb.version
        };
        if torn {
            return Ok(UnlockedRead::Torn);
        }
        if inode.kind == FileKind::Deleted {
            return Err(gone());
        }
        self.remote_openers.borrow_mut().note(id, &inode);
        self.note_lock(id, &lock, lvb_valid);
        Ok(UnlockedRead::Valid(Box::new(inode), lock))
    }

    /// Retries `read` until its view was consistent. Errors from an inconsistent view are ignored.
    pub(crate) async fn with_view<T>(
        &self,
        id: FileId,
        read: impl AsyncFnMut(&View<'_>) -> Result<T>,
    ) -> Result<T> {
        self.read_under_lease(id, Reads::Anything, read).await
    }

    /// Like `with_view`, for a `read` that does no I/O except through the view. That often saves
    /// the second read of the lock.
    pub(crate) async fn with_metadata<T>(
        &self,
        id: FileId,
        read: impl AsyncFnMut(&View<'_>) -> Result<T>,
    ) -> Result<T> {
        self.read_under_lease(id, Reads::Metadata, read).await
    }

    async fn read_under_lease<T>(
        &self,
        id: FileId,
        reads: Reads,
        mut read: impl AsyncFnMut(&View<'_>) -> Result<T>,
    ) -> Result<T> {
        let _operation = self.lifecycle.operation()?;
        let result = self.read_consistently(id, reads, &mut read).await;
        // R1: even cached data is returned only under a valid lease.
        self.device.wait_for_lease().await?;
        result
    }

    async fn read_consistently<T>(
        &self,
        id: FileId,
        reads: Reads,
        read: &mut impl AsyncFnMut(&View<'_>) -> Result<T>,
    ) -> Result<T> {
        for _ in 0..ATTEMPTS_MAX {
            let view = match self.try_view(id) {
                Some(view) => view,
                None => Box::pin(self.view_or_acquire(id, reads)).await?,
            };
            let result = view.read(read).await;
            let is_verified = reads == Reads::Metadata && view.has_shown_only_verified_inode();
            if is_verified || view.is_valid().await? {
                return result;
            }
            self.device.count(|c| c.reads_retried += 1);
        }
        // Writers keep invalidating the view; read under the lock.
        Box::pin(self.held_view(id)).await?.read(read).await
    }

    async fn held_view(&self, id: FileId) -> Result<View<'_>> {
        loop {
            drop(self.locks.acquire(LockId::from(id)).await?);
            if let Some(guard) = self.locks.shared_if_held(LockId::from(id)).await {
                return Ok(View::held(self, id, guard));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fourth_read_acquires_the_lock_and_the_counts_are_bounded() {
        let (mut reads, id) =
            (UnlockedReads::default(), |birth| FileId { addr: BlockNo(1), birth });
        for read in 1..=8 {
            assert_eq!(reads.count_read(id(0), UNLOCKED_READS_MAX), matches!(read, 4 | 8));
        }
        for birth in 0..=COUNTED_MAX as u64 {
            assert!(!reads.count_read(id(birth), UNLOCKED_READS_MAX));
            assert!(reads.counts.len() <= COUNTED_MAX);
        }
    }
}
