//! Protects a file that exports or jobs use, on every host, by the entries that they have in its
//! table of byte-range locks (`range_lock::image`). The caller of each check holds the file's
//! guard until it has acted. A check may fence and recover a dead host.
//!
//! An export serves an inode, so after `rm`, `mv` or `rsync` the next VM would run on a file that
//! its name no longer leads to.

use std::collections::BTreeSet;
use std::hash::Hasher as _;

use lunfs_format::{FileKind, Holder, RangeLock, SlotNo};
use siphasher::sip::SipHasher24;

use super::Files;
use super::attributes::ANY_FORMAT_XATTR;
use crate::error::{Error, Kind, Result};
use crate::types::{Boxed, FileId};

/// Set in the handle of an export's locks. Handles of open files count up from 1.
pub(crate) const EXPORT: u64 = 1 << 63;
/// Set in the handle of a process's image locks by versions that give a disk up with `WRITE_BYTE`.
pub(crate) const GIVES_UP: u64 = 1 << 61;
/// The byte that QEMU locks while it may write.
pub(crate) const WRITE_BYTE: u64 = 101;
/// The byte that a job locks while it fills a disk. QEMU has no permission with its number.
pub(crate) const FILLING: u64 = 198;
/// The first of the bytes that stand for snapshots, and their number.
const PINS: u64 = 1 << 48;

/// The byte that is locked while a client reads the snapshot of this name.
pub fn pin_of(snapshot: &[u8]) -> u64 {
    let mut hasher = SipHasher24::new();
    hasher.write(snapshot);
    PINS + hasher.finish() % PINS
}

/// Whether an export or a job has the lock.
pub fn is_of_daemon(lock: &RangeLock) -> bool {
    lock.handle & EXPORT != 0
}

/// Whether the lock keeps a snapshot, and says nothing about the disk's current state.
pub fn is_pin(lock: &RangeLock) -> bool {
    is_of_daemon(lock) && lock.first >= PINS
}

impl Files {
    /// Fails with `Busy` if the file has one name and a live host exports it. Readers of its
    /// snapshots count only if it `is_removed`, and so do VMs on a disk that was created like a
    /// plain file: its manager will remove it like one.
    pub(crate) async fn ensure_name_may_change(
        &self,
        file: FileId,
        is_removed: bool,
    ) -> Result<()> {
        let inode = self.inodes.current_ref(file);
        if inode.kind != FileKind::File || inode.nlink != 1 {
            return Ok(());
        }
        if is_removed {
            self.ensure_no_offload(file).await?;
        }
        let is_wanted = |lock: &RangeLock| is_of_daemon(lock) && (is_removed || !is_pin(lock));
        if let Some(slot) = self.live_holder(file, &is_wanted).await? {
            let why = format!("the host in slot {slot} exports it (`lunfs unexport` ends that)");
            return Err(Error::new(Kind::Busy, why));
        }
        let is_of_vm = |lock: &RangeLock| lock.handle & GIVES_UP != 0;
        if is_removed
            && inode.top.is_some()
            && self.chains.has_flag(file, ANY_FORMAT_XATTR).await == Ok(true)
            && let Some(slot) = self.live_holder(file, &is_of_vm).await?
        {
            return Err(Error::new(Kind::Busy, format!("a VM on the host in slot {slot} uses it")));
        }
        Ok(())
    }

    /// Fails with `Busy` if a VM of an older version has the disk: it could not migrate to here.
    pub(super) async fn ensure_user_gives_up(&self, disk: FileId) -> Result<()> {
        let inode = self.inodes.current(disk);
        let Some(user) = inode.user.filter(|user| *user != self.members.me()) else {
            return Ok(());
        };
        let keeps_disk = |lock: &RangeLock| {
            lock.handle & (EXPORT | GIVES_UP) == 0 && lock.last == WRITE_BYTE && lock.first > 0
        };
        if !self.holders(disk, &keeps_disk).await?.contains(&user) {
            return Ok(());
        }
        self.chains.ensure_no_other_user(&inode).await
    }

    /// Fails with `Incomplete` while a job fills the disk.
    pub(crate) async fn ensure_complete(&self, disk: FileId) -> Result<()> {
        if self.inodes.current_ref(disk).top.is_none() {
            return Ok(());
        }
        let is_wanted = |lock: &RangeLock| is_of_daemon(lock) && lock.first == FILLING;
        let Some(slot) = self.live_holder(disk, &is_wanted).await? else { return Ok(()) };
        let why = format!("a job of the host in slot {slot} is still writing this disk");
        Err(Error::new(Kind::Incomplete, why))
    }

    /// Fails with `Locked` while a process or an export has a lock on the disk's current state.
    pub(crate) async fn ensure_unlocked(&self, disk: FileId) -> Result<()> {
        self.ensure_complete(disk).await?;
        match self.live_holder(disk, &|lock| !is_pin(lock)).await? {
            Some(_) => Err(Kind::Locked.into()),
            None => Ok(()),
        }
    }

    /// Fails with `Locked` while a client may read this snapshot, or any. Recovers no dead host,
    /// since the disk's guest would wait for that: see `FileLocks::live_range_locks`.
    pub(crate) async fn ensure_unread(&self, disk: FileId, snapshot: Option<&[u8]>) -> Result<()> {
        let byte = snapshot.map(pin_of);
        let is_wanted = |lock: &RangeLock| is_pin(lock) && byte.is_none_or(|it| it == lock.first);
        let hosts = self.holders(disk, &is_wanted).await?;
        match hosts.into_iter().all(|host| self.members.has_ended(host)) {
            true => Ok(()),
            false => Err(Kind::Locked.into()),
        }
    }

    /// The hosts that have such a lock, dead ones too.
    fn holders<'a>(
        &'a self,
        file: FileId,
        is_wanted: &'a dyn Fn(&RangeLock) -> bool,
    ) -> Boxed<'a, Result<BTreeSet<Holder>>> {
        Box::pin(async move {
            let entries = match self.range_lock_entries(file).await {
                // A damaged lock table must not prevent deletion.
                Err(e) if e.kind == Kind::Corrupt => Vec::new(),
                entries => entries?,
            };
            let locks = entries.iter().filter_map(|(_, value)| RangeLock::decode(value).ok());
            Ok(locks.filter(is_wanted).map(|lock| lock.lock_owner.host).collect())
        })
    }

    /// The slot of a live host that has such a lock.
    fn live_holder<'a>(
        &'a self,
        file: FileId,
        is_wanted: &'a dyn Fn(&RangeLock) -> bool,
    ) -> Boxed<'a, Result<Option<SlotNo>>> {
        Box::pin(async move {
            for host in self.holders(file, is_wanted).await? {
                if host == self.members.me() || self.members.confirm_alive_or_recover(host).await? {
                    return Ok(Some(host.slot));
                }
            }
            Ok(None)
        })
    }
}
