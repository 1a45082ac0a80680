//! Locks of programs on files: asking, waiting, giving up. What is decided, range_lock.rs decides.
//!
//! | module | what it holds |
//! |---|---|
//! | `image` | the locks of exports |
//! | `lock_owners` | what this host knows of its own programs: what they have, who waits, who is gone |
//!
//! Invariants:
//! - The table of a file is read and changed only under the file's lock. A program is told before
//!   the change is in any record: another host sees the table only after R6, or after our recovery,
//!   which makes all that is ours void.
//! - Only this host makes or takes out entries of this host while it lives. Others mark what
//!   waits as granted, no more.
//! - What a program has given up, or left by its end, is taken out by whichever task of this host
//!   has the table next.

pub(crate) mod image;
pub(crate) mod image_rules;
pub(crate) mod owners;
pub(crate) mod table;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::time::Duration;

use futures_util::future::{Either, select};
use lunfs_format::{Holder, LockCall, LockOwner, RangeLock, RangeMode, RangeState, Request};
use tokio::sync::oneshot;

pub use self::image_rules::ImageUse;
use self::owners::{LockOwners, Turn};
pub use self::table::Gone;
use self::table::RangeLocks;
use crate::base::Base;
use crate::device::Device;
use crate::error::{Error, Kind, Result};
use crate::file::Files;
use crate::file::attributes::Edit;
use crate::inode::{Inodes, ensure_file};
use crate::lifecycle::Lifecycle;
use crate::lock::Locks;
use crate::lock::table::WriteGuard;
use crate::membership::Membership;
use crate::store::Store;
use crate::store::allocate::Purpose;
use crate::types::{Boxed, FileId};

/// Range locks and requests that a file may have.
const COUNT_MAX: usize = 1024;
/// Entries that one transaction changes.
const EDITS_MAX: usize = 32;
/// How long after a program goes on the kernel may tell that it closed a file.
pub(crate) const CLOSE_LAG: Duration = Duration::from_millis(10);
/// How long a program waits at most for what its close gives up.
const CLOSE_MAX: Duration = Duration::from_secs(1);
/// How often who waits looks whether the hosts in its way live.
const WATCH: Duration = Duration::from_millis(500);
/// How often it looks at the table although nobody rang: a ring may be lost with its host.
const LOOK: Duration = Duration::from_secs(10);
/// How often something is tried again that others would wait for, and the first pause before that.
const TRIES: u32 = 16;
const PAUSE: Duration = Duration::from_millis(250);

/// What a program wants to lock, to unlock, or to know about.
#[derive(Clone, Copy, Debug)]
pub struct RangeRequest {
    /// First byte.
    pub first: u64,
    /// Last byte.
    pub last: u64,
    /// How the kernel calls the process or the open file.
    pub id: u64,
    /// How this host calls the open file through which it asks.
    pub handle: u64,
    /// The process.
    pub pid: u32,
    /// By which call.
    pub call: LockCall,
    /// What others may do meanwhile.
    pub mode: RangeMode,
}

/// What became of a request.
enum Asked {
    Had,
    Refused(Kind),
    /// These hosts are in the way, and were not looked at yet.
    Look(BTreeSet<Holder>),
    /// It is in the table; these hosts are in its way.
    Waits(BTreeSet<Holder>),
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
            files: files.clone(),
            lock_owners: RefCell::default(),
        })
    }

    fn range_lock(&self, request: &RangeRequest) -> RangeLock {
        RangeLock {
            first: request.first,
            last: request.last,
            lock_owner: LockOwner { host: self.members.me(), id: request.id },
            handle: request.handle,
            pid: request.pid,
            call: request.call,
            mode: request.mode,
            state: RangeState::Held,
        }
    }

    /// Locks a range of a file for a program, in place of what it had locked there.
    pub fn lock_range<'a>(
        &'a self,
        file: FileId,
        request: &'a RangeRequest,
        turn: &'a Rc<Turn>,
    ) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            let lock = self.range_lock(request);
            self.lock_owners.borrow_mut().begin(file, &lock, turn);
            let done = self.ask_until_had(file, &lock, turn).await;
            if self.lock_owners.borrow_mut().end(file, turn) {
                // It failed, and what it left in the table is in the way of others.
                self.settle_soon(file);
            }
            done.map_err(no_space_for_it)
        })
    }

    async fn ask_until_had(&self, file: FileId, lock: &RangeLock, turn: &Rc<Turn>) -> Result<()> {
        let mut seen = BTreeSet::new();
        loop {
            let ask = |table: &mut RangeLocks| self.ask(table, lock, turn, &seen);
            match self.change_range_locks(file, ask).await? {
                Asked::Had => return Ok(()),
                Asked::Refused(kind) => return Err(kind.into()),
                Asked::Look(hosts) => self.look_at_lives(hosts, &mut seen).await?,
                Asked::Waits(hosts) => self.wait_for_turn(turn, &hosts).await?,
            }
        }
    }

    /// Decides about a request, with the table as it is now.
    fn ask(
        &self,
        table: &mut RangeLocks,
        lock: &RangeLock,
        turn: &Turn,
        seen: &BTreeSet<Holder>,
    ) -> Asked {
        let is_it = |other: &RangeLock| RangeLock { state: other.state, ..*lock } == *other;
        let number = turn.number().filter(|number| table.get(*number).is_some_and(is_it));
        if turn.is_given_up() {
            number.into_iter().for_each(|number| table.withdraw(number));
            return Asked::Refused(Kind::Interrupted);
        }
        match number {
            Some(number) if table.take(number) => {
                turn.decide();
                return Asked::Had;
            }
            Some(_) => {}
            None => table.prepare(lock),
        }
        let hosts: BTreeSet<Holder> =
            table.in_the_way(lock).map(|other| other.lock_owner.host).collect();
        if number.is_some() {
            return Asked::Waits(hosts);
        }
        if hosts.is_empty() {
            turn.decide();
            table.lock(lock);
            return Asked::Had;
        }
        if !turn.waits {
            let unseen: BTreeSet<Holder> = hosts.difference(seen).copied().collect();
            let refused = Asked::Refused(Kind::Locked);
            return if unseen.is_empty() { refused } else { Asked::Look(unseen) };
        }
        if lock.call == LockCall::Fcntl && self.lock_owners.borrow().is_circle(lock, table) {
            return Asked::Refused(Kind::Deadlock);
        }
        turn.set_number(table.queue(lock));
        Asked::Waits(hosts)
    }

    /// Before somebody is refused: do the hosts in the way live? Of this one, a program may just
    /// have closed the file.
    async fn look_at_lives(
        &self,
        hosts: BTreeSet<Holder>,
        seen: &mut BTreeSet<Holder>,
    ) -> Result<()> {
        for host in hosts {
            if host == self.members.me() {
                self.device.sleep(CLOSE_LAG).await;
            } else if let Err(e) = self.members.confirm_alive(host).await
                && e.kind == Kind::Stopped
            {
                return Err(e);
            }
            // One that cannot be read now is as good as alive.
            seen.insert(host);
        }
        Ok(())
    }

    /// Waits until a request may have been granted, or was given up.
    async fn wait_for_turn(&self, turn: &Turn, hosts: &BTreeSet<Holder>) -> Result<()> {
        let end = self.device.now() + LOOK;
        while self.device.now() < end {
            let moment = self.device.sleep(WATCH);
            if let Either::Left(_) = select(pin!(turn.woken()), moment).await {
                return Ok(());
            }
            if self.lifecycle.is_closing() {
                return Err(Error::new(Kind::Stopped, "the volume is being unmounted"));
            }
            for host in hosts.iter().filter(|host| **host != self.members.me()) {
                match self.members.recover_holder_if_dead(*host).await {
                    Err(e) if e.kind == Kind::Stopped => return Err(e),
                    // A slot that cannot be read now may be read later.
                    Ok(()) | Err(_) => {}
                }
                if self.members.is_over(*host) {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Gives up what a program has locked in a range of a file.
    pub fn unlock_range<'a>(
        &'a self,
        file: FileId,
        request: &'a RangeRequest,
    ) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            let range = self.range_lock(request);
            if !self.lock_owners.borrow().has(file, request.id, request.call) {
                return Ok(());
            }
            match self.change_range_locks(file, |table| table.unlock(&range)).await {
                // The file is gone, and all locks with it.
                Err(e) if e.kind == Kind::Stale => Ok(()),
                other => other.map_err(no_space_for_it),
            }
        })
    }

    /// A process has closed the file, or an open file is gone: what it had locked is free. That
    /// goes on where it takes longer than a program can be kept in its close.
    pub fn leave_ranges(&self, file: FileId, gone: Gone) -> Boxed<'_, ()> {
        Box::pin(async move {
            if !self.lock_owners.borrow_mut().leave(file, gone) {
                return;
            }
            let (done, ended) = oneshot::channel::<()>();
            self.lifecycle.spawn(&self.weak, move |file_locks| async move {
                file_locks.settle_ranges(file).await;
                drop(done);
            });
            select(ended, self.device.sleep(CLOSE_MAX)).await;
        })
    }

    /// What would keep a program from locking a range: the first of it.
    pub fn find_range_lock<'a>(
        &'a self,
        file: FileId,
        request: &'a RangeRequest,
    ) -> Boxed<'a, Result<Option<RangeLock>>> {
        Box::pin(async move {
            let lock = self.range_lock(request);
            let mut seen = BTreeSet::new();
            loop {
                let first = |table: &mut RangeLocks| {
                    table.in_the_way(&lock).min_by_key(|other| other.first).copied()
                };
                match self.change_range_locks(file, first).await? {
                    Some(other) if !seen.contains(&other.lock_owner.host) => {
                        self.look_at_lives(BTreeSet::from([other.lock_owner.host]), &mut seen)
                            .await?;
                    }
                    found => return Ok(found),
                }
            }
        })
    }

    /// All range locks of a file and all requests that wait, of all hosts.
    pub fn range_locks(&self, file: FileId) -> Boxed<'_, Result<Vec<RangeLock>>> {
        Box::pin(async move {
            let all = |table: &mut RangeLocks| table.iter().map(|(_, lock)| *lock).collect();
            self.change_range_locks(file, all).await
        })
    }

    /// What programs of this host have locked and wait for, with the addresses of the files.
    pub fn own_range_locks(&self) -> Vec<(FileId, RangeLock)> {
        self.lock_owners.borrow().all()
    }

    /// Changes the range locks of a file. `change` sees them without those of the dead, and of
    /// programs of this host that have gone; it may run more than once.
    async fn change_range_locks<T>(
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
                new.forget(|host| self.members.is_over(host));
                let gone = self.lock_owners.borrow_mut().tidy(file, self.members.me(), &mut new);
                let done = change(&mut new);
                let granted = new.grant();
                if let Err(e) = self.put_range_locks(&guard, file, (&old, &new)).await {
                    self.lock_owners.borrow_mut().put_back(file, gone);
                    return Err(e);
                }
                self.lock_owners.borrow_mut().note(file, self.members.me(), &new);
                self.tell_granted(file, &new, &granted);
                Ok(done)
            })
            .await
    }

    async fn put_range_locks(
        &self,
        guard: &WriteGuard,
        file: FileId,
        (old, new): (&RangeLocks, &RangeLocks),
    ) -> Result<()> {
        let is_more = new.len() > old.len();
        if is_more && new.len() > COUNT_MAX {
            return Err(Kind::NoLocks.into());
        }
        let edit = |(number, lock): (u64, Option<RangeLock>)| {
            (RangeLock::key(number).to_vec(), lock.map(|lock| lock.encode().to_vec()))
        };
        let mut edits: Vec<Edit> = old.changes_to(new).into_iter().map(edit).collect();
        if edits.is_empty() || self.files.edit_inline(file, &edits).await? {
            return Ok(());
        }
        // Nodes take space, which must not be what accepted writes need. What is new comes first:
        // if there is none, nothing was changed yet.
        let purpose = if is_more { Purpose::New } else { Purpose::Metadata };
        edits.sort_by_key(|(_, lock)| lock.is_none());
        self.inodes.write_back(guard).await?;
        for some in edits.chunks(EDITS_MAX) {
            self.files.edit_attributes(file, self.inodes.current(file), some, purpose).await?;
        }
        Ok(())
    }

    /// Wakes who waited for what was just granted, here or on other hosts.
    fn tell_granted(&self, file: FileId, table: &RangeLocks, granted: &[u64]) {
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
                for round in 1..=TRIES {
                    match file_locks.members.ring(host, &[file.addr], Request::LookAtRanges).await {
                        Ok(false) => file_locks.device.sleep_about(PAUSE * round / 10).await,
                        // Who cannot be rung looks itself after a while.
                        Ok(true) | Err(_) => return,
                    }
                }
            });
        }
    }

    /// Another host says that it granted something to a program of this one.
    pub(crate) fn wake_waiters(&self, locks: &[lunfs_format::BlockNo]) {
        for file in self.lock_owners.borrow().files_at(locks) {
            if !self.lock_owners.borrow().wake(file) {
                // To one that has given up meanwhile: it must not stay in the way.
                self.settle_soon(file);
            }
        }
    }

    fn settle_soon(&self, file: FileId) {
        self.lifecycle.spawn(&self.weak, move |file_locks| async move {
            file_locks.settle_ranges(file).await
        });
    }

    /// Takes out what programs of this host have left in the table of a file.
    async fn settle_ranges(&self, file: FileId) {
        for round in 1..=TRIES {
            match self.change_range_locks(file, |_| ()).await {
                Err(e) if !matches!(e.kind, Kind::Stopped | Kind::Stale) => {
                    // Until it can be done, or this life ends, others are refused.
                    tracing::warn!(event = "range_lock", file = %file.addr, error = %e, "stays");
                }
                Ok(()) | Err(_) => return,
            }
            self.device.sleep_about(PAUSE * round).await;
        }
    }
}

/// Programs expect that of a table that is full, not that there is no space.
fn no_space_for_it(e: Error) -> Error {
    if e.kind == Kind::NoSpace { Error::new(Kind::NoLocks, e.what) } else { e }
}
