//! Acquires the locks of a directory's files in batches, for programs such as `ls -l`, `rsync` and
//! `git` that examine each file that they have listed, or each in the order of their creation.
//!
//! Without its lock, each request for a file reads the LUN. Locks that are acquired together share
//! their latency and one flush, and the kernel may then cache the files.
//!
//! Invariant: only free locks of closed plain files are acquired, and none while another host is
//! reading what this one had locked. A host that is asked for a lock frees its neighbours too.

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::future::join_all;
use lunfs_format::{BlockNo, Inode};

use super::Directories;
use crate::env::Instant;
use crate::inode::handles::inline_openers;
use crate::types::FileId;

/// Files per batch.
const BATCH: usize = 128;
/// Lookups of files without their locks that trigger a batch.
const MISSES: u32 = 3;
/// How many listed directories are remembered, and for how long.
const LISTINGS_MAX: usize = 32;
const LISTING_AGE: Duration = Duration::from_secs(10);
/// So many misses in a row, each at most that many blocks after the last, are a walk.
const WALK_MIN: u32 = 16;
const STEP_MAX: u64 = 64;
/// The entries of a directory that a walk knows.
const WALKED_MAX: usize = 1 << 15;

/// The directories that were listed last.
#[derive(Default)]
pub(super) struct Listings(VecDeque<Listing>);

struct Listing {
    dir: FileId,
    at: Instant,
    misses: u32,
}

impl Listings {
    pub(super) fn add(&mut self, dir: FileId, now: Instant) {
        self.0.retain(|listing| listing.dir != dir);
        self.0.truncate(LISTINGS_MAX - 1);
        self.0.push_front(Listing { dir, at: now, misses: 0 });
    }

    /// Counts the lookup of a file whose lock is not held. Returns whether a batch is due.
    fn count_miss(&mut self, dir: FileId, now: Instant) -> bool {
        let is_recent = |listing: &&mut Listing| now < listing.at + LISTING_AGE;
        let listing = self.0.iter_mut().find(|listing| listing.dir == dir).filter(is_recent);
        listing.is_some_and(|listing| {
            listing.misses += 1;
            listing.misses >= MISSES
        })
    }
}

/// Lookups of files that lie in ascending order on the LUN, as their creator has placed them.
#[derive(Default)]
pub(super) struct Walk {
    /// The directory, the last miss and its time.
    last: Option<(FileId, BlockNo, Instant)>,
    misses: u32,
    /// The files of the directory by address, once they are needed.
    files: Option<Vec<FileId>>,
    /// The first file of the last batch. At its lookup, the next batch is due.
    trigger: Option<FileId>,
}

impl Walk {
    /// Like `Listings::count_miss`.
    fn count_miss(&mut self, dir: FileId, file: FileId, now: Instant) -> bool {
        match self.last.filter(|(of, _, at)| *of == dir && now < *at + LISTING_AGE) {
            Some((_, last, _)) if last == file.addr => return false,
            Some((_, last, _)) if (last.0..=last.0 + STEP_MAX).contains(&file.addr.0) => {
                self.misses += 1;
            }
            // It has passed a batch, and may be in another group.
            Some(_) if self.files.is_some() => self.misses = WALK_MIN - MISSES,
            Some(_) | None => *self = Walk::default(),
        }
        self.last = Some((dir, file.addr, now));
        self.misses >= WALK_MIN
    }

    /// The batch that begins `skipped` files after `file`.
    fn next_batch(&mut self, file: FileId, skipped: usize) -> Vec<FileId> {
        let all = self.files.as_deref().unwrap_or_default();
        let from = all.partition_point(|it| it.addr < file.addr) + skipped;
        let batch: Vec<FileId> = all.iter().skip(from).take(BATCH).copied().collect();
        (self.misses, self.trigger) = (WALK_MIN - MISSES, batch.first().copied());
        batch
    }

    /// The batch to acquire while the one that begins with `file` is examined.
    fn batch_ahead(&mut self, dir: FileId, file: FileId, now: Instant) -> Option<Vec<FileId>> {
        self.trigger.take_if(|trigger| *trigger == file)?;
        self.last.filter(|(_, _, at)| now < *at + LISTING_AGE)?;
        self.last = Some((dir, file.addr, now));
        Some(self.next_batch(file, BATCH))
    }
}

/// The files that are likely to be examined next.
pub(super) enum Batch {
    Listed,
    Walked,
}

impl Directories {
    /// The batch that the lookup that found `file` in `dir` should acquire, if any.
    pub(super) fn due_batch(&self, dir: FileId, file: FileId) -> Option<Batch> {
        let (locks, now) = (&self.locks, self.device.now());
        if locks.is_held(file.into())
            || locks.is_shared(file.into())
            || locks.has_just_served_reader()
        {
            return None;
        }
        let is_listed = self.listings.borrow_mut().count_miss(dir, now);
        let is_walked = || self.walk.borrow_mut().count_miss(dir, file, now);
        is_listed.then_some(Batch::Listed).or_else(|| is_walked().then_some(Batch::Walked))
    }

    async fn files_from(&self, dir: FileId, cookie: u64, max: usize) -> Vec<FileId> {
        self.readdir(dir, cookie, max).await.iter().flatten().map(|entry| entry.id).collect()
    }

    async fn walked_from(&self, dir: FileId, file: FileId) -> Vec<FileId> {
        if self.walk.borrow().files.is_none() {
            let mut all = self.files_from(dir, 0, WALKED_MAX).await;
            self.listings.borrow_mut().0.retain(|listing| listing.dir != dir);
            all.sort_by_key(|it| it.addr);
            self.walk.borrow_mut().files = Some(all);
        }
        self.walk.borrow_mut().next_batch(file, 0)
    }

    /// Acquires the unused locks of a batch that begins with `file`. Errors are left to the
    /// operations that need those files.
    pub(super) async fn prefetch(&self, dir: FileId, name: &[u8], file: FileId, batch: Batch) {
        let files = match batch {
            Batch::Listed => self.files_from(dir, self.cookie(name) - 1, BATCH).await,
            Batch::Walked => self.walked_from(dir, file).await,
        };
        self.acquire_unused(files).await;
    }

    /// Acquires the next batch of a walk in the background, if the lookup of `file` makes it due.
    pub(super) fn prefetch_ahead(&self, dir: FileId, file: FileId) {
        let due = self.walk.borrow_mut().batch_ahead(dir, file, self.device.now());
        if let Some(files) = due.filter(|_| !self.locks.has_just_served_reader()) {
            self.lifecycle.spawn(&self.weak, async |dirs| dirs.acquire_unused(files).await);
        }
    }

    /// It waits for no other host, so it cannot hold up an unmount.
    async fn acquire_unused(&self, files: Vec<FileId>) {
        let Ok(_operation) = self.lifecycle.operation() else { return };
        let acquire = |file: FileId| {
            let is_unused = move |block: &[u8]| {
                Inode::decode(block, self.sb.volume, file.addr.plus(1)).is_ok_and(|inode| {
                    let is_closed = inline_openers(&inode.xattrs).is_some_and(|all| all.is_empty());
                    is_closed && inode.top.is_none()
                })
            };
            self.locks.acquire_if_unused(file.into(), is_unused)
        };
        join_all(files.into_iter().map(acquire)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_due_at_the_third_miss_in_a_directory_that_was_just_listed() {
        let (dir, now) = (|addr| FileId { addr: BlockNo(addr), birth: 1 }, Instant(0));
        let mut listings = Listings::default();
        (0..=LISTINGS_MAX as u64).for_each(|addr| listings.add(dir(addr), now));
        let mut misses = |addr, now| [(); 3].map(|()| listings.count_miss(dir(addr), now));
        assert_eq!(misses(1, now), [false, false, true]);
        assert_eq!(misses(0, now), [false; 3], "it is forgotten");
        assert_eq!(misses(2, now + LISTING_AGE), [false; 3]);
    }
}
