//! The open handles of a file export, and when their processes have the disk (R26).
//!
//! ```text
//!  reader --locks byte 101, or writes--> writer --unlocks it, or closes--> flush --> reader
//!                                          '--its daemon dies--> writer or refused (`resume`)
//! ```
//!
//! A writer is a client like one of NBD. Its locks are those of a process on the mount, so a guest
//! migrates between both.
//!
//! Invariants:
//! - A process takes the disk before its lock on byte 101, and gives it up before the unlock.
//! - The table is saved before a request completes. The next daemon gets an incomplete request
//!   again, so each may be repeated.
//! - The caller makes one call at a time, and none while a write is in flight, unless the disk is
//!   anchored.

mod passage;
mod resume;

use std::cell::RefCell;
use std::collections::BTreeMap;

use lunfs_format::{Access, LockCall, RangeLock, RangeMode};
use lunfs_rules::image_locks::WRITE_BYTE;
use lunfs_rules::relocation::Stage;

use super::machine::Client;
use super::redo_log::nanoseconds;
use super::writer::is_taken;
use super::{Attachment, BlockFile};
use crate::error::{Error, Kind, Result};
use crate::file::exported::THROUGH_EXPORT;
use crate::file::vms::VmProcess;
use crate::range_lock::image_rules::NO_WRITERS_BYTE;
use crate::range_lock::owners::LockWaiter;
use crate::range_lock::{ClosedOwner, RangeRequest};
use crate::token::Token;
use crate::types::{Boxed, Fallocate, SetAttr};

/// The handles and locks of one export together, which bounds its saved table.
const ENTRIES_MAX: usize = 600;

/// The ID of a handle, from a random number. Those of the mount count up from 1, and the locks of
/// exports have higher bits.
pub fn handle_id(random: u64) -> u64 {
    THROUGH_EXPORT + random % THROUGH_EXPORT
}

/// An open file description.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Handle {
    /// The process that opened it.
    pub client: Option<Client>,
    /// Its process is a writer, and its writes need no further preparation.
    pub may_write: bool,
    /// Its process could not resume, so all its I/O fails.
    pub is_refused: bool,
}

/// What the next daemon needs to continue for the clients.
#[derive(Clone, Debug, Default)]
pub struct HandleTable {
    /// By ID.
    pub handles: BTreeMap<u64, Handle>,
    /// The locks that were taken through them.
    pub locks: Vec<RangeRequest>,
    /// The processes that have the disk.
    pub writers: Vec<Option<Client>>,
    /// The file's modification time in nanoseconds, while a reader's lock excludes all writers.
    pub locked_mtime: Option<u64>,
    /// The process that has a token.
    pub vm: Option<VmProcess>,
    /// The token that waits for its process.
    pub expected: Option<Token>,
    /// Its place in a move. Once it has left, it does not change.
    pub stage: Stage,
}

fn covers(lock: &RangeRequest, byte: u64) -> bool {
    lock.call == LockCall::Fcntl && (lock.first..=lock.last).contains(&byte)
}

fn pid_of(client: Option<Client>) -> u32 {
    client.and_then(|it| it.pid.try_into().ok()).unwrap_or(0)
}

impl HandleTable {
    fn is_full(&self) -> bool {
        self.handles.len() + self.locks.len() >= ENTRIES_MAX
    }

    fn write_locks_of(&self, client: Option<Client>) -> impl Iterator<Item = &RangeRequest> {
        let is_own = move |id| self.handles.get(id).is_some_and(|it| it.client == client);
        self.locks.iter().filter(move |lock| covers(lock, WRITE_BYTE) && is_own(&lock.handle))
    }

    /// Whether a writer keeps the disk after `release`. If it has locks, only they count.
    fn keeps_disk(&self, client: Option<Client>, release: Release<'_>) -> bool {
        let mut locks = self.write_locks_of(client).peekable();
        if locks.peek().is_some() {
            return locks.any(|lock| !release.ends(lock));
        }
        let is_closed = |id| matches!(release, Release::Close(ClosedOwner::Handle(it)) if it == id);
        self.handles.iter().any(|(id, it)| it.client == client && it.may_write && !is_closed(*id))
    }

    fn handles_of(&mut self, client: Option<Client>) -> impl Iterator<Item = &mut Handle> {
        self.handles.values_mut().filter(move |handle| handle.client == client)
    }
}

/// What a request is about to release.
#[derive(Clone, Copy)]
enum Release<'a> {
    Nothing,
    Range(&'a RangeRequest),
    Close(ClosedOwner),
}

impl Release<'_> {
    /// Whether it ends a lock's hold on the write byte.
    fn ends(self, lock: &RangeRequest) -> bool {
        match self {
            Release::Nothing => false,
            Release::Range(range) => range.id == lock.id && covers(range, WRITE_BYTE),
            Release::Close(ClosedOwner::Process(id)) => id == lock.id,
            Release::Close(ClosedOwner::Handle(handle)) => handle == lock.handle,
        }
    }
}

/// Keeps the table where it outlives the daemon.
pub trait TableStore {
    /// The current table.
    fn table(&self) -> &RefCell<HandleTable>;
    /// Afterwards the next daemon gets the current table, or does not get the export.
    fn save(&self) -> Boxed<'_, ()>;
}

/// The handles of one file export.
pub struct Handles<'a> {
    /// The export's file.
    pub file: &'a BlockFile,
    /// Its table.
    pub store: &'a dyn TableStore,
}

impl Handles<'_> {
    fn table(&self) -> &RefCell<HandleTable> {
        self.store.table()
    }

    /// Saves the table with the locks as they are now.
    async fn save(&self) {
        let mut locks = self.file.volume.file_locks.held_here(self.file.id);
        locks.retain(|lock| self.table().borrow().handles.contains_key(&lock.handle));
        let known = self.table().borrow().locked_mtime;
        let is_frozen = self.table().borrow().writers.is_empty()
            && locks.iter().any(|lock| covers(lock, NO_WRITERS_BYTE));
        let mtime = match known {
            _ if !is_frozen => None,
            Some(known) => Some(known),
            // After a failure the reader does not resume.
            None => Some(self.mtime().await.unwrap_or(0)),
        };
        self.table().borrow_mut().locks = locks;
        self.table().borrow_mut().locked_mtime = mtime;
        self.table().borrow_mut().vm = self.file.volume.files.vm_process(self.file.id);
        let expected = self.file.volume.files.vm(self.file.id).filter(|vm| !vm.is_open());
        self.table().borrow_mut().expected = expected.map(|vm| vm.token);
        self.store.save().await;
    }

    async fn mtime(&self) -> Result<u64> {
        Ok(nanoseconds(self.file.volume.files.getattr(self.file.id).await?.mtime))
    }

    /// The process of a handle, unless it is refused.
    pub fn client_of(&self, handle: u64) -> Result<Option<Client>> {
        let found = self.table().borrow().handles.get(&handle).copied();
        found.filter(|it| !it.is_refused).map(|it| it.client).ok_or(Kind::Stale.into())
    }

    /// Adds a handle, which takes nothing from the disk's writer.
    pub async fn open(&self, id: u64, client: Option<Client>, access: Access) -> Result<()> {
        {
            let mut table = self.table().borrow_mut();
            if table.handles_of(client).any(|it| it.is_refused) {
                return Err(Kind::Stale.into());
            }
            if table.is_full() && !table.handles.contains_key(&id) {
                let why = format!("it has {ENTRIES_MAX} handles and locks");
                return Err(Error::new(Kind::Busy, why));
            }
        }
        if self.file.access.is_some() {
            // A source without a token opens its file again when its migration has failed.
            let is_known = self.file.volume.files.vm(self.file.id).is_none()
                && self.table().borrow_mut().handles_of(client).next().is_some();
            let (access, pid) = (if is_known { Access::Read } else { access }, || pid_of(client));
            self.file.volume.file_locks.open_for_process(self.file.id, id, access, &pid).await?;
        }
        let handle = Handle { client, may_write: false, is_refused: false };
        self.table().borrow_mut().handles.insert(id, handle);
        self.save().await;
        if access == Access::Write && self.file.is_anchored() {
            // Now, since it needs the disk's lock. After a failure, the first write reports it.
            drop(self.prepare_write(id).await);
        }
        Ok(())
    }

    /// Passes the only handle of a process to the loop device that it has attached, with its token.
    pub fn pass<'a>(&'a self, id: u64, heir: Client) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            let former = self.client_of(id)?;
            let has_locks = self.table().borrow().locks.iter().any(|lock| lock.handle == id);
            if has_locks || self.table().borrow_mut().handles_of(former).count() > 1 {
                return Err(Error::new(Kind::Invalid, "its process has locks or other handles"));
            }
            let heir = Some(heir);
            self.file.volume.file_locks.pass_token(self.file.id, id, pid_of(heir)).await?;
            let handle = Handle { client: heir, may_write: false, is_refused: false };
            self.table().borrow_mut().handles.insert(id, handle);
            // Saved only now: after a crash before its flush, the process must resume with its
            // handle, or nothing would replay its writes.
            self.give_up_before(Release::Nothing).await?;
            self.save().await;
            Ok(())
        })
    }

    /// Precedes the first change through a handle.
    pub fn prepare_write(&self, id: u64) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            self.ensure_writable()?;
            self.take_disk_to_write(self.client_of(id)?).await?;
            self.file.take_over().await?;
            self.table().borrow_mut().handles.entry(id).and_modify(|it| it.may_write = true);
            // Before the write: after a crash, only the table tells a lost log from none.
            self.save().await;
            Ok(())
        })
    }

    fn ensure_writable(&self) -> Result<()> {
        if self.file.refuses_writes() { Err(Kind::ReadOnly.into()) } else { Ok(()) }
    }

    async fn take_disk_to_write(&self, client: Option<Client>) -> Result<()> {
        let BlockFile { volume, id, .. } = self.file;
        if volume.files.vm_process(*id).is_some_and(|vm| vm.pid == pid_of(client)) {
            volume.file_locks.redeem_token(*id).await?;
        }
        self.take_disk(client).await
    }

    async fn take_disk(&self, client: Option<Client>) -> Result<()> {
        if !self.table().borrow().writers.contains(&client) {
            self.file.enter(client, Attachment::Client).await?;
            self.table().borrow_mut().writers.push(client);
        }
        Ok(())
    }

    /// Changes the size for a process, which need not have a handle.
    pub fn resize(&self, client: Option<Client>, size: u64) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            self.ensure_writable()?;
            if self.table().borrow_mut().handles_of(client).any(|it| it.is_refused) {
                return Err(Kind::Stale.into());
            }
            self.take_disk_to_write(client).await?;
            let resized = self.resize_durably(size).await;
            self.give_up_before(Release::Nothing).await?;
            resized
        })
    }

    async fn resize_durably(&self, size: u64) -> Result<()> {
        let BlockFile { volume, id, .. } = self.file;
        if self.file.is_anchored() {
            return self.file.grow_anchored(size).await;
        }
        self.file.take_over().await?;
        volume.files.setattr(*id, SetAttr { size: Some(size), ..SetAttr::default() }).await?;
        volume.data.fsync(*id).await
    }

    /// Allocates a range, durably: the redo log has no entry for that.
    pub fn allocate(&self, at: u64, len: u64, keep_size: bool) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            let BlockFile { volume, id, .. } = self.file;
            self.ensure_writable()?;
            if self.file.is_anchored() {
                let is_inside = at.saturating_add(len) <= self.file.size().await?;
                return if is_inside { Ok(()) } else { Err(Kind::Unsupported.into()) };
            }
            volume.data.fallocate(*id, at, len, Fallocate::Allocate { keep_size }).await?;
            volume.data.fsync(*id).await
        })
    }

    /// Locks a range, without waiting. If another host keeps the disk, the write byte is refused,
    /// so that QEMU leaves its guest paused instead of giving it I/O errors.
    pub fn lock<'a>(&'a self, request: &'a RangeRequest) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            let client = self.client_of(request.handle)?;
            if self.table().borrow().is_full() {
                return Err(Kind::NoLocks.into());
            }
            if covers(request, WRITE_BYTE) && request.first == request.last {
                self.take_disk_for_qemu(client, request).await?;
            }
            let (locks, waiter) = (&self.file.volume.file_locks, LockWaiter::new(false));
            let locked = locks.lock_range(self.file.id, request, &waiter).await;
            self.save().await;
            self.give_up_before(Release::Nothing).await?;
            locked
        })
    }

    /// Leaves a conflict of image locks to QEMU, which finds and names it.
    async fn take_disk_for_qemu(&self, client: Option<Client>, by: &RangeRequest) -> Result<()> {
        if self.file.is_read_only() || self.table().borrow().writers.contains(&client) {
            return Ok(());
        }
        let (first, last) = (NO_WRITERS_BYTE, NO_WRITERS_BYTE);
        let probe = RangeRequest { first, last, mode: RangeMode::Write, ..*by };
        if self.file.volume.file_locks.find_range_lock(self.file.id, &probe).await?.is_some() {
            return Ok(());
        }
        let as_locked = |e: Error| if is_taken(&e) { Error::new(Kind::Locked, e.what) } else { e };
        self.take_disk(client).await.map_err(as_locked)
    }

    /// Finds a conflicting lock. If the one that was left to QEMU is gone, QEMU takes the disk now.
    pub fn test_lock<'a>(
        &'a self,
        request: &'a RangeRequest,
    ) -> Boxed<'a, Result<Option<RangeLock>>> {
        Box::pin(async move {
            let client = self.client_of(request.handle)?;
            let found = self.file.volume.file_locks.find_range_lock(self.file.id, request).await?;
            let may_write = self.table().borrow().write_locks_of(client).next().is_some();
            if found.is_none() && may_write && request.first == NO_WRITERS_BYTE {
                self.take_disk_for_qemu(client, request).await?;
                self.save().await;
            }
            Ok(found)
        })
    }

    /// Unlocks a range. The write byte stays locked unless the writes are durable.
    pub fn unlock<'a>(&'a self, range: &'a RangeRequest) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            self.give_up_before(Release::Range(range)).await?;
            self.file.volume.file_locks.unlock_range(self.file.id, range).await?;
            self.save().await;
            Ok(())
        })
    }

    /// Releases the locks of a process, or a handle. Fails only if this host has stopped.
    pub fn close(&self, closed: ClosedOwner) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            self.give_up_before(Release::Close(closed)).await?;
            self.file.volume.file_locks.unlock_on_close(self.file.id, closed).await;
            if let ClosedOwner::Handle(id) = closed {
                self.file.volume.file_locks.close_for_process(self.file.id, id).await;
                self.table().borrow_mut().handles.remove(&id);
            }
            self.save().await;
            Ok(())
        })
    }

    /// Closes all handles, when the export ends.
    pub async fn close_all(&self) -> Result<()> {
        let admitted = self.file.admitted.borrow().clone();
        // The others have never resumed.
        self.table().borrow_mut().writers = admitted;
        let all = Vec::from_iter(self.table().borrow().handles.keys().copied());
        for id in all {
            self.close(ClosedOwner::Handle(id)).await?;
        }
        Ok(())
    }

    async fn give_up_before(&self, release: Release<'_>) -> Result<()> {
        let mut leaving = self.table().borrow().writers.clone();
        leaving.retain(|client| !self.table().borrow().keeps_disk(*client, release));
        for client in leaving {
            match self.file.flush().await {
                // A close cannot fail. The process then stays in the redo log.
                Err(e) if e.kind != Kind::Stopped && matches!(release, Release::Close(_)) => {}
                flushed => flushed?,
            }
            self.table().borrow_mut().writers.retain(|writer| *writer != client);
            self.table().borrow_mut().handles_of(client).for_each(|it| it.may_write = false);
            // Before the log drops the process: a crash in between must not look like a lost log.
            self.save().await;
            self.file.exit(client).await;
            // A host that has stopped meanwhile leaves the rest to the next daemon.
            drop(self.file.volume.lifecycle.operation()?);
        }
        Ok(())
    }
}
