//! Cluster-wide byte-range locks (`fcntl`, `flock`) and image locks.
//!
//! Each file's lock table is stored in its xattr tree. This layer owns those entries and the
//! in-memory state of this host's lock owners.
//!
//! | file | contents |
//! |---|---|
//! | `mod` | lock, wait, unlock; loading and storing the table |
//! | `table` | the lock table of one file, without I/O |
//! | `owners` | this host's locks, waiters and pending releases |
//! | `image` | locking an image for an export |
//! | `image_rules` | QEMU's locking convention, without I/O |
//! | `hand_over` | how a disk follows QEMU's locks from host to host |
//! | `vm` | the same for VMs without locks |
//!
//! Invariants:
//! - A table is read and changed only under the file's lock. A request completes before its change
//!   commits: other hosts see the table only after a release (R6), or after recovering this host,
//!   which invalidates all its entries.
//! - Only a live host itself adds or removes its entries. Other hosts only mark waiters as granted,
//!   and break the writer lock of a fenced VM.
//! - This host's next update of a table removes its cancelled requests and closed owners' locks.

mod hand_over;
mod image;
pub(crate) mod image_rules;
pub(crate) mod owners;
pub(crate) mod table;
mod vm;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::time::Duration;

use futures_util::future::{Either, select};
use lunfs_format::{Holder, LockCall, LockOwner, RangeLock, RangeMode, RangeState, Request};
use tokio::sync::oneshot;

pub use self::image_rules::{ImagePart, ImageUse, writable_export};
use self::owners::{LockOwners, LockWaiter};
pub use self::table::ClosedOwner;
use self::table::RangeLocks;
pub use self::vm::TPM_EXPECTED_MAX;
use crate::base::Base;
use crate::chain::Chains;
use crate::device::Device;
use crate::error::{Error, Kind, Result};
use crate::file::Files;
use crate::file::attributes::Edit;
use crate::file::exported::GIVES_UP;
pub use crate::file::exported::{is_of_daemon, is_snapshot_marker, snapshot_byte};
use crate::inode::{Inodes, ensure_file};
use crate::lifecycle::Lifecycle;
use crate::lock::Locks;
use crate::lock::table::WriteGuard;
use crate::membership::Membership;
use crate::store::Store;
use crate::store::allocate::Purpose;
use crate::types::{Boxed, FileId};

/// Maximum number of locks and waiting requests per file.
const COUNT_MAX: usize = 1024;
/// Maximum number of entries changed per transaction.
const EDITS_MAX: usize = 32;
/// How long the kernel may take to report a close after the system call has returned.
const CLOSE_LAG: Duration = Duration::from_millis(10);
/// Maximum time that a close waits for its locks to be released.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which a waiter checks that the conflicting hosts are alive.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which a waiter rereads the table: a granting host may die before it rings.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Attempts at a cleanup or notification that others wait for, and the initial delay between them.
const ATTEMPTS: u32 = 16;
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// A request to lock, unlock or test a byte range.
#[derive(Clone, Copy, Debug)]
pub struct RangeRequest {
    /// First byte.
    pub first: u64,
    /// Last byte.
    pub last: u64,
    /// The kernel's lock owner ID: a process or an open file.
    pub id: u64,
    /// This host's handle of the open file.
    pub handle: u64,
    /// The requesting process.
    pub pid: u32,
    /// `fcntl` or `flock`.
    pub call: LockCall,
    /// Read (shared) or write (exclusive).
    pub mode: RangeMode,
}

/// Result of one attempt to lock a range.
enum Attempt {
    Locked,
    Refused(Kind),
    /// These hosts hold conflicting locks and may be dead.
    Probe(BTreeSet<Holder>),
    /// The request is queued, blocked by these hosts.
    Queued(BTreeSet<Holder>),
}

/// Byte-range locks and image locks.
pub struct FileLocks {
    weak: Weak<FileLocks>,
    lifecycle: Rc<Lifecycle>,
    device: Rc<Device>,
    members: Rc<Membership>,
    locks: Rc<Locks>,
    store: Rc<Store>,
    inodes: Rc<Inodes>,
    chains: Rc<Chains>,
    files: Rc<Files>,
    /// Lock owners of this host.
    lock_owners: RefCell<LockOwners>,
}

impl FileLocks {
    pub(crate) fn new(
        base: &Base,
        locks: &Rc<Locks>,
        store: &Rc<Store>,
        inodes: &Rc<Inodes>,
        chains: &Rc<Chains>,
        files: &Rc<Files>,
    ) -> Rc<FileLocks> {
        Rc::new_cyclic(|weak| FileLocks {
            weak: weak.clone(),
            lifecycle: base.lifecycle.clone(),
            device: base.device.clone(),
            members: base.members.clone(),
            locks: locks.clone(),
            store: store.clone(),
            inodes: inodes.clone(),
            chains: chains.clone(),
            files: files.clone(),
            lock_owners: RefCell::default(),
        })
    }

    fn range_lock(&self, request: &RangeRequest) -> RangeLock {
        let lock = RangeLock {
            first: request.first,
            last: request.last,
            lock_owner: LockOwner { host: self.members.me(), id: request.id },
            handle: request.handle,
            pid: request.pid,
            call: request.call,
            mode: request.mode,
            state: RangeState::Held,
        };
        let handle = lock.handle | if image_rules::is_qemu_lock(&lock) { GIVES_UP } else { 0 };
        RangeLock { handle, ..lock }
    }

    /// Locks a byte range, replacing the owner's previous locks in that range.
    pub fn lock_range<'a>(
        &'a self,
        file: FileId,
        request: &'a RangeRequest,
        waiter: &'a Rc<LockWaiter>,
    ) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            let lock = self.range_lock(request);
            self.lock_owners.borrow_mut().begin(file, &lock, waiter);
            let done = self.lock_or_wait(file, &lock, waiter).await;
            if self.lock_owners.borrow_mut().end(file, waiter) {
                // The failed request left an entry in the table that would block others.
                self.spawn_clean_up(file);
            }
            done.map_err(no_space_to_no_locks)?;
            self.take_disk_with(file, &lock).await
        })
    }

    async fn lock_or_wait(
        &self,
        file: FileId,
        lock: &RangeLock,
        waiter: &Rc<LockWaiter>,
    ) -> Result<()> {
        let mut probed = BTreeSet::new();
        loop {
            let attempt = |table: &mut RangeLocks| self.try_lock(table, lock, waiter, &probed);
            match self.update_table(file, attempt).await? {
                Attempt::Locked => return Ok(()),
                Attempt::Refused(kind) => return Err(kind.into()),
                Attempt::Probe(hosts) => self.probe_holders(hosts, &mut probed).await?,
                Attempt::Queued(hosts) => self.wait_until_granted(waiter, &hosts).await?,
            }
        }
    }

    /// Evaluates a request against the current table.
    fn try_lock(
        &self,
        table: &mut RangeLocks,
        lock: &RangeLock,
        waiter: &LockWaiter,
        probed: &BTreeSet<Holder>,
    ) -> Attempt {
        let matches = |other: &RangeLock| RangeLock { state: other.state, ..*lock } == *other;
        let number = waiter.number().filter(|number| table.get(*number).is_some_and(matches));
        if waiter.is_cancelled() {
            number.into_iter().for_each(|number| table.withdraw(number));
            return Attempt::Refused(Kind::Interrupted);
        }
        match number {
            Some(number) if table.accept_granted(number) => {
                waiter.set_acquired();
                return Attempt::Locked;
            }
            Some(_) => {}
            None => table.prepare(lock),
        }
        let hosts: BTreeSet<Holder> =
            table.conflicts(lock).map(|other| other.lock_owner.host).collect();
        if number.is_some() {
            return Attempt::Queued(hosts);
        }
        if hosts.is_empty() {
            waiter.set_acquired();
            table.lock(lock);
            return Attempt::Locked;
        }
        if !waiter.blocking {
            let unprobed: BTreeSet<Holder> = hosts.difference(probed).copied().collect();
            let refused = Attempt::Refused(Kind::Locked);
            return if unprobed.is_empty() { refused } else { Attempt::Probe(unprobed) };
        }
        if lock.call == LockCall::Fcntl && self.lock_owners.borrow().would_deadlock(lock, table) {
            return Attempt::Refused(Kind::Deadlock);
        }
        waiter.set_number(table.queue(lock));
        Attempt::Queued(hosts)
    }

    /// Confirms that conflicting hosts are alive before a request is refused, and recovers those
    /// that are dead. For a local conflict, waits for a close that may not have been reported yet.
    async fn probe_holders(
        &self,
        hosts: BTreeSet<Holder>,
        probed: &mut BTreeSet<Holder>,
    ) -> Result<()> {
        for host in hosts {
            if host == self.members.me() {
                self.device.sleep(CLOSE_LAG).await;
            } else if let Err(e) = self.members.confirm_alive_or_recover(host).await
                && e.kind == Kind::Stopped
            {
                return Err(e);
            }
            // A host whose slot is unreadable is presumed alive.
            probed.insert(host);
        }
        Ok(())
    }

    /// Waits until the request is cancelled or may have been granted. Recovers dead `hosts`.
    async fn wait_until_granted(
        &self,
        waiter: &LockWaiter,
        hosts: &BTreeSet<Holder>,
    ) -> Result<()> {
        let deadline = self.device.now() + POLL_INTERVAL;
        while self.device.now() < deadline {
            let timeout = self.device.sleep(PROBE_INTERVAL);
            if let Either::Left(_) = select(pin!(waiter.woken()), timeout).await {
                return Ok(());
            }
            if self.lifecycle.is_closing() {
                return Err(Error::new(Kind::Stopped, "the volume is being unmounted"));
            }
            for host in hosts.iter().filter(|host| **host != self.members.me()) {
                match self.members.recover_holder_if_dead(*host).await {
                    Err(e) if e.kind == Kind::Stopped => return Err(e),
                    // An unreadable slot is retried in the next round.
                    Ok(()) | Err(_) => {}
                }
                if self.members.has_ended(*host) {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Releases the owner's locks in a byte range.
    pub fn unlock_range<'a>(
        &'a self,
        file: FileId,
        request: &'a RangeRequest,
    ) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            let range = self.range_lock(request);
            if !self.lock_owners.borrow().holds_any(file, &range) {
                self.hand_over_after_close(file, &range).await;
                return Ok(());
            }
            match self.unlock_and_hand_over(file, &range).await {
                // The file was freed together with its locks.
                Err(e) if e.kind == Kind::Stale => Ok(()),
                other => other.map_err(no_space_to_no_locks),
            }
        })
    }

    /// Releases the locks of a process or open file on close. If that takes too long, returns and
    /// continues in the background.
    pub fn unlock_on_close(&self, file: FileId, closed: ClosedOwner) -> Boxed<'_, ()> {
        Box::pin(async move {
            if !self.lock_owners.borrow_mut().close(file, closed) {
                return;
            }
            let (done, ended) = oneshot::channel::<()>();
            self.lifecycle.spawn(&self.weak, move |file_locks| async move {
                file_locks.clean_up(file).await;
                drop(done);
            });
            select(ended, self.device.sleep(CLOSE_TIMEOUT)).await;
        })
    }

    /// Returns the conflicting lock with the lowest offset (`F_GETLK`).
    pub fn find_range_lock<'a>(
        &'a self,
        file: FileId,
        request: &'a RangeRequest,
    ) -> Boxed<'a, Result<Option<RangeLock>>> {
        Box::pin(async move {
            let lock = self.range_lock(request);
            let mut probed = BTreeSet::new();
            loop {
                let first = |table: &mut RangeLocks| {
                    table.conflicts(&lock).min_by_key(|other| other.first).copied()
                };
                match self.update_table(file, first).await? {
                    Some(other) if !probed.contains(&other.lock_owner.host) => {
                        self.probe_holders(BTreeSet::from([other.lock_owner.host]), &mut probed)
                            .await?;
                    }
                    found => return Ok(found),
                }
            }
        })
    }

    /// Returns the locks and waiting requests of all hosts on a file.
    pub fn range_locks(&self, file: FileId) -> Boxed<'_, Result<Vec<RangeLock>>> {
        Box::pin(async move {
            let all = |table: &mut RangeLocks| table.iter().map(|(_, lock)| *lock).collect();
            self.update_table(file, all).await
        })
    }

    /// The same, after recovering the dead among their hosts.
    pub fn live_range_locks(&self, file: FileId) -> Boxed<'_, Result<Vec<RangeLock>>> {
        Box::pin(async move {
            let hosts = self.range_locks(file).await?.into_iter().map(|lock| lock.lock_owner.host);
            self.probe_holders(hosts.collect(), &mut BTreeSet::new()).await?;
            self.range_locks(file).await
        })
    }

    /// Returns the locks and waiting requests of this host on all files.
    pub fn local_range_locks(&self) -> Vec<(FileId, RangeLock)> {
        self.lock_owners.borrow().all()
    }

    /// The requests that would take this host's locks on a file again.
    pub(crate) fn held_here(&self, file: FileId) -> Vec<RangeRequest> {
        let request = |RangeLock { first, last, lock_owner, handle, pid, call, mode, .. }| {
            let (id, handle) = (lock_owner.id, handle & !GIVES_UP);
            RangeRequest { first, last, id, handle, pid, call, mode }
        };
        self.lock_owners.borrow().held(file).into_iter().map(request).collect()
    }

    /// Updates a file's lock table and grants unblocked requests. Entries of dead hosts and closed
    /// local owners are removed before `change` runs. It may run more than once.
    async fn update_table<T>(
        &self,
        file: FileId,
        mut change: impl FnMut(&mut RangeLocks) -> T,
    ) -> Result<T> {
        self.store
            .with_space(async || {
                let held = self.locks.acquire(file).await;
                let guard = match held
                    .and_then(|it| ensure_file(&self.inodes.current(file)).map(|()| it))
                {
                    Err(e) if e.kind == Kind::Stale => {
                        self.lock_owners.borrow_mut().forget(file);
                        return Err(e);
                    }
                    held => held?,
                };
                let entries = self.files.range_lock_entries(file).await?;
                let corrupt = |e| Error::corrupt(file.addr.plus(1), &e);
                let old = RangeLocks::decode(&entries).map_err(corrupt)?;
                let mut new = old.clone();
                new.remove_dead_hosts(|host| self.members.has_ended(host));
                let closed = self.lock_owners.borrow_mut().purge(file, self.members.me(), &mut new);
                let done = change(&mut new);
                let granted = new.mark_granted();
                if let Err(e) = self.store_table(&guard, file, &old, &new).await {
                    self.lock_owners.borrow_mut().requeue(file, closed);
                    return Err(e);
                }
                self.lock_owners.borrow_mut().mirror(file, self.members.me(), &new);
                self.notify_granted(file, &new, &granted);
                self.follow_write_byte(file, &old, &new);
                Ok(done)
            })
            .await
    }

    async fn store_table(
        &self,
        guard: &WriteGuard,
        file: FileId,
        old: &RangeLocks,
        new: &RangeLocks,
    ) -> Result<()> {
        let grows = new.len() > old.len();
        if grows && new.len() > COUNT_MAX {
            return Err(Kind::NoLocks.into());
        }
        let edit = |(number, lock): (u64, Option<RangeLock>)| {
            (RangeLock::key(number).to_vec(), lock.map(|lock| lock.encode().to_vec()))
        };
        let mut edits: Vec<Edit> = old.changes_to(new).into_iter().map(edit).collect();
        if edits.is_empty() || self.files.edit_inline(file, &edits).await? {
            return Ok(());
        }
        // New tree nodes must not use the space reserved for accepted writes. Insertions go first,
        // so that running out of space fails before anything is removed.
        let purpose = if grows { Purpose::New } else { Purpose::Metadata };
        edits.sort_by_key(|(_, lock)| lock.is_none());
        self.inodes.write_back(guard).await?;
        for batch in edits.chunks(EDITS_MAX) {
            self.files.edit_attributes(file, self.inodes.current(file), batch, purpose).await?;
        }
        Ok(())
    }

    /// Wakes the local and remote waiters of newly granted requests.
    fn notify_granted(&self, file: FileId, table: &RangeLocks, granted: &[u64]) {
        let hosts: BTreeSet<Holder> = granted
            .iter()
            .filter_map(|number| table.get(*number))
            .map(|lock| lock.lock_owner.host)
            .collect();
        for host in hosts {
            if host == self.members.me() {
                self.lock_owners.borrow().wake(file);
                continue;
            }
            self.lifecycle.spawn_service(&self.weak, move |file_locks| async move {
                for round in 1..=ATTEMPTS {
                    match file_locks.members.ring(host, &[file.addr], Request::RecheckFiles).await {
                        Ok(false) => {
                            file_locks.device.sleep_with_jitter(RETRY_DELAY * round / 10).await;
                        }
                        // Best effort: the waiter also polls the table.
                        Ok(true) | Err(_) => return,
                    }
                }
            });
        }
    }

    /// Serves a doorbell that reports granted requests on these files.
    pub(crate) fn wake_waiters(&self, locks: &[lunfs_format::BlockNo]) {
        for file in self.lock_owners.borrow().files_at(locks) {
            if !self.lock_owners.borrow().wake(file) {
                // The request was cancelled meanwhile; once granted, it must not block others.
                self.spawn_clean_up(file);
            }
        }
    }

    fn spawn_clean_up(&self, file: FileId) {
        self.lifecycle
            .spawn(&self.weak, move |file_locks| async move { file_locks.clean_up(file).await });
    }

    /// Removes this host's cancelled requests and closed owners from a file's table.
    async fn clean_up(&self, file: FileId) {
        for round in 1..=ATTEMPTS {
            match self.update_table(file, |_| ()).await {
                Err(e) if !matches!(e.kind, Kind::Stopped | Kind::Stale) => {
                    // The entries block others until a retry succeeds or this incarnation ends.
                    tracing::warn!(
                        event = "range_lock",
                        file = %file.addr,
                        error = %e,
                        "cannot release byte-range locks"
                    );
                }
                Ok(()) | Err(_) => return,
            }
            self.device.sleep_with_jitter(RETRY_DELAY * round).await;
        }
    }
}

/// Applications expect `ENOLCK` from a lock call, not `ENOSPC`.
fn no_space_to_no_locks(e: Error) -> Error {
    if e.kind == Kind::NoSpace { Error::new(Kind::NoLocks, e.what) } else { e }
}
