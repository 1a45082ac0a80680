//! Decides which names, attributes and pages the kernel may cache (`lock/grant.rs`).
//!
//! A name is covered by the lock of its *file*: no host removes, moves or replaces a name without
//! that lock. The absence of a name is covered by the lock of the directory.
//!
//! The kernel updates its caches for the changes that it requests. Any other local change needs a
//! `Revocation`.

use std::rc::Weak;

use super::Inodes;
use crate::env::Instant;
use crate::lock::grant::{KernelCache, Revocation};
use crate::types::{Attr, Boxed, FileId, FileKind};

impl Inodes {
    /// Registers the kernel's cache. Only the first call counts.
    pub fn set_kernel_cache(&self, cache: Weak<dyn KernelCache>) {
        self.locks.set_kernel_cache(cache);
    }

    /// Whether the kernel may cache a name in `dir` that was resolved to `found` after `since`.
    ///
    /// In a directory that other hosts use, the locks of files move in batches, which revocations
    /// would delay.
    pub fn may_cache_name(&self, dir: FileId, found: &Attr, since: Instant) -> bool {
        let may_move = found.kind != FileKind::Directory && self.locks.is_moving(dir.into());
        !found.is_disk && !may_move && self.locks.may_grant(found.id.into(), since)
    }

    /// Whether the kernel may cache that a name was missing from `dir` after `since`.
    pub fn may_cache_absence(&self, dir: FileId, since: Instant) -> bool {
        self.locks.may_grant(dir.into(), since)
    }

    /// Whether the kernel may cache what is true of `file` now. A file that is open for writing
    /// changes without the kernel's knowledge.
    pub fn may_cache(&self, file: FileId) -> bool {
        let is_written =
            self.states.borrow().get(&file).is_some_and(|state| state.handles.writing.get() > 0);
        !is_written && self.locks.may_grant(file.into(), Instant::FAR)
    }

    /// Waits until the kernel caches nothing under the lock of `file`. That holds until the result
    /// is dropped.
    pub fn revoke_grants(&self, file: FileId) -> Boxed<'_, Revocation> {
        Box::pin(async move { self.locks.revoke_files(&[file]).await })
    }
}
