//! FUSE requests for `fcntl` and `flock` locks.
//!
//! The kernel gives each process and each open file description a reusable lock owner id, without
//! indicating which kind it is. It sends FLUSH when a process closes a file, and RELEASE later when
//! the description is gone.

use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{Either, select};
use lunfs_core::LockWaiter;
use rustix::io::Errno;
use tokio::sync::oneshot;

use super::device::{FuseResult, Reply};
use super::interrupts::PendingLock;
use super::server::Server;
use crate::fuse_wire::encode::LockConflict;
use crate::fuse_wire::request::Lock;
use crate::fuse_wire::translate::OrErrno;

impl Server {
    /// Locks or unlocks a range. An interrupted caller gets EINTR at once, whatever the volume is
    /// waiting for.
    pub async fn set_lock(&self, unique: u64, lock: Lock, waits: bool, reply: Reply) {
        let file = match self.file_of(0, Some(lock.handle)) {
            Ok(file) => file,
            Err(error) => return reply.send(Err(error)),
        };
        let request = lock.request();
        let empty = |()| Vec::new();
        if lock.mode.is_none() {
            let done = self.volume.file_locks.unlock_range(file, &request).await.or_errno();
            return reply.send(done.map(empty));
        }
        let waiter = LockWaiter::new(waits);
        let (cancel, cancelled) = oneshot::channel();
        self.pending_locks
            .borrow_mut()
            .insert(unique, PendingLock { waiter: Rc::clone(&waiter), cancel });
        let mut locking = pin!(self.volume.file_locks.lock_range(file, &request, &waiter));
        match select(&mut locking, cancelled).await {
            Either::Left((done, _)) => {
                self.pending_locks.borrow_mut().remove(&unique);
                reply.send(done.or_errno().map(empty));
            }
            Either::Right(_) => {
                reply.send(Err(Errno::INTR));
                // Let it withdraw the queued request.
                drop(locking.await);
            }
        }
    }

    /// Handles FUSE_INTERRUPT for the request `unique`.
    pub fn interrupt(&self, unique: u64) {
        self.interrupts.notify(unique);
        let mut pending_locks = self.pending_locks.borrow_mut();
        if pending_locks.get(&unique).is_some_and(|pending_locks| pending_locks.waiter.cancel())
            && let Some(pending_locks) = pending_locks.remove(&unique)
        {
            // The request may be completing concurrently.
            let _ = pending_locks.cancel.send(());
        }
    }

    /// Finds a lock that conflicts with `lock`.
    pub async fn find_lock(&self, lock: Lock) -> FuseResult<Option<LockConflict>> {
        let file = self.file_of(0, Some(lock.handle))?;
        let found =
            self.volume.file_locks.find_range_lock(file, &lock.request()).await.or_errno()?;
        Ok(found.map(|found| LockConflict::of(&found, self.volume.me())))
    }
}
