//! Cache grants: permissions for the kernel to use a name or attributes without asking this host.
//!
//! Invariants (R18):
//! - A grant covers only state that was read while this host held the lock without a break.
//! - A grant is revoked before its lock is released, and expires before the lease does.

use std::cell::Cell;
use std::rc::{Rc, Weak};
use std::time::Duration;

use lunfs_format::LockObject;

use super::Locks;
use super::table::{Entry, LockId, SHARED};
use crate::device::Device;
use crate::env::Instant;
use crate::types::{Boxed, FileId};

/// How long the kernel may use a grant.
pub const CACHE_TIME: Duration = Duration::from_secs(1);
/// The kernel starts that time only when the calling process runs again. The lease leaves room for
/// this delay.
const REPLY_DELAY: Duration = Duration::from_millis(1500);
/// How long grants pause after another host's request, which would have to await their revocation.
/// If requests recur after that, they pause for `SHARED`.
const PAUSE: Duration = Duration::from_secs(2);

/// The kernel's cache of names, attributes, and pages of closed files.
pub trait KernelCache {
    /// Whether the kernel may still use a grant under the lock of `file`.
    fn has_grant(&self, file: FileId) -> bool;

    /// Returns once the kernel uses no grant under these locks. The wait is bounded, needs no
    /// guard, and may be cancelled.
    fn revoke<'a>(&'a self, files: &'a [FileId]) -> Boxed<'a, ()>;
}

/// Decides whether a lock allows new grants.
#[derive(Default)]
pub(super) struct Grants {
    /// The number of live `Revocation`s.
    revocations: Cell<u32>,
    /// The end of the last one. An operation that began earlier may have read outdated state.
    revoked: Cell<Instant>,
    paused_until: Cell<Instant>,
    /// The last request belongs to a later burst than the first.
    requests_recur: Cell<bool>,
}

impl Grants {
    /// Another host requests the lock. `is_repeated`: not for the first time within `SHARED`.
    pub(super) fn pause(&self, now: Instant, is_repeated: bool) {
        let recur = is_repeated && (self.requests_recur.get() || !self.are_paused(now));
        self.requests_recur.set(recur);
        self.paused_until.set(now + if recur { SHARED } else { PAUSE });
    }

    pub(super) fn are_paused(&self, now: Instant) -> bool {
        now < self.paused_until.get()
    }
}

/// Blocks new grants under some locks until it is dropped.
pub struct Revocation {
    entries: Vec<Rc<Entry>>,
    device: Rc<Device>,
}

impl Drop for Revocation {
    fn drop(&mut self) {
        for Entry { grants, .. } in self.entries.iter().map(Rc::as_ref) {
            grants.revocations.set(grants.revocations.get() - 1);
            grants.revoked.set(self.device.now());
        }
    }
}

impl Locks {
    /// Registers the kernel's cache. Only the first call counts.
    pub(crate) fn set_kernel_cache(&self, cache: Weak<dyn KernelCache>) {
        let _ = self.kernel_cache.set(cache);
    }

    fn kernel_cache(&self) -> Option<Rc<dyn KernelCache>> {
        self.kernel_cache.get()?.upgrade()
    }

    /// Whether state that was read after `since` may be granted now.
    pub(crate) fn may_grant(&self, lock_id: LockId, since: Instant) -> bool {
        let Some(entry) = self.table.find_exact(lock_id) else { return false };
        let now = self.device.now();
        entry.held.get().is_some()
            && entry.grants.revocations.get() == 0
            && entry.acquired.get().max(entry.grants.revoked.get()) < since
            && !entry.grants.are_paused(now)
            && self.device.has_lease()
            && now + REPLY_DELAY + CACHE_TIME <= self.device.lease_until()
    }

    /// Whether a `Revocation` blocks new grants under this lock.
    pub(super) fn is_revoked(&self, entry: &Entry) -> bool {
        entry.grants.revocations.get() > 0
    }

    pub(super) fn has_grant(&self, entry: &Entry) -> bool {
        self.kernel_cache().is_some_and(|cache| cache.has_grant(entry.file()))
    }

    /// Revokes the grants for files that this host is about to change without the kernel.
    pub(crate) async fn revoke_files(&self, files: &[FileId]) -> Revocation {
        let entry = |file: &FileId| self.table.entry(file.addr, file.birth, LockObject::Inode);
        self.revoke(files.iter().map(entry).collect()).await
    }

    /// Blocks new grants under these locks, and takes the existing ones back.
    pub(super) async fn revoke(&self, entries: Vec<Rc<Entry>>) -> Revocation {
        for Entry { grants, .. } in entries.iter().map(Rc::as_ref) {
            grants.revocations.set(grants.revocations.get() + 1);
        }
        let revocation = Revocation { entries, device: self.device.clone() };
        if let Some(cache) = self.kernel_cache() {
            let files: Vec<FileId> = revocation.entries.iter().map(|entry| entry.file()).collect();
            cache.revoke(&files).await;
        }
        revocation
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grants_pause_briefly_after_one_burst_of_requests_and_long_after_more() {
        let (grants, at) = (Grants::default(), |seconds| Instant(0) + Duration::from_secs(seconds));
        // The second of a request, whether it is a repeated one, and the end of the pause.
        for (now, is_repeated, end) in
            [(0, false, 2), (1, true, 3), (3, true, 33), (4, true, 34), (40, false, 42)]
        {
            grants.pause(at(now), is_repeated);
            assert!(grants.are_paused(at(end - 1)) && !grants.are_paused(at(end)), "{now}");
        }
    }
}
