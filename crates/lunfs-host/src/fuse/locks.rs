//! Locks of programs, as the kernel tells of them.
//!
//! It gives each process and each open file a number, which it uses again, and does not say which
//! of them a number is. It tells when a process closes a file, and later when an open file is gone.

use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{Either, select};
use lunfs_core::{RangeRequest, Turn};
use lunfs_format::RangeMode;
use rustix::io::Errno;
use tokio::sync::oneshot;

use super::answer::Found;
use super::device::Reply;
use super::request::Lock;
use super::server::{Answer, Server};
use super::translate::OrErrno;

/// A request that its program may give up.
pub struct Asking {
    turn: Rc<Turn>,
    given_up: oneshot::Sender<()>,
}

fn wish(lock: &Lock) -> RangeRequest {
    let Lock { handle, lock_owner, first, last, mode, pid, call } = *lock;
    // Whoever unlocks a range does not care.
    let mode = mode.unwrap_or(RangeMode::Write);
    RangeRequest { first, last, id: lock_owner, handle, pid, call, mode }
}

impl Server {
    /// Locks or unlocks a range. A program that gives up is told so at once, whatever the volume
    /// waits for.
    pub async fn set_lock(&self, unique: u64, lock: Lock, waits: bool, reply: Reply) {
        let file = match self.file_of(0, Some(lock.handle)) {
            Ok(file) => file,
            Err(error) => return reply.give(Err(error)),
        };
        let wish = wish(&lock);
        let nothing = |()| Vec::new();
        if lock.mode.is_none() {
            let done = self.volume.unlock_range(file, &wish).await.or_errno();
            return reply.give(done.map(nothing));
        }
        let turn = Turn::new(waits);
        let (given_up, gives_up) = oneshot::channel();
        self.asking.borrow_mut().insert(unique, Asking { turn: Rc::clone(&turn), given_up });
        let mut locking = pin!(self.volume.lock_range(file, &wish, &turn));
        match select(&mut locking, gives_up).await {
            Either::Left((done, _)) => {
                self.asking.borrow_mut().remove(&unique);
                reply.give(done.or_errno().map(nothing));
            }
            Either::Right(_) => {
                reply.give(Err(Errno::INTR));
                // It takes its request back.
                drop(locking.await);
            }
        }
    }

    /// The program that waits for the answer to another request has a signal.
    pub fn interrupt(&self, unique: u64) {
        self.interrupts.tell(unique);
        let mut asking = self.asking.borrow_mut();
        if asking.get(&unique).is_some_and(|asking| asking.turn.give_up())
            && let Some(asking) = asking.remove(&unique)
        {
            // Nobody listens if it is being answered just now.
            let _ = asking.given_up.send(());
        }
    }

    /// What would keep a program from locking a range.
    pub async fn find_lock(&self, lock: Lock) -> Answer<Option<Found>> {
        let file = self.file_of(0, Some(lock.handle))?;
        let found = self.volume.find_range_lock(file, &wish(&lock)).await.or_errno()?;
        let is_here = |host| host == self.volume.me();
        Ok(found.map(|found| Found {
            first: found.first,
            last: found.last,
            mode: found.mode,
            // Elsewhere the number is another process.
            pid: if is_here(found.lock_owner.host) { found.pid } else { 0 },
        }))
    }
}
